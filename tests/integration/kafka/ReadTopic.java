import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.ObjectMapper;
import io.cloudevents.kafka.CloudEventDeserializer;
import java.io.BufferedOutputStream;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.internals.BuiltInPartitioner;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Prints a topic with the Java client, one JSON object per record. Arguments: brokers, topic.
 *
 * <p>Each object has the partition that the Java producer would choose and, for an event, the
 * attributes as the CloudEvents SDK decodes them.
 */
public class ReadTopic {
  public static void main(String[] arguments) throws Exception {
    var topic = arguments[1];
    var json = new ObjectMapper();
    var bytes = new ByteArrayDeserializer();
    Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
    try (var consumer = new KafkaConsumer<>(settings, bytes, bytes);
        var events = new CloudEventDeserializer();
        var output = new BufferedOutputStream(System.out)) {
      var partitions =
          consumer.partitionsFor(topic).stream()
              .map(each -> new TopicPartition(topic, each.partition()))
              .toList();
      consumer.assign(partitions);
      consumer.seekToBeginning(partitions);
      var ends = consumer.endOffsets(partitions);
      while (partitions.stream().anyMatch(each -> consumer.position(each) < ends.get(each))) {
        for (var record : consumer.poll(Duration.ofMillis(100))) {
          var headers = record.headers();
          var line = new HashMap<String, Object>();
          line.put("id", new String(headers.lastHeader("crowd-message-id").value(), UTF_8));
          line.put("position", new String(headers.lastHeader("crowd-position").value(), UTF_8));
          line.put("key", new String(record.key(), UTF_8));
          line.put("partition", record.partition());
          line.put(
              "java_partition", BuiltInPartitioner.partitionForKey(record.key(), partitions.size()));
          if (headers.lastHeader("ce_specversion") != null) {
            var event = events.deserialize(topic, headers, record.value());
            line.put("subject", event.getSubject());
            line.put("source", event.getSource().toString());
          }
          output.write(json.writeValueAsBytes(line));
          output.write('\n');
        }
      }
    }
  }
}

"""A cluster of three Apache Kafka brokers on loopback, each also a KRaft controller.

Timeouts keep Kafka's defaults, so failovers take as long as in production. Every broker has these
listeners:

- ``PLAINTEXT``: no authentication, and no ACLs.
- ``RELAYED``: the same, but clients connect through the port ``RELAY``, which a test must serve.
- ``TLS``: the same with TLS.
- ``MTLS``: requires a client certificate, whose user is ``client``.
- ``SASL``: TLS with PLAIN, SCRAM and OAUTHBEARER (unsigned JWTs). Sessions last `SESSION_S`.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from tests.integration.cluster import eventually, reserve_port

HERE = Path(__file__).parent
LIBRARIES = Path.home() / ".cache/crowd-kafka"
JAVA = (
    "java", "-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{LIBRARIES}/*",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
)  # fmt: skip
"""Small and quick to start, at the expense of peak throughput."""

PASSWORD = "correct-horse"
"""The password of the users ``admin``, who may do anything, and ``crowd``, who needs ACLs."""

SESSION_S = 3
WITHIN_S = 180

_PROTOCOLS = {
    "PLAINTEXT": "PLAINTEXT", "RELAYED": "PLAINTEXT", "TLS": "SSL", "MTLS": "SSL",
    "SASL": "SASL_SSL", "CONTROLLER": "PLAINTEXT",
}  # fmt: skip
_PORT_NAMES = (*_PROTOCOLS, "RELAY")
_SECURITY = "org.apache.kafka.common.security"


def missing_requirement():
    """Return why the brokers cannot run on this machine, or None."""
    if find_spec("confluent_kafka") is None:
        return "confluent-kafka is not installed"
    if shutil.which("java") is None:
        return "Java is not installed"
    if not (LIBRARIES / "pom.xml").exists():
        return "Apache Kafka is not installed; run tests/integration/kafka/install"
    return None


def run_java(*arguments):
    """Run a class or a source file with Kafka's libraries, and return its output."""
    done = subprocess.run(
        [*JAVA, *map(str, arguments)], capture_output=True, encoding="utf-8", check=False
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    return done.stdout


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _free_port_range():
    """Return the first of 30 ports below those of `free_ports`, which could take a stopped broker's."""
    for base in range(10_000 + os.getpid() % 50 * 30, 11_970, 30):
        try:
            reserve_port(base + 29)
        except OSError:
            continue
        if not any(map(_is_listening, range(base, base + 30))):
            return base
    raise AssertionError("no free ports")


class KafkaCluster:
    """Call `start` first and `close` last."""

    def __init__(self, directory, size=3):
        self.ids = range(size)
        self.directory = directory
        self.ca_file = directory / "ca.pem"
        self.client_file = directory / "client.pem"
        self._base_port = _free_port_range()
        self._processes = {}
        self._format()

    def port(self, broker, listener="PLAINTEXT"):
        return self._base_port + 10 * broker + _PORT_NAMES.index(listener)

    def addresses(self, listener="PLAINTEXT"):
        return ",".join(f"127.0.0.1:{self.port(each, listener)}" for each in self.ids)

    # --- Configuration ---

    def _format(self):
        authority = create_cluster_ca("kafka")
        self.ca_file.write_bytes(authority[0])
        for name in ("broker", "client"):
            pair = create_node_certificate(*authority, "kafka", name, ["127.0.0.1"])
            (self.directory / f"{name}.pem").write_bytes(b"".join(pair))
        users = [
            f"--add-scram=SCRAM-SHA-{bits}=[name={user},password={PASSWORD}]"
            for user in ("admin", "crowd")
            for bits in (256, 512)
        ]
        for broker in self.ids:
            file = self.directory / f"{broker}.properties"
            file.write_text("".join(f"{k}={v}\n" for k, v in self._properties(broker).items()))
            run_java("kafka.tools.StorageTool", "format", "-t", "A" * 21 + "g", "-c", file, *users)

    def _properties(self, broker):
        ports = {name: self.port(broker, name) for name in _PROTOCOLS}
        advertised = ports | {"RELAYED": self.port(broker, "RELAY")}
        scram = f"{_SECURITY}.scram.ScramLoginModule required;"
        return {
            "node.id": broker,
            "process.roles": "broker,controller",
            "log.dirs": self.directory / f"data{broker}",
            "controller.quorum.voters": ",".join(
                f"{each}@127.0.0.1:{self.port(each, 'CONTROLLER')}" for each in self.ids
            ),
            "controller.listener.names": "CONTROLLER",
            "listeners": ",".join(f"{k}://127.0.0.1:{v}" for k, v in ports.items()),
            "advertised.listeners": ",".join(f"{k}://127.0.0.1:{v}" for k, v in advertised.items()),
            "listener.security.protocol.map": ",".join(f"{k}:{v}" for k, v in _PROTOCOLS.items()),
            "num.network.threads": 1,
            "num.io.threads": 2,
            "log.cleaner.dedupe.buffer.size": 4 << 20,
            "auto.create.topics.enable": "true",  # so that a client that asks for it is noticed
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS;User:admin;User:client",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.directory / "broker.pem",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": self.ca_file,
            "ssl.principal.mapping.rules": "RULE:^.+$/client/",
            "listener.name.mtls.ssl.client.auth": "required",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
            "connections.max.reauth.ms": SESSION_S * 1000,
            "listener.name.sasl.scram-sha-256.sasl.jaas.config": scram,
            "listener.name.sasl.scram-sha-512.sasl.jaas.config": scram,
            "listener.name.sasl.plain.sasl.jaas.config": f"{_SECURITY}.plain.PlainLoginModule "
            f'required user_admin="{PASSWORD}" user_crowd="{PASSWORD}";',
            "listener.name.sasl.oauthbearer.sasl.jaas.config": f"{_SECURITY}.oauthbearer."
            'OAuthBearerLoginModule required unsecuredLoginStringClaim_sub="broker";',
        }

    # --- Processes ---

    def start(self):
        """Start or thaw every broker that is not running, and wait until all replicas are in sync."""
        for broker in self.ids:
            if broker in self._processes:
                self._processes[broker].send_signal(signal.SIGCONT)
                continue
            with (self.directory / f"{broker}.log").open("ab") as log:
                command = [*JAVA, "kafka.Kafka", self.directory / f"{broker}.properties"]
                self._processes[broker] = subprocess.Popen(command, stdout=log, stderr=log)
        eventually("all replicas are in sync", self._is_in_sync, WITHIN_S)

    def _is_in_sync(self):
        from confluent_kafka import KafkaException

        for broker, process in self._processes.items():
            assert process.poll() is None, (self.directory / f"{broker}.log").read_text()[-3000:]
        if not all(_is_listening(self.port(each)) for each in self.ids):
            return False
        with suppress(KafkaException):
            metadata = self.admin().list_topics(timeout=2)
            return len(metadata.brokers) == len(self.ids) and all(
                len(partition.isrs) == len(partition.replicas)
                for topic in metadata.topics.values()
                for partition in topic.partitions.values()
            )
        return False

    def stop(self, broker, how=signal.SIGKILL):
        """Kill a broker, or with SIGTERM shut it down cleanly."""
        process = self._processes.pop(broker)
        process.send_signal(how)
        process.wait(WITHIN_S)

    def freeze(self, broker):
        self._processes[broker].send_signal(signal.SIGSTOP)

    def close(self):
        for broker in [*self._processes]:
            self.stop(broker)

    # --- Topics ---

    def admin(self):
        """Return a new admin client, which has no stale metadata. It lives until the next call."""
        from confluent_kafka.admin import AdminClient

        self._admin = AdminClient({"bootstrap.servers": self.addresses(), "log_level": 0})
        return self._admin

    def create_topic(self, topic, partitions=3, config=None):
        """Create a topic whose partition N is led by broker N, and do not wait for the brokers."""
        from confluent_kafka.admin import NewTopic

        replicas = [
            [(first + each) % len(self.ids) for each in self.ids] for first in range(partitions)
        ]
        config = {"min.insync.replicas": "2", **(config or {})}
        request = NewTopic(topic, partitions, replica_assignment=replicas, config=config)
        self.admin().create_topics([request])[topic].result(WITHIN_S)

    def partitions(self, topic):
        """Return the metadata of a topic's partitions by number; empty if it does not exist."""
        found = self.admin().list_topics(timeout=WITHIN_S).topics.get(topic)
        return found.partitions if found else {}

    def records(self, topic):
        """Return all committed records of a topic, in order within each partition."""
        from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

        unread = set(eventually(f"{topic} exists", lambda: self.partitions(topic)))
        reader = Consumer({
            "bootstrap.servers": self.addresses(), "group.id": "tests", "log_level": 0,
            "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 10,
        })  # fmt: skip
        records = []

        def has_read_all():
            for record in reader.consume(100_000, timeout=0.05):
                if record.error() is None:
                    records.append(record)
                elif record.error().code() == KafkaError._PARTITION_EOF:
                    unread.discard(record.partition())
            return not unread

        try:
            reader.assign([TopicPartition(topic, each, OFFSET_BEGINNING) for each in unread])
            eventually(f"the end of {topic}", has_read_all)
        finally:
            reader.close()
        return records

    def records_read_by_java(self, topic):
        """Return a topic's records as ``ReadTopic.java`` prints them."""
        output = run_java(HERE / "ReadTopic.java", self.addresses(), topic)
        return [json.loads(line) for line in output.splitlines()]

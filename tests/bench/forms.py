"""Measure the cost of encoding a batch request, in microseconds per message.

    .venv/bin/python -m tests.bench.forms [--messages 500] [--rounds 40] [--send]

Encodes batches of 327-byte JSON messages in each format, with and without signing and gzip, and
parses a bulk response. `floor` is the cost of only joining the bodies. Each figure is the best
round's thread CPU time.

`--send` also sends the batches, four at a time, to a consumer process that returns 200. That
measures wall time for decoding, encoding, sending and the response.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path

import msgspec
from twisted.internet.defer import Deferred, DeferredList

from crowd.credentials.signing import Secret, parse_signing_key
from crowd.delivery.formats.encoder import RequestEncoder
from crowd.delivery.http_sender import HTTPSender
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.http.client.request import DeliveryMetadata, parse_destination
from crowd.model.definition import BatchLimits, ConsumerDefinition, RetryPolicy
from crowd.model.message import Position, decode_message, encode_message, message_id
from tests.bench.traffic import Traffic

TRAFFIC = Traffic()
SECRET = b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


def definition(form, *, batch, gzip=False):
    retry = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)
    plain = ConsumerDefinition(
        "c", "http://127.0.0.1:9200", None, (), 4, None, 15_000_000, "none", "beginning", retry,
        10**9, "refuse",
    )  # fmt: skip
    if batch:
        return msgspec.structs.replace(plain, batch=BatchLimits(form), gzip=gzip)
    return msgspec.structs.replace(plain, form=form, gzip=gzip)


def best_us(work, rounds, messages):
    taken = []
    for _ in range(rounds):
        started = time.thread_time()
        work()
        taken.append(time.thread_time() - started)
    return min(taken) / messages * 1e6


async def send(url, stored, metadata_list, batches):
    """Print the sender's throughput for each format that the consumer supports."""
    from twisted.internet import reactor

    for form in ("ndjson", "json", "cloudevents"):
        known = msgspec.structs.replace(definition(form, batch=True), url=url)
        sender = HTTPSender(reactor, known, lambda: True, lambda _: None)
        left = batches

        async def worker(sender=sender):
            nonlocal left
            while left > 0:
                left -= 1
                items = list(zip(map(decode_message, stored), metadata_list, strict=True))
                responses = await sender.attempt_batch(items)
                assert responses == [ConsumerResponse(200)] * len(items), responses[0]

        await worker()  # warm-up
        left = batches
        started = time.perf_counter()
        await DeferredList(
            [Deferred.fromCoroutine(worker()) for _ in range(4)], fireOnOneErrback=True
        )
        rate = batches * len(stored) / (time.perf_counter() - started)
        print(
            f"sent {form:29} {1e6 / rate:7.2f} us per message {rate:12,.0f} messages/s", flush=True
        )
        sender.abort()


def send_all(stored, metadata_list, batches):
    from twisted.internet import reactor

    reactor.seconds = time.monotonic
    command = [sys.executable, str(Path(__file__).with_name("delivery.py")), "--sink"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as sink:
        url = f"http://127.0.0.1:{int(sink.stdout.readline())}"

        async def run():
            try:
                await send(url, stored, metadata_list, batches)
            finally:
                sink.stdin.close()
                reactor.stop()

        reactor.callWhenRunning(lambda: Deferred.fromCoroutine(run()))
        reactor.run()


def main():
    """Run the benchmark and print a line for each format."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--messages", type=int, default=500)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--send", action="store_true")
    options = parser.parse_args()
    count = options.messages
    items = [
        (
            msgspec.structs.replace(TRAFFIC.message(), received_us=1_700_000_000_000_000 + number * 20),
            DeliveryMetadata(message_id("0123abcd", Position(number)), Position(number), 1),
        )
        for number in range(1, count + 1)
    ]  # fmt: skip
    destination = parse_destination("http://127.0.0.1:9200", None)
    key = (parse_signing_key(Secret(SECRET)),)

    def report(name, work):
        cost = best_us(work, options.rounds, count)
        print(f"{name:34} {cost:7.2f} us per message {1e6 / cost:12,.0f} messages/s")

    stored = [encode_message(message) for message, _ in items]
    report("floor: joining the bodies", lambda: b"\n".join([message.body for message, _ in items]))
    report("decoding stored messages", lambda: [decode_message(each) for each in stored])
    for form in ("ndjson", "json", "bulk", "cloudevents"):
        made = RequestEncoder(definition(form, batch=True), destination)
        report(f"batch {form}", lambda made=made: made.encode_batch(items))
    made = RequestEncoder(definition("ndjson", batch=True), destination)
    report("batch ndjson, signed", lambda: made.encode_batch(items, key, 1_700_000_000))
    zipped = RequestEncoder(definition("ndjson", batch=True, gzip=True), destination)
    report("batch ndjson, gzip", lambda: zipped.encode_batch(items))
    bulk = RequestEncoder(definition("bulk", batch=True), destination)
    for errors in (False, True):
        response = {
            "took": 9,
            "errors": errors,
            "items": [
                {"index": {"_index": "leads", "_id": metadata.id, "_version": 1, "result": "created",
                           "_shards": {"total": 2, "successful": 1, "failed": 0},
                           "_seq_no": metadata.position, "_primary_term": 1, "status": 201}}
                for _, metadata in items
            ],
        }  # fmt: skip
        text = json.dumps(response).encode()
        name = f"bulk response, {len(text) >> 10} KiB, errors {errors}"
        report(
            name, lambda text=text: bulk.split_batch_response(items, ConsumerResponse(200), text)
        )
    for form in ("request", "cloudevents-binary", "cloudevents-structured"):
        single = RequestEncoder(definition(form, batch=False), destination)
        report(
            f"single {form}",
            lambda single=single: [
                single.encode_message(message, metadata) for message, metadata in items
            ],
        )
    single = RequestEncoder(definition("request", batch=False), destination)
    report(
        "single request, signed",
        lambda: [
            single.encode_message(message, metadata, key, 1_700_000_000)
            for message, metadata in items
        ],
    )
    if options.send:
        send_all(stored, [metadata for _, metadata in items], options.rounds)


if __name__ == "__main__":
    main()

"""Deliver ordered messages to three Kafka brokers while brokers and crowd's leader fail.

First measures the delivery rate of a backlog without faults, beside kafka-producer-perf-test. Then
posts the same number of messages while it kills and freezes brokers and crowd's leader. A Java
consumer reads the topic. The exit status is 0 only if it finds every acknowledged message, in order
per key apart from duplicates.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPException
from itertools import count
from pathlib import Path
from statistics import median

from crowd.cli import main as crowd
from tests.integration.cluster import Nodes, eventually
from tests.integration.kafka.brokers import KafkaCluster, missing_requirement, run_java

KEYS = 1_000
BULK = 100
BODY_BYTES = 200
FROZEN_S = 20
"""Longer than an attempt's timeout and a broker's session."""

WITHIN_S = 900


def post_bulk(nodes, path, first):
    """Post `BULK` messages to any node that accepts them, and return their ids."""
    values = [{"key": f"{each % KEYS:04}", "text": ""} for each in range(first, first + BULK)]
    padding = "x" * (BODY_BYTES - len(json.dumps(values[0])))
    body = "\n".join(json.dumps(value | {"text": padding}) for value in values).encode()
    headers = {"Content-Type": "application/x-ndjson", "Idempotency-Key": f"{path}{first}"}

    def accepted():
        for name in nodes.nodes.keys() - nodes.frozen:
            with suppress(OSError, HTTPException):
                status, _, response = nodes.post(name, body, path, headers)
                if status == 200:
                    return json.loads(response)["ids"]
        return None

    return eventually("a node accepts the request", accepted, WITHIN_S)


def record_count(kafka, topic):
    from confluent_kafka import TopicPartition
    from confluent_kafka.admin import OffsetSpec

    wanted = {TopicPartition(topic, each): OffsetSpec.latest() for each in kafka.ids}
    return sum(each.result().offset for each in kafka.admin().list_offsets(wanted).values())


def measure_rates(kafka, nodes, total, rounds):
    ratios = [measure_round(kafka, nodes, total, number * total) for number in range(rounds)]
    print(f"median ratio: {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


def measure_round(kafka, nodes, total, earlier):
    """Return crowd's rate relative to the reference. The topic already has `earlier` records."""
    where = ("--directory", str(nodes.directory / "nodes"))
    assert crowd(["consumer", "pause", "rate", *where]) == 0
    for first in range(earlier, earlier + total, BULK):
        post_bulk(nodes, "/rate", first)
    assert crowd(["consumer", "resume", "rate", *where]) == 0
    eventually(
        "the backlog",
        lambda: time.sleep(1) or record_count(kafka, "rate") >= earlier + total,
        WITHIN_S,
    )
    times_ms = sorted(record.timestamp()[1] for record in kafka.records("rate"))[-total:]
    rate = total / (max(times_ms) - min(times_ms)) * 1000
    output = run_java(
        "org.apache.kafka.tools.ProducerPerformance", "--bootstrap-server", kafka.addresses(),
        "--topic", "reference", "--num-records", total, "--record-size", BODY_BYTES,
        "--throughput", -1, "--command-property", "acks=all",
    )  # fmt: skip
    reference = float(re.findall(r"([\d.]+) records/sec", output)[-1])
    print(f"crowd: {rate:,.0f} messages/s; kafka-producer-perf-test: {reference:,.0f} records/s")
    print(f"ratio: {rate / reference:.2f}; load average: {os.getloadavg()[0]:.1f}", flush=True)
    return rate / reference


def inject_faults(kafka, nodes):
    def kill_broker(broker):
        kafka.stop(broker)
        time.sleep(10)
        kafka.start()

    def freeze_broker(broker):
        kafka.freeze(broker)
        time.sleep(FROZEN_S)
        kafka.start()

    def kill_leader(name):
        nodes.kill(name)
        time.sleep(5)
        nodes.start()

    def freeze_leader(name):
        nodes.frozen = {name}
        os.killpg(nodes.nodes[name].pid, signal.SIGSTOP)
        time.sleep(FROZEN_S)
        os.killpg(nodes.nodes[name].pid, signal.SIGCONT)
        nodes.frozen = set()

    for fault, broker in (
        (kill_broker, 0), (kill_leader, None), (freeze_broker, 1), (freeze_leader, None),
        (kill_broker, 2), (kill_leader, None),
    ):  # fmt: skip
        time.sleep(8)
        target = nodes.leader() if broker is None else broker
        print(f"{fault.__name__.replace('_', ' ')} {target}", flush=True)
        fault(target)


def post_during_faults(kafka, nodes, total):
    """Post at least `total` messages, and more until the last fault is over. Return their ids."""
    ids, started_s = [], time.monotonic()
    with ThreadPoolExecutor() as threads:
        faults = threads.submit(inject_faults, kafka, nodes)
        for first in count(0, BULK):
            if first >= total and faults.done():
                break
            time.sleep(max(0, started_s + 180 * first / total - time.monotonic()))
            ids += post_bulk(nodes, "/faults", first)
        faults.result()
    return ids


def check(records, ids):
    """Print what the consumer found, and return whether nothing is missing or out of order."""
    seen, newest, last, reordered, late = set(), {}, {}, 0, 0
    for record in records:
        key, position = record["key"], int(record["position"])
        if position < newest.get(key, 0):
            late += record["id"] in seen
            reordered += record["id"] not in seen
        seen.add(record["id"])
        newest[key], last[key] = max(position, newest.get(key, 0)), position
    missing = len(set(ids) - seen)
    print(f"{len(ids):,} acknowledged, {missing} missing, {reordered} out of order")
    print(f"{len(records) - len(seen):,} duplicates, {late:,} of them after a newer record")
    print(f"{sum(last[key] != newest[key] for key in last)} keys end with an older record")
    return not missing and not reordered


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=1, help="of the rate measurement")
    parser.add_argument("--no-faults", action="store_true", help="only measure the rates")
    options = parser.parse_args()
    total = options.messages
    if reason := missing_requirement():
        sys.exit(reason)
    with tempfile.TemporaryDirectory() as name, closing(KafkaCluster(Path(name))) as kafka:
        kafka.start()
        for topic in ("rate", "reference", "faults"):
            kafka.create_topic(topic)
        routes = [{"path": f"/{topic}", "bulk": True} for topic in ("rate", "faults")]
        consumers = [
            {"name": topic, "routes": [f"/{topic}"], "url": f"kafka://{kafka.addresses()}",
             "kafka": {"topic": topic}, "order": "json:/key", "batch": {"linger": "5 ms"}}
            for topic in ("rate", "faults")
        ]  # fmt: skip
        with closing(Nodes(name, extra={"route": routes, "consumer": consumers})) as nodes:
            nodes.frozen = set()
            measure_rates(kafka, nodes, total, options.rounds)
            if options.no_faults:
                return 0
            ids = post_during_faults(kafka, nodes, total)

            def has_all():
                time.sleep(5)
                found = {
                    dict(each.headers())["crowd-message-id"] for each in kafka.records("faults")
                }
                return found >= {each.encode() for each in ids}

            with suppress(AssertionError):  # `check` reports what is missing
                eventually("every message", has_all, 300)
        return 0 if check(kafka.records_read_by_java("faults"), ids) else 1


if __name__ == "__main__":
    sys.exit(main())

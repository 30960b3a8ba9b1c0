"""Baseline for ``tests/bench/destinations.py`` that uses confluent-kafka directly."""

from __future__ import annotations

import time
from typing import Any

from confluent_kafka import Producer


def send(table: dict[str, Any], body: bytes, count: int, in_flight: int) -> float:
    """Return the seconds to send `count` records with at most `in_flight` in flight."""
    linger_ms = 0 if in_flight == 1 else 1
    brokers = table["url"].partition("://")[2]
    settings = {"acks": "all", "linger.ms": linger_ms, "bootstrap.servers": brokers}
    producer, topic, left = Producer(settings), table["kafka"]["topic"], [0]

    def confirmed(error: Any, _: Any) -> None:
        assert error is None, error
        left[0] -= 1

    def write() -> None:
        left[0] += 1
        producer.produce(
            topic, body, headers=[("crowd-message-id", b"0123abcd-0000000000000001")],
            on_delivery=confirmed,
        )  # fmt: skip

    write()
    producer.flush()  # connects
    began_s = time.perf_counter()
    for _ in range(count):
        while left[0] >= in_flight:
            producer.poll(1)
        write()
    producer.flush()
    return time.perf_counter() - began_s

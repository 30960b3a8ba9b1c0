"""Baseline for ``tests/bench/destinations.py`` that uses botocore in threads."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from threading import local
from typing import Any
from urllib.parse import urlsplit

from botocore.session import get_session

THREADS_MAX = 32


def send(table: dict[str, Any], body: bytes, count: int, in_flight: int) -> float:
    """Return the seconds to send `count` messages with at most `in_flight` in flight.

    Uses batches of ten if `in_flight` exceeds `THREADS_MAX`.
    """
    url, endpoint = urlsplit(table["url"]), table["sqs"]["endpoint"]
    queue = {"QueueUrl": endpoint + url.path}
    size = 1 if in_flight <= THREADS_MAX else 10
    group = {"MessageGroupId": "all"} if in_flight == 1 else {}
    mine = local()

    def connect() -> None:
        mine.client = get_session().create_client(
            "sqs", url.netloc, endpoint_url=endpoint,
            aws_access_key_id="AKIDEXAMPLE", aws_secret_access_key="secret",
        )  # fmt: skip

    def write(first: int) -> None:
        entries = []
        for number in range(first, first + size):
            known = f"0123abcd-{number:016x}"
            attribute = {"DataType": "String", "StringValue": known}
            entries.append({
                "Id": str(number), "MessageBody": body.decode(), "MessageDeduplicationId": known,
                "MessageGroupId": known, "MessageAttributes": {"crowd-message-id": attribute}, **group,
            })  # fmt: skip
        if size == 1:
            mine.client.send_message(**queue, **{k: v for k, v in entries[0].items() if k != "Id"})
        else:
            assert not mine.client.send_message_batch(**queue, Entries=entries).get("Failed")

    with ThreadPoolExecutor(min(THREADS_MAX, in_flight), initializer=connect) as threads:
        # creates each thread's client
        list(threads.map(lambda _: time.sleep(0.05), range(in_flight)))
        began_s = time.perf_counter()
        list(threads.map(write, range(1, count + 1, size)))
        return time.perf_counter() - began_s

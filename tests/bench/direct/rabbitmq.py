"""Baseline for ``tests/bench/destinations.py`` that uses pika directly."""

from __future__ import annotations

import asyncio
import time
from itertools import takewhile
from typing import Any
from urllib.parse import urlsplit

from pika import BasicProperties, ConnectionParameters
from pika.adapters.asyncio_connection import AsyncioConnection


def send(table: dict[str, Any], body: bytes, count: int, in_flight: int) -> float:
    """Return the seconds to send `count` messages with at most `in_flight` in flight."""
    loop = asyncio.new_event_loop()
    queue, url = table["amqp"]["queue"], urlsplit(table["url"])
    sent, began_s, channel = 0, 0.0, None
    unconfirmed: dict[int, None] = {}

    def write() -> None:
        nonlocal sent
        assert channel is not None
        while sent < count and len(unconfirmed) < in_flight:
            sent += 1
            unconfirmed[sent] = None
            properties = BasicProperties(
                "application/json", headers={"crowd-position": sent},
                delivery_mode=2, message_id=f"0123abcd-{sent:016x}",
            )  # fmt: skip
            channel.basic_publish("", queue, body, properties, mandatory=True)

    def confirm(frame: Any) -> None:
        tag, multiple = frame.method.delivery_tag, frame.method.multiple
        for each in [*takewhile(tag.__ge__, unconfirmed)] if multiple else [tag]:
            del unconfirmed[each]
        write()
        if not unconfirmed:
            loop.stop()

    def opened(made: Any) -> None:
        nonlocal channel, began_s
        channel, began_s = made, time.perf_counter()
        made.confirm_delivery(confirm)
        write()

    connection = AsyncioConnection(
        ConnectionParameters(url.hostname or "", url.port),
        on_open_callback=lambda made: made.channel(on_open_callback=opened),
        on_close_callback=lambda *_: loop.stop(),
        custom_ioloop=loop,
    )
    loop.run_forever()
    taken_s = time.perf_counter() - began_s
    connection.close()
    loop.run_forever()
    loop.close()
    return taken_s

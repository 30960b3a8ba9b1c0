"""Baseline for ``tests/bench/destinations.py`` that uses asyncpg directly."""

from __future__ import annotations

import asyncio
import time
from urllib.parse import urlsplit

import asyncpg

from tests.bench.destinations import BATCH


def send(table, body, count, in_flight):
    """Return the seconds to insert `count` rows. Truncates the table before and after."""
    return asyncio.run(_send(table, body, count, in_flight))


async def _send(table, body, count, in_flight):
    parts, name = urlsplit(table["url"]), table["postgresql"]["table"]
    size = BATCH if in_flight > BATCH else 1
    connections = [
        await asyncpg.connect(
            host=parts.hostname, port=parts.port, user="crowd", database=parts.path[1:], ssl=False
        )
        for _ in range(min(8, in_flight // size))
    ]
    await connections[0].execute(f'TRUNCATE "{name}"')
    insert = f"""INSERT INTO "{name}" (id, position, headers, body) VALUES ($1, $2, '{{}}', $3)
        ON CONFLICT (id) DO NOTHING"""
    batches = iter(range(0, count, size))

    async def write(connection):
        for first in batches:
            rows = [(f"{number:025}", number, body) for number in range(first, first + size)]
            if size == 1:
                await connection.execute(insert, *rows[0])
            else:
                await connection.executemany(insert, rows)

    began_s = time.perf_counter()
    await asyncio.gather(*map(write, connections))
    taken_s = time.perf_counter() - began_s
    await connections[0].execute(f'TRUNCATE "{name}"')
    for connection in connections:
        await connection.close()
    return taken_s

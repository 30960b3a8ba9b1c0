"""Open-loop producer that retries each order across nodes until it is accepted."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
import uuid

import aiohttp

ANSWER_WITHIN_S = 15.0
"""Longer than a node's default quorum timeout, so that the node responds first."""
GIVE_UP_S = 60.0
"""Total time for all attempts of one order."""
PAUSE_S = 0.1
"""Delay after a failed attempt."""


class Producer:
    """A client of all nodes.

    `accepted` maps order numbers to the Unix time of the accepted attempt, meaning one whose
    response has a message id. `failures` lists all other attempts that were sent, in the log format
    of ``crowd load``. A refused connection is not counted; the next node is tried.
    """

    def __init__(self, urls):
        self._urls = urls
        self._run = uuid.uuid4()
        self.accepted: dict[int, float] = {}
        self.failures: list[dict] = []

    async def post(self, orders, rate):
        """Post `rate` orders per second, without waiting for earlier responses."""
        begin_s = time.monotonic()
        timeout = aiohttp.ClientTimeout(total=ANSWER_WITHIN_S)
        async with aiohttp.ClientSession(timeout=timeout) as session, asyncio.TaskGroup() as tasks:
            for turn, order in enumerate(orders):
                await asyncio.sleep(begin_s + turn / rate - time.monotonic())
                tasks.create_task(self._post(session, order))

    async def _post(self, session, order):
        """Try one order on each node in turn, with one Idempotency-Key for all attempts."""
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": f'"{self._run}-{order["number"]}"',
        }
        body = json.dumps(order).encode()
        nodes = itertools.islice(
            itertools.cycle(self._urls), order["number"] % len(self._urls), None
        )
        until_s = time.monotonic() + GIVE_UP_S
        while time.monotonic() < until_s:
            url, status, is_accepted, began_s = next(nodes), 0, False, time.time()
            try:
                async with session.post(
                    url + "/orders", data=body, headers=headers, allow_redirects=False
                ) as answer:
                    status, is_accepted = answer.status, "Crowd-Message-Id" in answer.headers
            except aiohttp.ClientConnectorError:
                await asyncio.sleep(PAUSE_S / len(self._urls))
                continue
            except aiohttp.ClientError, TimeoutError:
                pass  # no response: status 0
            if is_accepted:
                self.accepted[order["number"]] = began_s
                return
            now_s = time.time()
            self.failures.append(
                {"url": url, "status": status, "time": now_s, "latency": now_s - began_s}
            )
            await asyncio.sleep(PAUSE_S)

"""On three real nodes, a consumer that is down blocks neither other routes nor log compaction."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually

pytestmark = pytest.mark.long

ORDER = b"x" * 1_000_000
ORDERS = 700
LOG_BYTES_MAX = 576 << 20
"""Checkpoints are 64 MiB apart: four intervals, two more on a follower, and the segments at both ends."""


class Mailer:
    """An API that responds 503 until it is `up`."""

    def __init__(self):
        self.up, self.received = False, []

    def __call__(self, environ, start_response):
        body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        if self.up:
            self.received.append(body)
        start_response("200 OK" if self.up else "503 Unavailable", [("Content-Length", "0")])
        return []


def is_stored(response):
    """A fast machine can fill the small backlog before its first deliveries are recorded."""
    status, _, body = response
    assert status == 200 or b"backlog-full" in body
    return status == 200


def test_pending_messages_are_delivered_in_order_after_their_log_was_compacted(tmp_path):
    mailer, mails = Mailer(), []
    with serving(mailer) as url:
        consumers = [
            {"name": "shop", "url": "void:", "routes": ["/orders"]},
            {
                "name": "mailer", "url": url, "routes": ["/mail"], "order": "all",
                "breaker": {"most": "2 s"},
            },
        ]  # fmt: skip
        extra = {
            "route": [{"path": "/orders"}, {"path": "/mail"}],
            "consumer": consumers,
            "limits": {"backlog": "32 MiB", "retention": "0 s"},
        }
        with closing(Nodes(tmp_path, extra=extra)) as nodes:
            leader = nodes.leader()
            for number in range(ORDERS):
                if number % 100 == 0:
                    mails.append(b"mail %d" % number)
                    assert nodes.post(leader, mails[-1], "/mail")[0] == 200
                eventually(
                    "room in the backlog", lambda: is_stored(nodes.post(leader, ORDER, "/orders"))
                )

            def is_small():
                return all(each["stored_bytes"] < LOG_BYTES_MAX for each in nodes.status()["nodes"])

            eventually("compacted logs", is_small)
            nodes.kill(leader)
            found = nodes.spawn(
                "find", "mail 0", "--json", "--directory", str(tmp_path / "nodes"), stdout=-1
            ).communicate(timeout=60)[0]
            assert json.loads(found)["position"] == 1
            mailer.up = True
            eventually("all mails", lambda: len(mailer.received) >= len(mails))
            assert mailer.received == mails

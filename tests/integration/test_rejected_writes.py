"""A write whose client received the API's rejection is not performed by an earlier attempt."""

from __future__ import annotations

import os
import signal
import time

import pytest
from werkzeug.wrappers import Request, Response

from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually

KEY = {"Host": "shop.example", "Idempotency-Key": "payment-17"}


class Bank:
    """An API that declines payments until it has funds."""

    def __init__(self):
        self.status, self.paid = 402, []

    @Request.application
    def __call__(self, request):
        if self.status == 201:
            self.paid.append(request.headers["X-Attempt"])
        return Response(status=self.status)


@pytest.mark.long
def test_attempt_that_waited_in_a_worker_is_not_performed_after_the_rejection(tmp_path):
    bank = Bank()
    settings = {
        "node": {"workers": 1},
        "limits": {"acknowledge_within": "1 s"},
        "route": [{"path": "/pay", "answer": "upstream"}],
    }
    with serving(bank) as address:
        nodes = Nodes(tmp_path, upstream=address, extra=settings)

        def pay(name, attempt, key=KEY):
            return nodes.post(name, b"100", "/pay", {**key, "X-Attempt": attempt})

        try:
            leader = nodes.leader()
            follower = next(name for name in nodes.nodes if name != leader)
            eventually(
                "format 3", lambda: pay(follower, "", {})[1].get("Crowd-State") == "rejected"
            )
            os.kill(nodes.nodes[follower].pid, signal.SIGSTOP)  # its worker keeps running
            try:
                # With a heartbeat pending, the node reads the leader's socket first when it resumes.
                time.sleep(0.2)
                assert b"outcome-unknown" in pay(follower, "first")[2]
                status, headers, _ = pay(leader, "retry")
                assert (status, headers["Crowd-State"]) == (402, "rejected")
                bank.status = 201
            finally:
                os.kill(nodes.nodes[follower].pid, signal.SIGCONT)
            eventually("another payment", lambda: pay(follower, "other", {})[0] == 201)
            assert pay(follower, "new")[0] == 201
            assert [attempt for attempt in bank.paid if attempt != "other"] == ["new"]
        finally:
            nodes.close()

"""Resends of an abandoned event in a cluster: concurrent, after a failover, and on a lagging node."""

from __future__ import annotations

import pytest

from crowd.model.command import SkipMessages
from crowd.model.errors import BacklogFullError, OutcomeUnknownError
from crowd.model.idempotency import (
    EVENT_REQUEST_DIGEST,
    BulkRequestResult,
    DuplicateOfStoredMessage,
    pack_idempotency_key,
)
from tests.unit.replica.cluster import Cluster

EVENT, OTHER = (letter * 16 + EVENT_REQUEST_DIGEST for letter in (b"e", b"o"))


def collect(stored):
    outcomes = []
    stored.addCallbacks(outcomes.append, lambda failure: outcomes.append(failure.type))
    return outcomes


class Rig(Cluster):
    def send(self, *nodes, key=EVENT):
        sent = [collect(self.engines[each].proposer.accept_message(1, b"m", key)) for each in nodes]
        self.run_until(lambda: all(sent))
        return [outcomes[0] for outcomes in sent]

    def skip_backlog(self):
        self.engines[self.leader].try_propose(SkipMessages(1, 99))
        return self


@pytest.fixture
def rig():
    rig = Rig()
    rig.start().run_until(lambda: rig.leader).run(0.5)
    assert rig.send(rig.leader) == [1]
    return rig


def test_concurrent_resends_after_a_failover_are_stored_once(rig):
    rig.skip_backlog().run(0.5).crash(rig.leader)
    rig.run_until(lambda: rig.leader).run(0.5)
    assert set(rig.send(*rig.engines)) == {2, DuplicateOfStoredMessage(2)}


def test_node_that_has_not_applied_the_loss_asks_for_a_retry(rig):
    follower = rig.followers[0]
    stored = collect(rig.engines[follower].proposer.accept_message(1, b"m", EVENT))
    rig.skip_backlog().run_until(lambda: stored)
    assert stored == [OutcomeUnknownError]
    assert rig.send(follower) == [2]


def test_resend_is_not_acknowledged_while_the_backlog_is_full(rig):
    proposer = rig.skip_backlog().run(0.5).engines[rig.leader].proposer
    proposer.refusal = BacklogFullError("full")
    assert collect(proposer.accept_message(1, b"m", EVENT)) == [BacklogFullError]


def test_bulk_resend_stores_only_its_abandoned_events(rig):
    rig.skip_backlog().run(0.5)
    assert rig.send(rig.leader, key=OTHER) == [2]
    keys = pack_idempotency_key(0, OTHER) + pack_idempotency_key(1, EVENT)
    stored = collect(rig.engines[rig.leader].proposer.accept_bulk_request(1, [b"m"] * 2, keys))
    rig.run_until(lambda: stored)
    assert stored == [BulkRequestResult(3, 2, ((0, 1, 2),))]

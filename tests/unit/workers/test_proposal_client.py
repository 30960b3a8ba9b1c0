"""A worker's proposal client: batching, flow control and results from the engine process."""

from __future__ import annotations

import pytest
from twisted.internet.task import Clock

from crowd.model.errors import (
    BacklogFullError,
    DrainingError,
    KeyReusedError,
    MalformedFrameError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
)
from crowd.model.idempotency import (
    BulkRequestResult,
    DuplicateOfStoredMessage,
    pack_idempotency_key,
)
from crowd.model.message import MessageIdCodec
from crowd.replica.proposer import BATCH_MESSAGES_MAX, QUEUED_BULK_BYTES_MAX
from crowd.workers.proposal_client import (
    GRACE_S,
    PROPOSAL_BYTES_MAX,
    SPREAD_S,
    WINDOW_BYTES,
    ProposalClient,
)
from crowd.workers.wire import (
    BulkRequestStored,
    DuplicateMessage,
    MessagesRejected,
    MessagesStored,
    ProposeMessages,
    RouteTableUpdate,
    error_to_wire,
)
from tests.unit.workers.pair import pass_s


class Link:
    """Fake IPC link that records the frames written to it."""

    def __init__(self):
        self.proposals, self.writable = [], True

    def write(self, frames):
        self.proposals += frames


class Worker:
    def __init__(self):
        self.clock, self.link = Clock(), Link()
        self.message_log = ProposalClient(self.clock, self.link, 5.0)
        self.set_engine_state()

    def set_engine_state(self, refusal=None, refusals=()):
        self.message_log.apply_route_table_update(
            RouteTableUpdate(
                MessageIdCodec("0123abcd"), (("/leads", 1, 0), ("/x", 2, 7)), refusal, refusals
            )
        )

    def post(self, stored=b"x", route=1, digests=b""):
        results = []
        self.message_log.accept(route, stored, digests).addBoth(
            lambda result: results.append(getattr(result, "value", result))
        )
        return results

    def post_group(self, *stored, keys=b"", route=1):
        results = []
        self.message_log.accept_bulk_request(route, stored, keys).addBoth(
            lambda result: results.append(getattr(result, "value", result))
        )
        return results

    def run_iteration(self):
        self.clock.advance(0)

    def acknowledge(self, proposal, position):
        self.message_log.on_messages_stored(
            MessagesStored(proposal.batch_id, 0, len(proposal.messages), position)
        )


@pytest.fixture
def worker():
    return Worker()


def test_messages_of_one_reactor_iteration_form_one_batch(worker):
    results = [worker.post(b"%d" % place, 1 + place % 2) for place in range(4)]
    worker.run_iteration()
    (proposal,) = worker.link.proposals
    assert proposal.messages == (b"0", b"1", b"2", b"3")
    assert proposal.routes == (1, 2, 1, 2)
    assert (proposal.batch_id, proposal.waited_us) == (1, 0)
    worker.acknowledge(proposal, 40)
    assert results == [[40], [41], [42], [43]]
    assert not worker.message_log.has_pending_requests


def test_messages_in_one_batch_may_have_different_results(worker):
    results = [worker.post() for _ in range(4)]
    worker.run_iteration()
    full = error_to_wire(BacklogFullError("full", retry_after_s=9))
    worker.message_log.on_messages_stored(MessagesStored(1, 2, 2, 9))
    assert results == [[], [], [9], [10]]
    worker.message_log.on_messages_rejected(MessagesRejected(1, 0, 1, full))
    worker.message_log.on_messages_stored(MessagesStored(1, 1, 1, 3))
    assert isinstance(results[0][0], BacklogFullError)
    assert results[0][0].retry_after_s == 9
    assert results[1] == [3]


def test_batch_stays_within_limits_unless_one_message_is_larger(worker):
    sizes = [PROPOSAL_BYTES_MAX // 2, PROPOSAL_BYTES_MAX // 2, 10, 3 * PROPOSAL_BYTES_MAX, 5]
    for size in sizes:
        worker.post(bytes(size))
    for _ in range(5000):
        worker.post(b"")
    worker.run_iteration()
    counts = [len(proposal.messages) for proposal in worker.link.proposals]
    assert counts[:3] == [1, 2, 1]
    assert max(counts) == 4096
    assert sum(counts) == 5005


def test_i7_sending_pauses_while_window_is_full(worker):
    results = [worker.post(bytes(PROPOSAL_BYTES_MAX - 16)) for _ in range(12)]
    worker.run_iteration()
    offered = len(worker.link.proposals)
    assert PROPOSAL_BYTES_MAX * (offered - 1) < WINDOW_BYTES <= PROPOSAL_BYTES_MAX * offered
    worker.acknowledge(worker.link.proposals[0], 1)
    assert results[0] == [1]
    worker.run_iteration()
    assert len(worker.link.proposals) == offered + 1


def test_message_larger_than_window_is_sent_alone(worker):
    worker.post(bytes(2 * WINDOW_BYTES))
    worker.post(b"small")
    worker.run_iteration()
    assert len(worker.link.proposals) == 1
    worker.acknowledge(worker.link.proposals[0], 1)
    worker.run_iteration()
    assert worker.link.proposals[1].messages == (b"small",)


def test_messages_are_buffered_while_link_is_not_writable(worker):
    worker.link.writable = False
    worker.post(b"a")
    worker.run_iteration()
    worker.clock.advance(1.0)
    worker.post(b"b")
    worker.run_iteration()
    assert worker.link.proposals == []
    worker.link.writable = True
    worker.message_log.send_queued()
    first, second = worker.link.proposals
    assert (first.messages, first.waited_us) == ((b"a",), 1_000_000)
    assert (second.messages, second.waited_us) == ((b"b",), 0)


def test_batch_contains_only_messages_that_arrived_close_together(worker):
    """They share the oldest message's deadline, so none may time out much too early."""
    worker.link.writable = False
    for _ in range(5):
        worker.post()
        worker.clock.advance(SPREAD_S * 0.75)
    worker.link.writable = True
    worker.message_log.send_queued()
    assert [len(proposal.messages) for proposal in worker.link.proposals] == [2, 2, 1]


def test_message_not_sent_in_time_fails_with_no_quorum(worker):
    worker.link.writable = False
    results = worker.post()
    pass_s(worker.clock, 4.9)
    assert results == []
    pass_s(worker.clock, 0.2)
    assert isinstance(results[0], NoQuorumError)
    worker.link.writable = True
    worker.message_log.send_queued()
    assert worker.link.proposals == []


def test_unanswered_message_has_unknown_outcome_after_grace_period(worker):
    """The grace period lets the engine's more precise reply arrive first."""
    results = worker.post()
    pass_s(worker.clock, 5.0 + GRACE_S - 0.1)
    assert results == []
    pass_s(worker.clock, 0.2)
    assert isinstance(results[0], OutcomeUnknownError)
    worker.acknowledge(worker.link.proposals[0], 1)  # a late reply is ignored
    assert len(results) == 1
    assert not worker.message_log.has_pending_requests


def test_engine_loss_fails_sent_and_buffered_messages_differently(worker):
    offered = worker.post()
    worker.run_iteration()
    worker.link.writable = False
    gathered = worker.post()
    worker.message_log.on_main_process_exit("the node's engine is gone")
    assert isinstance(offered[0], OutcomeUnknownError)
    assert isinstance(gathered[0], NoQuorumError)
    assert isinstance(worker.post()[0], DrainingError)
    pass_s(worker.clock, 10)
    assert len(worker.link.proposals) == 1


def test_engine_rejection_state_is_applied_locally(worker):
    worker.set_engine_state(
        refusals=((2, error_to_wire(BacklogFullError("full", retry_after_s=10))),)
    )
    assert isinstance(worker.post(route=2)[0], BacklogFullError)
    assert worker.post(route=1) == []
    worker.set_engine_state(refusal=error_to_wire(DrainingError("stops")))
    assert isinstance(worker.post()[0], DrainingError)
    worker.set_engine_state()
    assert worker.post() == []
    worker.run_iteration()
    assert [len(proposal.messages) for proposal in worker.link.proposals] == [2]


def test_i2_keyed_message_is_forwarded_while_engine_rejects(worker):
    """Its key may already be stored. Unkeyed messages, and all during a drain, fail locally."""
    full = error_to_wire(BacklogFullError("full", retry_after_s=10))
    keys = pack_idempotency_key(0, b"k" * 32, 2)
    worker.set_engine_state(refusals=((2, full),))
    results = [worker.post(b"a", route=2, digests=b"j" * 32)]
    worker.set_engine_state(refusal=full)
    results += [worker.post(b"b", digests=b"i" * 32), worker.post_group(b"c", b"d", keys=keys)]
    assert [type(worker.post()[0]), type(worker.post_group(b"x")[0])] == [BacklogFullError] * 2
    worker.run_iteration()
    assert [proposal.messages for proposal in worker.link.proposals] == [(b"a", b"b", b"c", b"d")]
    worker.message_log.on_duplicate_message(DuplicateMessage(1, 0, 3))
    worker.message_log.on_messages_rejected(MessagesRejected(1, 1, 1, full))
    worker.message_log.on_bulk_request_stored(BulkRequestStored(1, 2, 4, 2, ((0, 2, 4),)))
    assert (results[0], results[2]) == (
        [DuplicateOfStoredMessage(3)],
        [BulkRequestResult(4, 2, ((0, 2, 4),))],
    )
    assert isinstance(results[1][0], BacklogFullError)
    assert worker.message_log.refused_count == 2  # the engine counts its own rejections
    worker.set_engine_state(refusal=error_to_wire(DrainingError("stops")))
    assert isinstance(worker.post(digests=b"j" * 32)[0], DrainingError)
    assert isinstance(worker.post_group(b"c", b"d", keys=keys)[0], DrainingError)


def test_route_ids_come_from_engine_state(worker):
    assert worker.message_log.route_id("/x") == 2
    assert worker.message_log.route_id("/y") is None
    assert worker.message_log.message_id_codec.tag == "0123abcd"


def test_unknown_error_kind_raises_and_resolves_nothing(worker):
    results = worker.post()
    worker.run_iteration()
    wrong = error_to_wire(DrainingError("x"))
    wrong = type(wrong)(99, "x", 1)
    with pytest.raises(MalformedFrameError):
        worker.message_log.on_messages_rejected(MessagesRejected(1, 0, 1, wrong))
    assert results == []


def test_replies_for_unknown_messages_are_ignored(worker):
    results = worker.post()
    worker.run_iteration()
    worker.message_log.on_messages_stored(MessagesStored(7, 0, 1, 1))
    worker.message_log.on_messages_stored(MessagesStored(1, 1, 4000, 1))
    assert results == []
    worker.message_log.on_messages_stored(MessagesStored(1, 0, 4000, 1))
    assert results == [1]


# --- Keys and groups --------------------------------------------------------------------------------


def test_known_key_returns_original_position(worker):
    results = [
        worker.post(b"a", digests=b"k" * 32),
        worker.post(b"b"),
        worker.post(digests=b"j" * 32),
    ]
    worker.run_iteration()
    (proposal,) = worker.link.proposals
    assert (proposal.keys, proposal.counts) == ((b"k" * 32, b"", b"j" * 32), ())
    worker.message_log.on_duplicate_message(DuplicateMessage(1, 0, 3))
    worker.message_log.on_messages_stored(MessagesStored(1, 1, 1, 9))
    worker.message_log.on_messages_rejected(
        MessagesRejected(1, 2, 1, error_to_wire(KeyReusedError("another request")))
    )
    assert results[:2] == [[DuplicateOfStoredMessage(3)], [9]]
    assert isinstance(results[2][0], KeyReusedError)
    assert not worker.message_log.has_pending_requests


def test_batch_reports_when_its_first_keyed_request_arrived(worker):
    worker.clock.advance(10)
    worker.message_log.accept(1, b"no key", b"", 2.0)
    worker.message_log.accept(1, b"new", b"k" * 32)
    worker.message_log.accept(1, b"validated slowly", b"l" * 32, 4.0)
    worker.run_iteration()
    assert [each.keyed_received_us for each in worker.link.proposals] == [4_000_000]


def test_group_occupies_one_slot_and_has_one_result(worker):
    keys = pack_idempotency_key(0, b"k" * 32, 2)
    results = [worker.post(b"a"), worker.post_group(b"b", b"c", keys=keys), worker.post(b"d")]
    worker.run_iteration()
    assert worker.link.proposals == [
        ProposeMessages(1, 0, (1, 1, 1), (b"a", b"b", b"c", b"d"), (0, 2, 0), (b"", keys, b""))
    ]
    worker.message_log.on_messages_stored(MessagesStored(1, 0, 1, 5))
    worker.message_log.on_bulk_request_stored(BulkRequestStored(1, 1, 6, 2, ((0, 1, 2),)))
    worker.message_log.on_messages_stored(MessagesStored(1, 2, 1, 7))
    assert results == [[5], [BulkRequestResult(6, 2, ((0, 1, 2),))], [7]]
    assert not worker.message_log.has_pending_requests


def test_group_is_never_split_across_batches(worker):
    most = [b"x"] * (BATCH_MESSAGES_MAX - 1)
    worker.post(b"a")
    worker.post_group(*most)
    worker.post_group(*most)
    half = b"x" * (PROPOSAL_BYTES_MAX // 2 - 20)
    worker.post_group(half, half)
    worker.run_iteration()
    assert [len(proposal.messages) for proposal in worker.link.proposals] == [4096, 4095, 2]


def test_group_is_rejected_like_single_message(worker):
    worker.set_engine_state(refusals=((2, error_to_wire(BacklogFullError("full"))),))
    assert isinstance(worker.post_group(b"x", route=2)[0], BacklogFullError)
    offered = worker.post_group(b"x")
    worker.message_log.on_main_process_exit("the node's engine is gone")
    assert isinstance(offered[0], NoQuorumError)
    assert isinstance(worker.post_group(b"x")[0], DrainingError)


def test_i7_buffered_group_limit_is_shared_between_workers(worker):
    worker.message_log = ProposalClient(worker.clock, worker.link, 5.0, 4)
    worker.set_engine_state()
    worker.link.writable = False
    million = b"x" * 1_000_000
    results = [
        worker.post_group(million) for _ in range(QUEUED_BULK_BYTES_MAX // 4 // len(million) + 2)
    ]
    assert [isinstance(one[0], RefusedError) for one in results if one] == [True] * 2
    worker.message_log.on_main_process_exit("gone")
    assert worker.message_log._bulk_bytes == 0


def test_local_rejections_have_staggered_retry_after(worker):
    worker.set_engine_state(refusal=error_to_wire(BacklogFullError("full", retry_after_s=100)))
    results = [worker.post()[0].retry_after_s for _ in range(10)]
    assert min(results) >= 100
    assert len(set(results)) > 1
    assert worker.message_log.refused_count == 10

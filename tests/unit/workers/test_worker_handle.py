"""The engine process's handle for one worker: forwarded messages, queries and replies."""

from __future__ import annotations

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from crowd.model.errors import BacklogFullError, KeyReusedError, MalformedFrameError, NoQuorumError
from crowd.model.idempotency import (
    BulkRequestResult,
    DuplicateOfStoredMessage,
    pack_idempotency_key,
)
from crowd.model.message import MessageIdCodec
from crowd.model.struct import encode_value
from crowd.waiting.table import WaitingClientResult
from crowd.workers.ipc import WorkerIpcConnection
from crowd.workers.wire import (
    AwaitDeliveryResult,
    BulkRequestStored,
    CancelDeliveryWait,
    ClientClosed,
    DeliveryResultResponse,
    DuplicateMessage,
    MessagesRejected,
    MessagesStored,
    MessageStatusQuery,
    MessageStatusResponse,
    MetricSamples,
    ProposeMessages,
    RouteTableUpdate,
    decode_to_worker,
    error_to_wire,
)
from crowd.workers.worker_handle import (
    IN_FLIGHT_BYTES_MAX,
    MainProcessServices,
    WorkerHandle,
    keep_only_counters,
    sum_metric_samples,
)
from tests.unit.producers.conftest import FakeStatuses
from tests.unit.workers.pair import BUFFER_BYTES_MAX, Proposer, Waits, join, settle


class FakeWorker:
    """The worker's end of the link; records the frames that it receives."""

    def __init__(self):
        self.received, self.lost = [], None

    def on_frame(self, data):
        self.received.append(decode_to_worker(data))

    def on_ipc_writable(self):
        pass

    def on_ipc_closed(self, why):
        self.lost = why


class Harness:
    def __init__(self):
        self.clock, self.proposer, self.peer = Clock(), Proposer(), FakeWorker()
        self.waits = Waits()
        engine = MainProcessServices(
            self.proposer.accept_requests, FakeStatuses(), self.waits, None
        )
        self.worker = WorkerHandle(self.clock, engine)
        self.worker.link = WorkerIpcConnection(self.worker)
        self.link = WorkerIpcConnection(self.peer)
        self.ours, self.theirs = join(self.clock, self.worker.link, self.link)

    def send(self, *frames):
        self.link.write(frames)
        settle(self.clock)

    def received(self):
        settle(self.clock)
        received, self.peer.received = self.peer.received, []
        return received


@pytest.fixture
def harness():
    return Harness()


def test_keyed_request_keeps_its_arrival_time_while_the_main_process_is_paused(harness):
    harness.clock.advance(60)
    harness.send(ProposeMessages(1, 0, (1,), (b"x",), (), (b"k" * 32,), 2_000_000))
    assert harness.proposer.received_s == 2.0


def test_batch_is_passed_to_proposer_unchanged(harness):
    """The stored bytes are not decoded; these are not even valid messages."""
    harness.send(ProposeMessages(1, 250_000, (3, 4), (b"\xff", b"")))
    assert [offer[:2] for offer in harness.proposer.proposals] == [(3, b"\xff"), (4, b"")]
    assert harness.proposer.waited_s == [0.25, 0.25]
    assert (harness.worker.in_flight, harness.worker.in_flight_bytes) == (2, 1)


def test_consecutive_positions_are_acknowledged_in_one_frame(harness):
    harness.send(
        ProposeMessages(1, 0, (1,) * 300, (b"x",) * 300), ProposeMessages(2, 0, (1,), (b"y",))
    )
    harness.proposer.accept_all()
    assert harness.received() == [MessagesStored(1, 0, 300, 1), MessagesStored(2, 0, 1, 301)]
    assert (harness.worker.in_flight, harness.worker.in_flight_bytes) == (0, 0)


def test_batch_split_across_entries_gets_one_reply_per_entry(harness):
    harness.send(ProposeMessages(1, 0, (1,) * 4, (b"x",) * 4))
    waiters = [offer[2] for offer in harness.proposer.proposals]
    waiters[0].callback(10)
    waiters[1].callback(11)
    assert harness.received() == [MessagesStored(1, 0, 2, 10)]
    waiters[2].callback(90)
    gone = NoQuorumError("gone")
    waiters[3].errback(gone)
    assert harness.received() == [
        MessagesStored(1, 2, 1, 90),
        MessagesRejected(1, 3, 1, error_to_wire(gone)),
    ]


def test_rejection_of_whole_batch_is_one_frame(harness):
    harness.proposer.refusal = BacklogFullError("full", retry_after_s=10)
    harness.send(ProposeMessages(1, 0, (1,) * 9, (b"x",) * 9))
    assert harness.received() == [
        MessagesRejected(1, 0, 9, error_to_wire(harness.proposer.refusal))
    ]


def test_replies_of_one_reactor_iteration_are_one_write(harness):
    harness.send(*(ProposeMessages(batch, 0, (1,), (b"x",)) for batch in range(1, 9)))
    written = []
    harness.ours.write = written.append
    harness.proposer.accept_all()
    settle(harness.clock)
    assert len(written) == 1


def test_messages_of_lost_worker_are_still_processed(harness):
    """They may be stored, although their producers' connections died with the worker."""
    harness.send(ProposeMessages(1, 0, (1,), (b"x",)))
    harness.link.abort("crash")
    settle(harness.clock)
    assert harness.worker.link is None
    harness.proposer.accept_all()
    settle(harness.clock)
    assert harness.worker.in_flight == 0


def test_i7_reading_pauses_while_worker_exceeds_window(harness):
    large = bytes(IN_FLIGHT_BYTES_MAX // 4)
    for batch in range(1, 6):
        harness.send(ProposeMessages(batch, 0, (1,), (large,)))
    harness.send(ProposeMessages(6, 0, (1,), (b"not read",)))
    assert len(harness.proposer.proposals) == 5
    harness.proposer.accept_all()
    settle(harness.clock)
    assert [offer[1] for offer in harness.proposer.proposals] == [b"not read"]


def test_state_is_sent_only_when_changed(harness):
    state = RouteTableUpdate(MessageIdCodec("0123abcd"), (), None, ())
    harness.worker.push_state(state)
    harness.worker.push_state(state)
    assert harness.received() == [state]


def test_i7_state_updates_are_not_queued_for_stalled_worker(harness):
    harness.theirs.pauseProducing()
    for number in range(1000):
        harness.worker.push_state(
            RouteTableUpdate(
                MessageIdCodec("0123abcd"), (("/" + "x" * 1000, number + 1, 0),), None, ()
            )
        )
    assert harness.ours.written_bytes < BUFFER_BYTES_MAX + 2000
    harness.theirs.resumeProducing()
    harness.received()
    last = RouteTableUpdate(MessageIdCodec("0123abcd"), (), None, ())
    harness.worker.push_state(last)
    assert harness.received() == [last]


def test_held_state_precedes_the_next_result(harness):
    harness.send(ProposeMessages(1, 0, (1,), (b"x",)))
    harness.theirs.pauseProducing()
    for number in range(1000):
        routes = (("/" + "x" * 1000, number + 1, 0),)
        harness.worker.push_state(last := RouteTableUpdate(MessageIdCodec(), routes, None, ()))
    harness.proposer.accept_all()
    harness.clock.advance(0)
    harness.theirs.resumeProducing()
    assert harness.received()[-2:] == [last, MessagesStored(1, 0, 1, 1)]


def test_first_metrics_frame_marks_worker_ready(harness):
    assert not harness.worker.ready
    harness.send(MetricSamples((("crowd_http_requests_total", 3.0),)))
    assert harness.worker.ready
    assert harness.worker.samples == {"crowd_http_requests_total": 3.0}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xff",
        encode_value(MetricSamples((("crowd_nothing", 1.0),))),
        encode_value(MessagesStored(1, 0, 1, 1)),
    ],
)
def test_invalid_frame_closes_link(harness, data):
    with capturedLogs() as events:
        harness.theirs.write(len(data).to_bytes(4, "big") + data)
        settle(harness.clock)
    assert harness.peer.lost is not None
    assert harness.worker.link is None
    assert harness.worker.close_reason
    assert [event["why"] for event in events] == [harness.worker.close_reason]


def test_sample_of_unknown_metric_is_malformed(harness):
    with pytest.raises(MalformedFrameError):
        harness.worker.on_frame(
            encode_value(MetricSamples((('crowd_raft_term{consumer="x"}', 1.0),)))
        )


def test_only_counters_of_exited_worker_are_kept():
    one = {"crowd_http_requests_total": 3.0, "crowd_http_connections": 2.0}
    assert keep_only_counters(one) == {"crowd_http_requests_total": 3.0}
    assert sum_metric_samples([one, keep_only_counters(one)]) == {
        "crowd_http_requests_total": 6.0,
        "crowd_http_connections": 2.0,
    }


# --- Keys, groups and queries -------------------------------------------------------------------


def test_groups_and_keys_are_passed_to_proposer_unchanged(harness):
    keys = pack_idempotency_key(0, b"k" * 32, 2)
    harness.send(
        ProposeMessages(
            1, 0, (3, 4, 5), (b"a", b"b", b"c", b"d"), (0, 2, 0), (b"j" * 32, keys, b"")
        )
    )
    assert [(offer[0], offer[1], offer[3]) for offer in harness.proposer.proposals] == [
        (3, b"a", b"j" * 32), (4, (b"b", b"c"), keys), (5, b"d", b""),
    ]  # fmt: skip
    assert harness.worker.in_flight == 3


def test_replayed_keys_and_groups_get_separate_reply_frames(harness):
    harness.send(ProposeMessages(1, 0, (1,) * 6, (b"x",) * 7, (0, 0, 2, 0, 0, 0)))
    fates = [offer[2] for offer in harness.proposer.proposals]
    reused = KeyReusedError("another request")
    fates[0].callback(4)
    fates[1].callback(DuplicateOfStoredMessage(5))
    fates[2].callback(BulkRequestResult(5, 2, ((1, 1, 2),)))
    fates[3].callback(6)
    fates[4].callback(7)
    fates[5].errback(reused)
    assert harness.received() == [
        MessagesStored(1, 0, 1, 4), DuplicateMessage(1, 1, 5), BulkRequestStored(1, 2, 5, 2, ((1, 1, 2),)),
        MessagesStored(1, 3, 2, 6), MessagesRejected(1, 5, 1, error_to_wire(reused)),
    ]  # fmt: skip


def test_group_too_large_for_one_entry_closes_link(harness):
    """The proposer assumes that every group fits in one entry."""
    harness.send(ProposeMessages(1, 0, (1,), (b"x" * 600_000,) * 2, (2,)))
    assert harness.proposer.proposals == []
    assert harness.worker.link is None


def test_status_query_gets_reply(harness):
    harness.send(MessageStatusQuery(1, 5), MessageStatusQuery(2, 1), MessageStatusQuery(3, 99))
    known = (("rest-api", "dead", 3), ("audit", "delivered", 0))
    assert harness.received() == [
        MessageStatusResponse(1, "/leads", "dead", known), MessageStatusResponse(2, None, "released", ()),
        MessageStatusResponse(3, None, "unknown", ()),
    ]  # fmt: skip


def test_wait_query_passes_on_the_fingerprint_of_a_duplicate(harness):
    harness.send(AwaitDeliveryResult(7, 5, 2, 1500, b"client"))
    assert harness.waits.last_fingerprint == b"client"


def test_wait_query_gets_consumer_response(harness):
    harness.send(AwaitDeliveryResult(7, 5, 2, 1500), AwaitDeliveryResult(8, 6, 2, 1000))
    (first, second) = harness.waits.requests
    assert first[:3] == (5, 2, 1.5)
    assert harness.received() == []
    second[3].callback(None)
    first[3].callback(WaitingClientResult("delivered", 201, ((b"A", b"b"),), b"made"))
    assert harness.received() == [
        DeliveryResultResponse(8, "unknown", 0, (), b""), DeliveryResultResponse(7, "delivered", 201, ((b"A", b"b"),), b"made"),
    ]  # fmt: skip


def test_wait_result_for_lost_worker_is_discarded(harness):
    harness.send(AwaitDeliveryResult(7, 5, 2, 1500))
    harness.link.abort("crash")
    settle(harness.clock)
    harness.waits.requests[0][3].callback(None)
    assert harness.received() == []


def test_closed_client_is_reported_and_keeps_waiting(harness):
    harness.send(AwaitDeliveryResult(7, 5, 2, 1500), ClientClosed(5, 2))
    assert (harness.waits.closed, harness.waits.cancelled) == ([(5, 2)], [])


def test_abandoned_waits_are_released(harness):
    """A wait is abandoned by a Leave frame or by the loss of its worker."""
    harness.send(
        AwaitDeliveryResult(7, 5, 2, 1500),
        AwaitDeliveryResult(8, 6, 3, 1500),
        AwaitDeliveryResult(9, 7, 3, 1500),
    )
    harness.waits.requests[2][3].callback(None)
    harness.send(
        CancelDeliveryWait(7), CancelDeliveryWait(7), CancelDeliveryWait(9), CancelDeliveryWait(99)
    )
    assert harness.waits.cancelled == [(5, 2, harness.waits.requests[0][3])]
    harness.link.abort("crash")
    settle(harness.clock)
    assert harness.waits.cancelled[1:] == [(6, 3, harness.waits.requests[1][3])]

"""The proposer on a fake clock: batching, retries, deadlines, idempotency keys and groups."""

import pytest
from twisted.internet.task import Clock

from crowd.model.command import AcceptMessages, OpenProposalSession, decode_command
from crowd.model.errors import (
    BacklogFullError,
    DrainingError,
    KeyReusedError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
)
from crowd.model.idempotency import (
    BulkRequestResult,
    DuplicateOfStoredMessage,
    pack_duplicate_message_ranges,
    pack_idempotency_key,
    unpack_idempotency_keys,
)
from crowd.model.message import BulkMessages
from crowd.replica.proposal import BATCH_BYTES_MAX
from crowd.replica.proposer import (
    BATCH_DELAY_S,
    BATCH_MESSAGES_MAX,
    IN_FLIGHT_MAX,
    PIPELINE_BYTES_MIN,
    PIPELINE_MESSAGES_MIN,
    QUEUED_BULK_BYTES_MAX,
    RESEND_S,
    Proposer,
)
from crowd.replica.recent_rejections import RecentRejections


class FakeLedger:
    """Fake ledger that tracks sessions, accepted proposals and idempotency keys."""

    def __init__(self):
        self.nonces, self.accepted, self.open, self.tip = {}, {}, set(), 0
        self.known_keys, self.without = {}, {}
        self.sessions = self

    def find_open_session(self, node, nonce):
        return self.nonces.get((node, nonce))

    def was_nonce_used(self, node, nonce):
        return (node, nonce) in self.nonces

    def is_session_open(self, session):
        return session in self.open

    def first_position_of_proposal(self, session, number):
        return self.accepted.get((session, number))

    def duplicate_messages_of_proposal(self, session, number):
        return pack_duplicate_message_ranges(self.without.get((session, number), []))

    def keys_to_propose(self, route, keys):
        return keys

    def has_abandoned_original(self, route, duplicates):
        return False

    def find_duplicates(self, keys, messages):
        spans = []
        for place, count, key, request in unpack_idempotency_keys(keys):
            first, position = self.known_keys.get(key, (None, 0))
            if first is None:
                return b""
            spans.append((place, count, position if first == request else 0))
        return (
            pack_duplicate_message_ranges(spans)
            if sum(size for _, size, _ in spans) == messages
            else b""
        )

    def take(self, command):
        if isinstance(command, OpenProposalSession):
            session = len(self.nonces) + 1
            self.nonces[command.node, command.nonce] = session
            self.open = {session}
        elif (
            command.session in self.open and (command.session, command.number) not in self.accepted
        ):
            self.accepted[command.session, command.number] = self.tip + 1
            without = self.without[command.session, command.number] = []
            gone = 0
            for place, count, key, request in unpack_idempotency_keys(command.keys):
                if key not in self.known_keys:
                    self.known_keys[key] = request, self.tip + 1 + place - gone
                    continue
                first, position = self.known_keys[key]
                without.append((place, count, position if first == request else 0))
                gone += count
            self.tip += len(command.messages) - gone


class Node:
    def __init__(self, *, session=True):
        self.clock, self.ledger, self.offered, self.reachable = Clock(), FakeLedger(), [], True
        self.drawn = 0
        rejections = RecentRejections(self.ledger, self.clock)
        self.proposer = Proposer(
            "a", self.clock, self.offer, self.nonce, rejections, acknowledge_within_s=5.0
        )
        self.proposer.open_session(self.ledger)
        if session:
            self.pump()
            self.commit()

    def nonce(self):
        self.drawn += 1
        return b"%016d" % self.drawn

    def offer(self, command, encoded):
        assert decode_command(encoded) == command
        if self.reachable:
            self.offered.append(command)
        return self.reachable

    def accept(self, body=b"x", key=None, request="r"):
        outcomes = []
        digests = b"" if key is None else key.ljust(16, b".") + request.encode() * 16
        self.proposer.accept_message(1, body, digests).addBoth(
            lambda result: outcomes.append(getattr(result, "value", result))
        )
        return outcomes

    def accept_bulk_request(self, *bodies, keys=b"", route=1):
        outcomes = []
        self.proposer.accept_bulk_request(route, bodies, keys).addBoth(
            lambda result: outcomes.append(getattr(result, "value", result))
        )
        return outcomes

    def pump(self, seconds=0.0):
        for _ in range(max(1, round(seconds / 0.05))):
            self.clock.advance(min(seconds, 0.05))
        return self

    def commit(self):
        """Apply all forwarded proposals to the ledger and return them."""
        taken, self.offered = self.offered, []
        for command in taken:
            self.ledger.take(command)
        self.proposer.on_entries_applied()
        return taken


def test_messages_in_one_turn_share_one_proposal():
    node = Node()
    outcomes = [node.accept(b"%d" % place) for place in range(10)]
    node.pump()
    (accept,) = node.offered
    assert accept.messages == tuple(b"%d" % place for place in range(10))
    node.commit()
    assert outcomes == [[place] for place in range(1, 11)]


def in_waves(count=PIPELINE_MESSAGES_MIN):
    """Return a node whose last batch had `count` messages."""
    node = Node()
    for _ in range(count):
        node.accept()
    node.pump()
    node.commit()
    return node


def test_closed_loop_producers_converge_on_one_batch():
    node = in_waves(40)

    def post(count):
        for _ in range(count):
            node.accept()

    post(40)
    node.pump()  # the only proposal in flight
    post(24)
    node.pump()
    sizes = []
    for _ in range(3):
        (accept,) = node.commit()
        sizes.append(len(accept.messages))
        post(len(accept.messages))
        node.pump()
    assert sizes == [40, 64, 64]


def test_batch_is_proposed_after_timeout_if_expected_messages_do_not_arrive():
    node = in_waves(50)
    outcomes = node.accept()
    node.pump()
    assert node.offered == []
    node.clock.advance(BATCH_DELAY_S)
    node.commit()
    assert outcomes == [51]


def test_single_producer_has_no_batching_delay():
    node = Node()
    for turn in range(5):
        outcomes = node.accept()
        node.pump()
        node.commit()
        assert outcomes == [turn + 1]


def test_messages_are_batched_briefly_while_proposal_is_in_flight():
    node = Node()
    for _ in range(4):
        node.accept()
        node.pump(BATCH_DELAY_S / 4)
    assert [len(accept.messages) for accept in node.offered] == [1]
    node.pump(BATCH_DELAY_S)
    assert [len(accept.messages) for accept in node.offered] == [1, 3]
    node.accept()
    node.commit()  # batching ends once no proposal is in flight
    node.pump()
    assert [len(accept.messages) for accept in node.offered] == [1]


def test_messages_are_batched_while_in_flight_limit_is_reached():
    node = Node()
    for turn in range(IN_FLIGHT_MAX + 5):
        node.accept(b"%d" % turn)
        node.pump(BATCH_DELAY_S)
    assert len(node.offered) == IN_FLIGHT_MAX
    node.commit()
    node.pump()
    (gathered,) = node.offered
    assert len(gathered.messages) == 5


def test_after_large_batch_second_proposal_needs_minimum_count():
    node = in_waves()
    for _ in range(PIPELINE_MESSAGES_MIN + 100):
        node.accept()
    node.pump(0.01)
    assert [len(accept.messages) for accept in node.offered] == [PIPELINE_MESSAGES_MIN]
    for _ in range(28):
        node.accept()
    assert [len(accept.messages) for accept in node.offered] == [PIPELINE_MESSAGES_MIN] * 2


def test_after_large_batch_byte_threshold_starts_second_proposal():
    node = in_waves()
    group = [bytes(PIPELINE_BYTES_MIN // 20)] * 10
    node.accept()
    node.pump(0.01)
    node.accept_bulk_request(*group)
    assert [len(accept.messages) for accept in node.offered] == [1]
    node.accept_bulk_request(*group)
    assert [len(accept.messages) for accept in node.offered] == [1, 20]


def test_large_bulk_request_is_proposed_alone_in_a_later_iteration():
    node = Node()
    node.accept(b"before")
    node.proposer.accept_bulk_request(1, BulkMessages(b"<", (b"1", b"2"), b">"))
    assert node.offered == []
    node.accept(b"after")
    assert [list(accept.stored_messages) for accept in node.offered] == [
        [b"before"], [b"<1>", b"<2>"], [b"after"],
    ]  # fmt: skip


def test_entry_size_is_limited_unless_one_message_exceeds_it():
    node = Node()
    for size in (600_000, 600_000, 3_000_000, 10):
        node.accept(b"x" * size)
    node.pump()
    seen = []
    while node.offered:
        seen += [[len(m) for m in accept.messages] for accept in node.commit()]
        node.pump()
    assert seen == [[600_000], [600_000], [3_000_000], [10]]
    assert all(len(sizes) == 1 or sum(sizes) <= BATCH_BYTES_MAX for sizes in seen)


def test_proposal_is_resent_with_same_number_after_timeout():
    node = Node()
    outcomes = node.accept()
    node.pump(RESEND_S + 0.2)
    assert [accept.number for accept in node.offered] == [1, 1]
    node.commit()
    assert outcomes == [1]
    assert node.ledger.tip == 1


def test_proposals_are_resent_immediately_to_new_leader():
    node = Node()
    node.accept()
    node.pump()
    node.offered.clear()  # lost with the old leader
    node.proposer.on_leader_changed()
    assert [accept.number for accept in node.offered] == [1]


def test_forwarded_proposal_times_out_with_unknown_outcome():
    node = Node()
    outcomes = node.accept()
    node.pump(5.2)
    assert isinstance(outcomes[0], OutcomeUnknownError)
    assert not node.proposer.has_waiting_producers


def test_unforwarded_proposal_times_out_with_no_quorum():
    node = Node()
    node.reachable = False
    outcomes = node.accept()
    node.pump(5.2)
    assert isinstance(outcomes[0], NoQuorumError)


def test_each_message_has_its_own_deadline():
    node = Node()
    for _ in range(IN_FLIGHT_MAX):
        node.accept()
        node.pump(BATCH_DELAY_S)
    old = node.accept()
    node.pump(3)
    young = node.accept()
    node.pump(2.5)
    assert isinstance(old[0], (NoQuorumError, OutcomeUnknownError))
    assert young == []


def test_abandoned_proposal_number_is_not_reused():
    node = Node()
    node.accept()
    node.pump(5.2)
    node.offered.clear()
    outcomes = node.accept()
    node.pump()
    (accept,) = node.offered
    assert (accept.number, accept.low) == (2, 2)
    node.commit()
    assert outcomes == [1]


def test_low_is_oldest_pending_proposal_number():
    node = Node()
    for _ in range(IN_FLIGHT_MAX):
        node.accept()
        node.pump(BATCH_DELAY_S)
    assert [(a.number, a.low) for a in node.offered if isinstance(a, AcceptMessages)] == [
        (number + 1, 1) for number in range(IN_FLIGHT_MAX)
    ]


def test_closed_session_is_reopened_and_its_proposals_have_unknown_outcome():
    node = Node()
    outcomes = node.accept()
    node.pump()
    node.ledger.open = set()
    node.proposer.on_entries_applied()
    assert isinstance(outcomes[0], OutcomeUnknownError)
    node.offered.clear()
    node.pump(0.1)
    node.commit()
    outcomes = node.accept()
    node.pump()
    node.commit()
    assert outcomes == [1]


def test_drain_rejects_new_messages_and_waits_for_pending_ones():
    node = Node()
    outcomes, drained = node.accept(), []
    node.proposer.drain().addCallback(drained.append)
    assert isinstance(node.accept()[0], DrainingError)
    assert not drained
    node.pump()
    node.commit()
    assert outcomes == [1]
    assert drained == [None]


@pytest.mark.parametrize("session", [True, False])
def test_stop_gives_every_producer_an_outcome(session):
    node = Node(session=session)
    outcomes = [node.accept() for _ in range(5)]
    node.pump()
    node.proposer.stop()
    assert all(len(one) == 1 for one in outcomes)


# --- Idempotency keys -----------------------------------------------------------------------------


def kinds_of(results):
    """Return each producer's outcome: its value, or the type of its error."""
    return [
        one if isinstance(one, int | DuplicateOfStoredMessage | BulkRequestResult) else type(one)
        for (one,) in results
    ]


def test_each_message_in_batch_gets_its_own_outcome():
    """A new message gets a position; a known key gets the original position or an error."""
    node = Node()
    known = node.accept(b"one", b"k1")
    node.pump().commit()
    assert known == [1]
    outcomes = [
        node.accept(b"two"),
        node.accept(b"one", b"k1"),
        node.accept(b"three", b"k2"),
        node.accept(b"other", b"k1", "s"),
        node.accept(b"four"),
    ]
    node.pump().commit()
    assert kinds_of(outcomes) == [2, DuplicateOfStoredMessage(1), 3, KeyReusedError, 4]
    assert node.proposer.waiting_producer_count == 0


def test_the_same_key_twice_in_one_batch_is_stored_once():
    node = Node()
    outcomes = [node.accept(b"x", b"k") for _ in range(3)]
    node.pump()
    (accept,) = node.offered
    assert [place for place, *_ in unpack_idempotency_keys(accept.keys)] == [0, 1, 2]
    node.commit()
    assert kinds_of(outcomes) == [1, DuplicateOfStoredMessage(1), DuplicateOfStoredMessage(1)]


def test_a_batch_of_known_keys_alone_stores_nothing():
    node = Node()
    node.accept(b"x", b"k")
    node.pump().commit()
    outcomes = [node.accept(b"x", b"k"), node.accept(b"x", b"k", "s")]
    node.pump().commit()
    assert kinds_of(outcomes) == [DuplicateOfStoredMessage(1), KeyReusedError]
    assert node.ledger.tip == 1


def test_resent_proposal_has_same_outcomes():
    """The old leader may already have stored it; the duplicate has no effect."""
    node = Node()
    outcomes = [node.accept(b"x", b"k"), node.accept(b"x", b"k"), node.accept(b"y")]
    node.pump()
    node.proposer.on_leader_changed()
    first, second = node.offered
    assert first == second
    node.commit()
    assert kinds_of(outcomes) == [1, DuplicateOfStoredMessage(1), 2]
    assert node.ledger.tip == 2


def test_keys_stay_with_their_messages_after_older_messages_expire():
    node = Node()
    node.reachable = False
    early = [node.accept(b"1", b"k1"), node.accept(b"2")]
    node.pump()
    assert node.proposer.waiting_producer_count == 2
    node.pump(5.1)
    assert kinds_of(early) == [NoQuorumError, NoQuorumError]
    late = [node.accept(b"3", b"k3"), node.accept(b"4"), node.accept(b"5", b"k3")]
    node.reachable = True
    node.pump(1.0)
    (accept,) = node.offered
    assert [place for place, *_ in unpack_idempotency_keys(accept.keys)] == [0, 2]
    node.commit()
    assert kinds_of(late) == [1, 2, DuplicateOfStoredMessage(1)]


def test_expired_message_gets_one_outcome_and_rest_of_batch_succeeds():
    node = Node()
    for _ in range(IN_FLIGHT_MAX):
        node.accept()
        node.pump(BATCH_DELAY_S)
    node.pump(3.0)
    old = node.accept(b"x", b"k")
    node.pump(1.0)
    young = [node.accept(b"x", b"k"), node.accept(b"y")]
    node.commit()  # the remaining messages then share one proposal
    node.pump()
    (accept,) = node.offered
    assert len(accept.messages) == 3
    node.pump(4.5)
    assert kinds_of([old]) == [OutcomeUnknownError]
    node.commit()
    assert kinds_of(young) == [DuplicateOfStoredMessage(IN_FLIGHT_MAX + 1), IN_FLIGHT_MAX + 2]


REFUSALS = [BacklogFullError("full", retry_after_s=9), DrainingError("stopping")]


@pytest.mark.parametrize("refusal", REFUSALS)
def test_i2_already_stored_message_is_not_rejected(refusal):
    """The producer gets the original response or a 422; reporting "not stored" would be false."""
    node = Node()
    node.accept(b"x", b"k")
    node.pump().commit()
    node.proposer.refusal = refusal
    outcomes = [
        node.accept(b"x", b"k"), node.accept(b"y", b"k", "s"), node.accept(b"z", b"new"),
        node.accept(b"x"),
    ]  # fmt: skip
    assert kinds_of(outcomes) == [
        DuplicateOfStoredMessage(1),
        KeyReusedError,
        type(refusal),
        type(refusal),
    ]
    assert node.proposer.refused == 2
    node.pump()
    assert (node.offered, node.proposer.has_waiting_producers) == ([], False)


def test_i2_blocked_route_replays_already_stored_message():
    node = Node()
    node.accept(b"x", b"k")
    node.pump().commit()
    node.proposer.refusals = {1: BacklogFullError("full")}
    outcomes = [node.accept(b"x", b"k"), node.accept(b"x", b"new")]
    assert kinds_of(outcomes) == [DuplicateOfStoredMessage(1), BacklogFullError]


def test_keyed_message_is_rejected_before_ledger_is_available():
    proposer = Proposer("a", Clock(), None, None, None, acknowledge_within_s=5.0)
    proposer.refusal = DrainingError("stopping")
    outcomes = []
    proposer.accept_message(1, b"x", b"k" * 32).addErrback(
        lambda failure: outcomes.append(failure.type)
    )
    assert outcomes == [DrainingError]


# --- Groups ---------------------------------------------------------------------------------------


def test_group_is_contiguous_in_one_entry_and_gets_one_outcome():
    node = Node()
    outcomes = [node.accept(b"a"), node.accept_bulk_request(b"b", b"c", b"d"), node.accept(b"e")]
    assert node.proposer.waiting_producer_count == 3
    node.pump()
    (accept,) = node.offered
    assert accept.messages == (b"a", b"b", b"c", b"d", b"e")
    assert accept.routes == (1,) * 5
    node.commit()
    assert outcomes == [[1], [BulkRequestResult(2, 3)], [5]]
    assert node.proposer.waiting_producer_count == 0


def test_a_group_is_never_split():
    node = Node()
    outcomes = [
        node.accept_bulk_request(*[b"x"] * 3_000),
        node.accept_bulk_request(*[b"x"] * 3_000),
    ]
    half = b"x" * (BATCH_BYTES_MAX // 2 - 20)
    outcomes += [
        node.accept_bulk_request(half, b"1"),
        node.accept(half),
        node.accept_bulk_request(half, half),
    ]
    node.pump()
    assert [len(command.messages) for command in node.offered] == [3_000, 3_002, 1, 2]
    while node.offered:
        assert all(len(command.messages) <= BATCH_MESSAGES_MAX for command in node.offered)
        node.commit()
        node.pump()
    firsts = [getattr(one[0], "first", one[0]) for one in outcomes]
    assert firsts == [1, 3_001, 6_001, 6_003, 6_004]


def test_group_keys_are_offset_by_position_in_batch():
    """Covers one key for a whole group, and one key per message."""
    node = Node()
    whole = pack_idempotency_key(0, b"w" * 32, 3)
    each = pack_idempotency_key(0, b"x" * 32) + pack_idempotency_key(1, b"y" * 32)
    outcomes = [node.accept(b"1"), node.accept_bulk_request(b"2", b"3", b"4", keys=whole)]
    outcomes.append(node.accept_bulk_request(b"5", b"6", keys=each))
    node.pump()
    (accept,) = node.offered
    assert [(place, count) for place, count, *_ in unpack_idempotency_keys(accept.keys)] == [
        (1, 3), (4, 1), (5, 1),
    ]  # fmt: skip
    node.commit()
    assert outcomes == [[1], [BulkRequestResult(2, 3)], [BulkRequestResult(5, 2)]]
    outcomes = [
        node.accept(b"7"),
        node.accept_bulk_request(b"2", b"3", b"4", keys=whole),
        node.accept_bulk_request(b"8", b"6", b"9", keys=pack_idempotency_key(1, b"y" * 32)),
        node.accept_bulk_request(
            b"1", b"2", b"3", keys=pack_idempotency_key(0, b"w" * 16 + b"z" * 16, 3)
        ),
        node.accept(b"10"),
    ]
    node.pump().commit()
    assert kinds_of(outcomes) == [
        7, BulkRequestResult(8, 3, ((0, 3, 2),)), BulkRequestResult(8, 3, ((1, 1, 6),)), KeyReusedError, 10,
    ]  # fmt: skip
    assert outcomes[2][0].position_of_each_message() == [8, 6, 9]


def test_group_times_out_with_no_quorum_or_unknown_if_forwarded():
    node = Node()
    node.reachable = False
    early = [
        node.accept(b"0"),
        node.accept_bulk_request(b"1", b"2", keys=pack_idempotency_key(0, b"k" * 32, 2)),
    ]
    node.pump(5.1)
    assert kinds_of(early) == [NoQuorumError, NoQuorumError]
    late = [
        node.accept(b"3"),
        node.accept_bulk_request(b"4", b"5", keys=pack_idempotency_key(0, b"k" * 32, 2)),
    ]
    node.reachable = True
    node.pump(1.0)
    (accept,) = node.offered
    assert accept.messages == (b"3", b"4", b"5")
    assert [(place, count) for place, count, *_ in unpack_idempotency_keys(accept.keys)] == [(1, 2)]
    node.pump(5.1)
    assert kinds_of(late) == [OutcomeUnknownError, OutcomeUnknownError]
    assert node.proposer.waiting_producer_count == 0


def test_group_is_rejected_like_single_message():
    node = Node()
    node.proposer.refusals = {2: DrainingError("full")}
    assert kinds_of([node.accept_bulk_request(b"1", route=2)]) == [DrainingError]
    node.proposer.refusal = DrainingError("stopping")
    assert kinds_of([node.accept_bulk_request(b"1")]) == [DrainingError]


def test_i2_already_stored_group_is_not_rejected():
    """Every message of the group must be stored, under one key or one key each."""
    node = Node()
    whole, each = (
        pack_idempotency_key(0, b"w" * 32, 2),
        pack_idempotency_key(0, b"x" * 32) + pack_idempotency_key(1, b"y" * 32),
    )
    node.accept_bulk_request(b"1", b"2", keys=whole)
    node.accept_bulk_request(b"3", b"4", keys=each)
    node.pump().commit()
    node.proposer.refusals = {1: BacklogFullError("full")}
    known = [
        node.accept_bulk_request(b"1", b"2", keys=whole),
        node.accept_bulk_request(b"4", b"3", keys=each),
    ]
    assert [one.position_of_each_message() for (one,) in known] == [[1, 2], [3, 4]]
    assert [sum(count for _, count, _ in one.replayed) for (one,) in known] == [2, 2]
    outcomes = [
        node.accept_bulk_request(
            b"1", b"0", keys=pack_idempotency_key(0, b"w" * 16 + b"z" * 16, 2)
        ),
        node.accept_bulk_request(b"3", b"4", b"5", keys=each),
        node.accept_bulk_request(
            b"3",
            b"5",
            keys=pack_idempotency_key(0, b"x" * 32) + pack_idempotency_key(1, b"z" * 32),
        ),
        node.accept_bulk_request(b"1", b"2"),
    ]
    assert kinds_of(outcomes) == [KeyReusedError, *[BacklogFullError] * 3]
    assert node.proposer.refused == 3


def test_i7_bytes_of_pending_groups_are_limited():
    node = Node(session=False)
    million = b"x" * (BATCH_BYTES_MAX - 100)
    outcomes = [
        node.accept_bulk_request(million) for _ in range(QUEUED_BULK_BYTES_MAX // len(million) + 2)
    ]
    assert [kinds_of([one]) for one in outcomes if one] == [[RefusedError]] * 2
    node.proposer.stop()
    assert all(outcomes)
    assert node.proposer._queued_bulk_bytes == 0


class Waiter:
    """Records the outcome of one message passed to `accept_requests`."""

    def __init__(self):
        self.results = []
        self.callback = self.errback = self.results.append


def many(node, count, waited_s=0.0, route=1):
    return wanted(node, [(b"%d" % place, b"") for place in range(count)], waited_s, route)


def wanted(node, places, waited_s=0.0, route=1):
    """Submit messages and groups with their keys; return a list of outcomes for each."""
    waiters = [Waiter() for _ in places]
    node.proposer.accept_requests(
        [
            (route, stored, keys, waiter)
            for (stored, keys), waiter in zip(places, waiters, strict=True)
        ],
        waited_s,
    )
    return [waiter.results for waiter in waiters]


def test_accept_requests_behaves_like_repeated_accept():
    node = Node()
    outcomes = [node.accept(), *many(node, 3), node.accept()]
    assert node.proposer.waiting_producer_count == 5
    node.pump()
    (accept,) = node.offered
    assert accept.messages == (b"x", b"0", b"1", b"2", b"x")
    node.commit()
    assert outcomes == [[place] for place in range(1, 6)]
    assert not node.proposer.has_waiting_producers


def test_accept_requests_rejects_like_accept():
    node = Node()
    node.proposer.refusals = {2: BacklogFullError("full")}
    assert isinstance(many(node, 2, route=2)[1][0], BacklogFullError)
    assert many(node, 1) == [[]]
    node.proposer.drain()
    assert isinstance(many(node, 1)[0][0], DrainingError)
    assert node.proposer.waiting_producer_count == 1


def test_i2_accept_requests_does_not_reject_already_stored_messages():
    node = Node()
    group = ((b"b", b"c"), pack_idempotency_key(0, b"k" * 32, 2))
    places = [(b"a", b"j" * 32), group, (b"d", b"n" * 32)]
    wanted(node, places[:2])
    node.pump().commit()
    node.proposer.refusals = {1: BacklogFullError("full")}
    first, second, new = wanted(node, places)
    assert first == [DuplicateOfStoredMessage(1)]
    assert second[0].position_of_each_message() == [2, 3]
    assert kinds_of([new]) == [BacklogFullError]
    assert not node.proposer.has_waiting_producers


def test_earlier_waiting_time_counts_towards_deadline():
    node = Node()
    node.reachable = False
    outcomes = many(node, 2, waited_s=3.0)
    node.pump(1.9)
    assert outcomes == [[], []]
    node.pump(0.2)
    assert all(isinstance(one, NoQuorumError) for (one,) in outcomes)
    assert node.proposer.waiting_producer_count == 0


def test_deadlines_are_non_decreasing():
    """Checking the oldest message is then enough to detect a timeout."""
    node = Node(session=False)
    first = node.accept()
    (late,) = many(node, 1, waited_s=4.0)
    node.pump(4.9)
    assert (first, late) == ([], [])
    node.pump(0.2)
    assert isinstance(first[0], NoQuorumError)
    assert isinstance(late[0], NoQuorumError)


def test_accept_requests_supports_keys_and_groups():
    node = Node()
    group = ((b"b", b"c"), pack_idempotency_key(0, b"k" * 32, 2))
    outcomes = wanted(node, [(b"a", b"j" * 32), group, (b"d", b"")])
    assert node.proposer.waiting_producer_count == 3
    node.pump()
    (accept,) = node.offered
    assert accept.messages == (b"a", b"b", b"c", b"d")
    assert [(place, count) for place, count, *_ in unpack_idempotency_keys(accept.keys)] == [
        (0, 1),
        (1, 2),
    ]
    node.commit()
    assert outcomes == [[1], [BulkRequestResult(2, 2)], [4]]
    again = wanted(node, [(b"a", b"j" * 32), group, (b"a", b"j" * 16 + b"x" * 16)])
    node.pump().commit()
    assert kinds_of(again) == [
        DuplicateOfStoredMessage(1),
        BulkRequestResult(5, 2, ((0, 2, 2),)),
        KeyReusedError,
    ]
    assert node.proposer.waiting_producer_count == 0


def test_i7_accept_requests_enforces_group_byte_limit():
    node = Node(session=False)
    million = b"x" * (BATCH_BYTES_MAX - 100)
    places = [((million,), b"")] * (QUEUED_BULK_BYTES_MAX // len(million) + 2)
    outcomes = wanted(node, places)
    assert [kinds_of([one]) for one in outcomes if one] == [[RefusedError]] * 2
    node.proposer.stop()
    assert node.proposer._queued_bulk_bytes == 0


def test_oversized_group_is_accepted_when_no_other_is_pending():
    """Otherwise its producer would be asked to retry forever."""
    huge = b"x" * (QUEUED_BULK_BYTES_MAX + 1)
    assert not Node(session=False).accept_bulk_request(huge)
    node = Node(session=False)
    outcomes = wanted(node, [((huge,), b""), ((b"small",), b"")])
    assert [kinds_of([one]) for one in outcomes if one] == [[RefusedError]]
    assert node.proposer.refused == 1

"""The effect of each command on the ledger, as seen by proposers and operators."""

from __future__ import annotations

import pytest

from crowd.ledger import Ledger
from crowd.ledger.definitions import max_routes_and_consumers
from crowd.ledger.members import MemberState
from crowd.ledger.position_index import LogLocation
from crowd.ledger.request_dedup import APPLIED_REQUESTS_MAX, OperatorRequestDeduplicator
from crowd.ledger.snapshot_header import TIME_SAMPLES_MAX
from crowd.ledger.time_index import TimeToPositionIndex
from crowd.model.command import (
    FORMAT,
    NO_FILE_HASH,
    AcceptMessages,
    AddMember,
    AllowCompaction,
    ApplyConfig,
    IdempotentOperatorCommand,
    MarkMessagesDelivered,
    OpenProposalSession,
    PauseOrResumeConsumer,
    RemoveConsumer,
    SkipMessages,
    UpgradeLogFormat,
)
from crowd.model.errors import MalformedError, UnsupportedFormatError
from tests.unit.ledger.history import BOOTSTRAP, History, consumer, route, row_count


def changes_nothing(history: History, *commands: object) -> None:
    """Apply commands; assert that only the index, the log time and `refused` change."""
    before = history.ledger.snapshot_state()
    for command in commands:
        history.apply(command)
    after = history.ledger.snapshot_state()
    before[4] = after[4] = None
    before[5][3] = after[5][3] = None
    assert after == before


def ready(**given) -> tuple[History, int]:
    """Return a history with routes /x and /y (IDs 1 and 2), and an open session."""
    history = History(**given)
    history.define(route("/x"), route("/y"))
    return history, history.open()


# --- Log order ---


def test_out_of_order_entry_is_rejected_and_changes_nothing():
    history, session = ready()
    digest = history.ledger.state_digest()
    index = history.ledger.applied_index
    for wrong, term in ((index, 1), (index + 2, 1), (index + 1, 0)):
        with pytest.raises(AssertionError):
            history.ledger.apply(wrong, term, 0, AcceptMessages(session, 1, 1, (1,), (b"",)))
        with pytest.raises(AssertionError):
            history.ledger.apply_noop(wrong, term)
    assert history.ledger.state_digest() == digest


def test_log_time_never_goes_back():
    history = History()
    before = history.ledger.log_time_us
    history.ledger.apply(history.ledger.applied_index + 1, 1, before - 5, AllowCompaction(1))
    assert history.ledger.log_time_us == before


def test_commands_before_bootstrap_have_no_effect():
    history = History(is_bootstrapped=False)
    changes_nothing(
        history,
        OpenProposalSession("a", bytes(16)),
        ApplyConfig("a", bytes(32), (route("/x"),), (consumer("c"),)),
        AcceptMessages(2, 1, 1, (1,), (b"",)),
        MarkMessagesDelivered(1, ((1, 1),)),
        PauseOrResumeConsumer(1, "pause"),
        AddMember("a", "a:1", 1),
        AllowCompaction(1),
        UpgradeLogFormat(1),
    )


def test_cluster_is_bootstrapped_once():
    history = History()
    assert (history.ledger.cluster, history.ledger.tag) == ("leads", "0123abcd")
    assert history.ledger.members == {
        name: MemberState(
            f"{name}:2104", name.encode() * 16, history.ledger.last_membership_change_index
        )
        for name in "abc"
    }
    assert history.ledger.last_membership_change_index == history.ledger.applied_index
    other = type(BOOTSTRAP)("other", "ffffffff", BOOTSTRAP.members[:1], 1)
    changes_nothing(history, other)


def test_a_newer_format_is_fatal_and_changes_nothing():
    history, _ = ready()
    digest = history.ledger.state_digest()
    with pytest.raises(UnsupportedFormatError):
        history.apply(UpgradeLogFormat(FORMAT + 1))
    assert history.ledger.state_digest() == digest
    with pytest.raises(UnsupportedFormatError):
        History(is_bootstrapped=False).apply(
            type(BOOTSTRAP)("leads", "0123abcd", BOOTSTRAP.members, FORMAT + 1)
        )
    changes_nothing(history, UpgradeLogFormat(1))


def test_the_format_rises_and_never_falls():
    history, _ = ready()
    assert history.ledger.format == 1
    for version in (FORMAT, 1):
        history.apply(UpgradeLogFormat(version))
        assert history.ledger.format == FORMAT


# --- Proposals ----------------------------------------------------------------------------------


def test_i2_repeated_proposal_is_accepted_once():
    history, session = ready()
    first = AcceptMessages(session, 1, 1, (1, 2), (b"one", b"two"))
    history.apply(first)
    changes_nothing(history, first, first)
    assert history.ledger.last_position == 2
    assert history.ledger.refused == 2
    assert history.ledger.sessions.first_position_of_proposal(session, 1) == 1


def test_i2_late_lower_number_is_not_treated_as_a_duplicate():
    history, session = ready()
    history.apply(AcceptMessages(session, 3, 1, (1,), (b"three",)))
    assert history.ledger.sessions.first_position_of_proposal(session, 1) is None
    history.apply(AcceptMessages(session, 1, 1, (1, 1), (b"one", b"uno")))
    history.apply(AcceptMessages(session, 2, 1, (1,), (b"two",)))
    assert [history.ledger.sessions.first_position_of_proposal(session, n) for n in (1, 2, 3)] == [
        2,
        4,
        1,
    ]


def test_proposal_below_the_low_mark_is_rejected_and_forgotten():
    history, session = ready()
    history.apply(AcceptMessages(session, 1, 1, (1,), (b"",)))
    history.apply(AcceptMessages(session, 4, 3, (1,), (b"",)))
    assert history.ledger.sessions.first_position_of_proposal(session, 1) is None
    changes_nothing(history, AcceptMessages(session, 2, 1, (1,), (b"",)))
    # The low mark never decreases, even if an older proposal carries a lower one.
    history.apply(AcceptMessages(session, 3, 1, (1,), (b"",)))
    changes_nothing(history, AcceptMessages(session, 2, 2, (1,), (b"",)))
    assert history.ledger.sessions.first_position_of_proposal(session, 3) == 3


def test_a_refused_proposal_still_raises_the_low_mark():
    history, session = ready()
    history.apply(AcceptMessages(session, 1, 1, (1,), (b"",)))
    history.apply(AcceptMessages(session, 2, 1, (1,), (b"",)))
    history.apply(AcceptMessages(session, 2, 2, (1,), (b"",)))
    assert history.ledger.sessions.first_position_of_proposal(session, 1) is None
    assert history.ledger.sessions.first_position_of_proposal(session, 2) == 2


def test_a_newer_session_closes_the_older_and_late_proposals_are_refused():
    history, old = ready()
    history.apply(AcceptMessages(old, 1, 1, (1,), (b"",)))
    new = history.open(nonce=b"2" * 16)
    assert history.ledger.sessions.find_open_session("a", b"n" * 16) is None
    assert history.ledger.sessions.find_open_session("a", b"2" * 16) == new
    assert not history.ledger.sessions.is_session_open(old)
    assert history.ledger.sessions.is_session_open(new)
    changes_nothing(
        history, AcceptMessages(old, 2, 1, (1,), (b"",)), AcceptMessages(old, 1, 1, (1,), (b"",))
    )
    # The results of the previous session's proposals can still be queried.
    assert history.ledger.sessions.first_position_of_proposal(old, 1) == 1
    assert history.ledger.sessions.first_position_of_proposal(old, 2) is None
    history.open(nonce=b"3" * 16)
    assert history.ledger.sessions.first_position_of_proposal(old, 1) is None


def test_repeated_or_late_open_session_has_no_effect():
    history, session = ready()
    changes_nothing(history, OpenProposalSession("a", b"n" * 16))
    history.open(nonce=b"2" * 16)
    changes_nothing(history, OpenProposalSession("a", b"n" * 16))
    assert not history.ledger.sessions.is_session_open(session)


def test_other_nodes_sessions_stay_open_and_non_member_gets_none():
    history, session = ready()
    other = history.open(node="b")
    assert history.ledger.sessions.is_session_open(session)
    assert history.ledger.sessions.is_session_open(other)
    changes_nothing(history, OpenProposalSession("z", bytes(16)))
    assert history.ledger.sessions.find_open_session("z", bytes(16)) is None


def test_an_unknown_session_or_route_is_refused():
    history, session = ready()
    changes_nothing(
        history,
        AcceptMessages(99, 1, 1, (1,), (b"",)),
        AcceptMessages(session, 1, 1, (1, 3), (b"", b"")),
    )
    assert history.ledger.refused == 2


def test_positions_are_consecutive_and_map_to_log_locations():
    history, session = ready()
    history.accept(session, 1, 2, 1)
    history.settle(1, (1, 1))
    history.accept(session, 2)
    index = history.ledger.applied_index
    assert [history.ledger.locate_message(p) for p in (1, 2, 3, 4)] == [
        LogLocation(index - 2, 0, 1),
        LogLocation(index - 2, 1, 2),
        LogLocation(index - 2, 2, 1),
        LogLocation(index, 0, 2),
    ]
    for nowhere in (0, 5):
        with pytest.raises(LookupError):
            history.ledger.locate_message(nowhere)


# --- Definitions --------------------------------------------------------------------------------


def test_ids_are_stable_and_omitted_definitions_are_kept():
    history, _ = ready()
    history.define(consumer("one"), consumer("two"))
    history.define(route("/y", upstream="http://up"), consumer("two", url="http://new"))
    ledger = history.ledger
    assert [ledger.route_id(path) for path in ("/x", "/y", "/z")] == [1, 2, None]
    assert ledger.routes["/y"].definition.upstream == "http://up"
    assert [ledger.consumer_id(name) for name in ("one", "two", "three")] == [1, 2, None]
    assert ledger.consumers[2].definition.url == "http://new"


def test_repeated_file_does_not_undo_another_nodes_changes():
    history = History()
    old = ApplyConfig("a", b"1" * 32, (), (consumer("c", url="http://old"),))
    history.apply(old)
    history.apply(ApplyConfig("b", b"2" * 32, (), (consumer("c", url="http://new"),)))
    changes_nothing(history, old)
    assert history.ledger.consumers[1].definition.url == "http://new"
    assert history.ledger.config_hash_by_node == {"a": b"1" * 32, "b": b"2" * 32}


def test_file_from_a_non_member_changes_nothing():
    history = History()
    changes_nothing(history, ApplyConfig("z", bytes(32), (route("/x"),), ()))


@pytest.mark.parametrize("version", [1, 2])
def test_file_over_the_limits_changes_nothing_and_records_no_hash(version):
    """The limits depend on the log format, because older nodes apply the same entries."""
    history = History()
    history.apply(UpgradeLogFormat(version))
    routes_max, consumers_max = max_routes_and_consumers(version)
    routes = tuple(route(f"/{n}") for n in range(routes_max))
    history.define(*routes)
    changes_nothing(history, ApplyConfig("b", b"b" * 32, (route("/more"),), ()))
    many = tuple(consumer(f"c{n}") for n in range(consumers_max))
    history.define(*many[:-1])
    changes_nothing(history, ApplyConfig("b", b"b" * 32, (), (many[-1], consumer("more"))))
    assert "b" not in history.ledger.config_hash_by_node
    history.define(many[-1])
    assert len(history.ledger.consumers) == consumers_max
    restored = Ledger()
    restored.restore(history.ledger.take_snapshot())
    assert restored.state_digest() == history.ledger.state_digest()


def test_a_consumer_starts_now_or_at_the_beginning():
    history, session = ready()
    history.accept(session, 1, 2, 1)
    history.define(consumer("now"), consumer("all", from_="beginning"))
    history.define(consumer("xs", "/x", from_="beginning"))
    history.accept(session, 2)
    assert history.ledger.pending_positions(1, 0, 9) == [4]
    assert history.ledger.pending_positions(2, 0, 9) == [1, 2, 3, 4]
    assert history.ledger.pending_positions(3, 0, 9) == [1, 3]
    assert [history.ledger.pending_message_count(c) for c in (1, 2, 3)] == [1, 4, 2]
    assert [history.ledger.delivery_watermark(c) for c in (1, 2, 3)] == [3, 0, 0]
    assert history.ledger.consumers[1].from_position == 3


def test_start_position_is_clamped_to_the_retained_range():
    history, session = ready()
    history.define(consumer("c", from_="beginning"))
    history.accept(session, 1, 2, 1)
    history.settle(1, (1, 3))
    history.apply(AllowCompaction(history.ledger.applied_index))
    history.accept(session, 1, 1, 2, 1)
    for name, text in (("gone", "position:2"), ("six", "position:6"), ("later", "position:99")):
        history.define(consumer(name, from_=text))
    history.define(consumer("ys", "/y", from_="position:5"))
    pending = [history.ledger.pending_positions(number, 0, 9) for number in (2, 3, 4, 5)]
    assert pending == [[4, 5, 6, 7], [6, 7], [], [6]]
    assert [history.ledger.pending_message_count(number) for number in (2, 3, 4, 5)] == [4, 2, 0, 1]


def test_start_time_is_resolved_by_log_time():
    """With one entry per second, it starts at that second or at most a minute earlier."""
    history, session = ready()
    first = history.ledger.applied_index + 1
    for _ in range(300):
        history.accept(session, 1)
    for name, seconds in (("a", first + 200), ("early", 1), ("future", 9_000)):
        time = f"1970-01-01T{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}Z"
        history.define(consumer(name, from_=time))
    start = [history.ledger.consumers[number].from_position for number in (1, 2, 3)]
    assert 140 <= start[0] <= 200
    assert start[1:] == [0, 300]


def test_operator_request_is_applied_at_most_once():
    """A duplicate does not restore a removed consumer. Request IDs are part of the digest."""
    history = History()
    add = IdempotentOperatorCommand(b"1" * 16, ApplyConfig("a", NO_FILE_HASH, (), (consumer("c"),)))
    history.apply(add)
    history.apply(IdempotentOperatorCommand(b"2" * 16, RemoveConsumer(1, "drop")))
    changes_nothing(
        history, add, IdempotentOperatorCommand(b"2" * 16, PauseOrResumeConsumer(1, "pause"))
    )
    assert not history.ledger.consumers
    assert history.ledger.has_applied_request(b"1" * 16)
    before = history.ledger.state_digest()
    history.apply(IdempotentOperatorCommand(b"3" * 16, PauseOrResumeConsumer(1, "pause")))
    assert history.ledger.state_digest() != before


def test_i7_remembered_request_ids_are_limited():
    requests = OperatorRequestDeduplicator()
    for number in range(APPLIED_REQUESTS_MAX + 1):
        assert requests.record_request_if_new(
            IdempotentOperatorCommand(number.to_bytes(16, "big"), PauseOrResumeConsumer(1, "pause"))
        )
    assert bytes(16) not in requests
    assert len(requests.snapshot_state()) == 16 * APPLIED_REQUESTS_MAX
    again = OperatorRequestDeduplicator()
    again.restore(requests.snapshot_state())
    assert again.snapshot_state() == requests.snapshot_state()
    with pytest.raises(MalformedError):
        again.restore(b"1" * 17)


def test_i7_time_index_is_limited_and_thins_out_oldest_samples():
    marks = TimeToPositionIndex()
    for n in range(3 * TIME_SAMPLES_MAX):
        marks.add_sample(60_000_000 * n, n)
    assert len(marks.snapshot_state()) <= 16 * TIME_SAMPLES_MAX
    exact = [marks.position_before(60_000_000 * n + 1) == n for n in range(3 * TIME_SAMPLES_MAX)]
    assert all(exact[-TIME_SAMPLES_MAX // 4 :])
    assert all(marks.position_before(60_000_000 * n + 1) <= n for n in range(3 * TIME_SAMPLES_MAX))
    assert exact[0]


def test_changed_routes_apply_only_to_later_messages():
    history, session = ready()
    history.define(consumer("c", "/x"))
    history.accept(session, 1, 2)
    history.define(consumer("c", "/y"))
    history.accept(session, 1, 2)
    assert history.ledger.pending_positions(1, 0, 9) == [1, 4]
    history.define(consumer("c"))
    history.accept(session, 1, 2)
    assert history.ledger.pending_positions(1, 0, 9) == [1, 4, 5, 6]
    history.settle(1, (4, 6))
    assert history.ledger.delivery_watermark(1) == 0
    history.settle(1, (1, 1))
    assert history.ledger.delivery_watermark(1) == 6


def test_i7_route_history_is_dropped_once_all_is_settled():
    """Old route subscriptions are dropped once the watermark passes them."""
    history, session = ready()
    for n in range(20):
        history.define(consumer("c", ("/x", "/y")[n % 2]))
        history.accept(session, 1, 2)
        history.settle(1, (1, history.ledger.last_position))
    history.define(consumer("c"))
    *_, epochs = history.ledger.consumers[1].snapshot_state()
    assert epochs == [[40, "-1"]]
    assert history.ledger.delivery_watermark(1) == 40


def test_consumer_receives_a_route_that_is_defined_later():
    history = History()
    history.define(consumer("c", "/later"))
    history.define(route("/later"), node="b")
    session = history.open()
    history.accept(session, 1)
    assert history.ledger.pending_positions(1, 0, 9) == [1]


def test_a_consumer_is_paused_and_resumed():
    history = History()
    history.define(consumer("c"))
    history.apply(PauseOrResumeConsumer(1, "pause"))
    assert history.ledger.consumers[1].paused
    history.apply(PauseOrResumeConsumer(1, "resume"))
    assert not history.ledger.consumers[1].paused
    changes_nothing(history, PauseOrResumeConsumer(2, "pause"))


# --- Settling -----------------------------------------------------------------------------------


def test_i3_the_watermark_stops_at_the_first_unsettled_message():
    history, session = ready()
    history.define(consumer("c"))
    history.accept(session, *[1] * 10)
    history.settle(1, (2, 4), (6, 7))
    ledger = history.ledger
    assert ledger.delivery_watermark(1) == 0
    assert ledger.pending_positions(1, 0, 9) == [1, 5, 8, 9, 10]
    assert ledger.pending_positions(1, 5, 2) == [8, 9]
    assert ledger.pending_message_count(1) == 5
    assert [p for p in range(1, 11) if ledger.is_settled(1, p)] == [2, 3, 4, 6, 7]
    history.settle(1, (1, 1))
    assert ledger.delivery_watermark(1) == 4
    changes_nothing(
        history, MarkMessagesDelivered(1, ((1, 4),)), MarkMessagesDelivered(9, ((1, 9),))
    )


def test_future_positions_cannot_be_settled():
    history, session = ready()
    history.define(consumer("c"))
    history.accept(session, 1)
    history.settle(1, (1, 5))
    history.accept(session, 1)
    assert history.ledger.pending_positions(1, 0, 9) == [2]


def test_i3_slowest_consumer_determines_retention():
    history, session = ready()
    ledger = history.ledger
    history.accept(session, 1, size=100)
    assert (ledger.lowest_delivery_watermark, ledger.backlog_bytes) == (0, 100)
    history.define(consumer("fast"), consumer("slow"))
    assert (ledger.lowest_delivery_watermark, ledger.backlog_bytes) == (1, 0)
    history.accept(session, 1, size=10)
    history.accept(session, 1, size=5)
    history.settle(1, (2, 3))
    assert (ledger.lowest_delivery_watermark, ledger.backlog_bytes) == (1, 15)
    history.settle(2, (2, 2))
    assert (ledger.lowest_delivery_watermark, ledger.backlog_bytes) == (2, 5)
    history.settle(2, (3, 3))
    assert (ledger.lowest_delivery_watermark, ledger.backlog_bytes) == (3, 0)


def test_skipped_messages_are_settled_and_counted():
    history, session = ready()
    history.define(consumer("c"), consumer("xs", "/x"))
    history.accept(session, 1, 2, 1, 2, 1)
    history.settle(2, (3, 3))
    history.apply(SkipMessages(1, 2))
    history.apply(SkipMessages(2, 4))
    history.apply(SkipMessages(2, 3))
    ledger = history.ledger
    assert [ledger.pending_positions(number, 0, 9) for number in (1, 2)] == [[3, 4, 5], [5]]
    assert [ledger.consumers[number].skipped for number in (1, 2)] == [2, 1]
    history.apply(SkipMessages(1, 2**62))
    history.accept(session, 1)
    assert ledger.pending_positions(1, 0, 9) == [6]
    changes_nothing(history, SkipMessages(9, 1))


def test_i7_full_consumer_with_skip_misses_messages_until_it_has_capacity():
    history, session = ready()
    history.define(consumer("c", "/x", backlog_bytes=10, when_full="skip"), consumer("all"))
    for _ in range(3):
        history.accept(session, 1, 2, size=5)
    ledger = history.ledger
    known = ledger.consumers[1]
    assert known.is_backlog_full
    assert (known.backlog_bytes, known.skipped) == (10, 1)
    assert ledger.pending_positions(1, 0, 9) == [1, 3]
    assert ledger.pending_positions(2, 0, 9) == [1, 2, 3, 4, 5, 6]
    assert not ledger.routes_with_full_backlog()
    history.settle(1, (1, 1))
    history.accept(session, 1, 1, 1, size=5)  # the limit is exceeded by at most one batch
    assert ledger.pending_positions(1, 0, 9) == [3, 7, 8, 9]
    history.accept(session, 2)
    history.settle(1, (1, 99))
    assert (known.backlog_bytes, known.backlog, ledger.delivery_watermark(1)) == (0, 0, 10)


def test_i7_full_consumer_with_refuse_marks_its_routes_full():
    history, session = ready()
    history.define(consumer("c", "/x", backlog_bytes=6), consumer("all"), consumer("d", "/x"))
    history.accept(session, 1)
    assert not history.ledger.routes_with_full_backlog()
    history.accept(session, 1)
    assert history.ledger.routes_with_full_backlog() == {1: ["c"]}
    history.define(consumer("all", backlog_bytes=1))
    assert history.ledger.routes_with_full_backlog() == {1: ["c", "all"], 2: ["all"]}
    assert history.ledger.routes_with_full_backlog()[2] == ["all"]
    history.accept(session, 1)  # admission enforces the limit, not the ledger
    assert history.ledger.pending_positions(1, 0, 9) == [1, 2, 3]


def test_watermark_passes_messages_of_other_routes():
    history, session = ready()
    history.define(consumer("xs", "/x"))
    for _ in range(20):
        history.accept(session, 2)
    assert history.ledger.delivery_watermark(1) == 20
    history.accept(session, 1, 2, 2)
    history.accept(session, 2)
    assert history.ledger.delivery_watermark(1) == 20
    history.settle(1, (21, 21))
    assert history.ledger.delivery_watermark(1) == 24


def test_i7_settled_ranges_merge_across_other_routes():
    """The consumer gets every other message and settles all but the first: one range."""
    history, session = ready()
    history.define(consumer("xs", "/x"))
    history.accept(session, *[1, 2] * 500)
    for position in range(3, 1000, 4):
        history.settle(1, (position, position))
    assert len(history.ledger.consumers[1].settled) == 250
    for position in range(5, 1000, 4):
        history.settle(1, (position, position))
    assert len(history.ledger.consumers[1].settled) == 1
    assert history.ledger.pending_message_count(1) == 1
    history.settle(1, (1, 1))
    assert history.ledger.delivery_watermark(1) == 1000


# --- Release and compaction ---


def test_i3_entries_are_released_once_no_consumer_needs_them():
    history, session = ready()
    ledger = history.ledger
    history.accept(session, 1, 1)
    first = ledger.applied_index
    changes_nothing(
        history, AllowCompaction(first)
    )  # no consumer exists yet, so nothing is settled
    history.define(consumer("c", from_="beginning"))
    history.settle(1, (1, 1))
    changes_nothing(history, AllowCompaction(first))  # position 2 is in that entry too
    history.apply(AllowCompaction(first - 1))
    assert (ledger.compactable_index, ledger.compactable_position) == (first - 1, 0)
    history.settle(1, (2, 2))
    changes_nothing(
        history, AllowCompaction(first - 1), AllowCompaction(first - 2), AllowCompaction(999)
    )
    history.accept(session, 1)
    history.apply(AllowCompaction(first))
    assert (ledger.compactable_index, ledger.compactable_position) == (first, 2)
    changes_nothing(history, AllowCompaction(ledger.applied_index))
    history.settle(1, (3, 3))
    history.apply(
        AllowCompaction(ledger.applied_index + 1)
    )  # the index of the Release entry itself
    assert (ledger.compactable_index, ledger.compactable_position) == (ledger.applied_index, 3)


def test_from_beginning_starts_after_the_released_entries():
    history, session = ready()
    history.define(consumer("c", from_="beginning"))
    history.accept(session, 1, 2, 1)
    history.settle(1, (1, 3))
    history.apply(AllowCompaction(history.ledger.applied_index))
    history.accept(session, 2, 1, 2, 2)
    history.define(consumer("all", from_="beginning"), consumer("ys", "/y", from_="beginning"))
    assert history.ledger.pending_positions(2, 0, 9) == [4, 5, 6, 7]
    assert history.ledger.pending_positions(3, 0, 9) == [4, 6, 7]
    assert [history.ledger.pending_message_count(c) for c in (2, 3)] == [4, 3]
    assert [history.ledger.consumers[c].from_position for c in (2, 3)] == [3, 3]


def test_compaction_keeps_the_digest_and_all_unreleased_positions():
    history, session = ready()
    history.define(consumer("c"))
    for _ in range(20):
        history.accept(session, 1)
    history.settle(1, (1, 10))
    needed = history.ledger.locate_message(11)
    with pytest.raises(AssertionError):
        history.ledger.compact_position_index(needed.index)
    history.apply(AllowCompaction(needed.index - 1))
    digest = history.ledger.state_digest()
    assert row_count(history.ledger.position_index) == 20
    history.ledger.compact_position_index(needed.index)
    assert row_count(history.ledger.position_index) == 12  # rows are dropped in chunks of four
    with pytest.raises(AssertionError):
        history.ledger.compact_position_index(needed.index + 1)
    assert history.ledger.state_digest() == digest
    with pytest.raises(LookupError):
        history.ledger.locate_message(1)
    assert history.ledger.locate_message(11) == needed
    assert history.ledger.pending_positions(1, 0, 3) == [11, 12, 13]


def test_empty_ledger_has_no_state():
    ledger = Ledger()
    assert (ledger.applied_index, ledger.last_position, ledger.tag, ledger.backlog_bytes) == (
        0,
        0,
        None,
        0,
    )
    assert not ledger.consumers
    assert not ledger.routes
    assert not ledger.config_hash_by_node
    assert not ledger.sessions.is_session_open(1)
    assert ledger.sessions.first_position_of_proposal(1, 1) is None

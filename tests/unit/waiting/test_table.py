"""The leader's cache of responses for waiting producers, and the notification of waiters."""

from __future__ import annotations

import pytest

from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.ledger.dead_letter_records import DeadLetterRecords
from crowd.model.command import MarkMessagesDelivered, RemoveConsumer, SkipMessages
from crowd.model.definition import BatchLimits, ResponseStatusRules
from crowd.model.message import ConsumerId, Position, make_waiting_client_header
from crowd.waiting.results import client_result_from_response
from crowd.waiting.table import (
    CACHE_TTL_S,
    CACHED_BYTES_MAX,
    CACHED_MAX,
    PINNED_BYTES_MAX,
    PINNED_S,
    POLL_EVERY_S,
    UNKNOWN,
    WAITERS_MAX,
    WaiterTable,
    WaitingClientResult,
)
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer, stored

DONE = WaitingClientResult("delivered", 201, ((b"X-A", b"b"),), b"made")
CREATED = ConsumerResponse(
    201, headers_and_body=(((b"X-A", b"b"), (b"Content-Length", b"4")), b"made")
)


FIRST, OTHER = ConsumerId(1), ConsumerId(2)


def cached_count(waiters):
    return len(waiters._cache) + len(waiters._pinned)


def ask(awaited, position=1, now_s=0.0, until_s=10.0, *, end=None, who="a", of=FIRST):
    notified = []
    awaited.add_waiter(of, Position(position), who, notified.append, now_s, until_s, end)
    return notified


def deliver(awaited, position=1, now_s=0.0, ending=DONE):
    awaited.notify_waiters_without_commit(FIRST, Position(position), ending, now_s)


def test_early_waiter_is_notified_and_late_waiter_finds_the_response():
    awaited = WaiterTable()
    early = ask(awaited)
    assert (early, awaited.waiter_count) == ([], 1)
    deliver(awaited, now_s=1.0)
    assert early == [DONE]
    assert ask(awaited, now_s=1.0 + CACHE_TTL_S - 0.01) == [DONE]
    assert (awaited.waiter_count, cached_count(awaited)) == (0, 1)


def test_cached_response_expires():
    awaited = WaiterTable()
    deliver(awaited, now_s=1.0)
    assert ask(awaited, now_s=1.0 + CACHE_TTL_S, end="delivered") == [
        WaitingClientResult("delivered")
    ]
    assert cached_count(awaited) == 0


@pytest.mark.parametrize("end", ["delivered", "dead", "settled", "unknown"])
def test_uncached_result_comes_from_the_ledger_immediately(end):
    assert ask(WaiterTable(), end=end) == [WaitingClientResult(end)]


def test_each_node_is_notified_once_for_all_its_producers():
    awaited = WaiterTable()
    first, again, elsewhere = ask(awaited), ask(awaited), ask(awaited, who="b")
    assert awaited.waiter_count == 2
    deliver(awaited)
    assert (first, again, elsewhere) == ([], [DONE], [DONE])


def test_waiter_for_another_consumer_is_not_notified():
    awaited = WaiterTable()
    notified = ask(awaited, of=OTHER)
    deliver(awaited)
    assert notified == []


def test_departed_waiter_is_removed():
    awaited = WaiterTable()
    gone, notified = ask(awaited), ask(awaited, who="b")
    awaited.remove_waiter(FIRST, Position(1), "a")
    awaited.remove_waiter(FIRST, Position(9), "a")
    awaited.remove_waiter(OTHER, Position(1), "a")
    assert awaited.waiter_count == 1
    deliver(awaited)
    assert (gone, notified) == ([], [DONE])


def test_losing_leadership_reports_unknown_to_all_waiters():
    awaited = WaiterTable()
    notified = [ask(awaited, 1), ask(awaited, 2), ask(awaited, 2, who="b")]
    deliver(awaited, 9)
    awaited.clear()
    assert notified == [[UNKNOWN]] * 3
    assert (awaited.waiter_count, cached_count(awaited)) == (0, 0)


def test_i7_responses_kept_for_retries_are_limited_in_number_and_bytes():
    awaited = WaiterTable()
    for position in range(1, CACHED_MAX + 3):
        ask(awaited, position)
        deliver(awaited, position)
    assert cached_count(awaited) == CACHED_MAX
    assert ask(awaited, 2, end="delivered") == [WaitingClientResult("delivered")]
    large = WaitingClientResult("delivered", 200, (), bytes(1 << 20))
    for position in range(1000, 1000 + CACHED_MAX):
        ask(awaited, position)
        deliver(awaited, position, ending=large)
    assert cached_count(awaited) == CACHED_BYTES_MAX >> 20


def test_response_is_not_evicted_before_its_client_asks():
    awaited, large = (
        WaiterTable(),
        WaitingClientResult("delivered", 200, (), bytes(16 << 20)),
    )
    count = 0
    while awaited.has_capacity_for(large):
        count += 1
        deliver(awaited, count, ending=large)
    assert count == PINNED_BYTES_MAX >> 24
    assert awaited.has_capacity_for(DONE), "an error still fits"
    assert ask(awaited, 1, now_s=PINNED_S - 0.1, end="delivered")[0] is large
    assert awaited.has_capacity_for(large)
    ask(awaited, 99, now_s=PINNED_S + 0.1)
    assert cached_count(awaited) == CACHED_BYTES_MAX >> 24, "nobody asked for the others in time"


def test_i7_waiters_are_limited_and_expired_ones_free_their_slots():
    awaited = WaiterTable()
    for position in range(1, WAITERS_MAX + 1):
        assert ask(awaited, position, until_s=float(position)) == []
    assert ask(awaited, 9999) == [UNKNOWN]
    assert ask(awaited, 9999, now_s=5.0) == []
    assert awaited.waiter_count == WAITERS_MAX - 5 + 1


def test_only_end_to_end_headers_are_returned():
    """End-to-end headers keep their order and case; framing and crowd's own are dropped."""
    headers = [
        (b"X-B", b"1"), (b"content-length", b"4"), (b"x-a", b"2"), (b"Date", b"now"),
        (b"Connection", b"close, X-Hop"), (b"X-Hop", b"3"), (b"Keep-Alive", b"4"),
        (b"Transfer-Encoding", b"chunked"), (b"Crowd-State", b"forged"), (b"Set-Cookie", b"a=b"),
        (b"Set-Cookie", b"c=d"), (b"Location", b"/made/1"), (b"Crowdfunding", b"yes"), (b"Idempotent-Replayed", b"true"),
    ]  # fmt: skip
    ending = client_result_from_response("delivered", 201, headers, b"made")
    assert ending.headers == (
        (b"X-B", b"1"), (b"x-a", b"2"), (b"Set-Cookie", b"a=b"), (b"Set-Cookie", b"c=d"),
        (b"Location", b"/made/1"), (b"Crowdfunding", b"yes"), (b"Via", b"1.1 crowd"),
    )  # fmt: skip
    assert (ending.status, ending.body) == (201, b"made")


@pytest.mark.parametrize("coding", [b"gzip, chunked", b"gzip", b"chunked, chunked"])
def test_response_in_another_coding_than_chunked_becomes_502(coding):
    """Transfer-Encoding is not forwarded, so the client could not decode the body."""
    headers = [(b"transfer-encoding", coding), (b"A", b"b")]
    assert client_result_from_response("delivered", 200, headers, b"\x1f\x8b").status == 502
    twice = [(b"Transfer-Encoding", b"gzip"), (b"Transfer-Encoding", b"chunked")]
    assert client_result_from_response("delivered", 200, twice, b"\x1f\x8b").status == 502


@pytest.mark.parametrize(
    ("headers", "body"),
    [
        ([(b"A", b"b")] * 256, b""),
        ([(b"A", bytes(33 << 10))], b""),
    ],
)
def test_response_with_too_many_headers_becomes_502(headers, body):
    ending = client_result_from_response("dead", 422, headers, body)
    assert (ending.state, ending.status) == ("dead", 502)


# --- Through the dispatcher ---


def delivered(answer, *, mark=1, more=b"", **definition):
    """Accept one awaited message; return the results reported to its waiter, and the node."""
    cluster = Cluster(consumer("c", **definition), consumer("other"))
    node = Node(cluster, respond=answer)
    node.dispatcher.start_delivering()
    headers = ((b"X-A", b"b"), make_waiting_client_header(ConsumerId(mark)))
    cluster.accept(stored(b"x", headers=headers), *([more] if more else []))
    notified = ask(node.dispatcher.awaited, now_s=cluster.clock.seconds())
    node.pass_s(0.5)
    return notified, node


def test_waiter_gets_the_response_of_a_delivery():
    notified, node = delivered(lambda *_: CREATED)
    assert notified == [client_result_from_response("delivered", 201, *CREATED.headers_and_body)]
    assert {(name, metadata.awaited) for name, _, metadata in node.attempts} == {
        ("c", True), ("other", False),
    }  # fmt: skip


def test_waiter_gets_the_response_of_a_dead_letter():
    refused = ConsumerResponse(422, headers_and_body=(((b"A", b"b"),), b"no"))
    notified, _ = delivered(lambda *_: refused)
    assert [(ending.state, ending.status, ending.body) for ending in notified] == [
        ("dead", 422, b"no")
    ]


def test_waiter_gets_only_the_final_result_after_retries():
    answers = iter([DOWN, CREATED])
    notified, node = delivered(lambda name, *_: next(answers) if name == "c" else OK)
    node.pass_s(3)
    assert [name for name, _, _ in node.attempts].count("c") == 2
    assert [ending.state for ending in notified] == ["delivered"]


def test_waiter_does_not_get_another_consumers_response():
    notified, _ = delivered(lambda name, *_: DOWN if name == "c" else CREATED)
    assert notified == []


def test_unawaited_messages_cache_no_response():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", stored(b"two", headers=((b"Crowd-Wait", b"7"),)))
    node.pass_s(0.5)
    assert cached_count(node.dispatcher.awaited) == 0
    assert not any(metadata.awaited for _, _, metadata in node.attempts)


def test_batch_delivery_is_reported_without_a_response():
    batch = BatchLimits("ndjson", 10, 1 << 20, 0)
    notified, node = delivered(lambda *_: OK, more=b"another", batch=batch)
    assert len(node.batches[0][1]) == 2
    assert notified == [WaitingClientResult("delivered")]


def test_rejected_batch_reports_dead_once_the_message_is_isolated():
    """The rejected batch is bisected until the message is alone."""
    batch = BatchLimits("ndjson", 10, 1 << 20, 0)
    notified, _ = delivered(
        lambda *_: ConsumerResponse(422),
        more=b"another",
        batch=batch,
        answers=ResponseStatusRules(dead=("422",)),
    )
    assert notified == [WaitingClientResult("dead")]


def test_stepping_down_reports_unknown():
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(stored(b"x", headers=(make_waiting_client_header(ConsumerId(1)),)))
    notified = ask(node.dispatcher.awaited)
    node.pass_s(0.1)
    node.dispatcher.stop_delivering()
    assert notified == [UNKNOWN]


def test_i3_dead_letter_is_reported_only_after_commit():
    """After a failover, the next leader could contradict an uncommitted result."""
    refused = ConsumerResponse(422, headers_and_body=(((b"A", b"b"),), b"no"))
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: refused)
    node.dispatcher.start_delivering()
    cluster.held = True
    cluster.accept(stored(b"x", headers=(make_waiting_client_header(FIRST),)))
    notified = ask(node.dispatcher.awaited)
    node.pass_s(3)
    assert len(node.attempts) == 1
    assert notified == []
    assert ask(node.dispatcher.awaited, now_s=cluster.clock.seconds(), who="b") == []
    cluster.commit()
    node.pass_s(0.1)
    assert notified == [client_result_from_response("dead", 422, *refused.headers_and_body)]


def test_awaited_dead_letter_is_proposed_promptly():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(422))
    node.dispatcher.start_delivering()
    cluster.accept(stored(b"x", headers=(make_waiting_client_header(FIRST),)))
    notified = ask(node.dispatcher.awaited)
    node.pass_s(0.03)
    assert notified == [WaitingClientResult("dead")]


def test_dead_letter_without_capacity_is_not_reported():
    """With no capacity for the letter, the next leader attempts the message again."""
    cluster = Cluster(consumer("c"))
    cluster.ledger.dead_letters._records = DeadLetterRecords(count_max=0)
    node = Node(cluster, respond=lambda *_: ConsumerResponse(422))
    node.dispatcher.start_delivering()
    cluster.accept(stored(b"x", headers=(make_waiting_client_header(FIRST),)))
    notified = ask(node.dispatcher.awaited)
    node.pass_s(1)
    assert notified == []
    node.dispatcher.stop_delivering()
    assert notified == [], "the client's node asks the next leader"


def test_unmarked_message_is_reported_delivered_without_a_response():
    """The original producer did not wait, but a retry with its idempotency key does."""
    notified, node = delivered(lambda *_: CREATED, mark=2)
    assert notified == [WaitingClientResult("delivered")]
    assert node.dispatcher.awaited.waiter_count == 0


def test_unmarked_message_in_a_batch_is_reported_once_settled():
    batch = BatchLimits("ndjson", 10, 1 << 20, 0)
    notified, _ = delivered(lambda *_: OK, mark=2, batch=batch)
    assert notified == [WaitingClientResult("delivered")]


def test_skipped_message_is_reported_as_settled():
    notified, node = delivered(lambda *_: DOWN)
    assert notified == []
    node.cluster.append(SkipMessages(FIRST, 1))
    node.pass_s(0.2)
    assert notified == [WaitingClientResult("settled")]


@pytest.mark.parametrize("registers", ["before the skip", "after the skip"])
def test_rejection_that_a_skip_overtakes_is_not_reported_as_final(registers):
    """The log ignores the late `RecordConsumerRejections`, so other consumers and replays may get the write."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    cluster.accept(stored(b"x", headers=(make_waiting_client_header(FIRST),)))
    waiters, now_s = node.dispatcher.awaited, cluster.clock.seconds()
    if registers == "before the skip":
        notified = ask(waiters, now_s=now_s, until_s=now_s + 10)
    waiters.notify_waiters_after_commit(
        FIRST, Position(1), WaitingClientResult("rejected", 422), now_s
    )
    cluster.append(SkipMessages(FIRST, 1))
    waiters.notify_waiters_of_committed(FIRST, cluster.ledger, now_s)
    if registers == "after the skip":
        notified = ask(waiters, now_s=now_s, until_s=now_s + 10, end="settled")
    [result] = notified
    assert (result.state, result.status) == ("settled", 502)
    assert b"other consumers and replays may receive it" in result.body
    assert ask(waiters, now_s=now_s, end="settled", who="b") == notified, "a retry gets the same"


def test_message_settled_by_previous_leader_is_reported():
    """The waiter registered before this leader applied the settlement."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    notified = ask(node.dispatcher.awaited)
    with cluster.one_turn():
        cluster.accept(b"x")
        cluster.append(MarkMessagesDelivered(FIRST, ((Position(1), Position(1)),)))
    node.pass_s(0.2)
    assert notified == [WaitingClientResult("delivered")]
    assert node.attempts == []


def test_ledger_checks_for_waiters_are_throttled():
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"x", b"y")
    notified = [ask(node.dispatcher.awaited, position) for position in (1, 2)]
    for position in (1, 2):
        cluster.append(MarkMessagesDelivered(FIRST, ((Position(position), Position(position)),)))
    assert notified == [[WaitingClientResult("delivered")], []]
    node.pass_s(POLL_EVERY_S + 0.02)
    assert notified[1] == [WaitingClientResult("delivered")]


def test_removing_the_consumer_reports_unknown():
    notified, node = delivered(lambda *_: DOWN)
    node.cluster.append(RemoveConsumer(FIRST, "drop"))
    node.pass_s(0.1)
    assert notified == [UNKNOWN]

"""Batch delivery through the dispatcher: grouping, timing and isolation of poison messages."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.delivery.planning.outcome import Answered, Failed
from crowd.http.client.failure import FailureKind
from crowd.model.command import Accept, Settle
from crowd.model.definition import Answers, BatchBounds, Breaker, Retry
from tests.unit.delivery.rig import DOWN, OK, RETRY, Cluster, Node, consumer, stored

BY_THREE = BatchBounds("ndjson", 3, 1 << 20, 100_000)
MANY = BatchBounds("ndjson", 500, 1 << 20, 100_000)


def led(*consumers, answer=None):
    cluster = Cluster(*consumers)
    node = Node(cluster, answer=answer)
    node.dispatcher.lead()
    node.pass_s(0.01)
    return cluster, node


def positions(node):
    return [[naming.position for naming in batch] for _, batch in node.batches]


def dead(cluster):
    return sorted(letter.position for letter in cluster.ledger.letters.values())


def test_a_full_batch_goes_at_once_and_another_after_the_linger():
    cluster, node = led(consumer("c", batch=BY_THREE), answer=lambda *_: OK)
    cluster.accept(b"1", b"2", b"3", b"4", b"5")
    node.pass_s(0.05)
    assert positions(node) == [[1, 2, 3]]
    node.pass_s(0.1)
    assert positions(node) == [[1, 2, 3], [4, 5]]
    node.pass_s(0.2)
    assert cluster.ledger.lowest_watermark == 5


def test_one_poisoned_message_dies_alone():

    def answer(name, messages, namings):
        return Answered(400) if any(m.body == b"7" for m in messages) else OK

    cluster, node = led(consumer("c", batch=MANY), answer=answer)
    cluster.accept(*[b"%d" % n for n in range(1, 501)])
    node.pass_s(5)
    assert dead(cluster) == [7]
    assert cluster.ledger.lowest_watermark == 500
    assert len(node.batches) <= 2 * 9 + 2
    assert node.fatal == []


def test_without_linger_what_is_there_goes_together():
    batch = BatchBounds("ndjson", 400, linger_us=0)
    cluster, node = led(consumer("c", batch=batch), answer=lambda *_: OK)
    cluster.accept(*[b"%d" % n for n in range(1, 1_001)])
    node.pass_s(0.01)
    assert [len(each) for each in positions(node)] == [400, 400, 200]
    cluster.accept(b"1")
    node.pass_s(0.01)
    assert positions(node)[3:] == [[1_001]]


def test_messages_with_retries_join_again():
    said = iter([Answered(503)])
    cluster, node = led(
        consumer("c", batch=BY_THREE, retry=RETRY), answer=lambda *_: next(said, OK)
    )
    cluster.accept(b"1", b"2")
    node.pass_s(0.12)
    assert positions(node) == [[1, 2]]
    node.pass_s(1.5)
    assert sorted(position for batch in positions(node)[1:] for position in batch) == [1, 2]
    assert cluster.ledger.lowest_watermark == 2
    assert node.batches[-1][1][0].attempt == 2


def test_each_message_has_its_own_answer_where_there_is_one():
    said = iter([[OK, Answered(400), Answered(429)]])
    cluster, node = led(
        consumer("c", batch=BatchBounds("bulk", 3)), answer=lambda *_: next(said, OK)
    )
    cluster.accept(b"1", b"2", b"3")
    node.pass_s(0.2)
    progress = node.dispatcher.progress()[0]
    assert (progress.delivered, progress.dead, progress.retried) == (1, 1, 1)
    assert progress.last_problem == "answered 400"
    assert dead(cluster) == [2]
    node.pass_s(2)
    assert positions(node) == [[1, 2, 3], [3]]
    assert cluster.ledger.lowest_watermark == 3


def test_concurrency_counts_requests_and_counts_count_messages():
    cluster, node = led(consumer("c", batch=BY_THREE, concurrency=2))
    cluster.accept(*[b"%d" % n for n in range(1, 10)])
    node.pass_s(0.5)
    assert positions(node) == [[1, 2, 3], [4, 5, 6]]
    progress = node.dispatcher.progress()[0]
    assert (progress.in_flight, progress.attempts) == (2, 6)
    node.end()
    node.pass_s(0.1)
    assert positions(node)[2:] == [[7, 8, 9]]
    assert node.dispatcher.progress()[0].delivered == 6


def test_the_rate_counts_messages():
    cluster, node = led(
        consumer("c", batch=BatchBounds("ndjson", 5, linger_us=1_000), rate="10/s"),
        answer=lambda *_: OK,
    )
    cluster.accept(*[b"%d" % n for n in range(1, 51)])
    node.pass_s(2.95)
    assert [len(batch) for batch in positions(node)] == [5] * 6
    node.pass_s(2.5)
    assert cluster.ledger.lowest_watermark == 50


def test_a_batch_ends_at_its_bytes():
    cluster, node = led(consumer("c", batch=BatchBounds("ndjson", 10, 100)), answer=lambda *_: OK)
    cluster.accept(b"a" * 60, b"b" * 60, b"c" * 20, b"d" * 500, b"e" * 10)
    node.pass_s(0.5)
    assert positions(node) == [[1], [2, 3], [4], [5]]


def test_heads_count_when_they_are_large():
    """Otherwise messages with small bodies and large headers would bypass the byte limit."""
    heads = ((b"Cookie", b"x" * 4_000),)
    cluster, node = led(consumer("c", batch=BatchBounds("ndjson", 10, 3_000)), answer=lambda *_: OK)
    cluster.accept(*[stored(b"%d" % n, headers=heads) for n in range(6)])
    node.pass_s(0.5)
    assert max(map(len, positions(node))) == 2


def test_a_down_consumer_is_probed_with_one_message_alone():
    cluster, node = led(consumer("c", batch=BY_THREE, breaker=Breaker(1)), answer=lambda *_: DOWN)
    cluster.accept(*[b"%d" % n for n in range(1, 8)])
    node.pass_s(10)
    first, *probes = positions(node)
    assert first == [1, 2, 3]
    assert probes[:4] == [[1]] * 4
    assert all(len(probe) == 1 for probe in probes)
    node.answer = lambda *_: OK
    node.pass_s(20)
    assert cluster.ledger.lowest_watermark == 7
    assert dead(cluster) == []


def test_one_message_that_breaks_its_consumer_is_found_too():

    def answer(name, messages, namings):
        return Answered(500) if any(m.body == b"7" for m in messages) else OK

    retry = Retry(100_000, 1.0, 100_000, 10**12, 3)
    cluster, node = led(consumer("c", batch=MANY, retry=retry), answer=answer)
    cluster.accept(*[b"%d" % n for n in range(1, 101)])
    node.pass_s(10)
    assert dead(cluster) == [7]
    assert cluster.ledger.lowest_watermark == 100


def test_too_much_to_do_does_not_make_more_requests():
    said = iter([Answered(429, 1.0)] * 3)
    cluster, node = led(
        consumer("c", batch=BY_THREE, breaker=Breaker(100)), answer=lambda *_: next(said, OK)
    )
    cluster.accept(b"1", b"2", b"3")
    node.pass_s(60)
    assert positions(node) == [[1, 2, 3]] * 4


def test_all_messages_refused_one_by_one():
    """With 400 in `answers.dead`, bisection costs at most two requests per message."""
    cluster, node = led(consumer("c", batch=MANY), answer=lambda *_: Answered(400))
    cluster.accept(*[b"%d" % n for n in range(1, 101)])
    node.pass_s(5)
    assert dead(cluster) == list(range(1, 101))
    assert len(node.batches) <= 200


def test_a_batch_refused_as_a_whole_by_a_consumer_that_refuses_everything():
    """Splitting stops when the breaker opens, and no dead letters result."""
    answers = [Answered(400)]
    held = consumer("c", batch=MANY, answers=Answers())
    cluster, node = led(held, answer=lambda *_: answers[0])
    cluster.accept(*[b"%d" % n for n in range(1, 501)])
    node.pass_s(10)
    assert len(node.batches) < 30 + 2 * 10, "two probes a second"
    answers[0] = OK
    node.pass_s(120)
    assert cluster.ledger.lowest_watermark == 500
    assert dead(cluster) == []


def test_a_fence_that_closes_is_no_attempt():
    said = iter([Failed(FailureKind.FENCED, "")])
    cluster, node = led(consumer("c", batch=BY_THREE), answer=lambda *_: next(said, OK))
    cluster.accept(b"1", b"2", b"3")
    node.pass_s(0.2)
    assert [[n.attempt for n in batch] for _, batch in node.batches] == [[1, 1, 1]] * 2
    assert cluster.ledger.lowest_watermark == 3


def test_what_an_operator_skips_leaves_the_batch_that_gathers():
    cluster, node = led(consumer("c", batch=BatchBounds("ndjson", 10)), answer=lambda *_: OK)
    cluster.accept(b"1", b"2", b"3")
    node.pass_s(0.01)
    cluster.append(Settle(cluster.ledger.consumer_id("c"), ((2, 2),)))
    node.pass_s(0.2)
    assert positions(node) == [[1, 3]]
    node.pass_s(0.1)
    assert cluster.ledger.lowest_watermark == 3


def test_what_is_settled_before_it_is_gathered_is_not_read():
    """A previous pipeline's late results can settle it, and its entry may then be compacted."""
    cluster, node = led(consumer("c", batch=BatchBounds("ndjson", 2), concurrency=1))
    for body in (b"1", b"2", b"3", b"4", b"5", b"6", b"7"):
        cluster.accept(body)
    node.pass_s(0.1)
    assert positions(node) == [[1, 2]]
    cluster.append(Settle(cluster.ledger.consumer_id("c"), ((1, 6),)))
    for index in [index for index, command in cluster.log.items() if isinstance(command, Accept)][
        :6
    ]:
        del cluster.log[index]
    node.end()
    node.pass_s(0.2)
    assert positions(node) == [[1, 2], [7]]


def test_a_batch_changes_its_shape_while_messages_gather():
    cluster, node = led(consumer("c", batch=BatchBounds("ndjson", 10, linger_us=10**7)))
    cluster.accept(b"1", b"2", b"3", b"4")
    node.pass_s(0.1)
    assert node.batches == []
    cluster.define(consumer("c", batch=BatchBounds("ndjson", 2)))
    node.pass_s(0.1)
    assert positions(node) == [[1, 2], [3, 4]]
    cluster.define(consumer("c"))
    node.pass_s(2)
    assert len(node.batches) == 2
    assert len(node.attempts) == 8


def test_a_message_that_does_not_decode_dies_on_its_own():
    cluster, node = led(consumer("c", batch=BY_THREE), answer=lambda *_: OK)
    cluster.accept(b"1", b"\x88\x00", b"3", b"4")
    node.pass_s(0.5)
    assert positions(node) == [[1, 3, 4]]
    assert dead(cluster) == [2]


@settings(max_examples=40, deadline=None)
@given(
    count=st.integers(1, 60),
    poison=st.sets(st.integers(1, 60)),
    together=st.integers(1, 40),
    status=st.sampled_from([400, 500]),
    concurrency=st.integers(1, 4),
)
def test_exactly_the_poisoned_die(count, poison, together, status, concurrency):

    def answer(name, messages, namings):
        return Answered(status) if any(int(m.body) in poison for m in messages) else OK

    batch = BatchBounds("ndjson", together, linger_us=10_000)
    retry = Retry(100_000, 1.0, 100_000, 10**12, 2)
    cluster, node = led(
        consumer(
            "c", batch=batch, retry=retry, concurrency=concurrency, breaker=Breaker(10_000, 2.0)
        ),
        answer=answer,
    )
    cluster.accept(*[b"%d" % n for n in range(1, count + 1)])
    node.pass_s(60, step=0.05)
    assert node.fatal == []
    assert dead(cluster) == sorted(n for n in poison if n <= count)
    assert cluster.ledger.lowest_watermark == count
    for position in dead(cluster):
        last = [batch for batch in positions(node) if position in batch][-1]
        assert last == [position]

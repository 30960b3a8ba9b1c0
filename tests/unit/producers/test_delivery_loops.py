"""A delivery that returns to its route gets 508, and a chain of routes or clusters does not."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.delivery.health import failure_cause_and_advice
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.http.server.headers import classify_headers
from crowd.ledger.consumers import ALL_ROUTES
from crowd.model.message import Message, MessageIdCodec, PredecessorCluster
from crowd.model.route_trace import (
    BATCH_ENTRIES_MAX,
    TRACE_BYTES_MAX,
    batch_trace_lines,
    delivery_trace,
    parse_trace,
)
from crowd.node.engine_adapters import LocalMessageLog
from crowd.producers.delivery_loops import TRACED_SINCE, LoopGuard
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import BOTH, UNSUBSCRIBED, roll_out, start
from tests.unit.producers.access_control import Node
from tests.unit.producers.conftest import Producer

FROM_THIS_ROUTE = b"x-crowd-trace: 0123abcd/1,99999999/1"
FROM_OTHER_ROUTES = b"X-Crowd-Trace: 0123abcd/11, 99999999/1"


@pytest.mark.parametrize(
    ("trace", "is_stored"),
    [
        ([FROM_THIS_ROUTE], False),
        ([FROM_OTHER_ROUTES, FROM_THIS_ROUTE], False),
        ([b"Crowd-Batch-Trace: 0123abcd/1"], False),
        ([FROM_OTHER_ROUTES] * 9, True),
        ([b"X-Crowd-Trace: \xff"], True),
    ],
)
def test_request_that_returns_to_its_route_is_refused(server, post, trace, is_stored):
    """A 200 would count as its delivery, although no consumer may ever get the copy."""
    producer = server.connect()
    producer.send(post(b"/leads", b"x", *trace))
    assert len(server.message_log.messages) == is_stored
    assert producer.statuses == ([] if is_stored else [508])


def test_restored_cluster_refuses_what_its_predecessor_delivered(server, post):
    origins = (PredecessorCluster(7, "99999999", 20),)
    server.message_log.message_id_codec = MessageIdCodec("0123abcd", origins)
    producer = server.connect()
    producer.send(post(b"/leads", b"x", FROM_OTHER_ROUTES))
    assert producer.statuses == [508]


def test_retry_matches_whatever_its_path_through_a_chain(server, post):
    for hops in range(4):
        path = [b"Via: 1.1 crowd", FROM_OTHER_ROUTES] * hops
        server.connect().send(post(b"/leads", b"x", b"Idempotency-Key: k", *path))
    first, *retries = server.message_log.digests
    assert retries == [first] * 3


@pytest.mark.parametrize(("rounds", "is_stored"), [(1, True), (7, True), (8, False)])
def test_allowed_loop_ends_after_eight_rounds(tmp_path, post, rounds, is_stored):
    node = Node(tmp_path, "allow_loops = true\n")
    producer = Producer(node.server.buildProtocol(None))
    producer.send(post(b"/leads", b"x", *[FROM_THIS_ROUTE] * rounds))
    node.reactor.advance(0)
    assert len(node.log.messages) == is_stored
    assert producer.statuses == ([] if is_stored else [508])


@pytest.mark.parametrize("record", [{}, {"options": {}}], ids=["current", "0.5.0"])
@pytest.mark.parametrize("option", ["", "allow_loops = true\n"])
def test_check_notes_the_change_at_an_upgrade(tmp_path, capsys, record, option):
    text = f'[[route]]\npath = "/a"\n{option}[[consumer]]\nname = "api"\nurl = "http://api.test"\n'
    check(tmp_path, text, text, **record)
    assert main(["check", str(tmp_path / "node.toml")]) == 0
    assert ("allow_loops" in capsys.readouterr().err) == bool(record and not option)


def traced(*values):
    headers = tuple((b"x-crowd-trace", each) for each in values)
    return Message(b"POST", b"/", headers, b"", 0, b"", b"http")


def test_batch_passes_on_only_what_its_messages_share():
    items = [
        (traced(b"99999999/4", b"99999999/4, 0123abcd/3"), b"0123abcd/1"),
        (traced(b"99999999/4, no entry, 99999999/4, 99999999/4"), b"0123abcd/2"),
    ]
    assert batch_trace_lines(items) == [
        b"X-Crowd-Trace: 99999999/4, 99999999/4, 0123abcd/1, 0123abcd/2",
        b"Crowd-Batch-Trace: 0123abcd/3",
    ]


def test_entries_of_some_messages_are_not_stored_with_the_others(server, post):
    server.connect().send(post(b"/leads", b"x", b"Crowd-Batch-Trace: 0123abcd/3"))
    assert b"0123abcd/3" not in dict(server.message_log.messages[0].headers).values()


@pytest.mark.parametrize(("floods", "looped"), [(1, 1), (40, 2)])
def test_forged_entries_neither_enlarge_a_batch_nor_displace_others(floods, looped):
    forged = [b",".join(b"%08d/%d" % (x, number) for number in range(900)) for x in range(floods)]
    messages = [*map(traced, forged), *[traced(b"0123abcd/7")] * looped]
    _, partial = batch_trace_lines([(each, b"0123abcd/1") for each in messages])
    assert b"0123abcd/7" in partial
    assert partial.count(b"/") <= BATCH_ENTRIES_MAX


def test_only_the_end_of_a_trace_is_read():
    padding = b" " * TRACE_BYTES_MAX
    assert parse_trace(b"99999999/1" + padding + b"99999999/2") == [b"99999999/2"]
    many = [traced(b"99999999/1" + b" " * 200 + b"99999999/%d" % (x + 2)) for x in range(1000)]
    assert batch_trace_lines([(x, b"0123abcd/1") for x in many])[0] == b"X-Crowd-Trace: 0123abcd/1"


def test_long_trace_keeps_its_last_entries():
    forged = b",".join(b"99999999/%d" % number for number in range(900))
    (line,) = batch_trace_lines([(traced(forged, b"0123abcd/7"), b"0123abcd/1")])
    assert line.endswith(b"0123abcd/7, 0123abcd/1")
    assert line.count(b"/") == BATCH_ENTRIES_MAX + 1


@pytest.mark.parametrize(
    ("mask", "is_stored"), [(ALL_ROUTES, False), (1 << 1 | 1 << 9, False), (1 << 9, True)]
)
def test_delivery_to_another_route_of_its_consumer_is_refused(server, post, mask, is_stored):
    server.message_log.route_masks = ("api", mask), ("audit", ALL_ROUTES)
    trace = b"X-Crowd-Trace: " + delivery_trace("0123abcd", 9, "api")
    server.connect().send(post(b"/leads", b"x", trace))
    assert len(server.message_log.messages) == is_stored


def test_route_that_a_members_file_keeps_is_still_the_consumers():
    cluster = start(BOTH)
    log, route = LocalMessageLog(cluster.engines["a"]), cluster.ledger.route_id("/b")
    trace = delivery_trace(log.message_id_codec.tag, cluster.ledger.route_id("/a"), "shop")
    fields, guard = classify_headers([(b"X-Crowd-Trace", trace)]), LoopGuard(allows_loops=False)
    for name in "abc":
        assert guard.rejection(fields, log, route) is not None
        roll_out(cluster, UNSUBSCRIBED, name)
    assert guard.rejection(fields, log, route) is None


@pytest.mark.parametrize(
    ("headers", "is_stored"),
    [
        ([b"Via: 1.1 crowd", b"Crowd-Message-Id: 99999999-0000000000000001"], False),
        ([FROM_OTHER_ROUTES, b"Crowd-Batch: 1"], False),
        ([b"Via: 1.1 crowd"], True),
        ([], True),
    ],
    ids=["message", "batch", "proxied", "direct"],
)
def test_delivery_to_a_route_without_a_consumer_is_refused(server, post, headers, is_stored):
    server.message_log.route_masks = (("api", 1 << 9),)
    producer = server.connect()
    producer.send(post(b"/leads", b"x", *headers))
    assert len(server.message_log.messages) == is_stored
    assert producer.statuses == ([] if is_stored else [503])


def test_check_names_a_route_without_a_consumer_at_an_upgrade(tmp_path, capsys):
    text = '[[route]]\npath = "/a"\n'
    check(tmp_path, text, text, routes={}, restrictions={})
    main(["check", str(tmp_path / "node.toml")])
    assert "own deliveries to /a get 503" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("tag", "trace", "log_format", "is_stored"),
    [
        (b"0123abcd", [], TRACED_SINCE, False),
        (b"0123abcd", [FROM_OTHER_ROUTES], TRACED_SINCE, True),
        (b"0123abcd", [], TRACED_SINCE - 1, True),
        (b"99999999", [], TRACED_SINCE, True),
    ],
    ids=["stripped", "traced", "older member", "another cluster"],
)
def test_own_delivery_without_its_trace_is_refused(server, post, tag, trace, log_format, is_stored):
    server.message_log.log_format_version = log_format
    headers = b"Via: 1.1 crowd", b"Crowd-Message-Id: %b-0000000000000001" % tag, *trace
    server.connect().send(post(b"/leads", b"x", *headers))
    assert len(server.message_log.messages) == is_stored


def test_sender_is_advised_of_the_dead_end(server):
    server.message_log.route_masks = ()
    fields = classify_headers([(b"Via", b"1.1 crowd"), (b"Crowd-Batch", b"1")])
    reply = LoopGuard(allows_loops=False).rejection(fields, server.message_log, 1)
    _, advice = failure_cause_and_advice(ConsumerResponse(503, None, reply.body), "next")
    assert "a crowd route without a consumer" in advice

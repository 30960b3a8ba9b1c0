"""A delivery that returns to its route gets 508, and a chain of routes or clusters does not."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.model.message import Message, MessageIdCodec, PredecessorCluster
from crowd.model.route_trace import BATCH_ENTRIES_MAX, merge_traces
from tests.unit.node.test_kept_keys import check
from tests.unit.producers.access_control import Node
from tests.unit.producers.conftest import Producer

FROM_THIS_ROUTE = b"x-crowd-trace: 0123abcd/1,99999999/1"
FROM_OTHER_ROUTES = b"X-Crowd-Trace: 0123abcd/11, 99999999/1"


@pytest.mark.parametrize(
    ("trace", "is_stored"),
    [
        ([FROM_THIS_ROUTE], False),
        ([FROM_OTHER_ROUTES, FROM_THIS_ROUTE], False),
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


def test_batch_has_the_most_rounds_of_each_route():
    items = [
        (traced(), b"0123abcd/1"),
        (traced(b"99999999/4", b"0123abcd/1, 99999999/4"), b"0123abcd/1"),
        (traced(b"99999999/4, no entry"), b"0123abcd/2"),
    ]
    assert merge_traces(items) == b"0123abcd/1, 0123abcd/1, 0123abcd/2, 99999999/4, 99999999/4"


@pytest.mark.parametrize("forged", [b"99999999/%d", b"0123abcd/1 %d"])
def test_forged_entries_neither_enlarge_a_batch_nor_displace_its_routes(forged):
    flood = traced(b", ".join(forged % number for number in range(900)))
    entries = merge_traces([(flood, b"0123abcd/1"), (traced(), b"0123abcd/2")]).split(b", ")
    assert len(entries) == BATCH_ENTRIES_MAX
    assert {b"0123abcd/1", b"0123abcd/2"} <= set(entries)

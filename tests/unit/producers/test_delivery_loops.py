"""A delivery that returns to its route gets 508, and a chain of routes or clusters does not."""

from __future__ import annotations

import pytest

from crowd.model.idempotency import DuplicateOfStoredMessage
from crowd.model.message import Message
from crowd.model.route_trace import BATCH_ENTRIES_MAX, merge_traces

OWN_ID = b"crowd-message-ID: 0123abcd-0000000000000012"
FOREIGN_ID = b"Crowd-Message-Id: 99999999-0000000000000012"
FROM_THIS_ROUTE = b"x-crowd-trace: 0123abcd/1,99999999/1"
FROM_OTHER_ROUTES = b"X-Crowd-Trace: 0123abcd/11, 99999999/1"


@pytest.mark.parametrize(
    ("headers", "original", "status"),
    [
        ([OWN_ID], 18, 508),
        ([OWN_ID, FROM_THIS_ROUTE], 17, 508),  # through a second route
        ([FOREIGN_ID, FROM_THIS_ROUTE], 30, 508),  # through a second cluster
        ([FROM_THIS_ROUTE], 30, 508),  # in a batch
        ([OWN_ID, FROM_THIS_ROUTE], 19, 200),  # an API repeats a call to its own route
        ([OWN_ID, FROM_OTHER_ROUTES], 17, 200),
        ([FOREIGN_ID, FROM_OTHER_ROUTES], 18, 200),
        ([FROM_OTHER_ROUTES], 18, 200),
        ([b"Crowd-Message-Id: \xff", b"X-Crowd-Trace: \xff"], 18, 200),
    ],
)
def test_duplicate_of_an_ancestor_gets_508(server, post, headers, original, status):
    """A 200 would count as its delivery, although no consumer has it."""
    producer = server.connect()
    producer.send(post(b"/leads", b"x", b"Idempotency-Key: k", *headers))
    server.message_log.submitted[0][2].callback(DuplicateOfStoredMessage(original))
    server.turn()
    assert producer.responses[0].status == status


def test_retry_matches_whatever_its_path_through_a_chain(server, post):
    for hops in range(4):
        path = [b"Via: 1.1 crowd", FROM_OTHER_ROUTES] * hops
        server.connect().send(post(b"/leads", b"x", b"Idempotency-Key: k", *path))
    first, *retries = server.message_log.digests
    assert retries == [first] * 3


@pytest.mark.parametrize(
    ("trace", "is_stored"),
    [
        ([FROM_THIS_ROUTE] * 7, True),
        ([FROM_THIS_ROUTE] * 8, False),
        ([FROM_OTHER_ROUTES] * 9, True),
    ],
)
def test_loop_without_via_ends_after_eight_rounds(server, post, trace, is_stored):
    producer = server.connect()
    producer.send(post(b"/leads", b"x", *trace))
    assert len(server.message_log.messages) == is_stored
    assert producer.statuses == ([] if is_stored else [508])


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

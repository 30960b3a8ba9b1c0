"""The consumers in force, and not a node's file, decide whether Host tells duplicates apart."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.model.command import AcceptMessages, UpgradeLogFormat
from crowd.model.idempotency import (
    MISMATCH,
    shift_keys_within_batch,
    unpack_duplicate_message_ranges,
)
from tests.unit.ledger.history import History, consumer, route
from tests.unit.producers.access_control import Node
from tests.unit.producers.test_compare_users import ALICE, BOB, KEEP_HOST, keys_of

OTHER, LEADS = 1, 2


def is_duplicate(first, second, *, keep_host_on):
    """Store `first`, add a consumer with keep_host, and return whether `second` is acknowledged."""
    history = History()
    history.apply(UpgradeLogFormat(5))
    routes = route("/other"), route("/leads")
    history.define(*routes, consumer("audit"))
    session = history.open()
    history.apply(AcceptMessages(session, 1, 1, (LEADS,), (b"m",), first))
    api = replace(consumer("api", keep_host_on), options=(("keep_host", "true"),))
    history.define(*routes, api)
    keys = shift_keys_within_batch(second, 1)
    history.apply(AcceptMessages(session, 2, 2, (OTHER, LEADS), (b"m", b"m"), keys))
    omitted = history.ledger.sessions.duplicate_messages_of_proposal(session, 2)
    ((_, _, position),) = unpack_duplicate_message_ranges(omitted)
    found = history.ledger.find_duplicates(LEADS, second, 1)
    assert list(unpack_duplicate_message_ranges(found)) == [(0, 1, position)]
    return position != MISMATCH


@pytest.mark.parametrize("file", ["", KEEP_HOST])
def test_host_counts_only_if_a_consumer_of_the_route_keeps_it(tmp_path, file):
    node = Node(tmp_path, file)
    first, second = keys_of(node, "Host: a.test"), keys_of(node, "Host: b.test")
    assert not is_duplicate(first, second, keep_host_on="/leads")
    assert is_duplicate(first, second, keep_host_on="/other")


def test_unchanged_retry_is_a_duplicate_after_keep_host_is_set(tmp_path):
    first = keys_of(Node(tmp_path, ""), "Host: a.test")
    retry = keys_of(Node(tmp_path, KEEP_HOST), "Host: a.test")
    assert first == retry
    assert is_duplicate(first, retry, keep_host_on="/leads")


def test_users_are_compared_where_hosts_are_not(tmp_path):
    node = Node(tmp_path, "")
    assert not is_duplicate(keys_of(node, ALICE), keys_of(node, BOB), keep_host_on="/other")

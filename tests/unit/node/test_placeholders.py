"""A new consumer that waits for a log format upgrade gets the messages that were accepted meanwhile."""

from __future__ import annotations

import pytest

from crowd.model.command import PREVIOUS_FORMAT, REVISIONS_SINCE
from crowd.node.config_edits import consumers_in_force
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import WITHOUT_SHOP, refused
from tests.unit.node.test_revisions import UNSUBSCRIBED, post, start

NEEDS_UPGRADE = UNSUBSCRIBED + 'work_limit = "1 s"\n'
FILTER = 'filter."header:X-Key" = 1\n'
SCOPES = (
    '[[route]]\npath = "/c"\njwt = { issuer = "https://a.test", audience = "a", scopes = "w" }\n'
)


def defer(text, log_format=PREVIOUS_FORMAT):
    """Return a cluster, a member that started with `text`, and the one that it waits for."""
    cluster = start(WITHOUT_SHOP, first_format=log_format)
    edited, absent = cluster.followers
    cluster.crash(absent)
    return cluster.restart(edited, text).run(3), edited, absent


def shop_in_force(cluster):
    return cluster.ledger.consumers[cluster.ledger.consumer_id("shop")]


@pytest.mark.parametrize("log_format", [1, PREVIOUS_FORMAT])
@pytest.mark.parametrize("more", ["", FILTER, FILTER + 'default_charset = "iso-8859-1"\n'])
def test_deferred_consumer_inherits_the_backlog(log_format, more):
    cluster, edited, absent = defer(NEEDS_UPGRADE + more, log_format)
    assert post(cluster, edited, "/a") is True
    assert cluster.ledger.format == log_format
    consumer = shop_in_force(cluster.start(absent).sync())
    assert (consumer.definition, consumer.backlog) == (parse(NEEDS_UPGRADE + more).consumers[-1], 1)
    assert cluster.ledger.format == REVISIONS_SINCE


def test_placeholder_has_the_filter_so_that_excluded_messages_are_not_kept():
    cluster, _, _ = defer(NEEDS_UPGRADE + FILTER)
    expected = parse(NEEDS_UPGRADE + FILTER).consumer_settings[-1].message_filter
    assert shop_in_force(cluster).settings.message_filter == expected


def test_consumer_that_needs_no_upgrade_does_not_wait_for_the_rest_of_its_file():
    cluster, edited, _ = defer(UNSUBSCRIBED + SCOPES)
    assert post(cluster, edited, "/a") is True
    assert not cluster.is_applied(edited)
    assert shop_in_force(cluster).definition == parse(UNSUBSCRIBED).consumers[-1]


@pytest.mark.parametrize("text", [NEEDS_UPGRADE, UNSUBSCRIBED])
def test_file_on_a_new_disk_replaces_a_placeholder(text):
    cluster, edited, absent = defer(NEEDS_UPGRADE)
    assert post(cluster, edited, "/a") is True
    cluster.crash(edited)
    cluster.wipe(edited)
    cluster.files[edited] = text
    consumer = shop_in_force(cluster.start(absent).run(15).start(edited).sync())
    assert (consumer.definition, consumer.backlog) == (parse(text).consumers[-1], 1)


def test_removed_placeholder_stays_removed_and_its_routes_are_refused():
    cluster, edited, _ = defer(NEEDS_UPGRADE)
    assert refused(cluster.remove("shop"), edited) == ["/a"]
    assert "shop" not in consumers_in_force(cluster.ledger)

"""A file is withheld if it changes the delivery of a route that it is still taking from a consumer."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.config.codec import encode_consumer
from crowd.model.command import (
    NO_FILE_HASH,
    PREVIOUS_FORMAT,
    REVISIONS_SINCE,
    ApplyConfig,
    MarkMessagesFilteredOut,
)
from crowd.model.errors import ConfigurationError, RouteNotReplicatedError
from crowd.node.config_edits import digest_tables
from crowd.node.exposed_routes import exposure_notes
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_bypassed_consumers import KEY_A, KEY_B, table
from tests.unit.node.test_former_filters import PUBLIC, REST
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RENAMED,
    RESTART,
    UNSTORED,
    UNSUBSCRIBED,
    post,
    roll_out,
    shop,
    start,
)

ID = 'transform = { id = "json:/id" }\n'
SALARY = 'transform = { id = "json:/id", salary = "json:/salary" }\n'
TYPE = 'forward_headers = ["Content-Type"]\n'
COOKIE = 'forward_headers = ["content-type", "Cookie"]\n'
REVEALING = [
    (ID, ""),
    (ID, SALARY),
    (ID, 'transform = "json"\n'),
    (TYPE, ""),
    (TYPE, COOKIE),
    ('batch = { format = "ndjson" }\n', ""),
]


def moved(text):
    return text.replace('url = "http://shop"', 'url = "http://vendor"')


def shop_of(cluster):
    return cluster.ledger.consumers[cluster.ledger.consumer_id("shop")]


def objection(cluster, text, name="a"):
    try:
        cluster.proposers[name].require_no_objection(parse(text, name))
    except ConfigurationError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    "new", [UNSUBSCRIBED, UNSTORED, shop(["/a"], [])], ids=["taken", "unstored", "removed"]
)
@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])
def test_destination_changes_only_after_the_last_member_has_given_up_the_route(new, log_format):
    cluster = start(BOTH, first_format=log_format)
    for name in "abc":
        assert "/b" in objection(cluster, moved(new))
        roll_out(cluster, new, name)
    assert not objection(cluster, moved(new))


@pytest.mark.parametrize(("hiding", "revealing"), REVEALING)
def test_edit_that_reveals_or_omits_values_is_refused(hiding, revealing):
    assert hiding.split()[0] in objection(start(BOTH + hiding), UNSUBSCRIBED + revealing)
    assert "lose or expose" in objection(start(BOTH + revealing), UNSUBSCRIBED + hiding)


def test_renamed_route_moves_with_its_consumer():
    cluster = start(BOTH)
    assert not objection(cluster, moved(RENAMED))
    assert not objection(roll_out(cluster, RENAMED, "a"), moved(RENAMED))


def test_rollback_restores_a_destination_but_reveals_no_field():
    assert not objection(roll_out(start(UNSUBSCRIBED), moved(BOTH)), UNSUBSCRIBED)
    cluster = roll_out(roll_out(start(UNSUBSCRIBED), BOTH + ID), UNSUBSCRIBED, "a")
    assert shop_of(cluster).diverted_routes == cluster.ledger.route_bitmask_for_paths(["/b"])


def test_member_that_catches_up_is_not_refused():
    cluster = roll_out(roll_out(start(BOTH), UNSUBSCRIBED, "a"), BOTH + ID, "a")
    assert not objection(cluster, UNSUBSCRIBED, "b")


def test_command_confirms_the_change():
    cluster = start(BOTH).apply(moved(BOTH))
    assert not objection(cluster, moved(UNSUBSCRIBED))


def test_file_applies_automatically_once_the_backlog_is_settled():
    cluster = start(BOTH, 1)
    assert post(cluster, "a", "/b") is True
    cluster.restart("a", moved(UNSUBSCRIBED)).run(5)
    assert not cluster.is_applied("a")
    assert post(cluster, "a", "/b") is RouteNotReplicatedError
    settled = MarkMessagesFilteredOut(cluster.ledger.consumer_id("shop"), ((1, 1),))
    assert cluster.engines["a"].try_propose(settled)
    assert post(cluster.sync(), "a", "/b") is False


def test_wider_filter_is_refused_only_while_the_ledger_cannot_keep_the_old_one():
    cluster = start(BOTH + PUBLIC, first_format=REVISIONS_SINCE)
    assert "crowd format raise" in objection(cluster, UNSUBSCRIBED)
    assert not objection(start(BOTH + PUBLIC), UNSUBSCRIBED)


def test_excluded_producer_is_renamed_only_after_the_last_member_has_given_up_the_route():
    cluster, taken = start(KEY_A + table('exclude.producer = "a"')), table('routes = ["/other"]')
    for name in "abc":
        assert "the producer" in objection(cluster, KEY_B + taken)
        roll_out(cluster, KEY_A + taken, name)
    assert not objection(cluster, KEY_B + taken)


@pytest.mark.parametrize(
    ("old", "new"),
    [(BOTH, shop(["/a", "/c"], ["/a"])), (shop([REST], [REST]), shop([REST, "/b"], [REST]))],
    ids=["renamed for another consumer", "more specific"],
)
def test_new_route_that_the_consumer_lacks_takes_its_requests(old, new):
    cluster = start(old)
    for name in "abc":
        assert "its destination" in objection(cluster, moved(new))
        roll_out(cluster, new, name)
    assert post(cluster, "a", parse(new).routes[0].path) is True
    assert not objection(cluster, moved(new))


def test_headers_can_select_another_tenant():
    tenant = 'headers = {{ X-Tenant = "{}" }}\n'.format
    assert "its destination" in objection(start(BOTH + tenant("a")), UNSUBSCRIBED + tenant("b"))


@pytest.mark.parametrize(
    ("new", "count"),
    [
        (moved(UNSUBSCRIBED), 1),
        (moved(shop(["/a"], [])), 1),
        (moved(BOTH), 0),
        (moved(RENAMED), 0),
        (UNSUBSCRIBED, 0),
    ],
)
def test_check_names_the_edit_that_a_node_may_refuse(new, count):
    assert len(list(exposure_notes(digest_tables(parse(BOTH)), parse(new)))) == count


def test_running_replay_counts_as_backlog():
    cluster = start(BOTH, 1)
    assert post(cluster, "a", "/b") is True
    shop_id = cluster.ledger.consumer_id("shop")
    settings = cluster.ledger.consumers[shop_id].settings
    replay = replace(
        settings, name="again", from_="position:1", replay=replace(settings.replay, of="shop")
    )
    for command in (
        MarkMessagesFilteredOut(shop_id, ((1, 1),)),
        ApplyConfig("a", NO_FILE_HASH, (), (encode_consumer(replay),)),
    ):
        assert cluster.engines["a"].try_propose(command)
        assert bool(objection(cluster.run(1), moved(UNSUBSCRIBED))) == isinstance(
            command, ApplyConfig
        )


@pytest.mark.parametrize(
    ("option", "is_refused"),
    [
        ('when_full = "skip"', True),
        ("on_status.success = [409]", True),
        ('transform.id = "json:/id"', True),
        ('dead_letter.max_age = "1 h"', True),
        ('dead_letter.max_age = "90 d"', False),
        ('rate = "5/s"', False),
    ],
)
def test_option_for_the_remaining_route_loses_nothing_of_the_other(option, is_refused):
    cluster, new = start(BOTH), f"{UNSUBSCRIBED}\n{option}"
    assert ("lose or expose" in objection(cluster, new)) == is_refused
    assert not objection(roll_out(cluster, UNSUBSCRIBED), new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("", 'when_full = "skip"'),
        ("", "on_status.success = [409]"),
        ("", 'on_redirect.success = ["/ok"]'),
        ("", 'dead_letter.max_age = "1 h"'),
        ("", 'transform.mail = "json:/mail"'),
        ("", "forward_headers = []"),
        ('transform.mail = "form:mail"', 'transform.mail = "json:/mail"'),
        ('when_full = "skip"', 'when_full = "skip"\nbacklog_messages = 10'),
    ],
)
def test_route_that_may_be_renamed_is_not_discarded(old, new):
    cluster, replaced = start(BOTH + old), shop(["/a", "/c"], ["/a", "/c"])
    assert "lose or expose" in objection(cluster, replaced + new)
    assert any(exposure_notes(digest_tables(parse(BOTH + old)), parse(replaced + new)))
    assert not objection(roll_out(cluster, replaced + old), replaced + new)


def test_rename_may_add_a_field():
    old, replaced = 'transform.a = "json:/a"\n', shop(["/a", "/c"], ["/a", "/c"])
    assert not objection(start(BOTH + old), replaced + old + 'transform.b = "json:/b"')


def test_rollback_skips_nothing_of_a_diverted_route():
    skip = 'when_full = "skip"\n'
    old = moved(UNSUBSCRIBED) + skip + "backlog_messages = 10"
    assert "lose or expose" in objection(roll_out(start(old), BOTH + skip), old)


def test_value_that_moves_from_the_path_to_the_body_is_not_lost():
    cluster = start(shop(["/a/<id>"], ["/a/<id>"]) + 'transform.id = "path:id"')
    assert "lose or expose" in objection(
        cluster, shop(["/c"], ["/c"]) + 'transform.id = "json:/id"'
    )


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_rollback_of_a_route_and_a_field_applies(load):
    field = 'transform.a = "json:/a"\n'
    old = shop(["/a"], ["/a"]) + field
    cluster = roll_out(start(old), BOTH + field + 'transform.b = "json:/b"')
    assert post(cluster, "a", "/b") is True
    assert not objection(cluster, old)
    ledger = roll_out(cluster, old, load=load).ledger
    assert shop_of(cluster).definition == parse(old).consumers[-1]
    assert shop_of(cluster).diverted_routes == ledger.route_bitmask_for_paths(["/b"])


def test_file_applies_once_every_member_has_started_with_it():
    cluster, new = start(BOTH), UNSUBSCRIBED + "on_status.success = [409]"
    for name in "abc":
        assert shop_of(cluster).definition == parse(BOTH).consumers[-1]
        cluster.restart(name, new).run(5)
    assert shop_of(cluster).definition == parse(new).consumers[-1]

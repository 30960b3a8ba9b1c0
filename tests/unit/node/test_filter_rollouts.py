"""A filter that is written for new routes or producers drops nothing that an old file passes."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text, load_file
from crowd.delivery.restricted_letters import is_restricted
from crowd.ledger import Ledger
from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.ledger.filter_rollouts import StoredRoutes
from crowd.ledger.snapshot_header import EARLIER_FILTERS_MAX
from crowd.model.command import (
    PREVIOUS_FORMAT,
    REVISIONS_SINCE,
    PauseOrResumeConsumer,
    ReplayDeadLetters,
)
from crowd.model.message import PRODUCER_HEADER
from crowd.node.file_notes import upgrade_notes
from tests.unit.delivery.rig import stored
from tests.unit.delivery.test_filters import Stage, consumer, crm
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import NARROW, WIDE, WITHOUT_SHOP, refused
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RESTART,
    UNSUBSCRIBED,
    replace_disk,
    roll_out,
    shop,
    start,
    submit,
)
from tests.unit.node.test_route_edits import keys, route, table

HOUR_US = 3_600_000_000


def with_route(option, conditions):
    text = UNSUBSCRIBED.replace('path = "/a"\n', f'path = "/a"\n{option}\n')
    return f"{text}filter = {{ {conditions} }}\n"


def producers(*names, key=None):
    option = f'key = [{{ name = "{key or names[0]}", sha256 = ["{"a" * 64}"] }}]'
    return with_route(option, f"producer = {list(names)}")


def claim(header):
    passed = f'claim_to_headers = {{ org = "{header}" }}'
    option = f'jwt = {{ issuer = "https://a.test", audience = "a", {passed} }}'
    return with_route(option, f'"header:{header}" = "a"')


OLD, NEW = producers("shop"), producers("store")
TWO_KEYS = "key = [{}]".format(
    ", ".join(
        f'{{ name = "{x}", sha256 = ["{digit * 64}"] }}'
        for x, digit in (("shop", "a"), ("store", "b"))
    )
)
PAID, BATCH = '"json:/type" = "paid"', '"json:/type" = "batch"'
SPECIFIC = '[[route]]\npath = "/s/<shop>"\n'
RENAMED = NARROW.replace("/a'", "/v2'").replace('/a"', '/v2"')


def by_path(variable, routes=""):
    consumer = '[[consumer]]\nname = "shop"\nurl = "http://shop.test"\n'
    return f'[[route]]\npath = "/<path:rest>"\n{routes}{consumer}filter = {{ "path:{variable}" = "*a" }}\n'


def filter_of(text):
    return FilterText.of(parse(text).consumers[-1])


def promised(cluster, position=1_000, delay_us=HOUR_US):
    """Return the old filters that apply to a message; by default, to one in the future."""
    restored = Ledger()
    restored.restore(cluster.ledger.take_snapshot())
    return restored.revisions.rollouts.old_filters(
        "shop", position, restored.log_time_us + delay_us
    )


@pytest.mark.parametrize("load", [RELOAD, RESTART])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(OLD, NEW, id="renamed producer"),
        pytest.param(producers("shop", "store"), NEW, id="both names were listed"),
        pytest.param(UNSUBSCRIBED, NEW, id="first producer"),
        pytest.param(claim("Crowd-Claim-Org"), claim("Crowd-Claim-Team"), id="renamed claim"),
        pytest.param(with_route("", BATCH), with_route("bulk = true", PAID), id="bulk on"),
        pytest.param(with_route("bulk = true", PAID), with_route("", BATCH), id="bulk off"),
        pytest.param(WIDE, RENAMED, id="renamed route"),
        pytest.param(by_path("rest"), by_path("shop", SPECIFIC), id="more specific route"),
        pytest.param(
            by_path("rest", SPECIFIC + 'methods = ["PUT"]\n'),
            by_path("shop", SPECIFIC),
            id="method",
        ),
        pytest.param(
            shop(["/a"], []), shop(["/v2"], []) + f"filter = {{ {PAID} }}", id="all routes"
        ),
    ],
)
def test_old_filter_applies_until_the_last_member_has_the_edit(old, new, load):
    cluster = roll_out(start(old), new, "ab", load)
    assert promised(cluster) == [filter_of(old)]
    assert promised(roll_out(cluster, new, "c", load)) == []


@pytest.mark.parametrize("edited", ["a", "ab"])
@pytest.mark.parametrize("steps", [[], [WITHOUT_SHOP]], ids=["edited", "deleted and added"])
def test_later_filter_is_not_written_for_a_route_that_a_member_keeps(edited, steps):
    cluster = start(BOTH)
    for text in (*steps, UNSUBSCRIBED, NARROW):
        roll_out(cluster, text, "ab" if steps else edited)
    assert (promised(cluster), list(refused(cluster, "c"))) == ([NO_FILTER], [])
    assert promised(roll_out(cluster, NARROW)) == []


def test_member_serves_a_kept_route_whose_filter_precedes_the_edit_that_took_it():
    cluster = roll_out(start(BOTH), NARROW.replace(UNSUBSCRIBED, BOTH), "ab")
    assert (promised(roll_out(cluster, NARROW, "ab")), list(refused(cluster, "c"))) == ([], [])


def test_member_refuses_a_kept_route_with_a_later_filter_in_format_5():
    cluster = roll_out(start(BOTH, first_format=REVISIONS_SINCE), UNSUBSCRIBED, "ab")
    assert list(refused(cluster, "c")) == []
    assert (promised(roll_out(cluster, NARROW, "ab")), list(refused(cluster, "c"))) == ([], ["/b"])


def test_old_filter_applies_to_a_message_that_was_queued_during_the_last_reload():
    cluster = roll_out(start(OLD), NEW, "ab").run(60)
    received_us = cluster.ledger.log_time_us
    rollouts = roll_out(cluster, NEW, "c").ledger.revisions.rollouts
    assert rollouts.old_filters("shop", 1_000, received_us) == [filter_of(OLD)]


def test_old_filter_applies_to_the_messages_of_a_removed_member():
    cluster = start(OLD)
    removed, other = cluster.followers
    submit(roll_out(cluster, NEW, [cluster.leader, other]), removed, "/a")
    cluster.run(2).remove_member(removed, cluster.leader).run(2)
    assert (promised(cluster, 1), promised(cluster, 2)) == ([filter_of(OLD)], [])


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (WIDE, NARROW),
        (with_route(TWO_KEYS, 'producer = "shop"'), with_route(TWO_KEYS, 'producer = "store"')),
        (WIDE, NARROW + '[[route]]\npath = "/new"\n'),
        (with_route("", BATCH), with_route('rate = "9/s"', PAID)),
        (OLD, producers("store", "shop")),
    ],
    ids=["narrower", "other producer", "added route", "rate limit", "both names"],
)
def test_filter_that_fits_the_old_routes_applies_at_once(old, new, log_format):
    cluster = roll_out(start(old, first_format=log_format), new, "a")
    assert (promised(cluster), cluster.ledger.format) == ([], log_format)


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])
def test_old_filter_applies_while_a_member_lacks_an_earlier_rename(log_format):
    both = producers("store", "shop")
    cluster = roll_out(start(OLD, first_format=log_format), both, "ab")
    assert promised(roll_out(cluster, NEW, "a").run(3)) == [filter_of(both)]


@pytest.mark.parametrize(("old", "new"), [(WIDE, RENAMED), (OLD, NEW)], ids=["route", "producer"])
def test_rename_raises_the_format_and_waits_for_the_other_members(old, new):
    cluster = start(old, first_format=PREVIOUS_FORMAT)
    assert promised(roll_out(cluster, new, [cluster.leader]).run(3)) == [filter_of(old)]
    assert promised(roll_out(cluster, new, cluster.followers)) == []


@pytest.mark.parametrize("is_cluster", [False, True])
def test_upgrade_of_a_cluster_has_a_note(tmp_path, is_cluster):
    members = (
        '[cluster]\nname = "c"\npeers = { a = "a:1", b = "b:1" }\n'
        'certificate = "c"\nprivate_key = "k"\nca_file = "ca"\n'
    )
    check(tmp_path, OLD, OLD, kept_keys=None)
    directory = load_file(str(tmp_path / "node.toml")).node.directory
    text = f'[node]\nname = "a"\ndata_dir = "{directory}"\n{members * is_cluster}{OLD}'
    notes = upgrade_notes(from_text(text, "node.toml"))
    assert sum("crowd consumer apply" in each for each in notes) == is_cluster


def test_command_ends_the_rollout():
    assert promised(roll_out(start(OLD), NEW, "a").apply(NEW)) == []


def test_command_that_puts_a_new_machines_file_in_force_begins_a_rollout():
    cluster = start(OLD)
    replace_disk(cluster, cluster.followers[0], NEW).run(5)
    assert promised(cluster) == []
    assert promised(cluster.apply(NEW)) == [filter_of(OLD)]
    assert promised(roll_out(cluster, NEW, "abc")) == []


def test_command_applies_at_once_if_no_member_has_its_table():
    assert promised(start(OLD).apply(NEW)) == []


def test_too_many_edited_routes_count_as_overlapping():
    labels = [f"route /{number}" for number in range(200)]
    old, new = (StoredRoutes.of(dict.fromkeys(labels, digest), b"") for digest in (1, 2))
    assert (old.covers(old), new.covers(old)) == (True, False)


def test_rollback_ends_the_rollout():
    assert promised(roll_out(roll_out(start(OLD), NEW, "a"), OLD, "a")) == []


def test_forgotten_filter_passes_every_message():
    cluster = start(OLD)
    for number in range(EARLIER_FILTERS_MAX + 1):
        roll_out(cluster, producers(f"p{number}"), "a")
    assert (len(promised(cluster)), promised(cluster)[0]) == (EARLIER_FILTERS_MAX, NO_FILTER)


def test_message_with_the_old_name_of_its_producer_becomes_a_dead_letter():
    stage = Stage(crm({"producer": "store"}, name="shop"))
    stage.ledger.revisions.rollouts = roll_out(start(OLD), NEW, "a").ledger.revisions.rollouts
    names = (b"shop", b"store", b"other")
    stage.accept(*(stored(b"", headers=((PRODUCER_HEADER, name),)) for name in names))
    assert stage.outcomes() == ["dead", "delivered", "filtered"]
    assert "had not reached every member" in stage.ledger.dead_letters[1].detail


def test_excluded_producer_is_not_delivered_under_its_old_name():
    old, new = (each.replace("filter =", "exclude =") for each in (OLD, NEW))
    stage = Stage(consumer("shop", options=(("unless", '{"producer": "store"}'),)))
    stage.ledger.revisions.rollouts = roll_out(start(old), new, "a").ledger.revisions.rollouts
    names = (b"shop", b"other")
    stage.accept(*(stored(b"", headers=((PRODUCER_HEADER, name),)) for name in names))
    assert stage.outcomes() == ["dead", "delivered"]


def test_excluded_envelope_is_not_delivered_while_bulk_is_rolled_out():
    old = route("/k") + table('exclude."json:/t" = "v"')
    new = route("/k", 'bulk = "json:/batch"') + table('exclude."json:/e" = "v"')
    stage = Stage(consumer("shop", options=(("unless", '{"json:/e": "v"}'),)))
    stage.ledger.revisions.rollouts = roll_out(start(old), new, "a").ledger.revisions.rollouts
    stage.accept(b'{"t": "v"}', b'{"t": "u"}', b'{"e": "u"}')
    assert stage.outcomes() == ["dead", "delivered", "delivered"]


def test_excluded_dead_letter_of_a_rollout_stays_restricted():
    stage = Stage(consumer("shop", options=(("unless", '{"producer": "bob"}'),)))
    stage.ledger.revisions.rollouts.begin(consumer("shop"), ["b"])
    stage.accept(stored(b"", headers=((PRODUCER_HEADER, b"bob"),)))
    assert is_restricted(stage.ledger.dead_letters[1])
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(5)
    assert is_restricted(stage.ledger.dead_letters[2])


def test_rollback_does_not_deliver_an_excluded_message_that_a_rollout_kept():
    stage = Stage(consumer("shop", options=(("unless", '{"producer": "bob"}'),)))
    stage.ledger.revisions.rollouts.begin(consumer("shop"), ["b"])
    stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    stage.accept(*(stored(b"", headers=((PRODUCER_HEADER, name),)) for name in (b"bob", b"al")))
    stage.cluster.define(consumer("shop"))
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(5)
    assert stage.outcomes() == ["dead", "delivered"]


@pytest.mark.parametrize(
    ("routes", "log_format", "outcome"),
    [(keys(al=1), 6, "dead"), (keys(al=1), 5, "delivered"), (keys(al=1, bob=2), 6, "delivered")],
)
def test_exclusion_that_goes_with_its_producer_covers_batches_in_flight(
    routes, log_format, outcome
):
    cluster = start(keys(al=1, bob=2) + table('exclude.producer = "bob"'), first_format=log_format)
    stage = Stage(consumer("shop"))
    stage.node.dispatcher.stop_delivering()
    stage.ledger.revisions.rollouts = roll_out(
        cluster, routes + table(), "a"
    ).ledger.revisions.rollouts
    stage.node = stage.lead()
    stage.accept(*(stored(b"", headers=((PRODUCER_HEADER, name),)) for name in (b"bob", b"al")))
    stage.node.pass_s(5)
    assert stage.outcomes() == [outcome, "delivered"]

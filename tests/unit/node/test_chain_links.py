"""The cluster learns a chain from its copies, and guards it against files and commands alike."""

from __future__ import annotations

import tomllib

import pytest

from crowd.cli.apply_plan import steps_without_gap
from crowd.ledger.definition_marks import definition_mark, may_have_old_form
from crowd.model.command import MarkMessagesDelivered
from crowd.model.copy_marks import sender_of
from crowd.model.errors import ChangeRefusedError
from crowd.model.message import DEFINITION_HEADER, decode_message
from tests.unit.delivery.rig import stored
from tests.unit.node.test_chain_edits import MISREAD, READERS, chain, consumer
from tests.unit.node.test_combined_filters import admin_of
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_restricting_edits import restored
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.replica.test_late_copies import large_bulk, small_bulk

EXCLUDE, FILTER = READERS["exclude"], READERS["filter"]
DROPPED = "last reads the field a, which first"


def deliver(cluster, sender, path, shape=bytes):
    """Store a delivery of `sender` on a route, and return it."""
    ledger, proposer = cluster.ledger, cluster.engines[cluster.leader].proposer
    table = ledger.consumers[ledger.consumer_id(sender)]
    mark = definition_mark(ledger.ids, table.id, table.definition)
    copy, before = stored(b"{}", path.encode(), ((DEFINITION_HEADER, mark),)), ledger.last_position
    accept = proposer.accept_message if shape is bytes else proposer.accept_bulk_request
    accept(ledger.route_id(path), shape(copy))
    cluster.run(0.3)
    assert ledger.last_position > before
    return decode_message(copy)


def drain(cluster, name):
    ranges = ((1, cluster.ledger.last_position),)
    command = MarkMessagesDelivered(cluster.ledger.consumer_id(name), ranges)
    assert cluster.engines[cluster.leader].try_propose(command)
    cluster.run(0.3)


def behind_proxy(text):
    return text.replace('path = "/0"\ntransform', 'path = "/rewritten"\ntransform')


@pytest.mark.parametrize("shape", [bytes, small_bulk, large_bulk])
def test_chain_is_known_from_its_first_copy(shape):
    old, new = (behind_proxy(chain(each, FILTER("a"))) for each in "ab")
    cluster = start(old)
    assert not objection(cluster, new)
    deliver(cluster, "first", "/0", shape)
    assert DROPPED in objection(cluster, new)
    copy = restored(cluster.ledger)
    assert copy.chain_links.routes_of(copy.consumers[copy.consumer_id("first")]) == [
        copy.route_id("/0")
    ]


def test_route_with_a_leading_variable_is_known_from_a_copy():
    def file(written):
        text = chain(written, FILTER("a")).replace('"/0"\ntransform', '"/acme/0"\ntransform')
        return text.replace('"/0"', '"/<shop>/0"')

    cluster = start(file("a"))
    deliver(cluster, "first", "/<shop>/0")
    assert DROPPED in objection(cluster, file("b"))


def test_link_ends_once_the_sender_has_passed_a_message_at_another_address():
    def file(written, host):
        return behind_proxy(chain(written, FILTER("a"))).replace("http://first", host)

    cluster = start(file("a", "http://proxy"))
    deliver(cluster, "first", "/0")
    roll_out(cluster, file("a", "http://other"))
    assert DROPPED in objection(cluster, file("b", "http://other"))
    cluster.post(cluster.leader, route=cluster.ledger.route_id("/in"))
    cluster.run(0.3)
    drain(cluster, "first")
    assert not objection(cluster, file("b", "http://other"))


def test_removed_sender_leaves_no_link():
    cluster = start(chain("a", FILTER("a")))
    deliver(cluster, "first", "/0")
    links = restored(cluster.remove("first").ledger).chain_links.snapshot_state()
    assert links == [[cluster.ledger.route_id("/0"), 0, 1, []]]


@pytest.mark.parametrize("mark", [b"", b"old", b"t--x", b"t-x-y", b"t-" + b"9" * 5000 + b"-x"])
def test_malformed_mark_names_no_sender(mark):
    assert sender_of(mark) is None


@pytest.mark.parametrize("option", ["allow_loops = true", "compare_users = false"])
def test_rename_does_not_pass_with_the_edit_that_starts_to_check_copies(option):
    cluster = start(chain("a", EXCLUDE("a"), route=option))
    assert MISREAD in objection(cluster, chain("b", EXCLUDE("b")))
    roll_out(cluster, chain("a", EXCLUDE("a")))
    assert not objection(cluster, chain("b", EXCLUDE("b")))


def test_rename_waits_for_pending_copies_without_a_mark():
    cluster, new = start(chain("a", EXCLUDE("a"))), chain("b", EXCLUDE("b"))
    cluster.post(cluster.leader, route=cluster.ledger.route_id("/0"))
    cluster.run(0.3)
    assert MISREAD in objection(cluster, new)
    drain(cluster, "last")
    deliver(cluster, "first", "/0")
    assert not objection(cluster, new)


def test_sender_without_routes_leads_to_a_route_that_allows_loops():
    def file(written):
        text = chain(written, FILTER("a"), route="allow_loops = true")
        return text.replace('routes = ["/in"]\n', "")

    assert DROPPED in objection(start(file("a")), file("b"))


def test_middle_backlog_counts_after_the_first_transform():
    cluster = start(chain("", EXCLUDE("kind"), hops=2))
    deliver(cluster, "first", "/0")
    both = chain(["kind", "b"], EXCLUDE("kind"), hops=2)
    assert not objection(cluster, both)
    new = chain(["kind", "b"], EXCLUDE("b"), hops=2)
    assert "hop1 has a backlog from before" in objection(roll_out(cluster, both), new)
    drain(cluster, "hop1")
    assert not objection(cluster, new)


def test_new_consumers_exclusion_waits_for_the_old_copies():
    cluster, both = start(chain("a", "", hops=2)), chain("ab", "", hops=2)
    added = both + consumer("partner", "/1", EXCLUDE("b"))
    deliver(cluster, "first", "/0")
    assert "consumer partner may still get copies" in objection(cluster, added)
    assert "hop1 has a backlog from before" in objection(roll_out(cluster, both), added)
    drain(cluster, "hop1")
    assert not objection(cluster, added)


def test_relayed_copy_may_have_an_old_form_after_any_earlier_sender_changed():
    cluster = start(chain("a", "", hops=3))
    senders = {"first": "/0", "hop1": "/1", "hop2": "/2"}
    copies = [deliver(cluster, *each) for each in senders.items()]
    assert not any(may_have_old_form(each, cluster.ledger) for each in copies)
    roll_out(cluster, chain("ab", "", hops=3))
    assert all(may_have_old_form(each, cluster.ledger) for each in copies)
    assert not may_have_old_form(deliver(cluster, "first", "/0"), cluster.ledger)


def tables_of(text, *names):
    return [each for each in tomllib.loads(text)["consumer"] if each["name"] in names]


@pytest.mark.parametrize(("names", "reason"), [(["first", "last"], MISREAD), (["first"], DROPPED)])
def test_command_is_checked_like_a_file(names, reason):
    old, new = (chain(each, EXCLUDE(each), hops=2) for each in "ab")
    cluster, tables = start(old), tables_of(new, *names)
    admin = admin_of(cluster)
    effects = {each["name"]: admin.check_definition(each) for each in tables}
    assert steps_without_gap(dict(zip(names, tables, strict=True)), effects, force=False) == [names]
    assert all(each.depends_on_other_tables for each in effects.values())
    with pytest.raises(ChangeRefusedError, match=reason):
        admin.propose_definitions(tables)
    admin.propose_definitions(tables, force=True)
    cluster.run(1)
    assert "b" in cluster.ledger.consumers[cluster.ledger.consumer_id("first")].settings.transform


def test_command_renames_a_field_at_both_ends_of_a_short_chain():
    old, new = (chain(each, EXCLUDE(each)) for each in "ab")
    cluster = start(old)
    admin_of(cluster).propose_definitions(tables_of(new, "first", "last"))
    cluster.run(1)
    assert "b" in cluster.ledger.consumers[cluster.ledger.consumer_id("first")].settings.transform

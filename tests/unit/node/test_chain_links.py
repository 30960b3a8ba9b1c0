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
from crowd.node.chain_routes import routes_with_copies_of
from tests.unit.delivery.rig import stored
from tests.unit.node.test_chain_edits import MISREAD, READERS, chain, consumer
from tests.unit.node.test_combined_filters import admin_of
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_restricting_edits import restored
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.replica.test_erasure import SECRET, erase, files_containing, settled
from tests.unit.replica.test_late_copies import large_bulk, small_bulk

EXCLUDE, FILTER = READERS["exclude"], READERS["filter"]
DROPPED = "last reads json:/a, which first"


def deliver(cluster, sender, path, shape=bytes, body=b"{}"):
    """Store a delivery of `sender` on a route, and return it."""
    ledger, proposer = cluster.ledger, cluster.engines[cluster.leader].proposer
    table = ledger.consumers[ledger.consumer_id(sender)]
    mark = definition_mark(ledger.ids, table.id, table.definition)
    copy, before = stored(body, path.encode(), ((DEFINITION_HEADER, mark),)), ledger.last_position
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
    assert copy.chain_links.routes_of(copy.consumer_id("first")) == {copy.route_id("/0")}


@pytest.mark.parametrize("shape", [bytes, small_bulk, large_bulk])
@pytest.mark.parametrize("is_partial", [False, True])
def test_link_outlives_the_erasure_of_its_copies_and_a_restart(shape, is_partial):
    old, new = (behind_proxy(chain(each, FILTER("a"))) for each in "ab")
    cluster = start(old)
    deliver(cluster, "first", "/0", shape, body=SECRET)
    links, last = cluster.ledger.chain_links.snapshot_state(), cluster.ledger.last_position
    erase(cluster, *range(1, 2 if is_partial else last + 1))
    cluster.run_until(lambda: settled(cluster))
    assert is_partial or not files_containing(cluster)
    for name in "abc":
        cluster.restart(name).sync()
    assert [x.ledger.chain_links.snapshot_state() for x in cluster.engines.values()] == [links] * 3
    assert DROPPED in objection(cluster, new)


def test_routes_with_copies_are_those_after_the_messages_route():
    cluster = start(behind_proxy(chain("a", "", hops=2)))
    cluster.post(cluster.leader, route=cluster.ledger.route_id("/in"))
    cluster.run(0.3)
    deliver(cluster, "first", "/0")
    deliver(cluster, "hop1", "/1")
    found = [routes_with_copies_of([each], cluster.ledger) for each in (1, 2, 3)]
    assert found == [{"/0", "/1"}, {"/1"}, set()]
    drain(cluster, "first")
    roll_out(cluster, behind_proxy(chain("a", "", hops=2)).replace('"/in"', '"/new"'))
    assert routes_with_copies_of([1], cluster.ledger) == {"/0", "/1"}


def test_route_with_a_leading_variable_is_known_from_a_copy():
    def file(written):
        text = chain(written, FILTER("a")).replace('"/0"\ntransform', '"/acme/0"\ntransform')
        return text.replace('"/0"', '"/<shop>/0"')

    cluster = start(file("a"))
    deliver(cluster, "first", "/<shop>/0")
    assert DROPPED in objection(cluster, file("b"))


@pytest.mark.parametrize("has_copy", [False, True])
def test_link_ends_at_a_delivery_to_another_address_without_a_copy(has_copy):
    def file(written, host):
        return behind_proxy(chain(written, FILTER("a"))).replace("http://first", host)

    cluster, dropping = start(file("a", "http://proxy")), file("b", "http://other")
    deliver(cluster, "first", "/0")
    assert DROPPED in objection(cluster, dropping)
    roll_out(cluster, file("a", "http://other"))
    for path in "/0", "/in":
        cluster.post(cluster.leader, route=cluster.ledger.route_id(path))
        cluster.run(0.3)
        assert DROPPED in objection(cluster, dropping)
    assert restored(cluster.ledger).chain_links.moved == cluster.ledger.chain_links.moved != {}
    if has_copy:
        deliver(cluster, "first", "/0")
    drain(cluster, "first")
    assert bool(objection(cluster, dropping)) == has_copy


def test_link_that_the_table_shows_ends_with_its_path():
    cluster = start(chain("a", FILTER("a")))
    deliver(cluster, "first", "/0")
    assert not objection(cluster, behind_proxy(chain("b", FILTER("a"))))


def test_link_to_a_renamed_route_does_not_keep_a_table():
    old = behind_proxy(chain("a", FILTER("a")))
    cluster, new = start(old), old.replace('"/0"', '"/1"')
    deliver(cluster, "first", "/0")
    before, last = new.split("[[consumer]]")[::2]
    assert not objection(roll_out(cluster, new), f"{before}[[consumer]]{last}# end\n")


def test_links_are_not_in_the_state_digest():
    """A repaired log may lack the copy."""
    cluster = start(chain("a", FILTER("a")))
    deliver(cluster, "first", "/0")
    copy = restored(cluster.ledger)
    copy.chain_links.keep_routes(())
    assert copy.state_digest() == cluster.ledger.state_digest()
    assert copy.take_snapshot() != cluster.ledger.take_snapshot()


def test_removed_sender_leaves_no_link():
    cluster = start(chain("a", FILTER("a")))
    deliver(cluster, "first", "/0")
    links = restored(cluster.remove("first").ledger).chain_links.snapshot_state()
    assert links == [[cluster.ledger.route_id("/0"), 0, 1, []]]


@pytest.mark.parametrize("mark", [b"", b"old", b"t--x", b"t-x-y", b"t-" + b"9" * 5000 + b"-x"])
def test_malformed_mark_names_no_sender(mark):
    assert sender_of(mark) is None


@pytest.mark.parametrize("option", ["allow_loops = true", "compare_users = false"])
def test_field_is_not_renamed_on_a_route_that_had_unchecked_copies(option):
    cluster = start(chain("a", EXCLUDE("a"), route=option))
    assert MISREAD in objection(cluster, chain("b", EXCLUDE("b")))
    roll_out(cluster, chain("a", EXCLUDE("a")))
    assert MISREAD in objection(cluster, chain("b", EXCLUDE("b")))


def test_rename_waits_for_pending_copies_without_a_mark():
    cluster, new = start(chain("a", EXCLUDE("a"))), chain("b", EXCLUDE("b"))
    cluster.post(cluster.leader, route=cluster.ledger.route_id("/0"))
    cluster.run(0.3)
    assert MISREAD in objection(cluster, new)
    drain(cluster, "last")
    deliver(cluster, "first", "/0")
    assert not objection(cluster, new)


def test_another_consumers_backlog_does_not_delay_a_rename():
    archive = consumer("archive", "/0")
    cluster = start(chain("a", EXCLUDE("a")) + archive)
    cluster.post(cluster.leader, route=cluster.ledger.route_id("/0"))
    cluster.run(0.3)
    drain(cluster, "last")
    assert not objection(cluster, chain("b", EXCLUDE("b")) + archive)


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


def test_relayed_copy_may_have_an_old_form_until_the_relays_have_passed_the_edit():
    cluster, senders = start(chain("a", "", hops=3)), {"first": "/0", "hop1": "/1", "hop2": "/2"}

    def are_old():
        copies = [(deliver(cluster, *x), cluster.ledger.last_position) for x in senders.items()]
        return [may_have_old_form(position, each, cluster.ledger) for each, position in copies]

    assert are_old() == [False, False, False]
    roll_out(cluster, chain("ab", "", hops=3))
    assert are_old() == [False, True, True]
    drain(cluster, "hop1")
    assert are_old() == [False, False, True]
    drain(cluster, "hop2")
    assert are_old() == [False, False, False]


@pytest.mark.parametrize("is_relayed_first", [True, False])
def test_reader_waits_for_old_copies_at_any_distance(is_relayed_first):
    cluster = start(behind_proxy(chain("a", EXCLUDE("a"), hops=3)))
    both, new = (behind_proxy(chain("ab", EXCLUDE(each), hops=3)) for each in "ab")
    deliver(cluster, "first", "/0")
    if not is_relayed_first:
        roll_out(cluster, both)
    copy, position = deliver(cluster, "hop1", "/1"), cluster.ledger.last_position
    drain(cluster, "hop1")
    assert "hop2 has a backlog from before" in objection(roll_out(cluster, both), new)
    assert may_have_old_form(position, copy, cluster.ledger)
    drain(cluster, "hop2")
    assert not objection(cluster, new)


def test_renamed_route_behind_a_proxy_counts_while_its_copies_are_pending():
    old, new = (behind_proxy(chain(x, EXCLUDE(x), hops=2)) for x in "ab")
    cluster = start(old)
    deliver(cluster, "first", "/0")
    roll_out(cluster, old.replace('"/0"', '"/renamed"'))
    assert MISREAD in objection(cluster, new.replace('"/0"', '"/renamed"'))


def test_new_relay_does_not_start_at_old_copies():
    cluster, both = start(chain("a", EXCLUDE("a"), hops=2)), chain("ab", EXCLUDE("a"), hops=2)
    relay = consumer("second", "/0", 'path = "/1"\n')
    deliver(cluster, "first", "/0")
    assert "the new consumer second would send" in objection(
        roll_out(cluster, both), both + relay + 'from = "earliest"\n'
    )
    assert not objection(cluster, both + relay)


def test_new_relay_has_the_links_of_its_address():
    old, both = (
        chain(each, EXCLUDE("a"), hops=2).replace('"/1"\n[[consumer]]', '"/x"\n[[consumer]]')
        for each in ("a", "ab")
    )
    cluster = start(old)
    deliver(cluster, "first", "/0")
    deliver(cluster, "hop1", "/1")
    relay = consumer("second", "/0", 'path = "/x"\nfrom = "earliest"\n')
    assert not objection(roll_out(cluster, both), both + relay)
    assert "second would send" in objection(cluster, both + relay.replace("//second", "//hop1"))


@pytest.mark.parametrize(
    "edit",
    [('routes = ["/other"]', 'routes = ["/other", "/1"]'), ('"/1"\n[[cons', '"/other"\n[[cons')],
    ids=["the reader gains a route", "the relay gets another path"],
)
def test_old_copies_reach_no_exclusion_through_a_new_link(edit):
    other = '[[route]]\npath = "/other"\n' + consumer("partner", "/other", EXCLUDE("b"))
    cluster, both = start(chain("a", "", hops=2) + other), chain("ab", "", hops=2) + other
    deliver(cluster, "first", "/0")
    assert "partner could misread" in objection(roll_out(cluster, both), both.replace(*edit))
    drain(cluster, "hop1")
    assert not objection(cluster, both.replace(*edit))


def test_relays_transform_is_not_changed_for_its_old_copies():
    def file(written, read):
        old = 'path = "/1"\n[[consumer]]'
        new = f'path = "/1"\ntransform.a = "json:/{read}"\n[[consumer]]'
        return chain(written, EXCLUDE("a"), hops=2).replace(old, new)

    cluster = start(file("a", "a"))
    deliver(cluster, "first", "/0")
    admin = admin_of(roll_out(cluster, file("ab", "a")))
    with pytest.raises(ChangeRefusedError, match="hop1 has a backlog from before"):
        admin.propose_definitions(tables_of(file("ab", "b"), "hop1"))
    drain(cluster, "hop1")
    assert admin.propose_definitions(tables_of(file("ab", "b"), "hop1"))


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


@pytest.mark.parametrize(
    ("renamed", "reason"),
    [("first", "whose table was deleted"), ("last", "still reads the old form")],
)
def test_command_waits_for_the_removal_of_a_renamed_end(renamed, reason):
    old, new = (chain(x, EXCLUDE(x)).replace(f'"{renamed}"', '"next"') for x in "ab")
    cluster = roll_out(start(chain("a", EXCLUDE("a"))), old)
    tables = tables_of(new, "first", "last", "next")
    with pytest.raises(ChangeRefusedError, match=reason):
        admin_of(cluster).propose_definitions(tables)
    assert admin_of(cluster.remove(renamed)).propose_definitions(tables)

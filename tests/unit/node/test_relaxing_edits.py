"""A file that admits more does not feed a table which it lacks."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.node.config_edits import digest_tables
from crowd.node.relaxing_edits import relaxing_edit_notes
from tests.unit.delivery.test_old_layouts import BULK, CLAIM, PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_restricting_edits import BOTH, ELSEWHERE, ONE, OTHER, TWO, WIDE
from tests.unit.node.test_revisions import RESTART, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys, route
from tests.unit.node.test_selector_edits import ROUTE

MOVED = crm(ELSEWHERE) + crm("", "new", "new") + OTHER
each_relaxation = pytest.mark.parametrize(
    ("tight", "wide"),
    [(ONE, TWO), (keys(shop=1), ROUTE), (keys(shop=1), keys(shop=1, hr=2))],
    ids=["address", "no key", "producer"],
)


@each_relaxation
def test_route_is_taken_before_it_is_relaxed(tight, wide):
    cluster = start(tight + crm() + OTHER)
    assert "takes it from consumer crm" in objection(cluster, wide + MOVED)
    assert not objection(cluster, wide + crm() + OTHER)
    assert "takes it from" in objection(roll_out(cluster, tight + MOVED, "ab"), wide + MOVED)
    assert not objection(roll_out(cluster, tight + MOVED, "c"), wide + MOVED)


@each_relaxation
def test_new_disk_does_not_do_both(tight, wide):
    assert refused(replace_disk(start(tight + crm() + OTHER), "c", wide + MOVED).run(5), "c")


def test_deleted_table_is_removed_first():
    cluster = start(ONE + BOTH)
    assert "takes it from consumer new" in objection(cluster, TWO + crm())
    assert not objection(cluster.remove("new"), TWO + crm())


def test_check_names_the_edit(tmp_path, capsys):
    check(tmp_path, TWO + crm(), last=ONE + BOTH)
    main(["check", str(tmp_path / "node.toml")])
    assert "admits more on /in" in capsys.readouterr().err


@each_relaxation
@pytest.mark.parametrize("load", [RESTART, replace_disk])
@pytest.mark.parametrize("later", [crm(host="vendor"), BOTH], ids=["destination", "consumer"])
def test_superseded_file_does_not_reopen_the_route(tight, wide, load, later):
    cluster = roll_out(roll_out(start(wide + crm()), tight + crm()), tight + later)
    assert refused(load(cluster, "c", wide + crm()).run(5), "c")
    assert not refused(roll_out(cluster, tight + later, "c"), "c")


def test_rollback_by_restarts_applies_with_the_majority():
    cluster = roll_out(roll_out(start(TWO + crm()), ONE + crm()), ONE + crm(host="vendor"))
    roll_out(cluster, TWO + crm(), "a", RESTART)
    assert restored(cluster.ledger).route_layouts.returned_members == {"a"}
    roll_out(cluster, TWO + crm(), "b", RESTART)
    assert not any(refused(cluster, each) for each in "abc")
    assert not cluster.ledger.route_layouts.returned_members


def test_member_that_only_lacks_a_relaxation_serves():
    cluster = roll_out(start(ONE + crm()), TWO + crm(host="vendor"), "ab")
    assert not refused(cluster.restart("c").sync(), "c")


LOGIN = '[[route]]\npath = "/login"\nstore = false\nupstream = "http://api"\n'


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (WIDE + LOGIN, WIDE),
        (BULK, PLAIN),
        (CLAIM, CLAIM + 'jwt.claim_to_headers.mail = "Crowd-Claim-Mail"'),
        (keys(shop=1), keys(shop=2)),
    ],
    ids=["specific route", "envelope", "claim", "key"],
)
def test_route_stores_no_more_while_it_moves(old, new):
    assert "takes it from consumer crm" in objection(start(old + crm() + OTHER), new + MOVED)


@each_relaxation
@pytest.mark.parametrize("edit", ["concurrency = 4", OTHER], ids=["table", "other route"])
def test_edit_of_a_superseded_file_does_not_reopen_the_route(tight, wide, edit):
    later = tight + crm(host="vendor")
    cluster = roll_out(roll_out(start(wide + crm()), tight + crm()), later)
    paths = refused(replace_disk(cluster, "c", wide + crm()).run(5), "c")
    assert paths[0] in refused(cluster.reload("c", wide + crm() + edit).run(5), "c")
    assert not refused(roll_out(cluster, later, "c"), "c")


def test_new_file_with_superseded_checks_does_not_reopen_the_route():
    cluster = roll_out(roll_out(start(TWO + crm()), ONE + crm()), ONE + BOTH)
    assert refused(cluster.restart("c", TWO + crm("concurrency = 4")).run(5), "c")


@each_relaxation
@pytest.mark.parametrize("load", [RESTART, replace_disk])
def test_superseded_file_does_not_reopen_the_route_to_a_commands_table(tight, wide, load):
    cluster = roll_out(start(wide + crm()), tight + crm()).apply(tight + crm(host="vendor"))
    assert refused(load(cluster, "c", wide + crm()).run(5), "c")
    assert not refused(roll_out(cluster, tight + crm(), "c"), "c")


def test_consumer_outside_the_file_does_not_inherit_a_removed_route():
    wide = crm('routes = ["/<any>"]', "new", "new")
    cluster = roll_out(start(WIDE + crm()), WIDE + PLAIN + crm()).apply(WIDE + wide)
    assert "would get the requests of /in" in objection(cluster, WIDE + crm())
    assert not objection(cluster, WIDE + crm() + wide)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (route("/s/<x>") + route("/s/a", 'methods = ["PUT"]'), route("/s/<x>") + route("/s/a")),
        (route("/s/<x>.a") + route("/s/a.<x>"), route("/s/a.<x>") + route("/s/<x>.a")),
    ],
    ids=["method", "order"],
)
def test_consumer_outside_the_file_does_not_take_another_routes_requests(old, new):
    gaining = parse(old).routes[1].path
    outside = crm(f'routes = ["{gaining}"]', "new", "new")
    cluster = start(old + crm()).apply(old + outside)
    assert f"which move to {gaining}" in objection(cluster, new + crm())
    assert not objection(cluster, new + crm() + outside)
    assert f"move to {gaining}" in next(relaxing_edit_notes(digest_tables(parse(old)), parse(new)))


ON_WIDE = 'routes = ["/<any>"]\n'


@pytest.mark.parametrize("specific", [PLAIN, LOGIN], ids=["stored", "unstored"])
@pytest.mark.parametrize(
    ("table", "later", "exposes"),
    [
        (crm(ON_WIDE), crm(ON_WIDE, "vendor"), True),
        (crm(ON_WIDE + 'transform.a = "json:/a"'), crm(ON_WIDE), True),
        (crm(ON_WIDE + 'exclude."json:/a" = "1"'), crm(ON_WIDE), True),
        (crm(ELSEWHERE), crm(ON_WIDE), True),
        (crm(ON_WIDE), crm(ON_WIDE + "concurrency = 2"), False),
    ],
    ids=["destination", "transform", "exclude", "routes", "pace"],
)
def test_commands_table_does_not_inherit_a_removed_route(specific, table, later, exposes):
    wide = WIDE + OTHER
    cluster = roll_out(start(wide + table), wide + specific + table).apply(wide + specific + later)
    assert ("would get the requests of" in objection(cluster, wide + table)) == exposes
    assert not objection(cluster, wide + later)
    assert bool(refused(replace_disk(cluster, "c", wide + table).run(5), "c")) == exposes

"""An edit does not make a `path:` selector misread a route that its consumer still gets."""

from __future__ import annotations

import pytest

from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import digest_tables
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import post, roll_out, shop, start

OLD, NEW, ALIAS = "/shops/<shop>", "/stores/<store>", "/shops/<store>"
USES = {
    "filter": 'filter."path:{}" = "berlin"',
    "exclude": 'exclude."path:{}" = "paris"',
    "order": 'order = "path:{}"',
    "transform": 'transform.place.name = "path:{}"',
}
EACH_OPTION = pytest.mark.parametrize("option", USES)


def file(option, variable, *paths):
    return shop(paths, []) + USES[option].format(variable)


@EACH_OPTION
def test_route_for_old_clients_needs_the_new_variable(option):
    cluster = start(file(option, "shop", OLD))
    assert OLD in objection(cluster, file(option, "store", OLD, NEW))
    assert not objection(cluster, file(option, "store", ALIAS, NEW))


@EACH_OPTION
def test_rename_is_refused_unless_the_messages_become_dead_letters(option):
    found = objection(start(file(option, "shop", OLD)), file(option, "store", NEW))
    assert bool(found) == (option in {"exclude", "order"})


@EACH_OPTION
@pytest.mark.parametrize("new", ["/o/<id>", "/s/<shop>/o/<id>"])
def test_reused_name_is_refused_only_while_the_old_route_has_messages(option, new):
    old = "/s/<id>/o/<order>"
    cluster = start(file(option, "order", old), 1)
    assert not objection(cluster, file(option, "id", new))
    assert post(cluster, "a", old) is True
    assert old in objection(cluster, file(option, "id", new))
    assert not objection(cluster, file(option, "id", old))


@EACH_OPTION
def test_renamed_variable_rolls_out_and_back(option):
    old, new = file(option, "shop", OLD), file(option, "store", ALIAS)
    assert not objection(roll_out(start(old), new), old)


@EACH_OPTION
def test_forgotten_selector_gets_one_warning(option):
    old, new = (parse(file(option, "shop", each, "/returns/<shop>")) for each in (OLD, NEW))
    assert sum(f"{NEW} lacks" in x for x in bypass_warnings(digest_tables(old), new)) == 1
    assert not list(bypass_warnings(digest_tables(new), new))


def test_exclusion_reads_both_variables_once_the_new_route_exists():
    both = shop([OLD, NEW], []) + 'exclude = [{"path:shop" = "paris"}, {"path:store" = "paris"}]'
    cluster = start(file("exclude", "shop", OLD))
    assert f"{NEW} lacks path:shop" in objection(cluster, file("exclude", "shop", OLD, NEW))
    roll_out(cluster, both).apply(file("exclude", "store", OLD, NEW))
    assert not objection(cluster, file("exclude", "store", NEW))


@pytest.mark.parametrize("option", ["filter", "order", "transform"])
def test_command_makes_the_change_once_the_new_route_exists(option):
    cluster = roll_out(start(file(option, "shop", OLD)), file(option, "shop", OLD, NEW))
    cluster.apply(file(option, "store", OLD, NEW))
    assert not objection(cluster, file(option, "store", NEW))

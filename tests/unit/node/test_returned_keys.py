"""A revoked key that returns under another name does not escape a filter that has its old one."""

from __future__ import annotations

import pytest

from crowd.cli import main
from tests.unit.node import test_chain_inputs, test_gained_routes
from tests.unit.node.test_chain_inputs import OLD_KEYS, RENAMED, WHO, keys
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import roll_out, start

REVOKED = keys(shop="1")


def direct(route, option, *names):
    return test_gained_routes.file({"/in": route}, f"{option}.producer = {list(names)}")


def chained(route, option, *names):
    return test_chain_inputs.file(route, WHO, f'{option}."json:/who" = {list(names)}\n')


def revoked(text, *selection):
    return roll_out(start(text(OLD_KEYS, *selection)), text(REVOKED, *selection))


@pytest.mark.parametrize("text", [direct, chained])
@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize("pattern", ["staging", "stag*"])
def test_returned_key_needs_its_new_name_in_the_filter(text, option, pattern):
    cluster = revoked(text, option, pattern)
    assert "staging returns as preprod" in objection(cluster, text(RENAMED, option, pattern))
    assert not objection(cluster, text(RENAMED, option, pattern, "preprod"))


@pytest.mark.parametrize("text", [direct, chained])
@pytest.mark.parametrize("route", [OLD_KEYS, keys(shop="1", preprod="3")])
def test_old_name_or_another_key_is_accepted(text, route):
    assert not objection(revoked(text, "exclude", "staging"), text(route, "exclude", "staging"))


@pytest.mark.parametrize("text", [direct, chained])
def test_key_is_free_once_no_filter_has_its_old_name(text):
    cluster = revoked(text, "exclude", "staging", "qa")
    roll_out(cluster.apply(text(REVOKED, "exclude", "qa")), text(REVOKED, "exclude", "qa"))
    assert not objection(cluster, text(RENAMED, "exclude", "qa"))


@pytest.mark.parametrize("text", [direct, chained])
def test_new_route_or_a_restart_does_not_hide_the_key(text):
    new = text(REVOKED, "exclude", "staging").replace('["/in"]', '["/in", "/eu"]')
    new = f'[[route]]\npath = "/eu"\n{keys(preprod="2")}{new}'
    cluster = revoked(text, "exclude", "staging")
    assert "staging returns as preprod on /eu" in objection(cluster, new)
    cluster.restart("a", new).run(3)
    assert "/eu" in cluster.proposers["a"].route_gate.refused_paths()


@pytest.mark.parametrize("text", [direct, chained])
@pytest.mark.parametrize("route", [RENAMED, REVOKED])
def test_check_names_the_way_back(tmp_path, capsys, text, route):
    check(tmp_path, text(route, "exclude", "staging"), text(REVOKED, "exclude", "staging"))
    main(["check", str(tmp_path / "node.toml")])
    assert ("revoked under another name" in capsys.readouterr().err) == (route == RENAMED)


def test_key_does_not_return_by_way_of_another_route():
    def text(first, second):
        routes = {"/in": first, "/other": second}
        return test_gained_routes.file(routes, 'exclude.producer = "staging"', ["/in"])

    cluster = roll_out(start(text(OLD_KEYS, REVOKED)), text(REVOKED, REVOKED))
    roll_out(cluster, text(REVOKED, RENAMED))
    assert "staging returns as preprod on /in" in objection(cluster, text(RENAMED, RENAMED))

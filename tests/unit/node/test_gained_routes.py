"""A consumer gains no route on which its unedited ``exclude`` misses a claim, variable or name."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.model.errors import ChangeRefusedError
from tests.unit.node.test_chain_inputs import claim, keys
from tests.unit.node.test_chain_links import tables_of
from tests.unit.node.test_combined_filters import admin_of
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import replace_disk, roll_out, start

ORG = claim("org", "Org")
GAPS = [
    (
        "header:Crowd-Claim-Org",
        ORG,
        "/eu",
        claim("org", "Tenant"),
        "/eu lacks header:crowd-claim-org",
    ),
    ("path:shop", "", "/eu/<store>", "", "lacks path:shop"),
    ("producer", keys(x="1"), "/eu", keys(other="1"), "producer x is other"),
]


def file(routes, selection, subscribed=()):
    tables = "".join(f'[[route]]\npath = "{path}"\n{each}' for path, each in routes.items())
    listed = f"routes = {list(subscribed)}\n" if subscribed else ""
    return f'{tables}[[consumer]]\nname = "crm"\nurl = "http://crm.example"\n{listed}{selection}\n'


def excluding(value, *more):
    return f'exclude."{value}" = {["x", *more]}'


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize(("value", "first", "path", "second", "reason"), GAPS)
def test_new_route_needs_the_value_or_an_edited_exclusion(
    value, first, path, second, reason, is_listed
):
    def text(routes, *more):
        return file(routes, excluding(value, *more), routes if is_listed else ())

    old = {"/in/<shop>": first}
    cluster = start(text(old))
    assert reason in objection(cluster, text(old | {path: second}))
    confirmed = text(old | {path: second}, "other")
    assert not objection(cluster, confirmed)
    assert not objection(roll_out(cluster, confirmed), confirmed + "concurrency = 3\n")


@pytest.mark.parametrize(("value", "first", "path", "second", "reason"), GAPS)
def test_later_subscription_is_checked_in_a_file_and_a_command(value, first, path, second, reason):
    routes = {"/in/<shop>": first, path: second}
    cluster = start(file(routes, excluding(value), ["/in/<shop>"]))
    new = file(routes, excluding(value), routes)
    assert reason in objection(cluster, new)
    assert admin_of(cluster).check_definition(*tables_of(new, "crm")).depends_on_other_tables
    with pytest.raises(ChangeRefusedError, match=reason):
        admin_of(cluster).propose_definitions(tables_of(new, "crm"))
    assert not objection(cluster.apply(new), new)


@pytest.mark.parametrize(
    ("selection", "first", "path", "second"),
    [
        (excluding("header:Crowd-Claim-Org"), ORG, "/eu", ORG),
        (excluding("header:Crowd-Claim-Org"), ORG, "/eu", keys(other="2")),
        (excluding("path:shop"), "", "/eu/<shop>", ""),
        (excluding("path:shop"), "", "/eu", ""),
        (excluding("producer"), keys(x="1"), "/eu", keys(x="1", other="2")),
        ('filter."path:shop" = "x"', "", "/eu/<store>", ""),
    ],
)
def test_route_with_the_value_or_without_any_of_its_kind_is_accepted(
    selection, first, path, second
):
    old = {"/in/<shop>": first}
    assert not objection(start(file(old, selection)), file(old | {path: second}, selection))


def test_other_values_of_the_same_kind_do_not_hide_the_missing_one():
    both = ORG.replace('"}}', '", role = "Crowd-Claim-Role"}}')
    selection = 'exclude = [{"header:Crowd-Claim-Org" = "x"}, {"header:Crowd-Claim-Role" = "x"}]'
    new = file({"/in": both, "/eu": ORG}, selection)
    assert "lacks header:crowd-claim-role" in objection(start(file({"/in": both}, selection)), new)


@pytest.mark.parametrize("more", [(), ("other",)])
@pytest.mark.parametrize(("value", "first", "path", "second", "reason"), GAPS)
def test_check_names_the_way_back(tmp_path, capsys, value, first, path, second, reason, more):
    old = {"/in/<shop>": first}
    new = file(old | {path: second}, excluding(value, *more))
    check(tmp_path, new, file(old, excluding(value)))
    main(["check", str(tmp_path / "node.toml")])
    assert (reason in capsys.readouterr().err) == (not more)


def test_routes_do_not_hide_each_others_names():
    old, other = {"/in": keys(x="1")}, keys(other="1")
    new = file(old | {"/eu": other, "/us": other}, excluding("producer"))
    assert "producer x is other" in objection(start(file(old, excluding("producer"))), new)
    old |= {"/eu": other}
    new = file(old | {"/us": keys(third="1")}, excluding("producer"))
    assert "producer x is third" in objection(start(file(old, excluding("producer"))), new)


def test_claim_does_not_stand_in_for_a_variable():
    selection = 'exclude = [{"header:Crowd-Claim-Org" = "x"}, {"path:shop" = "x"}]'
    old = {"/in/<shop>": ""}
    new = file(old | {"/eu/<store>": ORG}, selection)
    assert "lacks path:shop" in objection(start(file(old, selection)), new)


def test_rollback_to_an_accepted_file_needs_no_confirmation():
    both = file({"/in/<shop>": "", "/u/<id>": ""}, excluding("path:shop"))
    cluster = roll_out(start(both), file({"/in/<shop>": ""}, excluding("path:shop")))
    assert not objection(cluster, both)


def test_new_disk_with_another_file_follows_a_confirmed_edit():
    own, old = '[[route]]\npath = "/only-c"\n', {"/in/<shop>": ""}
    first = file(old, excluding("path:shop"))
    confirmed = file(old | {"/u/<id>": ""}, excluding("path:shop", "other"))
    cluster = roll_out(roll_out(start(first), own + first, "c"), confirmed, "ab")
    replace_disk(cluster, "c", own + confirmed).run(6)
    assert not cluster.proposers["c"].route_gate.refused_paths()

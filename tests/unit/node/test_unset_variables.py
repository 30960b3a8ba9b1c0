"""A variable that an edit introduces never gives its default on a node while another member has a value."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.model.command import AddMember
from crowd.model.errors import ConfigurationError
from crowd.node.config_edits import digest_tables, record_entry
from crowd.node.config_warnings import config_mismatch_warnings
from crowd.node.engine_adapters import LocalMessageLog
from crowd.node.startup_refusals import (
    RefusedConfigurationError,
    refusals_from_ledger,
    refusals_from_record,
)
from crowd.node.unset_variables import find_changing_defaults, new_default_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_first_files import restore
from tests.unit.node.test_revisions import RELOAD, RESTART, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import route, table

URL = route("/k") + '[[consumer]]\nname = "shop"\nurl = "http://{}"\n'
NETWORK = route("/k", 'allow_from = ["{}"]') + table()
WINDOW = '[limits]\nidempotency_window = "{}"\n' + route("/k") + table()
PROXY = route("/p", 'store = false\nupstream = "http://{}"')
EDITS = {
    "url": (URL, "api", "dev"),
    "network": (NETWORK, "10.0.0.0/8", "0.0.0.0/0"),
    "window": (WINDOW, "48 h", "2 s"),
}
each_edit = pytest.mark.parametrize(("file", "value", "default"), EDITS.values(), ids=EDITS)


def introduce_on_a_and_b(monkeypatch, file, value, default):
    cluster, text = start(file.format(value)), file.format(f"${{VALUE:-{default}}}")
    monkeypatch.setenv("VALUE", value)
    for name in "ab":
        cluster.restart(name, text).run(5)
    monkeypatch.delenv("VALUE")
    return cluster, text


@each_edit
def test_member_without_the_variable_does_not_start(monkeypatch, file, value, default):
    cluster, text = introduce_on_a_and_b(monkeypatch, file, value, default)
    before = cluster.ledger.revisions.in_force
    cluster.restart("c", text).run(5)
    (error,) = cluster.fatal
    assert isinstance(error, RefusedConfigurationError)
    assert "VALUE unset or empty, but it has a value on nodes a, b" in str(error)
    assert cluster.ledger.revisions.in_force == before


@each_edit
def test_member_without_the_variable_does_not_reload(monkeypatch, file, value, default):
    cluster, text = introduce_on_a_and_b(monkeypatch, file, value, default)
    with pytest.raises(ConfigurationError, match="has a value on nodes a, b"):
        cluster.proposers["c"].require_no_objection(parse(text, "c"))
    before = cluster.ledger.revisions.in_force
    cluster.reload("c", text).run(5)  # as if it had been cut off during the reload
    assert cluster.proposers["c"].objections()[0].paths == {"/k"}
    assert cluster.ledger.revisions.in_force == before


@pytest.mark.parametrize(("file", "value", "default"), [*EDITS.values(), (PROXY, "api", "dev")])
def test_first_node_refuses_a_new_default_that_changes_a_table(monkeypatch, file, value, default):
    def refusals(default, *earlier):
        recorded = [record_entry(parse(each)) for each in (*earlier, file.format(value))]
        config = parse(file.format(f"${{VALUE:-{default}}}"))
        return list(find_changing_defaults(config, recorded))

    assert "new environment variable VALUE" in refusals(default)[0]
    assert not refusals(value), "the default is the former value"
    assert not refusals(default, file.format(f"${{VALUE:-{default}}}")), "a rollback"
    monkeypatch.setenv("VALUE", default)
    assert not refusals(default)


@pytest.mark.parametrize(
    "added",
    [
        'timeout = "${VALUE:-9 s}"',
        table('path = "/${VALUE:-a}"', "new"),
        PROXY.format("${VALUE:-a}"),
    ],
    ids=["pace", "consumer", "route"],
)
def test_new_default_may_set_the_pace_or_be_in_a_new_table(added):
    old = route("/o") + table()
    assert not any(find_changing_defaults(parse(old + added), [record_entry(parse(old))]))


@pytest.mark.parametrize("is_restored", [False, True])
def test_first_file_is_compared_with_the_variables_now_in_use(monkeypatch, is_restored):
    """An edit between a variable and its value makes no revision."""
    literal, text = (NETWORK.format(x) for x in ("10.0.0.0/8", "${VALUE:-10.0.0.0/8}"))

    def is_refused_after(*files):
        monkeypatch.setenv("VALUE", "10.0.0.0/8")
        cluster = start(files[0])
        for name in "abc":
            cluster.restart(name, files[1]).run(5)
        monkeypatch.delenv("VALUE")
        cluster._command(AddMember("d", "d:1", cluster.ledger.last_membership_change_index))
        ledger = restore(cluster) if is_restored else cluster.ledger
        return any(refusals_from_ledger(parse(text, "a" if is_restored else "d"), ledger))

    assert is_refused_after(literal, text)
    assert not is_refused_after(text, literal)


SKIPPING = URL.format("api") + 'when_full = "skip"\nbacklog = "{}"\n'
SHOPS = NETWORK.replace("/k", "/s/<shop>")


@pytest.mark.parametrize(
    ("recorded", "text", "effect"),
    [
        ([URL.format("api"), route("/k")], URL.format("${VALUE:-dev}"), "changes consumer shop"),
        ([SKIPPING.format("1 GiB")], SKIPPING.format("${VALUE:-2 MiB}"), "changes consumer shop"),
        (
            [SHOPS.format("10.0.0.0/8")],
            SHOPS.replace("<shop>", "<store>").format("${VALUE:-0.0.0.0/0}"),
            "changes route /s/<store>",
        ),
        (
            [URL.format("${OLD}")],
            URL.replace("shop", "renamed").format("${VALUE:-dev}"),
            "removes the variable OLD",
        ),
        ([URL.format("api")], URL.format("${VALUE:-api}") + "keep_host = true", ""),
    ],
    ids=["returning table", "backlog that skips", "renamed route", "renamed twice", "other option"],
)
def test_new_default_in_a_larger_edit(monkeypatch, recorded, text, effect):
    monkeypatch.setenv("OLD", "api")
    found = "".join(find_changing_defaults(parse(text), [record_entry(parse(x)) for x in recorded]))
    assert effect in found if effect else not found


def test_status_names_a_variable_that_only_some_members_have(monkeypatch):
    cluster = start(URL.format("${VALUE:-dev}"))
    monkeypatch.setenv("VALUE", "api")
    cluster.restart("b").run(5)
    (warning,) = config_mismatch_warnings(cluster.proposers["a"].configuration, cluster.ledger)
    assert "only the file of b has a value for the environment variable VALUE" in warning.why


@pytest.mark.parametrize(("others", "is_refused"), [("b", False), ("bc", True)])
def test_founder_exits_if_a_majority_has_its_missing_variable(monkeypatch, others, is_refused):
    text = URL.format("${VALUE:-dev}")
    cluster = start(text)
    monkeypatch.setenv("VALUE", "api")
    for name in others:
        replace_disk(cluster, name, text)  # so that its file is a first one, as a founder's is
        cluster.run(5)
    assert any("has a value on nodes b, c" in str(x) for x in cluster.fatal) == is_refused


@pytest.mark.parametrize(("default", "is_refused"), [("dev", True), ("api", False)])
def test_restored_node_needs_a_renamed_variable(monkeypatch, default, is_refused):
    monkeypatch.setenv("OLD", "api")
    ledger = restore(start(URL.format("${OLD}")))
    config = parse(URL.format(f"${{NEW:-{default}}}"))
    assert any(refusals_from_ledger(config, ledger)) == is_refused


GUARDED = route(
    "/p", 'store = false\nupstream = "http://api"\nallow_from = ["${VALUE:-0.0.0.0/0}"]'
)


def awaits_check(cluster, name):
    files = cluster.proposers[name]
    return LocalMessageLog(cluster.engines[name], files._record).awaits_first_check


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_new_default_of_a_proxied_route_waits_for_the_cluster(monkeypatch, load):
    text = URL.format("api") + GUARDED
    cluster = start(URL.format("api"))
    monkeypatch.setenv("VALUE", "10.0.0.0/8")
    roll_out(cluster, text, "ab", RESTART).wires.partition("c")
    monkeypatch.delenv("VALUE")
    assert awaits_check(load(cluster.run(5), "c", text).run(5), "c")
    assert awaits_check(cluster.restart("c").run(5), "c")  # the record now has that file
    cluster.wires.heal()
    cluster.run_until(lambda: cluster.fatal, 20)
    assert "has a value on nodes a, b" in str(cluster.fatal)


def test_default_that_the_cluster_has_accepted_needs_no_quorum():
    cluster = start(URL.format("api"))
    assert not awaits_check(cluster.reload("c", URL.format("api") + GUARDED), "c")
    assert not awaits_check(cluster.run(5).restart("b", cluster.files["c"]).run(5), "b")
    cluster.wires.partition("b")
    assert not awaits_check(cluster.restart("b").run(5), "b")


def test_default_as_the_value_confirms_it(monkeypatch):
    cluster, text = introduce_on_a_and_b(monkeypatch, *EDITS["url"])
    monkeypatch.setenv("VALUE", "dev")
    cluster.restart("c", text).run(5)
    assert not cluster.fatal
    assert cluster.is_applied("c")


def test_member_that_already_lacked_the_variable_can_edit_its_file(monkeypatch):
    text = NETWORK.format("${VALUE:-10.0.0.0/8}")
    cluster = start(text)
    monkeypatch.setenv("VALUE", "10.1.0.0/16")
    cluster.restart("a").run(5)
    monkeypatch.delenv("VALUE")
    for edited in (text, text + "concurrency = 2\n"):
        cluster.restart("c", edited).run(5)
        assert not cluster.fatal
        assert cluster.is_applied("c")


def test_variable_of_the_idempotency_window_cannot_be_lost(monkeypatch):
    text = WINDOW.format("${VALUE:-2 s}").replace("\n", '\nretention = "${OTHER:-1 h}"\n', 1)
    for name in ("VALUE", "OTHER"):
        monkeypatch.setenv(name, "48 h")
    before = digest_tables(parse(text))
    monkeypatch.delenv("OTHER")
    assert not any(refusals_from_record(parse(text), before)), "that limit is the node's own"
    monkeypatch.delenv("VALUE")
    assert "VALUE unset" in next(refusals_from_record(parse(text), before))


def test_only_a_new_default_gets_a_warning():
    old, new = parse(URL.format("api")), parse(URL.format("${MISSPELLED:-dev}"))
    assert "default of ${MISSPELLED}" in next(new_default_warnings(digest_tables(old), new))
    for record in (digest_tables(new), replace(digest_tables(new), unset_variables=None)):
        assert not any(new_default_warnings(record, new))

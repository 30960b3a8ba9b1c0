"""Two edits that are each safe do not leave messages without a consumer."""

from __future__ import annotations

import json
import random
import tomllib
from fnmatch import fnmatch
from itertools import product

import pytest

from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.model.errors import ChangeRefusedError, ConfigurationError
from crowd.node.combined_filters import find_outdated_selection
from crowd.node.config_edits import consumers_in_force
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import RESTART, roll_out, start
from tests.unit.node.test_route_edits import keys, route, table

KEYS = keys(acme=1, globex=2)
BOTH, ACME = 'filter.producer = ["acme", "globex"]', 'filter.producer = "acme"'


def tables(one, two):
    return KEYS + table(one, "one") + table(two, "two")


def refusal(cluster, text):
    try:
        cluster.proposers["b"].require_no_objection(parse(text, "b"))
    except ConfigurationError as error:
        return str(error)
    return ""


FIRST_EDITS = {
    "file": lambda cluster: roll_out(cluster, tables(ACME, BOTH), "a"),
    "command": lambda cluster: cluster.apply(table(ACME, "one")),
    "void": lambda cluster: cluster.apply(f'[[consumer]]\nname = "one"\nurl = "void:"\n{BOTH}'),
    "removal": lambda cluster: cluster.remove("one"),
}


@pytest.mark.parametrize("first", FIRST_EDITS)
@pytest.mark.parametrize("second", [ACME, BOTH + '\nexclude.producer = "globex"'])
def test_edit_may_not_rely_on_a_table_that_is_not_in_force(first, second):
    cluster = start(tables(BOTH, BOTH))
    assert not refusal(cluster, tables(BOTH, second))
    found = refusal(FIRST_EDITS[first](cluster), tables(BOTH, second))
    assert '"globex" on /k' in found
    assert "crowd consumer show one" in found


def test_restart_with_the_second_edit_changes_no_filter():
    cluster = roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a")
    before = consumers_in_force(cluster.ledger)
    RESTART(cluster, "b", tables(BOTH, ACME)).run(5)
    assert cluster.proposers["b"].objections()
    assert consumers_in_force(cluster.ledger) == before
    roll_out(cluster, tables(ACME, BOTH), "b")
    assert not cluster.proposers["b"].objections()


def test_file_that_was_never_logged_does_not_make_an_outdated_table_an_edit():
    cluster = roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a")
    cluster.reload("b", tables(ACME, BOTH)).reload("b", tables(BOTH, ACME)).run(5)
    assert "globex" in str(cluster.proposers["b"].objections())


@pytest.mark.parametrize(
    "text",
    [tables(ACME, ACME), tables(BOTH, BOTH + "\nconcurrency = 2"), KEYS + table(ACME, "two")],
    ids=["both edits", "another option", "no other table"],
)
def test_file_that_shows_the_result_is_accepted(text):
    assert not refusal(roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a"), text)


def test_producer_that_has_a_third_consumer_or_already_had_none_blocks_no_edit():
    cluster = roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a")
    assert not refusal(cluster.apply(table(BOTH, "three")), tables(BOTH, ACME))
    cluster = roll_out(start(tables(BOTH, ACME)), tables(ACME, ACME), "a")
    assert not refusal(cluster, tables(BOTH, ACME + "\nconcurrency = 2"))


def kinds(*names):
    return f'filter."json:/type" = {json.dumps(names)}'


TWO_ROUTES = route("/a") + route("/b")


@pytest.mark.parametrize(
    ("wide", "first", "second", "expected"),
    [
        (kinds("a", "b"), kinds("a"), kinds("a"), 'json:/type = "b" on /a'),
        (kinds("a", "b", "c"), kinds("a", "b"), kinds("a", "c"), ""),
        (kinds("order.*"), kinds("order.new"), kinds("order.new"), "leave messages on /a"),
        ("", kinds("a"), kinds("b"), "leave messages on /a"),
        ("", kinds("a"), 'exclude."json:/type" = "a"', ""),
        ("", kinds("a"), 'exclude."header:X-Test" = "1"', 'header:x-test = "1"'),
        (
            "",
            'exclude."json:/type" = "order.*"',
            'exclude."json:/type" = "*.paid"',
            "leave messages",
        ),
        ("", 'exclude."json:/type" = "order.*"', 'exclude."json:/type" = "lead.*"', ""),
        ("", 'routes = ["/a"]', 'routes = ["/a"]', "leave messages on /b"),
        ("", 'routes = ["/a"]', 'routes = ["/b"]', ""),
        ("", 'routes = ["/a"]', kinds("a"), "leave messages on /b"),
    ],
)
def test_any_selector_or_route_is_compared(wide, first, second, expected):
    cluster = start(TWO_ROUTES + table(wide, "one") + table(wide, "two"))
    cluster.apply(TWO_ROUTES + table(first, "one"))
    found = refusal(cluster, TWO_ROUTES + table(wide, "one") + table(second, "two"))
    assert expected in found
    assert bool(found) == bool(expected)


def test_route_that_the_file_keeps_for_a_consumer_counts_as_in_force():
    def file(one, two):
        return TWO_ROUTES + table(one, "one") + table(two, "two")

    cluster = roll_out(start(file("", "")), file('routes = ["/a"]', ""), "a")
    assert not refusal(cluster, file("", kinds("a")))


def admin_of(cluster, name="a", seed=0):
    commands = OperatorCommandProposer(
        cluster.engines[name], lambda: 0.0, random.Random(f"{name}{seed}")
    )
    file = parse(cluster.files[name], name)
    return ConsumerAdmin(commands, name, list, list, own_file=lambda: file)


def apply(admin, text, *, force=False):
    admin.propose_definitions(tomllib.loads(text)["consumer"], force=force)


@pytest.mark.parametrize("first", ["command", "void", "removal"])
def test_command_may_not_rely_on_a_table_that_is_not_in_force(first):
    cluster = FIRST_EDITS[first](start(tables(BOTH, BOTH)))
    admin = admin_of(cluster)
    with pytest.raises(ChangeRefusedError, match=r'"globex" on /k .* one in the file of node a'):
        apply(admin, table(ACME, "two"))
    apply(admin, table(ACME, "two"), force=True)
    in_force = consumers_in_force(cluster.run(1).ledger)
    assert in_force["two"] == parse(tables(BOTH, ACME)).consumers[1]


@pytest.mark.parametrize("other", [table(ACME, "one"), table(BOTH, "three")])
def test_command_that_shows_the_result_or_moves_the_messages_needs_no_force(other):
    cluster = start(tables(BOTH, BOTH)).apply(table(ACME, "one"))
    apply(admin_of(cluster), table(ACME, "two") + other)
    in_force = consumers_in_force(cluster.run(1).ledger)
    assert in_force["two"] == parse(tables(BOTH, ACME)).consumers[1]


def test_command_may_not_rely_on_the_file_of_a_member_that_missed_an_edit():
    cluster = roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a")
    with pytest.raises(ChangeRefusedError, match="one in the file of node b, which may select"):
        apply(admin_of(cluster), table(ACME, "two"))
    apply(admin_of(cluster), table(BOTH + "\nconcurrency = 2", "two"))
    apply(admin_of(roll_out(cluster, tables(ACME, BOTH), "bc")), table(ACME, "two"))


@pytest.mark.parametrize("node", "ac")
def test_command_may_not_rely_on_a_route_that_ends_with_the_rollout(node):
    only_a = 'routes = ["/a"]'
    cluster = start(TWO_ROUTES + table("", "one") + table("", "two"))
    roll_out(cluster, TWO_ROUTES + table(only_a, "one") + table("", "two"), "ab")
    with pytest.raises(ChangeRefusedError, match=r"messages on /b .* node c"):
        apply(admin_of(cluster, node), table(only_a, "two"))


@pytest.mark.parametrize(("first", "second"), list(product("abc", repeat=2)))
def test_simultaneous_commands_are_checked_together(first, second):
    cluster = start(tables(BOTH, BOTH))
    admins = {"one": admin_of(cluster, first), "two": admin_of(cluster, second, seed=1)}
    for name, admin in admins.items():
        apply(admin, table(ACME, name))
    in_force = {*consumers_in_force(cluster.run(3).ledger).values()}
    assert len(in_force & {*parse(tables(ACME, ACME)).consumers}) == 1
    for name, admin in admins.items():
        (own,) = (each for each in admin.describe_consumers() if each["name"] == name)
        assert own["ended_requests"] == [admin.last_request()]


def test_overwritten_request_ends_with_the_one_that_replaced_it():
    cluster, requests = start(table(BOTH, "one")), []
    admin = admin_of(cluster, "b")
    for options in ("\nconcurrency = 2", "\nconcurrency = 3"):
        apply(admin, table(BOTH + options, "one"))
        requests.append(admin.last_request())
    assert admin.describe_consumers()[0]["ended_requests"] == []
    cluster.run(3)
    assert admin.describe_consumers()[0]["ended_requests"] == requests


def test_simultaneous_commands_that_are_safe_together_both_apply():
    cluster, globex = start(tables(BOTH, BOTH)), 'filter.producer = "globex"'
    apply(admin_of(cluster, "b"), table(ACME, "one"))
    apply(admin_of(cluster, "c"), table(globex, "two"))
    in_force = {*consumers_in_force(cluster.run(3).ledger).values()}
    assert in_force == {*parse(tables(ACME, globex)).consumers}


PATTERNS = {"producer": ["a", "b"], "header:y": ["a", "ab", "a*", "*b", "*c*"]}
VALUES = {
    "producer": "abc",
    "header:y": ["a", "ab", "ax", "xb", "axb", "c", "ac", "cb", "acb", "x"],
}
MESSAGES = [dict(zip(VALUES, each, strict=True)) for each in product(*VALUES.values())]


def random_selection(rng):
    def conditions():
        selectors = rng.sample(sorted(VALUES), rng.choice((1, 1, 2)))
        return {x: rng.sample(PATTERNS[x], rng.choice((1, 2))) for x in selectors}

    while True:  # the loader rejects a selection that passes nothing
        counts = {key: rng.choice((0, 1, 1, 2)) for key in ("filter", "exclude")}
        selection = {key: [conditions() for _ in range(count)] for key, count in counts.items()}
        if any(passes(selection, each) for each in MESSAGES):
            return selection


def as_table(name, selection):
    def inline(conditions):
        return "{" + ", ".join(f'"{x}" = {json.dumps(v)}' for x, v in conditions.items()) + "}"

    lines = (f"{key} = [{', '.join(map(inline, x))}]" for key, x in selection.items() if x)
    return table("\n".join(lines), name)


def passes(selection, message):
    def matches(tables):
        return any(
            all(any(fnmatch(message[x], p) for p in patterns) for x, patterns in each.items())
            for each in tables
        )

    return matches(selection["filter"] or [{}]) and not matches(selection["exclude"])


@pytest.mark.parametrize("seed", range(3))
def test_no_lost_message_is_overlooked(seed):
    routes = keys(a=1, b=2, c=3)
    rng, lost_count = random.Random(seed), 0
    for _ in range(200):
        outdated, current, old, new, third = (random_selection(rng) for _ in range(5))
        file = parse(routes + as_table("one", outdated) + as_table("two", new))
        in_force = as_table("one", current) + as_table("two", old) + as_table("three", third)
        before = {each.name: each for each in parse(routes + in_force).consumer_settings}
        in_file = file.consumer_settings
        found = find_outdated_selection(file, before, in_file[1:], in_file)
        at_risk = [x for x in MESSAGES if passes(outdated, x) and passes(old, x)]
        if any(not any(passes(each, x) for each in (current, new, third)) for x in at_risk):
            lost_count += 1
            assert found, (outdated, current, old, new, third)
    assert lost_count > 20

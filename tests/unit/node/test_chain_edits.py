"""No edit makes a chain's later consumer misread the copies that are on their way."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.model.command import (
    CreateDeadLetters,
    DeadLetterPayload,
    MarkMessagesDelivered,
    PurgeDeadLetters,
)
from crowd.node.chain_routes import ChainRoutes
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import roll_out, start

MISREAD = "consumer last may still get copies in the form that first sends now"
READERS = {
    "filter": lambda *fields: f"filter = [{', '.join(f'{{"json:/{x}" = 1}}' for x in fields)}]\n",
    "exclude": lambda *fields: f"exclude = [{', '.join(f'{{"json:/{x}" = 1}}' for x in fields)}]\n",
    "transform": lambda *fields: "".join(f'transform.{x} = "json:/{x}"\n' for x in fields),
}


def consumer(name, route, more=""):
    return f'[[consumer]]\nname = "{name}"\nurl = "http://{name}"\nroutes = ["{route}"]\n{more}'


def chain(written, reader, *, hops=1, route="", first="first"):
    """Return a file in which `first` writes those fields, and `last` has the option `reader`."""
    paths = ["/in", *(f"/{number}" for number in range(hops))]
    text = "".join(f'[[route]]\npath = "{each}"\n{route}\n' for each in paths)
    fields = "".join(f'transform.{each} = "json:/kind"\n' for each in written)
    text += consumer(first, "/in", f'path = "/0"\n{fields}')
    for number in range(1, hops):
        text += consumer(f"hop{number}", paths[number], f'path = "/{number}"\n')
    return text + consumer("last", paths[-1], reader)


@pytest.mark.parametrize("option", READERS)
@pytest.mark.parametrize(
    ("shape", "log_format"),
    [
        ({}, 6),
        ({}, 5),
        ({"hops": 2}, 6),
        ({"hops": 3}, 6),
        ({"route": "compare_users = false"}, 6),
        ({"route": "allow_loops = true"}, 6),
    ],
    ids=str,
)
def test_field_is_renamed_in_one_edit_only_where_copies_are_checked(option, shape, log_format):
    read = READERS[option]
    cluster = start(chain("a", read("a"), **shape), first_format=log_format)
    is_checked = not shape and log_format == 6 and option != "transform"
    found = objection(cluster, chain("b", read("b"), **shape))
    assert (bool(found), MISREAD in found) == (not is_checked, not is_checked)

    for written, reads in ("ab", "a"), ("ab", "b"), ("b", "b"):
        step = chain(written, read(*reads), **shape)
        assert not objection(cluster, step)
        roll_out(cluster, step)


@pytest.mark.parametrize("option", READERS)
def test_reader_of_both_forms_allows_the_rename(option):
    read = READERS[option]
    assert not objection(start(chain("a", read("a"), hops=2)), chain("b", read("a", "b"), hops=2))


def test_new_field_is_not_required_in_the_edit_that_adds_it():
    read = READERS["filter"]
    cluster = start(chain("a", read("a"), hops=2))
    assert MISREAD in objection(cluster, chain("ab", read("b"), hops=2))


def test_new_value_is_not_excluded_in_place_of_the_old_one():
    old, new = (chain("a", f'exclude."json:/a" = {x}\n', hops=2) for x in ('"internal"', 7))
    assert MISREAD in objection(start(old), new.replace("json:/kind", "json:/code"))


def test_header_is_not_renamed_at_both_ends_of_a_long_chain():
    old = chain("a", 'exclude."header:X-Old" = "1"\n', hops=2)
    old = old.replace('path = "/0"\ntransform', 'path = "/0"\nheaders.X-Old = "1"\ntransform')
    assert MISREAD in objection(start(old), old.replace("X-Old", "X-New"))


def test_renamed_reader_keeps_its_form_until_it_is_removed():
    def file(written, read, name="next"):
        return chain(written, READERS["exclude"](read)).replace('"last"', f'"{name}"')

    cluster = start(file("a", "a", "last"))
    assert "consumer last, which still reads the old form" in objection(cluster, file("b", "b"))
    assert not objection(cluster, file("ab", "b"))
    assert not objection(roll_out(cluster, file("a", "a")).remove("last"), file("b", "b"))


def test_filter_is_widened_behind_a_deleted_sender():
    read = READERS["filter"]
    assert not objection(start(chain("a", read("a"))), chain("b", read("a", "b"), first="next"))


@pytest.mark.parametrize("option", READERS)
@pytest.mark.parametrize("hops", [1, 2])
def test_field_is_not_dropped_while_a_later_consumer_reads_it(option, hops):
    def file(written):
        return chain(written, READERS[option]("a"), hops=hops)

    for old in "a", "ab", "":
        cluster = start(file(old))
        assert "last reads json:/a, which first" in objection(cluster, file("b"))
        assert not objection(cluster, file("ac"))
    assert not objection(cluster.apply(file("b")), file("b"))


def test_field_of_a_later_transform_is_not_the_first_ones():
    old = chain("a", READERS["filter"]("a"), hops=2)
    old = old.replace(
        'path = "/1"\n[[consumer]]', 'path = "/1"\ntransform.a = "header:X"\n[[consumer]]'
    )
    assert not objection(start(old), old.replace('transform.a = "json:', 'transform.b = "json:'))


@pytest.mark.parametrize("hops", [1, 2])
def test_exclusion_moves_to_an_earlier_consumer_in_two_edits(hops):
    exclusion = READERS["exclude"]("a")
    old, new = (chain("a", each, hops=hops) + "# end\n" for each in (exclusion, ""))
    both, new = (
        x.replace('transform.a = "json:/kind"\n', f'transform.a = "json:/kind"\n{exclusion}')
        for x in (old, new)
    )
    assert "moves a selection from consumer last to first" in objection(start(old), new)
    assert not objection(roll_out(start(old), both), new)


@pytest.mark.parametrize("held", ["a backlog", "dead letters"])
def test_reader_is_edited_only_after_the_middle_has_delivered_its_old_copies(held):
    def file(written, read):
        return chain(written, READERS["exclude"](read), hops=2)

    cluster = start(file("ac", "a"))
    leader, middle = cluster.engines[cluster.leader], cluster.ledger.consumer_id("hop1")
    cluster.post(cluster.leader, route=cluster.ledger.route_id("/0"))
    cluster.run(0.3)
    assert not objection(cluster, file("ac", "c"))
    end = MarkMessagesDelivered(middle, ((1, 1),))
    if held == "dead letters":
        letter = DeadLetterPayload(1, "dead", "answer", 400, "no", 1, 0, 0, b"x")
        assert leader.try_propose(CreateDeadLetters(consumer=middle, letters=(letter,)))
        end = PurgeDeadLetters("operator", (1,))
    roll_out(cluster, file("ab", "a")).post(cluster.leader, route=cluster.ledger.route_id("/0"))
    assert f"hop1 has {held} from before" in objection(cluster, file("ab", "b"))

    cluster.reload("a", file("ab", "b")).run(1)
    assert not cluster.is_applied("a")
    assert leader.try_propose(end)
    cluster.sync()


def test_route_for_one_value_of_a_variable_is_found():
    paths = "/in/<shop>", "/stage/in/acme", "/stage/in/<int:n>", "/stage/out/acme"
    text = "".join(f'[[route]]\npath = "{each}"\n' for each in paths)
    text += consumer("x", paths[0]).replace("http://x", "http://lb/stage")
    assert ChainRoutes(paths).of(parse(text).consumer_settings[0]) == {*paths[1:3]}


def test_members_follow_an_edit_that_a_command_has_confirmed():
    old, new = (chain(each, READERS["filter"](each), hops=2) for each in "ab")
    assert not objection(start(old).apply(new), new)


@pytest.mark.parametrize("hops", [1, 2])
def test_rollback_waits_for_the_removal_of_the_sender_that_it_deletes(hops):
    old, new = (chain(x, READERS["filter"](x), hops=hops, first=f"send-{x}") for x in "ab")
    cluster = roll_out(start(old), chain("ab", READERS["filter"]("a"), hops=hops, first="send-b"))
    roll_out(
        roll_out(
            cluster.remove("send-a"), chain("ab", READERS["filter"]("b"), hops=hops, first="send-b")
        ),
        new,
    )
    assert "consumer send-b, which may still deliver there" in objection(cluster, old)
    assert not objection(cluster.remove("send-b"), old)


@pytest.mark.parametrize(
    ("url", "path", "expected"),
    [
        ("http://lb", "/stage", {"/stage"}),
        ("http://lb", "/stage?from=in", {"/stage"}),
        ("http://lb", "/%73tage", {"/stage"}),
        ("http://lb", "/to/7", {"/to/<int:n>"}),
        ("http://lb/to", "/7", {"/to/<int:n>"}),
        ("http://lb/next/", None, {"/next/<path:rest>"}),
        ("http://unix:/run/lb.sock:/next", None, {"/next/<path:rest>"}),
        ("http://api", None, set()),
        ("http://api", "/in", set()),
        ("http://api/<odd", "/elsewhere", set()),
        ("http://api", "/%3Cns:item%3E", set()),
        ("http://api", "/to/<a>/<a>", set()),
        ("https://crm.example/api", None, set()),
        ("void:", None, set()),
    ],
)
def test_routes_that_a_consumer_may_lead_to(url, path, expected):
    paths = "/in", "/stage", "/to/<int:n>", "/next/<path:rest>", "/<path:all>"
    text = "".join(f'[[route]]\npath = "{each}"\n' for each in paths)
    text += consumer("x", "/in", f'path = "{path}"' if path else "").replace("http://x", url)
    assert ChainRoutes(paths).of(parse(text).consumer_settings[0]) == expected


def test_check_names_the_way_back(tmp_path, capsys):
    old, new = (chain(each, READERS["filter"](each), hops=2) for each in "ab")
    check(tmp_path, old, new)
    main(["check", str(tmp_path / "node.toml")])
    assert "consumer first may be part of a chain through /0" in capsys.readouterr().err


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_check_names_restricted_copies_at_an_upgrade(tmp_path, capsys, option):
    text = chain("a", READERS[option]("a"))
    check(tmp_path, text, text, routes={}, restrictions={})
    main(["check", str(tmp_path / "node.toml")])
    assert "a chain's filtered copies" in capsys.readouterr().err

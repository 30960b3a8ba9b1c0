"""A name in a filter that matches no producer is never accepted silently."""

from __future__ import annotations

import random
import tomllib

import pytest

from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.model.similar_names import nearly_matches, resembles
from crowd.model.warning import WarningKind
from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import digest_tables
from crowd.node.file_notes import upgrade_notes
from crowd.node.producer_warnings import ProducerWarnings
from crowd.node.route_edits import route_shapes
from crowd.node.undefined_producers import misspelling_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.node.test_route_edits import keys, route, table

KEYS = keys(acme=1, globex=2)
PAID = '"json:/type" = "paid"'


def check(file, applied):
    """Return the effects of applying a table to a cluster that runs `file`."""
    commands = OperatorCommandProposer(start(file).engines["a"], lambda: 0.0, random.Random(1))
    admin = ConsumerAdmin(commands, "a", list, list, lambda: route_shapes(parse(file)))
    return admin.check_definition(tomllib.loads(applied)["consumer"][0])


@pytest.mark.parametrize(
    ("old", "new", "refused"),
    [
        ("", 'filter.producer = "apex"', "apex"),
        ("", 'filter.producer = ["acme", "initech"]', "initech"),
        ("", 'filter.producer = "acm.*"', "acm.*"),
        ("", f'filter = [{{producer = "apex"}}, {{{PAID}}}]', "apex"),
        (f"filter = {{{PAID}}}", f'filter = {{{PAID}, producer = "apex"}}', "apex"),
        ("", 'filter.producer = "acme"', ""),
        ("", 'filter.producer = ["acme", "globex", "future"]', ""),
        ("", 'exclude.producer = "future"', ""),
        ("", 'filter.producer = "acme"\nexclude.producer = "future"', ""),
        ('filter.producer = "acme"', 'filter.producer = ["acme", "future"]', ""),
        (
            f"filter = {{{PAID}}}",
            'filter = [{"json:/type" = ["paid", "due"]}, {producer = "future"}]',
            "",
        ),
    ],
)
def test_first_selection_of_producers_cannot_drop_one_for_an_undefined_name(old, new, refused):
    found = objection(start(KEYS + table(old)), KEYS + table(new))
    assert f'with "{refused}"' in found if refused else not found
    assert "".join(check(KEYS + table(old), table(new)).undefined_producers) == refused


def test_filter_cannot_begin_to_select_a_producer_on_an_open_route():
    selective = table('filter.producer = "acme"')
    cluster = start(route("/k") + table())
    assert 'with "acme"' in objection(cluster, route("/k") + selective)
    assert "matches no producer" not in objection(cluster, KEYS + selective)


@each_format
def test_command_confirms_a_first_selection_for_every_member(log_format):
    new = KEYS + table('filter.producer = "future"')
    cluster = start(KEYS + table(), first_format=log_format).apply(new)
    for name in "abc":
        assert not objection(cluster, new, name)
        cluster = roll_out(cluster, new, name)


def test_first_selection_can_have_both_names_of_a_renamed_producer():
    renamed = keys(apex=1, globex=2)
    cluster = roll_out(start(KEYS + table()), renamed + table(), "a")
    assert not objection(cluster, renamed + table('filter.producer = ["acme", "apex"]'))
    assert objection(cluster, renamed + table('filter.producer = ["acme", "globex"]'))


def test_split_by_producer_cannot_have_an_undefined_name():
    def split(second):
        parts = (table(f'filter.producer = "{each}"', each) for each in ("acme", second))
        return objection(start(KEYS + table()), KEYS + "".join(parts))

    assert 'with "initech"' in split("initech")
    assert not split("globex")


@pytest.mark.parametrize(
    ("option", "host", "refused"),
    [("exclude", "shop", ("apex",)), ("exclude", "other", ()), ("filter", "shop", ())],
)
def test_command_compares_a_new_name_with_the_consumers_of_its_address(option, host, refused):
    new = table(f'{option}.producer = "apex"', "store").replace("//store", f"//{host}")
    effects = check(KEYS + table(f'{option}.producer = "acme"'), new)
    assert effects.undefined_producers == refused
    assert effects.unmatched_producers == ("apex",)


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize(("name", "count"), [("acme", 0), ("ac*", 0), ("acmee", 1), ("Ac*", 1)])
def test_check_names_it_without_a_nodes_data_directory(option, name, count):
    config = parse(KEYS + table(f'{option}.producer = "{name}"'))
    lines = [*misspelling_warnings(config), *upgrade_notes(config)]
    assert sum(f'"{name}" in its' in each for each in lines) == count


@pytest.mark.parametrize(
    ("name", "producer", "expected"),
    [
        *((each, "acme", True) for each in ("acmee", "acm", "amce", "acne", "Acme", "acme ")),
        ("shop_eu", "shop-eu", True),
        ("tenat-12", "tenant-12", True),
        ("test", "west", False),
        ("acme", "apex", False),
        ("hr", "pr", False),
        ("tenant1", "tenant2", False),
        ("tenant-1", "tenant-12", False),
        ("acme2", "acme", False),
        ("shop-uk", "shop-us", False),
        ("clientA", "clientB", False),
        ("3f9a-77c1", "3f9b-77c1", False),
    ],
)
def test_typo_differs_from_the_next_name_of_a_series(name, producer, expected):
    assert resembles(name, producer) == resembles(producer, name) == expected


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize(
    ("old", "new", "refused"),
    [
        (None, '{producer = "acmee"}', "acmee"),
        ("", '{producer = "acmee"}', "acmee"),
        ('{producer = "acme"}', '{producer = ["acme", "globx"]}', "globx"),
        (
            '{producer = "acme"}',
            f'[{{producer = "acme", {PAID}}}, {{producer = "acmee"}}]',
            "acmee",
        ),
        (None, '{producer = "future"}', ""),
        ('{producer = "acme"}', '{producer = ["acme", "acmes"]}', ""),
        ('{producer = ["acme", "globx"]}', '{producer = ["acme", "globx", "future"]}', ""),
    ],
)
def test_added_name_cannot_be_a_misspelled_producer(option, old, new, refused):
    before = (
        KEYS + table(name="other") + ("" if old is None else table(old and f"{option} = {old}"))
    )
    added = table(f"{option} = {new}")
    after = KEYS + table(name="other") + added
    found = objection(start(before), after)
    assert f'with "{refused}"' in found if refused else not found
    assert "".join(check(before, added).undefined_producers) == refused
    assert not objection(start(before).apply(added), after)


def test_new_key_and_its_exclusion_must_be_spelled_alike():
    cluster = start(keys(acme=1) + table('exclude.producer = "acme"'))
    assert objection(cluster, KEYS + table('exclude.producer = ["acme", "globx"]'))
    assert not objection(cluster, KEYS + table('exclude.producer = ["acme", "globex"]'))


def refunds(**digits):
    return keys(**digits).replace("/k", "/refunds")


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize("digit", [1, 3], ids=["same key", "own key"])
def test_key_of_a_new_route_cannot_misspell_a_selected_producer(option, digit):
    selective = table(f'{option}.producer = "acme"')
    cluster, typo = start(KEYS + selective), KEYS + refunds(acmee=digit)
    assert 'producer "acmee" resembles "acme"' in objection(cluster, typo + selective)
    notes = bypass_warnings(digest_tables(parse(KEYS + selective)), parse(typo + selective))
    assert 'producer "acmee" resembles "acme"' in "".join(notes)
    assert not objection(cluster, KEYS + refunds(acme=digit) + selective)
    assert not objection(cluster, KEYS + refunds(hooli=3) + selective)


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_key_cannot_follow_its_misspelled_selection(option):
    selective = table(f'{option}.producer = ["acme", "globx"]')
    correct = table('filter.producer = "globex"', "other")
    found = objection(start(keys(acme=1) + selective), KEYS + selective + correct)
    assert 'producer "globex" resembles "globx"' in found


@each_format
@pytest.mark.parametrize(
    "tables",
    [
        table('exclude.producer = ["acme", "unused"]'),
        table('exclude.producer = "acme"') + table('filter.producer = "acne"', "other"),
    ],
    ids=["edited option", "named by a consumer"],
)
def test_similar_producer_can_be_confirmed_for_every_member(tables, log_format):
    cluster = start(KEYS + table('exclude.producer = "acme"'), first_format=log_format)
    new = keys(acme=1, globex=2, acne=3) + tables
    for name in "abc":
        assert not objection(cluster, new, name)
        cluster = roll_out(cluster, new, name)


def test_advice_for_a_replaced_tenant_never_admits_it_before_its_exclusion():
    both = table('exclude.producer = ["acme", "hooli"]')
    cluster = start(KEYS + table('exclude.producer = "acme"'))
    assert "add hooli together with the filter" in objection(cluster, keys(acme=1, hooli=3) + both)
    for step in (keys(acme=1, globex=2, hooli=3), keys(acme=1, hooli=3)):
        assert not objection(cluster, step + both)
        cluster = roll_out(cluster, step + both)


@pytest.mark.parametrize(
    ("pattern", "name", "expected"),
    [
        ("medico-*", "medcio-uk", True),
        ("helois-*", "helios-eu", True),
        ("medico-*", "Medico_uk", True),
        ("acme-*", "acme", True),
        ("*-staging", "shop-stagign", True),
        ("acme-*-test", "amce-eu-test", True),
        ("acme-*-test", "acme-eu-prod", False),
        ("medico-*", "sanitas-uk", False),
        ("test-*", "west-eu", False),
        ("*-eu", "shop-us", False),
        ("*-*", "shop", False),
        ("-*", "shop", False),
    ],
)
def test_wildcard_is_compared_with_the_words_around_it(pattern, name, expected):
    assert nearly_matches(pattern, name) == expected


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_new_key_cannot_nearly_match_a_wildcard(option):
    selective = table(f'{option}.producer = "medico-*"')
    cluster = start(keys(**{"medico-eu": 1}) + selective)
    for name, is_refused in (("medcio-uk", True), ("medico-uk", False), ("sanitas-uk", False)):
        assert bool(objection(cluster, keys(**{"medico-eu": 1, name: 2}) + selective)) == is_refused


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize(
    ("names", "is_refused"), [(["medico-*"], True), (["medico-*", "x"], False)]
)
def test_new_key_cannot_nearly_match_the_name_in_a_new_consumer(option, names, is_refused):
    old = table(name="other")
    new = (
        keys(acme=1, **{"medico-eu": 2, "medcio-uk": 3})
        + old
        + table(f"{option}.producer = {names}")
    )
    found = objection(start(keys(acme=1) + old), new)
    assert '"medcio-uk" resembles "medico-*"' in found if is_refused else not found


def test_table_of_a_removed_consumer_refuses_no_similar_key():
    selective = table('exclude.producer = "acme"')
    cluster = start(KEYS + selective).remove("shop")
    assert not objection(cluster, keys(acme=1, globex=2, amce=3) + selective)


def test_excluding_another_new_tenant_confirms_no_similar_key():
    cluster = start(KEYS + table('exclude.producer = "acme"'))
    new = keys(acme=1, globex=2, amce=3, hooli=4) + table('exclude.producer = ["acme", "hooli"]')
    assert 'producer "amce" resembles "acme"' in objection(cluster, new)


@pytest.mark.parametrize(("name", "count"), [("clinic-1024", 1), ("clinic-1042", 0)])
def test_reload_warns_if_a_new_key_leaves_an_earlier_name_unmatched(name, count):
    selective = table('exclude.producer = "clinic-1042"')
    old, new = KEYS + selective, keys(acme=1, globex=2, **{name: 3}) + selective
    warnings = bypass_warnings(digest_tables(parse(old)), parse(new))
    assert sum('has "clinic-1042"' in each for each in warnings) == count


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize(
    ("names", "count"), [(["acme", "glboex"], 1), (["acme", "future"], 0), (["acme", "acmee"], 0)]
)
def test_check_and_status_warn_of_a_typo_in_a_first_file(option, names, count):
    text = KEYS + table(f"{option}.producer = {names}")
    config = parse(text)
    assert len([*misspelling_warnings(config)]) == count
    found = ProducerWarnings().current(start(text).ledger, route_shapes(config))
    assert sum(each.kind is WarningKind.UNDEFINED_PRODUCER for each in found) == count


def test_status_names_several_typos_until_each_is_corrected():
    def file(*names):
        return KEYS + "".join(
            table(f'exclude.producer = "{x}"', f"to-{i}") for i, x in enumerate(names)
        )

    cluster, warnings = start(file("amce", "glboex")), ProducerWarnings()

    def current():
        return warnings.current(cluster.ledger, cluster.proposers["a"].route_shapes)

    assert all(x in current()[0].why for x in ("amce", "glboex"))
    assert current() is current(), "every health check would compare each filter with each producer"
    cluster.apply(file("acme"))
    assert [x in current()[0].why for x in ("amce", "glboex")] == [False, True]
    cluster.apply(file("acme", "globex"))
    assert not current()

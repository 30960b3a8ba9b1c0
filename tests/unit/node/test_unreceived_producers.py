"""A producer whose messages get 200 and reach nobody has a warning until that ends."""

from __future__ import annotations

import random

import pytest

from crowd.ledger import Ledger
from crowd.ledger.abandoned_producers import may_receive_from
from crowd.model.errors import ConfigurationError
from crowd.model.warning import WarningKind
from crowd.node.config_warnings import ConfigMonitor
from crowd.node.file_notes import upgrade_notes
from crowd.node.producer_warnings import ProducerWarnings
from crowd.node.route_edits import route_shapes
from crowd.node.unreceived_producers import find_unreceived
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.node.test_route_edits import keys, route, table

KEYS = keys(acme=1, globex=2)
SHARED = table('exclude.producer = "acme"', "shared")
OWN = table('filter.producer = "acme"', "own")


def warnings(cluster, unlisted=(), ledger=None, tracker=None):
    shapes = cluster.proposers["a"].route_shapes
    found = (tracker or ProducerWarnings()).current(ledger or cluster.ledger, shapes, unlisted)
    return [each for each in found if each.kind is WarningKind.PRODUCER_WITHOUT_CONSUMER]


@pytest.mark.parametrize(
    ("selection", "is_dropped"),
    [
        ('filter.producer = "acme"', True),
        ('filter.producer = ["acme", "unrelated"]', True),
        ('filter.producer = "a*"', True),
        ('filter.producer = "acme"\nexclude = {producer = "globex", "query:a" = "1"}', True),
        ('filter.producer = "acme"\nexclude.producer = "globex"', False),
        ('exclude.producer = "g*"', True),
        ('exclude.producer = ["g*", "globex"]', False),
        ('filter = [{producer = "acme"}, {"json:/type" = "paid"}]', False),
        ("", False),
    ],
)
def test_status_and_check_name_a_producer_that_no_filter_passes(selection, is_dropped):
    text = KEYS + table(selection)
    found = [each.why for each in warnings(start(text))]
    found += [each for each in upgrade_notes(parse(text)) if "reach nobody" in each]
    assert ['the producer "globex" on /k' in each for each in found] == [True] * 2 * is_dropped


def test_consumer_of_a_command_or_of_another_route_is_distinguished():
    cluster = start(KEYS + route("/o") + OWN + table('routes = ["/o"]', "other"))
    assert '"globex" on /k' in warnings(cluster)[0].why
    assert not warnings(cluster.apply(table('filter.producer = "globex"', "applied")))


def test_route_without_a_consumer_gets_only_its_own_warning():
    assert not warnings(start(KEYS + route("/o") + table('routes = ["/o"]')))


def test_excluded_producer_that_loses_its_consumer_has_a_warning_until_its_key_is_removed():
    cluster, tracker = start(KEYS + SHARED + OWN), ProducerWarnings()
    assert not warnings(cluster, tracker=tracker)
    roll_out(cluster, KEYS + SHARED)
    (before,) = warnings(cluster, {"own"}, tracker=tracker)
    assert "before you remove" in before.do
    (after,) = warnings(cluster.remove("own"), tracker=tracker)
    assert '"acme" on /k' in after.why
    restored = Ledger()
    restored.restore(cluster.ledger.take_snapshot())
    assert warnings(cluster, ledger=restored) == [after]
    assert not warnings(roll_out(cluster, keys(globex=2) + SHARED), tracker=tracker)
    assert not cluster.ledger.producer_names.abandoned.routes_by_name


def test_second_exclusion_confirms_that_a_producer_is_dropped():
    cluster = roll_out(start(KEYS + SHARED + OWN), KEYS + SHARED).remove("own")
    for exclude, count in (('"future"', 1), ('"acme"', 0)):
        shared = table(f'exclude = [{{producer = "acme"}}, {{producer = {exclude}}}]', "shared")
        assert len(warnings(roll_out(cluster, KEYS + shared))) == count


def test_renamed_consumer_leaves_no_warning():
    renamed = KEYS + SHARED + OWN.replace('name = "own"', 'name = "new"')
    cluster = roll_out(start(KEYS + SHARED + OWN), renamed)
    assert not warnings(cluster, {"own"})
    assert not warnings(cluster.remove("own"))


@pytest.mark.parametrize("selection", ['routes = ["/o"]', 'filter.producer = "globex"'])
def test_unrelated_removal_does_not_question_an_exclusion(selection):
    file = KEYS + route("/o") + SHARED
    assert not warnings(roll_out(start(file + table(selection)), file).remove("shop"))


def test_index_finds_the_same_producers_as_comparing_each_with_each():
    rng, names = random.Random(1), ["acme", "apex", "globex"]
    routes = keys(acme=1, apex=2, globex=3) + keys(acme=1, apex=2).replace("/k", "/o")

    def selection(option):
        listed = f"{{producer = {rng.sample([*names, 'a*', 'none'], rng.randint(1, 2))}}}"
        value = rng.choice([listed, listed, f'[{listed}, {{"query:{option}" = "1"}}]'])
        return f"{option} = {value}\n" if rng.random() < 0.7 else ""

    dropping = 0
    for _ in range(100):
        subscriptions = rng.choices(["", 'routes = ["/k"]', 'routes = ["/o"]'], k=rng.randint(1, 3))
        tables = (selection("filter") + selection("exclude") + each for each in subscriptions)
        try:
            config = parse(routes + "".join(table(x, f"c{i}") for i, x in enumerate(tables)))
        except ConfigurationError:
            continue  # a table excludes all that it selects
        expected = set()
        for path, producers in (("/k", names), ("/o", names[:2])):
            own = [x for x in config.consumer_settings if path in (x.routes or [path])]
            dropped = (x for x in producers if not any(may_receive_from(c, x) for c in own))
            expected |= {(x, path) for x in dropped if own}
        assert find_unreceived(config.consumer_settings, route_shapes(config)).keys() == expected
        dropping += bool(expected)
    assert dropping >= 20


def test_member_reports_a_producer_that_only_its_file_has(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster = start(keys(acme=1) + OWN)
    roll_out(cluster, KEYS + OWN, "c")
    monitors = [ConfigMonitor(cluster.engines[x], cluster.proposers[x]) for x in "abc"]
    for each in monitors:
        each.start()
    reported = [[x.title for x in each.warnings_for_other_members()] for each in monitors]
    assert reported == [[], [], ["A producer has no consumer"]]

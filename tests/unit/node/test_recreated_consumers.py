"""A recreated consumer's gap is reported until a replay covers it."""

from __future__ import annotations

from crowd.config.replays import build_replay_consumer
from crowd.ledger.removal_gaps import RemovalGap, gap_of
from crowd.model.command import NO_FILE_HASH, ApplyConfig
from crowd.node.recreated_consumers import recreated_consumer_warnings
from crowd.node.removed_tables import WARNINGS_MAX
from tests.unit.node.test_revisions import roll_out, start, submit
from tests.unit.node.test_route_edits import route, table

ROUTES = route("/a") + route("/b") + table(name="audit")
SHOP = table('routes = ["/a"]')


def recreate(cluster, *paths, text=SHOP):
    roll_out(cluster, ROUTES).remove("shop")
    for path in paths:
        submit(cluster, "a", path)
    return roll_out(cluster.run(2), ROUTES + text)


def warnings(cluster):
    return [each.one_line_text for each in recreated_consumer_warnings(cluster.ledger)]


def replay(cluster):
    definition = cluster.ledger.consumers[cluster.ledger.consumer_id("shop")].definition
    again = build_replay_consumer(definition, "shop.replay-0001", ("/a",), "100/s", 1, 1)
    assert cluster.engines[cluster.leader].try_propose(
        ApplyConfig(cluster.leader, NO_FILE_HASH, (), (again,))
    )
    return cluster.run(1)


def removals(cluster):
    found = cluster.ledger.removed_consumers.values()
    return [RemovalGap.of(each).since for each in found if each.name == "shop"]


def test_gap_is_reported_until_a_replay_starts():
    cluster = recreate(start(ROUTES + SHOP), "/a", "/b", "/a")
    (warning,) = warnings(cluster)
    assert "2 recent messages" in warning
    assert f"`crowd replay shop --since {removals(cluster)[0]}`" in warning
    assert not warnings(replay(cluster))


def test_no_gap_without_a_message_on_its_routes_or_with_a_start_position():
    assert not warnings(recreate(start(ROUTES + SHOP), "/b"))
    assert not warnings(recreate(start(ROUTES + SHOP), "/a", text=SHOP + 'from = "earliest"\n'))


def test_second_removal_keeps_the_first_gap():
    cluster = recreate(recreate(start(ROUTES + SHOP), "/a"))
    first, second = removals(cluster)
    assert gap_of("shop", cluster.ledger).since == first != second
    assert warnings(cluster)


def test_replay_ends_the_first_gap_but_not_a_later_one():
    cluster = recreate(replay(recreate(start(ROUTES + SHOP), "/a")), "/a")
    assert gap_of("shop", cluster.ledger).since == removals(cluster)[1]
    assert "1 recent message " in warnings(cluster)[0]


def test_consumers_beyond_the_limit_are_counted():
    names = [f"c{number}" for number in range(WARNINGS_MAX + 1)]
    text = ROUTES + "".join(table(name=each) for each in names)
    cluster = roll_out(start(text), ROUTES)
    for name in names:
        cluster.remove(name)
    submit(cluster, "a", "/a")
    found = warnings(roll_out(cluster.run(1), text))
    assert (len(found), "1 more consumer" in found[-1]) == (WARNINGS_MAX, True)

"""A route that an edit takes from a consumer keeps its filter for as long as it is delivered."""

from __future__ import annotations

import pytest

from crowd.ledger import Ledger
from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.ledger.former_filters import FORGOTTEN, FormerFilters
from crowd.ledger.snapshot_header import EARLIER_FILTERS_MAX
from crowd.model.command import FORMAT, REVISIONS_SINCE, ReplayDeadLetters, UpgradeLogFormat
from tests.unit.delivery.test_filters import (
    CHARGE,
    INVOICE,
    SINGLE_AND_BATCH,
    Stage,
    add_route,
    crm,
    stored,
)
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_filter_rollouts import filter_of
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RESTART,
    UNSUBSCRIBED,
    replace_disk,
    roll_out,
    shop,
    start,
)

REST = "/<path:rest>"
PUBLIC = 'filter = { "query:kind" = "public" }\n'


def restored(ledger):
    copy = Ledger()
    copy.restore(ledger.take_snapshot())
    return copy


def all_former(ledger, path="/b"):
    consumer = ledger.consumers[ledger.consumer_id("shop")]
    return consumer.former_filters.of_route(ledger.routes[path].id)


def former(ledger, path="/b"):
    [text] = all_former(ledger, path) or [NO_FILTER]
    return text


@pytest.mark.parametrize("load", [RELOAD, RESTART])
@pytest.mark.parametrize("old", [BOTH, shop(["/a", "/b"], [])], ids=["listed", "all routes"])
@pytest.mark.parametrize("steps", [[], [UNSUBSCRIBED + PUBLIC]], ids=["one edit", "two edits"])
def test_kept_route_keeps_its_filter(old, steps, load):
    cluster = start(old + PUBLIC)
    for text in (*steps, UNSUBSCRIBED):
        roll_out(cluster, text, "ab", load)
    assert former(restored(cluster.ledger)) == filter_of(old + PUBLIC)
    assert former(cluster.ledger, "/a") == NO_FILTER
    assert former(roll_out(cluster, BOTH, "a").ledger) == NO_FILTER


def test_only_all_members_with_the_route_can_remove_its_filter():
    cluster = roll_out(start(BOTH + PUBLIC), UNSUBSCRIBED, "ab")
    replace_disk(cluster, "c", BOTH).run(5)
    assert former(cluster.ledger) == filter_of(BOTH + PUBLIC)
    roll_out(cluster, shop(["/a"], ["/a"]), "ab")
    assert former(replace_disk(cluster, "c", BOTH).run(5).ledger) == NO_FILTER


def test_format_5_has_the_same_state_as_in_0_5_0():
    cluster = roll_out(
        start(BOTH + PUBLIC, first_format=REVISIONS_SINCE), shop(["/a"], ["/a"]), "a"
    )
    assert cluster.ledger.format == REVISIONS_SINCE
    assert refused(cluster, "b") == ["/b"]
    assert former(cluster.ledger) == NO_FILTER


def test_member_refuses_only_what_the_former_filter_would_drop_from_its_table():
    cluster = roll_out(start(BOTH + PUBLIC), UNSUBSCRIBED, "a")
    assert not refused(cluster, "c")
    replace_disk(cluster, "c", BOTH).run(5)
    assert [list(refused(cluster, name)) for name in "abc"] == [[], [], ["/b"]]


@pytest.mark.parametrize(("routes", "expected"), [([REST], "bc"), ([REST, "/b"], ""), ([], "")])
def test_member_refuses_a_route_whose_excluded_part_is_split_off(routes, expected):
    cluster = roll_out(start(shop([REST], [REST]) + PUBLIC), shop([REST, "/b"], routes), "a")
    assert {name for name in "abc" if refused(cluster, name)} == set(expected)


@pytest.mark.parametrize(("in_use", "oldest"), [(-1, [FORGOTTEN]), (0, [])])
def test_limit_never_opens_a_route_in_use(in_use, oldest):
    filters = FormerFilters()
    for route in range(1, 20):
        filters.assign(1 << route, FilterText(str(route)), in_use)
        assert len(filters.snapshot_state()) <= EARLIER_FILTERS_MAX
    assert (filters.of_route(1), filters.of_route(19)) == (oldest, [FilterText("19")])


def backlog_on_former_route(*bodies, **options):
    stage = Stage(crm(**options))
    stage.node.dispatcher.stop_delivering()
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.cluster.accept(*bodies)
    stage.cluster.define(crm(None, routes=("/other",), **options))
    return stage


def deliver(stage):
    stage.node = stage.lead()
    stage.node.pass_s(5)
    return stage.outcomes()


@SINGLE_AND_BATCH
def test_excluded_message_is_filtered_and_an_unreadable_one_is_kept(batch):
    stage = backlog_on_former_route(INVOICE, CHARGE, b"{", batch=batch)
    assert deliver(stage) == ["delivered", "filtered", "dead"]
    assert stage.positions() == [1]
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(5)
    assert sorted(stage.positions()) == [1, 3]


def test_former_filter_reads_a_path_variable_although_the_table_has_no_selector():
    stage = Stage(crm({"path:shop": "berlin"}))
    stage.node.dispatcher.stop_delivering()
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    messages = stored(b"", b"/s/berlin"), stored(b"", b"/s/paris")
    stage.cluster.accept(*messages, route=add_route(stage, "/s/<shop>"))
    stage.cluster.define(crm(None, routes=("/other",)))
    assert deliver(stage) == ["delivered", "filtered"]


@SINGLE_AND_BATCH
def test_route_with_two_former_filters_delivers_what_both_pass(batch):
    stage = Stage(crm({"query:kind": ["a", "b"]}, batch=batch))
    stage.node.dispatcher.stop_delivering()
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.cluster.accept(*(stored(b"{}", f"/?kind={x}".encode()) for x in "abcd"))
    stage.cluster.define(crm(None, routes=("/other",), batch=batch))
    stage.crm.add_former_filter(-1, FilterText.of(crm({"query:kind": ["b", "c"]})))
    assert deliver(stage) == ["dead", "delivered", "filtered", "filtered"]


def test_forgotten_filter_passes_nothing():
    stage = backlog_on_former_route(INVOICE)
    stage.crm.set_former_filter(-1, FORGOTTEN)
    assert deliver(stage) == ["dead"]
    assert not FORGOTTEN.passes_all_of(NO_FILTER)


def test_excluded_message_blocks_no_key():
    stage = backlog_on_former_route(CHARGE, INVOICE, order="all", on_dead="hold")
    assert deliver(stage) == ["filtered", "delivered"]


def test_former_filter_drops_nothing_that_passed_at_its_acceptance():
    stage = Stage(crm(None))
    stage.node.dispatcher.stop_delivering()
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.cluster.accept(CHARGE)
    stage.cluster.define(crm())
    stage.cluster.define(crm(None, routes=("/other",)))
    assert deliver(stage) == ["dead"]


def test_dead_letter_passes_the_former_filter_only_after_its_error_has_named_it():
    stage = Stage(crm())
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.cluster.accept(b"{")
    stage.node.pass_s(5)
    stage.cluster.define(crm(None, routes=("/other",)))
    for number, received in ((1, []), (2, [1])):
        stage.node.pass_s(5)
        stage.cluster.append(ReplayDeadLetters(1, (number,)))
        stage.node.pass_s(5)
        assert stage.positions() == received


def test_raising_the_format_protects_a_route_that_is_already_kept():
    cluster = start(BOTH + PUBLIC, first_format=REVISIONS_SINCE)
    roll_out(cluster, UNSUBSCRIBED + PUBLIC, "a")
    assert cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(FORMAT))
    assert former(roll_out(cluster.run(1), UNSUBSCRIBED, "a").ledger) == filter_of(BOTH + PUBLIC)


# --- Tables without `routes` ---

ALL_OLD, ALL_NEW = shop(["/a", "/b"], []), shop(["/a", "/c"], [])
WIDER = 'filter = { "query:kind" = ["public", "other"] }\n'


@pytest.mark.parametrize("old", [BOTH, ALL_OLD], ids=["listed", "all routes"])
@pytest.mark.parametrize(
    "steps",
    [
        [ALL_NEW],
        [ALL_NEW + PUBLIC, ALL_NEW],
        [ALL_NEW + WIDER, ALL_NEW],
        [ALL_NEW + WIDER, shop(["/a", "/c"], ["/c"])],
        [shop(["/a", "/c"], ["/c"]), ALL_NEW],
        [shop(["/a"], [])],
    ],
    ids=["one edit", "two edits", "widened twice", "then listed", "then omitted", "removed"],
)
def test_wider_filter_applies_only_to_the_routes_of_its_file(old, steps):
    cluster = start(old + PUBLIC)
    for text in steps:
        roll_out(cluster, text, "a")
    assert former(restored(cluster.ledger)) == filter_of(old + PUBLIC)
    assert not refused(cluster, "b")


@pytest.mark.parametrize(
    "confirm",
    [
        lambda cluster: roll_out(cluster, ALL_OLD + WIDER, "b"),
        lambda cluster: cluster.apply(ALL_OLD),
        lambda cluster: roll_out(cluster, ALL_OLD.rpartition("[[consumer]]")[0], "bc"),
    ],
    ids=["the table", "a command", "no table"],
)
def test_members_with_different_routes_get_the_wider_filter(confirm):
    cluster = roll_out(start(ALL_OLD + PUBLIC), ALL_NEW + WIDER, "a")
    assert former(confirm(cluster).ledger) == NO_FILTER


def test_command_that_sets_the_pace_keeps_the_former_filter():
    cluster = roll_out(start(ALL_OLD + PUBLIC), ALL_NEW, "a").apply(ALL_NEW + "concurrency = 2\n")
    assert former(cluster.ledger) == filter_of(BOTH + PUBLIC)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [('["a", "b"]', '"a"', "a"), ('"a"', '["a", "b"]', "a"), ('"a"', '"b"', "ab")],
    ids=["narrower", "wider", "neither"],
)
def test_route_that_is_taken_twice_keeps_the_narrower_filter(first, second, expected):
    """A table without routes subscribes to a route that its file lacks, and is then rolled back."""
    first, second = (f'filter."query:kind" = {x}\n' for x in (first, second))
    cluster = start(BOTH + first)
    for text in (shop(["/a"], ["/a"]) + first, shop(["/a"], []) + second, UNSUBSCRIBED + first):
        roll_out(cluster, text)
    kept = [filter_of(f'{BOTH}filter."query:kind" = "{x}"\n') for x in expected]
    assert all_former(restored(cluster.ledger)) == kept

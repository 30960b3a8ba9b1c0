"""A stored message does not pass a selection that is written for later producers or routes."""

from __future__ import annotations

import pytest

from crowd.config.credentials import credentials_of
from crowd.config.replays import build_replay_consumer
from crowd.config.stored_values import layouts_of
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import (
    FORMAT,
    NO_FILE_HASH,
    REVISIONS_SINCE,
    AddMember,
    ApplyConfig,
    EraseMessages,
    PauseOrResumeConsumer,
    ProposeDetailedRevision,
    RemoveConsumer,
    UpgradeLogFormat,
)
from crowd.model.message import PRODUCER_HEADER, Message, encode_message
from tests.unit.delivery.rig import OK, Cluster, stored
from tests.unit.delivery.test_filters import Stage
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_diverted_routes import replay_all
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_route_edits import keys, route

OLD, RENAMED, ROTATED = keys(hr=1, shop=2), keys(people=1, shop=2), keys(people=3, shop=2)
WIDE = '[[route]]\npath = "/<path:rest>"\n'
SPLIT = WIDE + '[[route]]\npath = "/hr"\n'
each_state = pytest.mark.parametrize("state", ["pending", "dead", "delivered"])
each_batch = pytest.mark.parametrize("batch", ["", 'batch.format = "ndjson"\n'])


def crm(options="", host="crm", name="crm"):
    head = f'[[consumer]]\nname = "{name}"\nurl = "http://{host}"\n'
    return f"\n{head}on_status.dead_letter = [422]\n{options}\n"


def without(producer, **fields):
    return crm(f'exclude.producer = "{producer}"', **fields)


def on_wide(host="crm", **fields):
    return crm('routes = ["/<path:rest>"]', host, **fields)


class Edited(Stage):
    """A cluster in which `crm` has two messages in `state`: one of hr, and one of shop."""

    def __init__(self, text, state, log_format=FORMAT, producers=("hr", "shop")):
        self.cluster, self.state = Cluster(), state
        self.ledger = self.cluster.ledger
        self.cluster.append(UpgradeLogFormat(log_format))
        self.load(text)
        self.response = ConsumerResponse(422) if state == "dead" else OK
        self.node = self.lead()
        if state == "pending":
            self.cluster.append(PauseOrResumeConsumer(1, "pause"))
        self._route = self.ledger.route_id(parse(text).routes[0].path)
        self.post(*producers)
        self.response = OK
        self.node.attempts.clear()

    def post(self, *names):
        for each in map(str.encode, names):
            message = stored(b'{"a": 1}', b"/" + each, ((PRODUCER_HEADER, each),))
            self.accept(message, route=self._route)

    def load(self, *texts, member="a"):
        for file in map(parse, texts):
            self.cluster.append(ProposeDetailedRevision(
                member, file.file_hash, file.routes, file.consumers, session=self.cluster.session,
                reloaded_after=self.ledger.revisions.last_number,
                credentials=credentials_of(file.policies), layouts=layouts_of(file),
                unstored=tuple((each.path, each.methods) for each in file.pass_through),
            ))  # fmt: skip
        return self

    def send(self):
        """Resume or replay the messages, and return the positions that arrive."""
        if self.state == "delivered":
            table = self.ledger.consumers[1].definition
            replay = build_replay_consumer(
                table, "again", (self.ledger.route_path(self._route),), "100/s", 1, 2
            )
            self.cluster.append(ApplyConfig("a", NO_FILE_HASH, (), (replay,)))
        self.cluster.append(PauseOrResumeConsumer(1, "resume"))
        replay_all(self)
        return self.received()

    def received(self):
        return sorted(self.positions() + self.positions("again"))

    def assert_hr_needs_force(self):
        assert self.send() == [2]
        assert "left out 1 restricted" in replay_all(self)
        assert (replay_all(self, force=True), self.received()) == ("", [1, 2])


@each_state
@each_batch
@pytest.mark.parametrize(
    "steps",
    [[RENAMED], [ROTATED], [keys(staff=1, shop=2), RENAMED], [keys(people=1, shop=2, hr=4)]],
    ids=["renamed", "with a new key", "twice", "name reused"],
)
def test_exclusion_of_a_later_name_keeps_a_stored_message(steps, batch, state):
    stage = Edited(OLD + crm(batch), state).load(*(each + crm(batch) for each in steps))
    stage.load(steps[-1] + without("peo*") + batch).assert_hr_needs_force()


@each_state
@pytest.mark.parametrize(
    "text",
    [
        RENAMED + without("other"),
        RENAMED + without("people") + 'exclude."json:/a" = 2',
        keys(shop=2) + without("people"),
        keys(hr=3, people=4, shop=2) + without("people"),
    ],
    ids=["another name", "another body", "revoked", "new key"],
)
def test_other_edits_of_the_producers_keep_nothing(text, state):
    assert Edited(OLD + crm(), state).load(text).send() == [1, 2]


@pytest.mark.parametrize(("other", "expected"), [(RENAMED, [2]), (keys(people=3, shop=2), [1, 2])])
def test_exclusion_of_the_name_that_another_member_uses_keeps_a_message(other, expected):
    table = without("hr")
    stage = Edited(OLD + table, "pending", producers=())
    stage.cluster.append(AddMember("b", "b:1", after=2))
    stage.load(OLD + table, member="b").load(other + table, member="b").post("people", "shop")
    assert stage.send() == expected


def test_replay_omits_a_message_whose_exclusion_was_renamed():
    stage = Edited(OLD + without("hr"), "delivered").load(RENAMED + without("people"))
    assert (stage.send(), len(stage.ledger.dead_letters)) == ([2], 0)


def test_replay_sends_a_message_whose_exclusion_was_lifted():
    assert Edited(OLD + without("hr"), "delivered").load(RENAMED + crm()).send() == [1, 2]


def test_exclusion_outlives_its_producer_in_a_replay():
    Edited(OLD + without("hr"), "delivered").load(keys(shop=2) + crm()).assert_hr_needs_force()


@each_state
@pytest.mark.parametrize("table", [without("hr"), crm('filter.producer = "shop"')])
@pytest.mark.parametrize("routes", [OLD, keys(shop=2)], ids=["excluded first", "revoked first"])
def test_exclusion_outlives_its_producer_for_earlier_messages(routes, table, state):
    Edited(OLD + crm(), state).load(routes + table, keys(shop=2) + crm()).assert_hr_needs_force()


def test_removed_producer_keeps_no_filter_of_the_body():
    stage = Edited(OLD + crm('filter."json:/a" = 2'), "delivered")
    assert stage.load(keys(shop=2) + crm()).send() == [1, 2]


def test_name_of_an_unlogged_file_passes_no_exclusion():
    Edited(RENAMED + without("people"), "pending").assert_hr_needs_force()


@each_state
@pytest.mark.parametrize(
    "text",
    [
        SPLIT + 'store = false\nupstream = "http://api"' + crm(host="vendor"),
        SPLIT.replace("<path:rest>", "shop") + crm('routes = ["/shop"]', "vendor"),
    ],
    ids=["not stored", "wide route replaced"],
)
def test_other_ways_to_split_a_route(text, state):
    stage = Edited(WIDE + on_wide(), state).load(text.replace("vendor", "crm"), text)
    assert restored(stage.ledger).unstored_routes.added_through(
        99
    ) == stage.ledger.unstored_routes.added_through(99)
    stage.assert_hr_needs_force()


@pytest.mark.parametrize(
    ("old", "new", "vendor"),
    [(OLD, RENAMED, without("people", name="v")), (WIDE, SPLIT, on_wide(name="v"))],
    ids=["producer", "route"],
)
def test_new_consumer_of_earlier_messages(old, new, vendor):
    stage = Edited(old + crm(), "delivered").load(new + crm() + vendor + 'from = "earliest"')
    stage.node.pass_s(5)
    assert (stage.positions("v"), len(stage.ledger.dead_letters)) == ([2], 1)


@each_state
@each_batch
def test_requests_of_a_more_specific_route_follow_no_later_destination(batch, state):
    stage = Edited(WIDE + on_wide() + batch, state)
    stage.load(SPLIT + on_wide() + batch, SPLIT + on_wide("vendor") + batch)
    assert restored(stage.ledger).consumers[1].destination == stage.ledger.consumers[1].destination
    stage.assert_hr_needs_force()


@each_state
@pytest.mark.parametrize(
    ("old", "taking", "path"),
    [
        (["/<path:rest>", "/hr"], "/hr/", "hr/"),
        (["/<path:rest>", "/hr"], "/hr/<path:rest>", "hr/"),
        (["/<path:rest>", "/<x>r"], "/h<x>", "hr"),
        (["/<path:rest>", "/hr"], "/<any(HR):x>", "HR"),
        (["/<x>"], "/<y>/", "hr/"),
    ],
    ids=["slash", "bare prefix", "equal rank", "letter case", "no more specific"],
)
def test_route_that_takes_a_request_need_not_be_the_most_specific(old, taking, path, state):
    before, after = ("".join(map(route, each)) for each in (old, [*old, taking]))
    stage = Edited(before + crm(f"routes = {old}"), state, producers=(path, "shop"))
    stage.load(after + crm(f"routes = {old}"), after + crm(f"routes = {old}", "vendor"))
    stage.assert_hr_needs_force()


@each_state
@pytest.mark.parametrize(
    "edits",
    [
        [SPLIT + on_wide()],
        [WIDE + on_wide("vendor"), SPLIT + on_wide("vendor")],
        [SPLIT + crm(host="vendor")],
        [SPLIT + on_wide(), WIDE + on_wide("vendor")],
        [SPLIT + 'methods = ["PUT"]' + on_wide("vendor")],
        [SPLIT + on_wide("vendor"), WIDE + on_wide("vendor")],
    ],
    ids=["same destination", "moved first", "subscribed", "rolled back", "other method", "removed"],
)
def test_other_edits_of_the_routes_keep_nothing(edits, state):
    assert Edited(WIDE + on_wide(), state).load(*edits).send() == [1, 2]


@pytest.mark.parametrize("log_format", [REVISIONS_SINCE, FORMAT])
def test_names_from_before_the_record_are_not_unknown(log_format):
    stage = Edited(OLD + without("test"), "pending", REVISIONS_SINCE)
    stage.cluster.append(UpgradeLogFormat(log_format))
    assert stage.load(keys(shop=2) + without("test")).send() == [1, 2]


@each_state
def test_rename_on_one_of_two_routes(state):
    second = OLD.replace('"/k"', '"/second"')
    stage = Edited(OLD + second + crm(), state)
    stage.load(RENAMED + second + without("people")).assert_hr_needs_force()


def test_consumer_that_gains_the_wide_route():
    other = '[[route]]\npath = "/o"\n' + crm('routes = ["/o"]')
    Edited(WIDE + other, "delivered").load(SPLIT + other, SPLIT + on_wide()).assert_hr_needs_force()


@pytest.mark.parametrize(("is_queued", "received"), [(False, [1, 2]), (True, [2])])
def test_force_confirms_the_destination_of_its_time(is_queued, received):
    stage = Edited(WIDE + on_wide(), "pending").load(SPLIT + on_wide("vendor"))
    assert stage.send() == [2]
    stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    replay_all(stage, force=is_queued)
    replay_all(stage.load(SPLIT + on_wide("third")), force=not is_queued)
    assert stage.send() == received


def test_new_consumer_records_an_erased_message_as_dropped():
    stage = Edited(OLD + crm(), "delivered")
    stage.cluster.append(EraseMessages((1,)))
    dropped = restored(stage.load(OLD + crm() + crm('from = "earliest"', name="v")).ledger).dropped
    assert [dropped.has(*each) for each in ((2, 1), (2, 2), (1, 1))] == [True, False, False]


@each_state
def test_destination_that_changes_with_a_revocation_gets_nothing_of_that_producer(state):
    Edited(OLD + crm(), state).load(keys(shop=2) + crm(host="vendor")).assert_hr_needs_force()


def test_opening_a_route_revokes_no_producer():
    opened = '[[route]]\npath = "/k"\n' + crm(host="vendor")
    assert Edited(OLD + crm(), "pending").load(opened).send() == [1, 2]


CHECKED, VERSIONED = WIDE + "content.json = true\n", '[[route]]\npath = "/v2"\n'
READS_A, READS_B = (crm(f'transform.id = "json:/a"\ntransform.x = "json:/{each}"') for each in "ab")


@pytest.mark.parametrize(
    ("route", "table"),
    [(CHECKED, crm(host="vendor")), (CHECKED, READS_B), (VERSIONED, READS_B)],
    ids=["destination", "schema", "new version"],
)
def test_dead_letter_does_not_follow_a_table_for_later_checks(route, table):
    stage = Edited(WIDE + crm(), "dead").load(route + crm(), route + table)
    assert stage.send() == []
    assert (replay_all(stage, force=True), stage.received()) == ("", [1, 2])


@pytest.mark.parametrize(
    "steps",
    [
        [WIDE + READS_B],
        [WIDE + crm(host="vendor"), CHECKED + crm(host="vendor")],
        [VERSIONED + crm(), VERSIONED + READS_A],
        [VERSIONED + crm(host="vendor")],
    ],
    ids=["only the table", "table first", "same fields", "rename"],
)
def test_dead_letter_follows_a_table_that_is_written_for_it(steps):
    assert Edited(WIDE + crm(), "dead").load(*steps).send() == [1, 2]


def test_dead_letter_of_a_revoked_producer_does_not_follow_a_later_destination():
    steps = (keys(shop=2) + crm(host=each) for each in ("crm", "vendor"))
    Edited(OLD + crm(), "dead").load(*steps).assert_hr_needs_force()


@pytest.mark.parametrize("host", ["crm", "vendor"])
def test_more_routes_neither_restrict_nor_release_a_revoked_producers_dead_letter(host):
    listed = 'routes = ["/k"]'
    steps = crm(listed), crm(listed, host), crm("", host)
    stage = Edited(OLD + crm(listed), "dead").load(*(keys(shop=2) + each for each in steps))
    assert stage.send() == ([1, 2] if host == "crm" else [2])


def _sent_after_rollout(earlier=("hr", "shop"), own_route="", routes_of_b=SPLIT):
    """Return the counts of a new consumer's deliveries and dead letters, for two requests on the wide route."""
    tables = on_wide() + on_wide("v", name="v")
    stage = Edited(WIDE + on_wide(), "delivered", producers=earlier)
    stage.cluster.append(AddMember("b", "b:1", after=2))
    stage.load(WIDE + on_wide(), member="b").load(SPLIT + own_route + tables)
    stage.cluster.append(PauseOrResumeConsumer(2, "pause"))
    stage.post("hr", "shop")
    stage.load(routes_of_b + tables, member="b").cluster.append(PauseOrResumeConsumer(2, "resume"))
    stage.node.pass_s(5)
    assert stage.positions("v")[-1] == stage.ledger.last_position
    return len(stage.positions("v")), len(stage.ledger.dead_letters)


@pytest.mark.parametrize("earlier", [("hr", "shop"), ()], ids=["used", "empty"])
@pytest.mark.parametrize("own_route", ["", '[[route]]\npath = "/own"\n'], ids=["same", "different"])
def test_member_without_the_specific_route_does_not_feed_a_new_consumer(earlier, own_route):
    assert _sent_after_rollout(earlier, own_route) == (1, 1)


def test_member_with_the_table_and_only_the_wide_route_feeds_it():
    assert _sent_after_rollout(routes_of_b=WIDE) == (2, 0)


def test_consumer_of_the_first_file_is_guarded_too():
    stage = Edited(SPLIT + on_wide(), "pending", producers=())
    stage.cluster.append(AddMember("b", "b:1", after=2))
    stage.load(WIDE, member="b").post("hr", "shop")
    stage.assert_hr_needs_force()


@pytest.mark.parametrize("unstored", ["", 'store = false\nupstream = "http://api"\n'])
def test_consumer_that_gains_the_wide_route_gets_no_specific_request(unstored):
    own = '[[route]]\npath = "/own"\n'
    old = WIDE + own + crm('routes = ["/own"]')
    stage = Edited(old, "pending", producers=())
    stage.cluster.append(AddMember("b", "b:1", after=2))
    new = SPLIT + unstored + own + crm('routes = ["/own", "/<path:rest>"]')
    stage.load(old, member="b").load(new).post("hr", "shop")
    stage.assert_hr_needs_force()


SHOP_ONLY, BACKFILL = keys(shop=2), 'from = "earliest"\n'
REMOVE_CRM = RemoveConsumer(1, "drop")


def _backfill(first, steps, options=""):
    """Return the positions that a new consumer gets, and the number of dead letters."""
    stage = Edited(OLD + first, "delivered")
    for step in steps:
        stage.load(step) if isinstance(step, str) else stage.cluster.append(step)
    stage.load(SHOP_ONLY + crm(BACKFILL + options, name="new")).node.pass_s(5)
    assert restored(stage.ledger).producer_names.former == stage.ledger.producer_names.former
    return stage.positions("new"), len(stage.ledger.dead_letters)


@pytest.mark.parametrize(
    "steps",
    [
        [],
        [SHOP_ONLY + without("hr")],
        [SHOP_ONLY + crm()],
        [SHOP_ONLY + crm(), REMOVE_CRM],
        [SHOP_ONLY + without("hr"), REMOVE_CRM],
    ],
    ids=["one edit", "renamed", "lifted, renamed", "lifted, recreated", "recreated"],
)
def test_new_consumer_inherits_the_exclusion_of_a_removed_producer(steps):
    assert _backfill(without("hr"), steps) == ([2], 1)


def test_new_consumer_gets_a_removed_producer_that_its_filter_names():
    both = 'filter.producer = ["hr", "shop"]'
    assert _backfill(without("hr"), [SHOP_ONLY + crm()], both) == ([1, 2], 0)


@pytest.mark.parametrize("first", [crm(), without("shop"), crm('filter.producer = "shop"')])
@pytest.mark.parametrize("steps", [[], [REMOVE_CRM]], ids=["kept", "removed"])
def test_new_consumer_gets_a_removed_producer_that_no_table_excluded(first, steps):
    assert _backfill(first, [SHOP_ONLY + first, *steps]) == ([1, 2], 0)


def test_existing_consumer_inherits_no_exclusion():
    audit = crm(name="audit", host="audit")
    stage = Edited(OLD + audit + without("hr"), "pending")
    stage.load(SHOP_ONLY + audit + crm() + crm(name="new"))
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(5)
    assert stage.positions("audit") == [1, 2]


@pytest.mark.parametrize("key", [1, 3], ids=["same key", "another key"])
def test_exclusion_is_inherited_after_its_name_returns(key):
    again = keys(shop=2, hr=key) + crm()
    stage = Edited(OLD + without("hr"), "delivered").load(SHOP_ONLY + crm(), again)
    headers, later_us = ((PRODUCER_HEADER, b"hr"),), stage.ledger.log_time_us + 1
    stage.accept(encode_message(Message(b"POST", b"/k", headers, b"{}", later_us, b"::1", b"http")))
    stage.load(again + crm(BACKFILL, name="new")).node.pass_s(5)
    assert stage.positions("new") == [2, 3]


WILDCARD = 'filter.producer = "*"\n'


@pytest.mark.parametrize("first", ["", WILDCARD])
def test_wildcard_does_not_end_a_kept_exclusion(first):
    stage = Edited(OLD + crm(first + 'exclude.producer = "hr"'), "delivered")
    stage.load(SHOP_ONLY + crm(WILDCARD)).assert_hr_needs_force()


def test_edit_for_another_producer_keeps_no_exclusion():
    def tables(value):
        return crm(
            f'filter = [{{ producer = "h*", "json:/a" = 1 }}, {{ producer = "shop", "json:/a" = {value} }}]'
        )

    stage = Edited(OLD + tables("1"), "pending")
    assert stage.load(SHOP_ONLY + tables("1"), SHOP_ONLY + tables("[1, 2]")).send() == [1, 2]

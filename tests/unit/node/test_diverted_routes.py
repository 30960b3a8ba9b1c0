"""A route's last messages do not follow its consumer to a destination that was not meant for them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.admin.ops.dead_letter_jobs import DeadLetterJob
from crowd.config.replays import build_replay_consumer
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import (
    FORMAT,
    REVISIONS_SINCE,
    PauseOrResumeConsumer,
    RemoveConsumer,
    ReplayDeadLetters,
    UpgradeLogFormat,
)
from crowd.node.config_edits import consumers_in_force
from crowd.node.route_warnings import kept_subscription_warnings
from tests.unit.delivery.test_filters import (
    CHARGE,
    INVOICE,
    SINGLE_AND_BATCH,
    Stage,
    add_route,
    crm,
)
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import ID, moved, objection
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RENAMED,
    RESTART,
    UNSUBSCRIBED,
    replace_disk,
    roll_out,
    shop,
    start,
)


def diverted(cluster):
    ledger = restored(cluster.ledger)
    mask = ledger.consumers[ledger.consumer_id("shop")].diverted_routes
    return [path for path, route in ledger.routes.items() if mask >> route.id & 1]


@pytest.mark.parametrize("load", [RELOAD, RESTART])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (UNSUBSCRIBED, moved(BOTH)),
        (UNSUBSCRIBED, moved(BOTH) + ID),
        (shop(["/a"], ["/a"]), moved(BOTH)),
        (shop(["/a"], []), moved(shop(["/a", "/b"], []))),
    ],
    ids=["taken", "with a transform", "removed", "all routes"],
)
def test_rollback_applies_and_the_last_member_refuses_the_route(old, new, load):
    cluster = roll_out(start(old), new)
    assert not objection(cluster, old)
    roll_out(cluster, old, "ab", load)
    assert consumers_in_force(cluster.ledger)["shop"] == parse(old).consumers[-1]
    assert any(
        "dead letters" in x.one_line_text for x in kept_subscription_warnings(cluster.ledger)
    )
    assert refused(cluster, "c") == diverted(cluster) == ["/b"]
    assert not [*kept_subscription_warnings(roll_out(cluster, old, "c", load).ledger)]
    roll_out(cluster, new)
    assert refused(cluster, "c") == diverted(cluster) == []


def test_renamed_route_follows_a_rollback():
    cluster = roll_out(roll_out(start(BOTH), moved(RENAMED)), BOTH, "a")
    assert refused(cluster, "c") == diverted(cluster) == []


def test_route_of_another_member_follows_a_table_without_routes():
    cluster = roll_out(start(shop(["/a"], [])), shop(["/a", "/b"], []), "c")
    assert diverted(roll_out(cluster, moved(shop(["/a"], [])), "a")) == []


def test_command_diverts_only_the_routes_that_it_takes():
    cluster, table = start(BOTH), parse(moved(UNSUBSCRIBED)).consumers[-1]
    assert cluster.ledger.effects_of_command(table).diverted_routes == ("/b",)
    assert diverted(cluster.apply(moved(UNSUBSCRIBED))) == ["/b"]
    assert refused(cluster, "c") == []
    assert diverted(roll_out(start(BOTH), UNSUBSCRIBED, "a").apply(moved(UNSUBSCRIBED))) == []


def test_format_5_rolls_back_in_two_steps():
    cluster = roll_out(start(UNSUBSCRIBED, first_format=REVISIONS_SINCE), moved(BOTH))
    assert "its destination" in objection(cluster, UNSUBSCRIBED)
    assert not objection(roll_out(cluster, BOTH, "a"), UNSUBSCRIBED)
    assert diverted(cluster.apply(moved(UNSUBSCRIBED))) == []


@SINGLE_AND_BATCH
@pytest.mark.parametrize(("selection", "second"), [((), "filtered"), ((None,), "dead")])
def test_queued_message_becomes_a_dead_letter_that_a_replay_delivers(batch, selection, second):
    stage = Stage(crm(*selection, batch=batch, routes=("/leads", "/other")))
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    stage.cluster.accept(INVOICE, CHARGE, route=add_route(stage, "/leads"))
    stage.node.pass_s(5)
    stage.cluster.define(replace(stage.crm.definition, routes=("/other",), url="http://vendor"))
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(5)
    assert (stage.outcomes(), stage.positions()) == (["dead", second], [])
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(5)
    assert stage.positions() == [1]


def with_paused_replay(table, *earlier):
    stage = Stage(table)
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.accept(INVOICE, CHARGE, route=add_route(stage, "/leads"))
    for each in earlier:
        stage.cluster.define(each)
    stage.cluster.define(
        build_replay_consumer(stage.crm.definition, "again", ("/leads",), "100/s", 1, 2)
    )
    stage.cluster.append(PauseOrResumeConsumer(2, "pause"))
    return stage


def replayed_after(stage, *tables):
    for each in tables:
        stage.cluster.define(each)
    assert (
        restored(stage.ledger).consumers[2].has_restricted_routes
        == stage.ledger.consumers[2].has_restricted_routes
    )
    stage.cluster.append(PauseOrResumeConsumer(2, "resume"))
    stage.node.pass_s(5)
    return stage.positions("again")


@SINGLE_AND_BATCH
@pytest.mark.parametrize(("is_undone", "replayed", "dead"), [(False, [], 2), (True, [1, 2], 0)])
def test_running_replay_does_not_follow_to_the_new_destination(batch, is_undone, replayed, dead):
    old = crm(None, batch=batch, routes=("/leads", "/other"))
    stage, new = with_paused_replay(old), replace(old, routes=("/other",), url="http://vendor")
    assert replayed_after(stage, new, old if is_undone else new) == replayed
    assert stage.ledger.dead_letters.last == dead


@pytest.mark.parametrize(("host", "replayed"), [("a", [1, 2]), ("b", [])])
def test_later_replay_confirms_only_the_destination_of_its_time(host, replayed):
    old = crm(None, routes=("/leads", "/other"))
    new = replace(old, routes=("/other",), url="http://a")
    stage = with_paused_replay(old, new)
    assert replayed_after(stage, replace(new, url=f"http://{host}", concurrency=40)) == replayed


@SINGLE_AND_BATCH
@pytest.mark.parametrize(("routes", "replayed"), [(("/other",), [1]), (("/leads",), [1, 2])])
def test_running_replay_keeps_the_filter_of_a_taken_route(batch, routes, replayed):
    stage = with_paused_replay(crm(batch=batch, routes=("/leads", "/other")))
    assert replayed_after(stage, crm(None, batch=batch, routes=routes)) == replayed


def test_queued_replay_confirms_no_later_destination():
    stage = Stage(crm(routes=("/leads", "/other")))
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    stage.cluster.accept(INVOICE, route=add_route(stage, "/leads"))
    for number, host, received in ((1, "a", []), (2, "b", []), (3, "b", [1])):
        stage.cluster.define(
            replace(stage.crm.definition, routes=("/other",), url=f"http://{host}")
        )
        assert restored(stage.ledger).consumers[1].diverted_after_letter == min(number - 1, 1)
        stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
        stage.node.pass_s(5)
        assert stage.positions() == received
        stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
        stage.cluster.append(ReplayDeadLetters(1, (number,)))


@pytest.mark.parametrize(("old", "routes"), [(BOTH, ["/a"]), (shop(["/a", "/b"], []), [])])
def test_outdated_file_brings_no_removed_route_to_a_new_destination(old, routes):
    new = shop(["/a"], routes)
    cluster = roll_out(roll_out(start(old), new), moved(new))
    assert refused(roll_out(cluster, old, "c", RESTART).run(5), "c") == ["/b"]
    assert refused(replace_disk(cluster, "c", old).run(5), "c") == ["/a", "/b"]  # its URL binds too
    assert refused(roll_out(cluster, old, "ab", RESTART), "c") == []


def test_new_route_reaches_the_destination_that_a_command_set():
    cluster = start(shop(["/a"], [])).apply(moved(shop(["/a"], [])))
    assert diverted(roll_out(cluster, shop(["/a", "/b"], []))) == []


def with_dead_letters(table, name="crm"):
    """Return a stage on which `name` has a dead letter of /leads, and then one of /other."""
    stage = Stage(table)
    stage.cluster.append(UpgradeLogFormat(FORMAT))
    stage.response = ConsumerResponse(422 if name == "crm" else 200)
    for path in table.routes:
        stage.accept(INVOICE, route=add_route(stage, path))
    if name != "crm":
        stage.response = ConsumerResponse(422)
        stage.cluster.define(build_replay_consumer(table, name, table.routes, "100/s", 1, 2))
        stage.node.pass_s(5)
    assert len(stage.ledger.dead_letters) == 2
    stage.response = ConsumerResponse(200)
    stage.node.attempts.clear()
    return stage


def replay_all(stage, *, force=False):
    job = DeadLetterJob(
        "replay", stage.ledger, [*stage.ledger.dead_letters], bool, None, force=force
    )
    job.queue_next_batch()
    for command in job.unproposed:
        stage.cluster.append(command)
    stage.node.pass_s(5)
    return "".join(job.omissions())


def crm_on(*routes, url="http://crm", options=""):
    table = f'[[consumer]]\nname = "crm"\nurl = "{url}"\nroutes = {[*routes]}\non_status.dead_letter = [422]\n'
    return parse(shop(routes, []) + table + options).consumers[-1]


@pytest.mark.parametrize("name", ["crm", "again"])
@pytest.mark.parametrize(
    "old",
    [
        {"url": "http://old"},
        {"options": ID.replace("/id", "/key")},
        {"options": 'forward_headers = ["X-A"]'},
    ],
    ids=str,
)
def test_only_a_forced_replay_sends_an_old_dead_letter_of_a_taken_route(name, old):
    stage = with_dead_letters(crm_on("/leads", "/other", **old), name)
    stage.cluster.define(crm_on("/other", **old))
    assert restored(stage.ledger).consumers[1].taken_routes == 1 << stage.ledger.route_id("/leads")
    stage.cluster.define(crm_on("/other"))
    replay_all(stage)
    assert "left out 1 restricted dead letter" in replay_all(stage)
    assert stage.positions(name) == [2]
    assert (replay_all(stage, force=True), stage.positions(name)) == ("", [2, 1])


@pytest.mark.parametrize(
    "edits",
    [
        [crm_on("/other"), crm_on("/other", options="concurrency = 3")],
        [crm_on("/other", "/new"), crm_on("/other", "/new", url="http://new")],
        [crm_on("/other"), crm_on("/leads", "/other", url="http://new")],
    ],
    ids=["same destination", "renamed", "subscribed again"],
)
def test_other_old_dead_letters_need_one_replay(edits):
    stage = with_dead_letters(crm_on("/leads", "/other"))
    for each in edits:
        stage.cluster.define(each)
    assert (replay_all(stage), sorted(stage.positions())) == ("", [1, 2])


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize(("paths", "is_taken"), [(["/a"], True), (["/a", "/c"], False)])
def test_removed_route_is_taken_unless_it_may_be_renamed(paths, is_taken, is_listed):
    old, new = (shop(each, each if is_listed else []) for each in (["/a", "/b"], paths))
    ledger = roll_out(start(old), new).ledger
    assert ledger.consumers[ledger.consumer_id("shop")].taken_routes == is_taken << ledger.route_id(
        "/b"
    )


def test_dead_letter_of_a_removed_route_does_not_follow_a_table_without_routes():
    stage = with_dead_letters(crm_on("/leads", "/other"))
    everything = replace(stage.crm.definition, routes=())
    stage.cluster.define(everything)
    stage.crm.taken_routes = 1 << stage.ledger.route_id("/leads")  # as the files above do
    stage.cluster.define(replace(everything, url="http://vendor"))
    replay_all(stage)
    assert stage.positions() == [2]


@pytest.mark.parametrize(
    ("owner", "is_removed", "is_queued"),
    [("crm.replay-1", False, False), ("crm.replay-1", True, False), ("unrelated", True, True)],
)
def test_dead_letter_of_another_queue_does_not_follow_its_recipient(owner, is_removed, is_queued):
    stage = with_dead_letters(crm_on("/leads", "/other"), owner)
    stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    if is_removed:
        stage.cluster.append(RemoveConsumer(stage.ledger.consumer_id(owner), "drop"))
    if is_queued:
        stage.cluster.append(ReplayDeadLetters(1, (1, 2)))
    stage.cluster.define(crm_on("/other"))
    stage.cluster.define(crm_on("/other", url="http://vendor"))
    stage.cluster.append(ReplayDeadLetters(1, (1, 2)))
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(5)
    assert (stage.positions(), [x.position for x in stage.ledger.dead_letters.values()]) == (
        [2],
        [1],
    )

"""A consumer with a new name starts only when the old one allows it. Files are tested in `tests.unit.node`."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from twisted.logger import capturedLogs, formatEvent

from crowd.config.loader import from_text
from crowd.config.replays import build_replay_consumer
from crowd.delivery.backlog_loader import TAKEOVER_DELAY_S
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import PauseOrResumeConsumer, PurgeDeadLetters, RemoveConsumer
from crowd.model.message import make_waiting_client_header
from tests.unit.delivery.front import Front, response
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer

ORDERED = 'order = "all"'
SETTLE_S = 3 * TAKEOVER_DELAY_S


def table(name, *lines, url='"http://crm"'):
    text = "\n".join(("[[consumer]]", f'name = "{name}"', f"url = {url}", *lines))
    return from_text(text, "file").consumers[0]


def leading(cluster, respond=None):
    node = Node(cluster, respond=respond)
    node.dispatcher.start_delivering()
    node.pass_s(SETTLE_S)
    return node


def renamed(node, new):
    """Accept one message just before the rename, and one after it."""
    node.cluster.accept(b"1")
    node.cluster.define(new)
    node.cluster.accept(b"2")
    node.pass_s(SETTLE_S)
    return node


def pause(node):
    node.cluster.append(PauseOrResumeConsumer(1, "pause"))
    return node


def held(node):
    return node.dispatcher.progress_of_consumers()[-1].held


@pytest.mark.parametrize("more", ["", "batch.format = 'ndjson'"])
def test_ordered_consumer_waits_for_the_earlier_messages(more):
    node = leading(Cluster(table("old", ORDERED)))
    with capturedLogs() as events:
        renamed(node, table("new", ORDERED, more))
    assert (node.bodies("old"), node.bodies("new")) == ([b"1"], [])
    assert "old, which has the same address and must first deliver" in held(node)
    assert sum("waiting to replace old" in formatEvent(each) for each in events) == 1
    node.end()
    node.pass_s(SETTLE_S)  # the old one's copy of 2 is still in flight
    assert (node.bodies("new"), held(node)) == ([b"2"], "")


def test_ordered_consumer_waits_for_the_old_ones_replay():
    old = table("old", ORDERED)
    node = leading(Cluster(old), lambda *_: OK)
    node.cluster.accept(b"0")
    node.pass_s(1)
    node.cluster.define(build_replay_consumer(old, "old.replay-1", (), "5/s", 1, 1))
    node.cluster.append(PauseOrResumeConsumer(2, "pause"))
    node.cluster.define(table("new", ORDERED))
    node.cluster.accept(b"1")
    node.pass_s(SETTLE_S)
    assert (node.bodies("new"), "old.replay-1" in held(node)) == ([], True)
    node.cluster.append(PauseOrResumeConsumer(2, "resume"))
    node.pass_s(SETTLE_S)
    assert node.bodies("new") == [b"1"]


def test_next_leader_waits_too():
    node = renamed(leading(Cluster(table("old", ORDERED))), table("new", ORDERED))
    node.dispatcher.stop_delivering()
    assert leading(node.cluster, lambda *_: DOWN).bodies("new") == []


@pytest.mark.parametrize("order", ["", ORDERED])
@pytest.mark.parametrize("remedy", [PauseOrResumeConsumer(1, "resume"), RemoveConsumer(1, "drop")])
def test_rename_does_not_end_a_pause(order, remedy):
    node = pause(leading(Cluster(table("old", order)), lambda *_: OK))
    renamed(node, table("new", order))
    assert (node.attempts, "resume old, or remove" in held(node)) == ([], True)
    node.cluster.append(remedy)
    node.pass_s(SETTLE_S)
    assert node.bodies("new") == [b"2"]


def test_pausing_the_old_name_later_does_not_stop_the_new_one():
    node = pause(renamed(leading(Cluster(table("old")), lambda *_: OK), table("new")))
    node.dispatcher.stop_delivering()
    node.cluster.accept(b"3")
    assert leading(node.cluster).bodies("new") == [b"3"]


@pytest.mark.parametrize(("action", "sent"), [("block", []), ("continue", [b"2"])])
def test_dead_letter_that_blocks_a_key_delays_the_start(action, sent):
    lines = ORDERED, f'on_dead_letter = "{action}"', "on_status.dead_letter = [422]"
    node = leading(
        Cluster(table("old", *lines)),
        lambda _, message, __: ConsumerResponse(422) if message.body == b"1" else OK,
    )
    assert renamed(node, table("new", *lines)).bodies("new") == sent
    node.cluster.append(PurgeDeadLetters("operator", (1,)))
    node.pass_s(SETTLE_S)
    assert node.bodies("new") == [b"2"]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (table("old"), table("new", ORDERED)),
        (table("old", ORDERED), table("new")),
        (table("old", ORDERED), table("new", ORDERED, url='"http://elsewhere"')),
        (table("old", ORDERED), table("new", ORDERED, 'exclude."header:X-Test" = "1"')),
    ],
    ids=["was unordered", "is unordered", "other destination", "other filter"],
)
def test_other_consumers_start_at_once(old, new):
    assert renamed(leading(Cluster(old)), new).bodies("new") == [b"2"]


def test_order_of_the_urls_does_not_matter():
    old = table("old", ORDERED, url='["http://a", "http://b"]')
    new = table("new", ORDERED, url='["http://b/", "http://a/"]')
    assert renamed(leading(Cluster(old)), new).bodies("new") == []


def test_waiting_client_is_acknowledged_while_the_start_is_delayed():
    front = Front(lambda _: response(201))
    front.cluster.append(PauseOrResumeConsumer(1, "pause"))
    front.cluster.define(replace(consumer("api2"), from_="now"))
    front.pass_s(0.1)
    front.store(b"order", front.marks[0], make_waiting_client_header(2))
    assert front.node.dispatcher.awaited.should_ack_early(2, 1)

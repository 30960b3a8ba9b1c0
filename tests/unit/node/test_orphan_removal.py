"""A removal under traffic leaves out only messages that no file promised, and that another consumer gets."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.model.command import (
    PRODUCER_NAMES_SINCE,
    CreateDeadLetters,
    MarkMessagesDelivered,
    PauseOrResumeConsumer,
    SkipMessages,
)
from crowd.model.errors import BacklogNotEmptyError
from crowd.node.config_warnings import ConfigMonitor
from tests.unit.ledger.history import dead_letter_payload
from tests.unit.node.test_revisions import roll_out, start, submit

ROUTES = '[[route]]\npath = "/a"\n[[route]]\npath = "/b"\n'
FILTER = 'exclude."header:X-Test" = "1"'
OLD_ID, OTHER_ID = 1, 2


def table(name, more="", url=None):
    return f'[[consumer]]\nname = "{name}"\nurl = "{url or f"http://{name}"}"\n{more}\n'


OLD, OTHER = table("old"), table("other")


class Site:
    """Three members, and the admin operations of one of them."""

    def __init__(self, directory, tables=OLD + OTHER, *, on_leader=True, **more):
        self._head = f'directory = "{directory}"\n{ROUTES}'
        self.cluster = cluster = start(self._head + tables, **more)
        self.node = next(x for x in cluster.names if (x == cluster.leader) == on_leader)
        self.peer = next(x for x in cluster.names if x not in {self.node, cluster.leader})
        engine = cluster.engines[self.node]
        monitor = ConfigMonitor(engine, cluster.proposers[self.node])
        monitor.start()
        monitor.warnings()  # it started too late to see the first file being applied
        commands = OperatorCommandProposer(engine, engine.clock.seconds, random.Random(1))
        self.admin = ConsumerAdmin(
            commands, self.node, list, list, safe_to_drop=monitor.safe_to_drop
        )

    def load(self, tables, names="abc"):
        roll_out(self.cluster, self._head + tables, names)
        return self

    def start_reload(self, name, tables):
        self.cluster.reload(name, self._head + tables)

    def accept(self):
        submit(self.cluster, self.node, "/a")
        self.cluster.run(1.5)
        return self

    def run(self, command):
        self.cluster._command(command)
        return self

    def remove(self, name="old"):
        """Return whether the consumer is gone, which must be what the node has reported."""
        (listed,) = (x for x in self.admin.describe_consumers() if x["name"] == name)
        assert listed["backlog"]
        if listed["safe_to_drop"]:
            self.admin.remove_if_safe_to_drop(name)
        else:
            with pytest.raises(BacklogNotEmptyError):
                self.admin.remove_if_safe_to_drop(name)
        is_removed = self.cluster.run(2).ledger.consumer_id(name) is None
        assert is_removed == listed["safe_to_drop"]
        return is_removed


@pytest.mark.parametrize("on_leader", [True, False])
def test_backlog_from_after_the_last_table_is_left_out_and_counted(tmp_path, on_leader):
    site = Site(tmp_path, on_leader=on_leader).load(OTHER).accept().accept()
    assert site.remove()
    assert [(x["consumer"], x["dropped"]) for x in site.admin.describe_removals()] == [("old", 2)]


def test_message_accepted_while_any_file_had_the_table_is_delivered_first(tmp_path):
    site = Site(tmp_path).load(OTHER, "ab").accept()
    assert not site.remove()
    assert not site.load(OTHER, "c").accept().remove()
    assert site.run(MarkMessagesDelivered(OLD_ID, ((1, 1),))).remove()


@pytest.mark.parametrize(
    ("others", "is_safe"),
    [
        (table("other", 'routes = ["/a"]'), False),
        (table("other", 'routes = ["/a"]') + table("third", 'routes = ["/b"]'), True),
        (table("other", FILTER), False),
        (table("other", 'when_full = "skip"'), False),
        (table("other", url="void:"), False),
    ],
    ids=["route without consumer", "split routes", "filter", "skips when full", "void"],
)
def test_another_consumer_must_get_every_message(tmp_path, others, is_safe):
    assert Site(tmp_path, OLD + others).load(others).accept().remove() == is_safe


def test_same_filter_gets_the_same_messages(tmp_path):
    other = table("other", FILTER)
    assert Site(tmp_path, table("old", FILTER) + other).load(other).accept().remove()


def test_another_orphan_does_not_count(tmp_path):
    kept = table("third", 'routes = ["/b"]')
    assert not Site(tmp_path, OLD + OTHER + kept).load(kept).accept().remove()


@pytest.mark.parametrize(
    "before",
    ["", table("late", 'routes = ["/b"]'), table("late", FILTER)],
    ids=["new", "route", "filter"],
)
def test_consumer_that_a_later_command_gave_the_messages_does_not_count(tmp_path, before):
    kept = table("other", 'routes = ["/b"]') + before
    site = Site(tmp_path, OLD + kept).load(kept).accept()
    site.cluster.apply(ROUTES + table("late"))
    assert not site.remove()


def test_message_that_the_other_consumer_skipped_is_kept(tmp_path):
    assert not Site(tmp_path).load(OTHER).accept().run(SkipMessages(OTHER_ID, 1)).remove()


def test_new_name_must_not_be_ahead_at_the_same_destination(tmp_path):
    site = Site(tmp_path, OLD).load(table("new", url="http://old")).accept()
    assert not site.remove()
    assert site.run(PauseOrResumeConsumer(OTHER_ID, "pause")).remove()


@pytest.mark.parametrize("first", [OTHER, OLD + OTHER], ids=["never in a file", "kept"])
def test_consumer_of_a_command_keeps_its_backlog(tmp_path, first):
    site = Site(tmp_path, first).load(table("other", "concurrency = 2"))
    site.cluster.apply(ROUTES + OLD)
    assert not site.accept().remove()


def test_paused_consumer_keeps_its_backlog(tmp_path):
    site = Site(tmp_path).load(OTHER).accept()
    assert not site.run(PauseOrResumeConsumer(OLD_ID, "pause")).remove()


def test_parked_message_is_delivered_first(tmp_path):
    site = Site(tmp_path).accept()
    site.run(CreateDeadLetters(OLD_ID, (dead_letter_payload(1, "parked"),)))
    assert not site.load(OTHER).accept().remove()


@pytest.mark.parametrize("on_leader", [True, False])
def test_absent_member_prevents_it(tmp_path, on_leader):
    site = Site(tmp_path, on_leader=on_leader).load(OTHER).accept()
    site.cluster.crash(site.peer)
    site.cluster.run(2)
    assert not site.remove()


def test_log_format_of_an_older_member_prevents_it(tmp_path):
    site = Site(tmp_path, first_format=PRODUCER_NAMES_SINCE - 1)
    assert not site.load(OTHER).accept().remove()


@pytest.mark.parametrize("on_leader", [True, False])
@pytest.mark.parametrize("lead_ms", range(0, 81, 16))
def test_removal_never_follows_a_file_that_regains_the_table(tmp_path, on_leader, lead_ms):
    site = Site(tmp_path, on_leader=on_leader).load(OTHER).accept()
    engine, listed_at_removal = site.cluster.engines[site.node], []
    engine.applier.remove_hooks.append(
        lambda _: listed_at_removal.append(engine.ledger.promises.promised("old"))
    )
    site.start_reload(site.peer, OLD + OTHER)
    site.cluster.run(lead_ms / 1000)
    with suppress(BacklogNotEmptyError):
        site.admin.remove_if_safe_to_drop("old")
    site.cluster.run(2)
    assert not any(listed_at_removal)
    assert not any(each["removing"] for each in site.admin.describe_consumers())

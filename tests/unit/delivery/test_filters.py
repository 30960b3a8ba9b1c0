"""Delivery with ``filter`` and ``exclude``, and the shared cache of decoded bodies."""

from __future__ import annotations

import gzip
import json

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.config.replays import build_replay_consumer
from crowd.delivery.message_reader import ParsedMessageCache
from crowd.ledger import Ledger
from crowd.ledger.backlog import cluster_backlog
from crowd.ledger.consumers import FILTERED_RANGES_MAX, STREAK_US_MIN
from crowd.ledger.message_status import message_status_of
from crowd.ledger.snapshot_header import EARLIER_FILTERS_MAX
from crowd.model.command import (
    ApplyConfig,
    EraseMessages,
    MarkMessagesFilteredOut,
    PauseOrResumeConsumer,
    ReplayDeadLetters,
    SkipMessages,
    UpgradeLogFormat,
)
from crowd.model.definition import BatchLimits, RouteDefinition
from crowd.model.message import make_waiting_client_header
from crowd.model.message_view import MessageView
from crowd.model.selector import MessageFieldSelector
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer, stored

INVOICES = {"json:/type": "invoice.*"}
SINGLE_AND_BATCH = pytest.mark.parametrize("batch", [None, BatchLimits("ndjson", 10)])


def crm(only=INVOICES, name="crm", **fields):
    return consumer(name, options=(("only", json.dumps(only)),) if only else (), **fields)


def event(kind, key=0):
    return b'{"type": "%b.created", "key": %d}' % (kind, key)


INVOICE, CHARGE = event(b"invoice"), event(b"charge")


class Stage:
    def __init__(self, *consumers):
        self.cluster = Cluster()
        self.cluster.append(UpgradeLogFormat(3))
        self.cluster.define(*consumers)
        self.ledger, self.response = self.cluster.ledger, OK
        self.crm = self.ledger.consumers[1]
        self.node = self.lead()

    def lead(self):
        node = Node(self.cluster, respond=lambda *_: self.response)
        node.dispatcher.start_delivering()
        return node

    def accept(self, *bodies, wait_s=3, route=1):
        self.cluster.accept(*bodies, route=route)
        self.node.pass_s(wait_s)

    def positions(self, name="crm"):
        assert not self.node.fatal
        return [metadata.position for each, _, metadata in self.node.attempts if each == name]

    def outcomes(self):
        return [self.ledger.final_outcome(1, p + 1) for p in range(self.ledger.last_position)]


@SINGLE_AND_BATCH
def test_filtered_message_costs_no_attempt_and_no_rate(batch):
    stage = Stage(crm(batch=batch, rate="2/s"))
    stage.accept(INVOICE, *[CHARGE] * 1_000, INVOICE)
    assert stage.positions() == [1, 1_002]
    assert stage.outcomes() == ["delivered", *["filtered"] * 1_000, "delivered"]
    (progress,) = stage.node.dispatcher.progress_of_consumers()
    assert (progress.attempts, progress.delivered, progress.backlog) == (2, 2, 0)
    assert (stage.crm.filtered.count, stage.crm.skipped) == (1_000, 0)


@SINGLE_AND_BATCH
@pytest.mark.parametrize("state", ["paused", "down"])
def test_filtered_messages_leave_the_backlog_of_a_stopped_consumer(state, batch):
    stage = Stage(crm(batch=batch))
    stage.response = DOWN
    if state == "paused":
        stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    stage.accept(*[INVOICE] * 20, wait_s=10)
    assert state == "paused" or stage.node.dispatcher.progress_of_consumers()[0].breaker != "closed"
    stage.accept(*[CHARGE, CHARGE, INVOICE] * 500, wait_s=0.5)
    assert stage.crm.backlog == cluster_backlog(stage.ledger).messages == 520
    stage.response = OK
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(30, step=0.1)
    assert set(stage.positions()) == {*range(1, 21), *range(23, 1_521, 3)}
    assert (stage.crm.backlog, stage.crm.filtered.count) == (0, 1_000)


@pytest.mark.parametrize("order", ["all", "json:/key"])
def test_filtered_message_neither_blocks_its_key_nor_waits_for_it(order):
    stage = Stage(crm(order=order))
    stage.node.pass_s(2)
    stage.cluster.held = True
    stage.accept(CHARGE, INVOICE, wait_s=0.1)
    assert stage.positions() == [2]
    stage.cluster.commit()
    stage.response = DOWN
    stage.accept(INVOICE, CHARGE)
    assert stage.outcomes() == ["filtered", "delivered", None, "filtered"]


def test_erasing_one_filtered_message_does_not_release_the_uncommitted_others():
    stage = Stage(crm(order="all"))  # which loads nothing for 1.5 s
    stage.cluster.held = True
    stage.accept(CHARGE, CHARGE, wait_s=0.5)
    stage.cluster.append(EraseMessages((2,)))
    stage.node.pass_s(3)
    stage.cluster.commit()
    assert (stage.positions(), stage.crm.filtered.count, stage.crm.skipped) == ([], 1, 1)


@SINGLE_AND_BATCH
def test_unreadable_body_becomes_a_dead_letter_until_the_filter_can_decide(batch):
    stage = Stage(crm(batch=batch))
    stage.accept(*[b"<xml/>"] * 30, INVOICE)
    assert (stage.positions(), stage.outcomes()) == ([31], [*["dead"] * 30, "delivered"])
    assert (
        "cannot evaluate json:/type: the body is not valid" in stage.ledger.dead_letters[1].detail
    )
    stage.cluster.define(crm(None, batch=batch))
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(3)
    assert stage.positions() == [31, 1]


@SINGLE_AND_BATCH
def test_replayed_dead_letter_that_the_filter_excludes_is_kept_and_not_sent(batch):
    stage = Stage(crm(), crm({"header:X": "*"}, "partner", batch=batch))
    stage.accept(b"<xml/>")
    stage.cluster.append(ReplayDeadLetters(2, (1,)))
    stage.node.pass_s(3)
    (letter,) = stage.ledger.dead_letters.values()
    assert (stage.positions("partner"), letter.state) == ([], "dead")
    assert '"header:X" = "*"' in letter.detail


@pytest.mark.parametrize(("text", "replayed"), [(None, [1, 3]), ('"key": 7', [3])])
def test_wrong_filter_is_corrected_and_the_period_replayed(text, replayed):
    stage = Stage(crm({"json:/type": "invoices.*"}))
    stage.accept(INVOICE, CHARGE, event(b"invoice", 7), event(b"charge", 7))
    stage.cluster.define(crm())
    stage.cluster.define(build_replay_consumer(crm(), "crm.replay-1", (), "100/s", 1, 4, text))
    stage.node.pass_s(3)
    assert (stage.positions(), stage.positions("crm.replay-1")) == ([], replayed)
    assert stage.ledger.pending_message_count(2) == 0


@pytest.mark.parametrize("fails_over", [False, True])
def test_changed_filter_dead_letters_pending_messages_and_drops_their_retry_state(fails_over):
    stage = Stage(crm({"json:/type": "*"}))
    stage.response = DOWN
    stage.accept(CHARGE, INVOICE)
    if fails_over:
        stage.node.dispatcher.stop_delivering()
    stage.cluster.define(crm())
    stage.response = OK
    stage.node.attempts.clear()
    stage.node = stage.lead() if fails_over else stage.node
    stage.node.pass_s(10)
    assert (stage.positions(), stage.outcomes()) == ([2], ["dead", "delivered"])
    assert not list(stage.node.dispatcher.pipeline(1).scheduler.queue.retry_states())


TYPO = {"json:/type": "invoices.*"}


def unexamined_backlog(log_format, *bodies, **fields):
    """Return a stage without a leader, whose consumer has not examined `bodies`."""
    stage = Stage(crm(**fields))
    stage.node.dispatcher.stop_delivering()
    stage.cluster.append(UpgradeLogFormat(log_format))
    stage.cluster.accept(*bodies)
    return stage


@SINGLE_AND_BATCH
@pytest.mark.parametrize(("log_format", "restarts"), [(3, False), (4, False), (4, True)])
def test_only_the_filter_in_force_at_acceptance_drops_a_message(log_format, restarts, batch):
    stage = unexamined_backlog(log_format, INVOICE, CHARGE, batch=batch)
    stage.cluster.define(crm(TYPO, batch=batch))
    stage.cluster.accept(INVOICE)
    if restarts:
        stage.ledger.restore(stage.ledger.take_snapshot())
    stage.node = stage.lead()
    stage.node.pass_s(3)
    assert (stage.positions(), stage.outcomes()) == ([], ["dead", "filtered", "filtered"])
    assert stage.ledger.dead_letters[1].detail.endswith(
        "the filter changed after the message was accepted, and excludes it: "
        'it does not match `filter`: "json:/type" = "invoices.*" (the value is different)'
    )
    stage.cluster.define(crm(batch=batch))
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(3)
    assert stage.positions() == [1]


def test_first_filter_of_a_consumer_does_not_drop_its_backlog():
    stage = unexamined_backlog(4, CHARGE, only=None)
    stage.cluster.define(crm())
    stage.lead().pass_s(3)
    assert stage.outcomes() == ["dead"]


def test_filter_corrected_during_a_pause_leaves_the_backlog_as_it_was():
    stage = Stage(crm(order="all"))
    stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    stage.accept(INVOICE, INVOICE)
    for definition in (crm(TYPO, order="all"), crm(order="all")):
        stage.cluster.define(definition)
        stage.node.pass_s(5)
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(3)
    assert (stage.positions(), stage.outcomes()) == ([1, 2], ["delivered"] * 2)


def test_changed_filter_does_not_drop_the_backlog_of_a_replay():
    stage = Stage(crm())
    stage.accept(INVOICE, CHARGE)
    stage.node.dispatcher.stop_delivering()
    stage.cluster.define(build_replay_consumer(crm(), "crm.replay-1", (), "100/s", 1, 2))
    stage.cluster.define(crm(TYPO))
    stage.lead().pass_s(3)
    assert [stage.ledger.final_outcome(2, p) for p in (1, 2)] == ["dead", "filtered"]


def test_many_changes_of_a_filter_use_limited_state_and_drop_nothing():
    stage = unexamined_backlog(4, INVOICE)
    for number in range(3 * EARLIER_FILTERS_MAX):
        stage.cluster.define(crm({"json:/key": number}))
        stage.cluster.accept(event(b"charge", number))
    stage.cluster.define(crm(TYPO))
    assert len(stage.crm.filter_history.snapshot_state()) == EARLIER_FILTERS_MAX
    stage.lead().pass_s(3)
    assert set(stage.outcomes()) == {"dead"}


def test_earlier_filters_are_not_part_of_the_state_in_log_format_3():
    """Release 0.3.0 must reach the same digest, and read the checkpoint."""
    stage = unexamined_backlog(3, INVOICE)
    fields = len(stage.crm.snapshot_state())
    stage.cluster.define(crm(TYPO))
    stage.cluster.append(UpgradeLogFormat(4))
    assert len(stage.crm.snapshot_state()) == fields


def test_waiting_client_learns_at_the_next_commit_that_its_message_was_filtered():
    stage, results = Stage(crm()), []
    stage.cluster.accept(stored(CHARGE, headers=(make_waiting_client_header(1),)))
    stage.node.dispatcher.awaited.add_waiter(1, 1, "b", results.append, 0, 10, None)
    assert not results
    stage.node.pass_s(0.02)
    assert [(each.state, each.status) for each in results] == [("filtered", 0)]


def test_message_is_filtered_overall_only_if_no_consumer_got_it():
    stage = Stage(crm(), crm({"json:/key": 1}, "audit"))
    stage.accept(INVOICE, CHARGE)
    states = [message_status_of(stage.ledger, position).state for position in (1, 2)]
    assert states == ["delivered", "filtered"]


def test_filtered_positions_are_limited_and_survive_a_checkpoint():
    stage, count = Stage(crm()), FILTERED_RANGES_MAX + 1
    stage.node.dispatcher.stop_delivering()
    stage.cluster.accept(*[CHARGE] * (2 * count))
    command = MarkMessagesFilteredOut(1, tuple((p, p) for p in range(1, 2 * count, 2)))
    stage.cluster.append(command)
    stage.cluster.append(command)
    restored = Ledger()
    restored.restore(stage.ledger.take_snapshot())
    assert restored.state_digest() == stage.ledger.state_digest()
    assert restored.consumers[1].filtered.count == count
    outcomes = [restored.final_outcome(1, p) for p in (1, 2, 2 * count - 1)]
    assert outcomes == ["settled", None, "filtered"]


def test_skipped_message_is_not_counted_as_filtered():
    stage = Stage(crm())
    stage.cluster.accept(CHARGE, CHARGE)
    stage.cluster.append(SkipMessages(1, 1))
    stage.node.pass_s(1)
    assert (stage.outcomes(), stage.crm.filtered.count) == (["settled", "filtered"], 1)


def test_path_variables_work_in_filters_and_ordering_keys():
    stage = Stage(crm({"path:shop": "eu-*"}, order="path:shop"))
    route = RouteDefinition("/shops/<shop>/<kind>", ("POST",), "refuse", None)
    stage.cluster.append(ApplyConfig("a", bytes(range(32)), (route,), ()))
    stage.node.respond = None
    targets = (b"/shops/eu-1/a", b"/shops/us-1/a", b"/shops/eu-1/b", b"/shops/eu-2/a")
    stage.accept(*(stored(b"", target) for target in targets), route=3)
    assert stage.positions() == [1, 4]
    outlived = ParsedMessageCache(stage.ledger).decode(99, stored(b"", targets[0]))
    assert outlived.view.select_text(MessageFieldSelector.parse("path:shop")) == "eu-1"


def add_route(stage, path, *consumers, method="POST"):
    route = RouteDefinition(path, (method,), "refuse", None)
    stage.cluster.append(ApplyConfig("a", path.encode().ljust(32), (route,), consumers))
    return stage.ledger.route_id(path)


def test_renamed_path_variable_is_read_on_the_old_route_too():
    stage = Stage(crm({"path:shop": "berlin"}))
    old = add_route(stage, "/s/<shop>")
    berlin, paris = stored(b"", b"/s/berlin"), stored(b"", b"/s/paris")
    stage.response = DOWN
    stage.accept(berlin, route=old)
    new = add_route(stage, "/s/<store>", crm({"path:store": "berlin"}))
    stage.response = OK
    stage.accept(berlin, paris, route=old)
    stage.accept(berlin, route=new, wait_s=60)
    assert stage.outcomes() == ["delivered", "delivered", "filtered", "delivered"]


def test_variable_of_a_route_with_other_methods_is_not_a_renamed_one():
    stage = Stage(crm({"path:shop": "berlin"}))
    add_route(stage, "/s/<shop>", method="PUT")
    stage.accept(stored(b"", b"/s/berlin"), route=add_route(stage, "/s/<user>"))
    assert stage.outcomes() == ["filtered"]


def test_message_on_a_kept_route_is_not_dropped_for_lacking_its_successors_variable():
    stage = Stage(crm())
    old, new = add_route(stage, "/s/<shop>"), add_route(stage, "/v2/<store>")
    stage.cluster.define(crm({"path:store": "berlin"}, routes=("/v2/<store>",)))
    stage.crm.subscribe(1 << old | 1 << new, stage.ledger.last_position)  # as a promise does
    stage.accept(stored(b"", b"/s/berlin"), route=old)
    stage.accept(stored(b"", b"/v2/paris"), route=new)
    assert stage.ledger.dead_letters.has_message(stage.crm.id, 1)
    assert stage.outcomes()[1] == "filtered"


def test_consumers_share_one_decoding_of_a_body():
    stage = Stage(crm(), crm(name="audit", order="json:/key"))
    stage.accept(stored(gzip.compress(INVOICE), headers=((b"Content-Encoding", b"gzip"),)))
    one, other = (MessageView.from_message(message).body() for _, message, _ in stage.node.attempts)
    assert one is other


def test_decoded_bodies_of_messages_in_flight_stay_within_the_limit():
    cache = ParsedMessageCache(Cluster().ledger, bytes_max=1 << 20)
    bomb = stored(gzip.compress(bytes(300_000)), headers=((b"Content-Encoding", b"gzip"),))
    views = [cache.decode(position, bomb).view for position in range(1, 20)]
    for view in views * 2:
        assert len(view.body()) == 300_000
        assert sum(each.cache.size_bytes for each in views) <= cache.size_bytes <= 1 << 20


def test_queue_does_not_overtake_the_scanner():
    stage = Stage(crm(concurrency=500))
    stage.accept(*[INVOICE, CHARGE] * 500)
    assert stage.positions() == list(range(1, 1_000, 2))


@pytest.mark.parametrize("size", [4 << 20, 17 << 20])
def test_one_poll_decompresses_only_one_large_body(size):
    stage = Stage(crm())
    body = gzip.compress(CHARGE.ljust(size), 1)
    stage.cluster.accept(*[stored(body, headers=((b"Content-Encoding", b"gzip"),))] * 3)
    assert stage.node.dispatcher.pipeline(1).loader.scanner._cursor == 1


def test_grouped_events_are_kept_until_the_filter_has_a_star_step():
    stage = Stage(crm())
    stage.accept(b"[%b, %b]" % (CHARGE, INVOICE))
    assert stage.outcomes() == ["dead"]
    assert "the body is an array" in stage.ledger.dead_letters[1].detail
    stage.cluster.define(crm({"json:/*/type": "invoice.*"}))
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.accept(b"[%b]" % CHARGE, b"[%b]" % INVOICE)
    assert sorted(stage.positions()) == [1, 3]
    assert stage.outcomes()[1] == "filtered"


def test_replay_of_filtered_messages_sends_no_other_message_and_follows_the_filter():
    stage = Stage(crm({"json:/key": 1}))
    stage.accept(event(b"invoice", 1), INVOICE, CHARGE, event(b"invoice", 1), INVOICE)
    replay = build_replay_consumer(crm(), "crm.replay-1", (), "100/s", 1, 5, only_filtered=True)
    stage.cluster.append(UpgradeLogFormat(4))
    stage.cluster.append(PauseOrResumeConsumer(1, "pause"))
    stage.cluster.define(replay)
    stage.cluster.define(crm())
    assert ("replay.filtered", "true") in stage.ledger.consumers[2].definition.options
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(3)
    assert (stage.positions(), stage.positions("crm.replay-1")) == ([1, 4], [2, 5])


@pytest.mark.parametrize("ending", ["delivery", "pending message", "new filter"])
def test_filter_that_excludes_everything_for_a_while_is_pointed_out(ending):
    stage = Stage(crm())

    def all_filtered(after_us=STREAK_US_MIN):
        return stage.crm.all_filtered(stage.ledger.log_time_us + after_us)

    stage.accept(INVOICE)
    stage.accept(*[CHARGE] * 9)
    assert all_filtered() is None
    stage.accept(CHARGE)
    assert (all_filtered(0), all_filtered()["messages"]) == (None, 10)
    if ending == "new filter":
        stage.cluster.define(crm({"json:/type": "charge.*"}))
    else:
        stage.response = OK if ending == "delivery" else DOWN
        stage.accept(INVOICE, CHARGE)
    assert all_filtered() is None


def test_message_whose_ordering_key_cannot_be_evaluated_is_delivered_and_logged_once():
    stage = Stage(crm(None, order="json:/*/key"))
    with capturedLogs() as events:
        stage.accept(*[b"[%b, %b]" % (event(b"invoice", 1), event(b"invoice", 2))] * 2)
    assert stage.positions() == [1, 2]
    assert sum("the items have different values" in formatEvent(each) for each in events) == 1

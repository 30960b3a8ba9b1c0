"""An event id is free if, and only if, no consumer has received its message or still holds it."""

from __future__ import annotations

import msgspec
import pytest

from crowd.config.replays import build_replay_consumer
from crowd.ledger import Ledger
from crowd.ledger.missed_messages import RANGES_MAX, MissedMessageRecord
from crowd.ledger.resends import SUCCESSORS_MAX
from crowd.model.command import (
    MISSED_MESSAGES_SINCE,
    AcceptMessages,
    AllowCompaction,
    EraseMessages,
    MarkMessagesFilteredOut,
    PurgeDeadLetters,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
    SkipMessages,
    UpgradeLogFormat,
)
from crowd.model.idempotency import EVENT_REQUEST_DIGEST, MISMATCH, pack_idempotency_key
from tests.unit.ledger.history import History, consumer, route

CRM = consumer("crm", "/x", dead_for_us=1)
EVENT = b"e" * 16 + EVENT_REQUEST_DIGEST


def with_option(definition, name, text):
    return msgspec.structs.replace(definition, options=((name, text),))


class Events(History):
    """A history whose first message is an event on /x. Consumer 1 is the first of `consumers`."""

    def __init__(self, *consumers, log_format=MISSED_MESSAGES_SINCE, key=EVENT):
        super().__init__()
        self.apply(UpgradeLogFormat(log_format))
        self.define(route("/x"), route("/y"), *(consumers or [CRM]))
        self.session, self.key = self.open(), key
        assert self.is_stored()

    def is_stored(self, key=None):
        """Propose the event as a node would, and return whether it got a new position."""
        before = self.ledger.last_position
        keys = self.ledger.keys_to_propose(1, pack_idempotency_key(0, key or self.key))
        number = self.numbers[self.session] = self.numbers.get(self.session, 0) + 1
        self.apply(AcceptMessages(self.session, number, number, (1,), (b"m",), keys))
        return self.ledger.last_position > before

    def filter(self, position=1, consumer=1):
        self.apply(MarkMessagesFilteredOut(consumer, ((position, position),)))

    def purge(self, reason="operator"):
        self.create_dead_letters(1, 1)
        self.apply(PurgeDeadLetters(reason, (1,)))

    def expire(self):
        self.purge("age")

    def skip(self):
        self.apply(SkipMessages(1, 99))

    def replace_consumer(self):
        self.apply(RemoveConsumer(1, "drop"))
        self.define(CRM)

    def start_replay(self):
        self.define(build_replay_consumer(CRM, "crm.replay-1", ("/x",), "50/s", 1, 1))

    def compact_and_restart(self):
        self.apply(AllowCompaction(self.ledger.applied_index))
        self.ledger.compact_position_index(self.ledger.compactable_index + 1)
        restored = Ledger(chunk_rows=4)
        restored.restore(self.ledger.take_snapshot())
        assert restored.state_digest() == self.ledger.state_digest()
        self.ledger = restored


LOSSES = [Events.filter, Events.purge, Events.expire, Events.skip, Events.replace_consumer]


@pytest.mark.parametrize("lose", LOSSES)
@pytest.mark.parametrize("log_format", [3, MISSED_MESSAGES_SINCE])
def test_resend_of_an_abandoned_event_is_stored_once(lose, log_format):
    events = Events(log_format=log_format)
    lose(events)
    assert [events.is_stored(), events.is_stored()] == [True, False]
    events.compact_and_restart()
    assert not events.is_stored()


@pytest.mark.parametrize("lose", LOSSES)
def test_id_stays_free_after_compaction_and_a_restart(lose):
    events = Events()
    lose(events)
    events.compact_and_restart()
    assert events.is_stored()


@pytest.mark.parametrize("lose", LOSSES)
def test_erased_event_is_not_stored_again(lose):
    events = Events()
    lose(events)
    events.apply(EraseMessages((1,)))
    events.compact_and_restart()
    assert not events.is_stored()


def test_id_stays_taken_while_any_consumer_holds_or_has_the_message():
    events = Events(CRM, consumer("audit"))
    events.filter()
    assert not events.is_stored()
    events.create_dead_letters(2, 1)
    assert not events.is_stored()
    events.apply(RemoveConsumer(2, "drop"))  # its dead letter stays
    assert not events.is_stored()
    events.apply(ReplayDeadLetters(1, (1,)))
    events.apply(RemoveDeliveredDeadLetters(1, (1,)))
    assert not events.is_stored()


def test_id_stays_taken_if_one_of_two_consumers_received_the_message():
    events = Events(CRM, consumer("audit"))
    events.settle(2, (1, 1))
    events.purge()
    assert not events.is_stored()


def test_skip_does_not_free_the_ids_of_delivered_messages():
    events = Events()
    events.settle(1, (1, 1))
    events.skip()
    assert not events.is_stored()


def test_id_stays_taken_during_and_after_a_replay():
    events = Events()
    events.filter()
    events.start_replay()
    assert not events.is_stored()
    events.settle(2, (1, 1))
    events.apply(RemoveConsumer(2, "refuse"))
    events.compact_and_restart()
    assert not events.is_stored()


def test_cancelled_replay_does_not_take_the_id():
    events = Events()
    events.filter()
    events.start_replay()
    events.apply(RemoveConsumer(2, "drop"))
    assert events.is_stored()


def test_event_that_a_full_backlog_skipped_can_be_resent():
    events, other = Events(consumer("crm", when_full="skip", backlog_messages=1)), b"o" + EVENT[1:]
    assert events.is_stored(other)
    events.settle(1, (1, 1))
    assert [events.is_stored(other), events.is_stored()] == [True, False]


def test_only_the_route_that_a_consumer_gains_is_freed():
    gains, keeps = Events(consumer("crm", "/y")), Events()
    assert not gains.is_stored()  # nobody would receive it
    keeps.settle(1, (1, 1))
    for events in gains, keeps:
        events.define(consumer("crm", "/x", "/y"))
        events.compact_and_restart()
    assert [gains.is_stored(), keeps.is_stored()] == [True, False]


def test_corrected_filter_frees_ids_whose_positions_the_consumer_forgot():
    events = Events()
    events.accept(events.session, *[1] * 9_000)
    events.apply(MarkMessagesFilteredOut(1, tuple((at, at) for at in range(1, 9_000, 2))))
    assert 1 not in events.ledger.consumers[1].filtered
    events.define(with_option(CRM, "only", '{"producer":"a"}'))
    assert events.is_stored()


def test_consumer_that_cannot_deduplicate_never_gets_a_purged_event_again():
    events = Events(with_option(CRM, "idempotent", "false"))
    events.purge()
    assert not events.is_stored()


def test_duplicate_of_an_abandoned_event_is_detected_after_its_id_was_evicted():
    events = Events()
    events.filter()
    events.bound(1, 0)
    assert events.ledger.idempotency.key_count == 0
    assert events.ledger.has_abandoned_original(1, [(0, 1, 1)])
    assert not events.ledger.has_abandoned_original(1, [(0, 1, MISMATCH)])


def test_idempotency_key_keeps_its_first_result():
    events = Events(key=b"k" * 32)
    events.filter()
    assert not events.is_stored()


def test_event_that_is_always_abandoned_is_always_stored():
    events = Events()
    for position in range(1, SUCCESSORS_MAX + 3):
        events.filter(position)
        assert events.is_stored()
    assert events.ledger.idempotency.key_count == SUCCESSORS_MAX


def test_format_3_state_does_not_depend_on_what_a_node_remembers():
    events = Events(log_format=3)
    events.purge()
    forgetful = Ledger(chunk_rows=4)
    forgetful.restore(events.ledger.take_snapshot())
    assert events.is_stored()
    ledger = events.ledger
    forgetful.apply(ledger.applied_index, 1, ledger.log_time_us, events.commands[-1])
    assert forgetful.state_digest() == ledger.state_digest()
    assert not ledger.missed.replicated.snapshot_state()


def test_record_forgets_its_oldest_ranges():
    record = MissedMessageRecord()
    record.add_missed(1, ((at, at) for at in range(1, 2 * RANGES_MAX + 2, 2)))
    assert len(record.missed[1]) <= RANGES_MAX
    assert [record.was_missed(1, 1, at) for at in (1, 2 * RANGES_MAX + 1)] == [False, True]


def pending_in_filtered_replay(events, name="crm.replay-1"):
    last = events.ledger.last_position
    definition = build_replay_consumer(CRM, name, ("/x",), "50/s", 1, last, only_filtered=True)
    previewed = events.ledger.build_unregistered_consumer(definition).pending_positions(0, 9)
    events.define(definition)
    pending = events.ledger.consumers[events.ledger.consumer_id(name)].pending_positions(0, 9)
    assert pending == previewed
    return pending


def test_filtered_replay_sends_only_the_newest_copy_of_an_event():
    events = Events()
    for position in (1, 2):
        events.filter(position)
        assert events.is_stored()
    assert events.is_stored(b"o" * 16 + EVENT_REQUEST_DIGEST)
    events.filter(3)
    events.filter(4)
    assert pending_in_filtered_replay(events) == [3, 4]


def test_filtered_replay_skips_an_event_whose_resend_was_delivered():
    events = Events()
    events.filter()
    assert events.is_stored()
    events.settle(1, (2, 2))
    assert pending_in_filtered_replay(events) == []


def test_filtered_replay_skips_what_an_earlier_replay_delivered():
    events = Events()
    assert events.is_stored(b"o" * 16 + EVENT_REQUEST_DIGEST)
    events.filter(1)
    events.filter(2)
    assert pending_in_filtered_replay(events) == [1, 2]
    events.settle(2, (1, 1))
    events.filter(2, consumer=2)
    events.apply(RemoveConsumer(2, "refuse"))
    restored = Ledger(chunk_rows=4)
    restored.restore(events.ledger.take_snapshot())
    assert restored.state_digest() == events.ledger.state_digest()
    events.ledger = restored
    assert restored.removed_consumers[2].filtered == 1
    assert pending_in_filtered_replay(events, "crm.replay-2") == [2]


def test_replay_of_a_filtered_message_adds_nothing_to_the_state_of_format_3():
    events = Events(log_format=3)
    events.filter()
    events.start_replay()
    events.settle(2, (1, 1))
    events.define(build_replay_consumer(CRM, "crm.replay-2", ("/x",), "50/s", 1, 1))
    events.filter(consumer=3)
    events.apply(RemoveConsumer(3, "refuse"))
    assert not events.ledger.consumers[1].filtered.replayed
    assert not events.ledger.removed_consumers[3].filtered

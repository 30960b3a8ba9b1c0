"""Detects a table that can discard accepted messages, or parts of them. No I/O.

Invariant: a file does not do that to a backlog, or to dead letters, that precede it; `crowd.node.withheld_file`
refuses it. An operator who intends it names the consumer in a command. Any other such edit warns.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import (
    EXPIRY_NOTICE_US,
    discarding_options,
    may_discard,
    omits_parts,
    options_discarding_backlog,
    skips_new_messages,
    unsafe_among,
)
from crowd.node.config_edits import digest_tables, edited_tables
from crowd.node.exposed_routes import backlog_ends, changes_nothing

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_LETTERS_EXAMINED_MAX: Final = 1_000


class Moment(NamedTuple):
    log_time_us: int
    last_old_position: int
    """See `crowd.node.recent_positions`."""


class Discard(NamedTuple):
    """It concerns either the backlog up to `position`, or the dead letters up to `letter`."""

    consumer: str
    options: Sequence[str]
    position: int = 0
    letter: DeadLetterEntry | None = None


def find_discards(
    config: Configuration, ledger: Ledger, since_logged: Sequence[FileDigests], now: Moment
) -> Iterator[Discard]:
    edited = edited_tables(since_logged)
    tables = {x.name: x for x in config.consumers if consumer_label(x.name) in edited}
    for consumer in ledger.non_replay_consumers():
        table = tables.get(consumer.definition.name, consumer.definition)
        if changes_nothing(table, consumer, config.node.name, ledger):
            continue
        is_rollback = ledger.revisions.was_in_force(table)
        if keys := options_discarding_backlog(consumer.definition, table, is_rollback=is_rollback):
            through = ledger.last_position if consumer.paused else now.last_old_position
            if any(x <= through for x in consumer.pending_positions(consumer.watermark, 1)):
                end = consumer.end_of_backlog_on(consumer.route_mask_with_backlog, through)
                yield Discard(table.name, keys, position=end)
        if omits_parts(keys):
            yield from _redeliveries(consumer, keys, ledger)
        for each in (consumer, *ledger.replays_of(table.name)):
            yield from _past_lower_limits(each, table, ledger, now.log_time_us)


def _redeliveries(consumer: Consumer, keys: Sequence[str], ledger: Ledger) -> Iterator[Discard]:
    name = consumer.definition.name
    for replay, end in backlog_ends(consumer, ledger.route_bitmask_for_paths(()), ledger).items():
        if replay != name:
            yield Discard(replay, keys, position=end)
    letters = ledger.dead_letters
    for each in (consumer, *ledger.replays_of(name)):
        for letter in letters.dead_letters_to_redeliver(each.id, 0, _LETTERS_EXAMINED_MAX)[-1:]:
            yield Discard(each.definition.name, keys, letter=letters[letter])


def _past_lower_limits(
    consumer: Consumer, table: ConsumerDefinition, ledger: Ledger, now_us: int
) -> Iterator[Discard]:
    name, letters = consumer.definition.name, ledger.dead_letters
    old, new = consumer.settings.dead_letter, decode_consumer(table).dead_letter
    copies = letters.unconfirmed_numbers(consumer.id, _LETTERS_EXAMINED_MAX)
    if new.max_age_us < old.max_age_us:
        before_us = now_us + EXPIRY_NOTICE_US - new.max_age_us
        for oldest in (
            letters.dead_letter_numbers_of(consumer.id, 0, _LETTERS_EXAMINED_MAX),
            copies,
        ):
            if number := max((x for x in oldest if letters[x].created_us < before_us), default=0):
                yield Discard(name, ["dead_letter.max_age"], letter=letters[number])
    if new.max_bytes < old.max_bytes and letters.excess_copy_bytes(consumer.id, new.max_bytes) > 0:
        yield Discard(name, ["dead_letter.max_bytes"], letter=letters[copies[0]])


def discarding_edit_warnings(
    old: Iterable[ConsumerDefinition], new: Iterable[ConsumerDefinition]
) -> Iterator[str]:
    previous = {each.name: each for each in old}
    for table in new:
        if keys := discarding_options(previous.get(table.name, table), table):
            yield discard_warning(table.name, keys)


def discard_warning(name: str, keys: Sequence[str]) -> str:
    return (
        f"consumer {name} can lose messages or parts of them by the change of {', '.join(keys)}, "
        f"which applies to {_affected(keys)}. If that is not "
        f"intended, undo it, and run `crowd replay {name}` for the messages that are still in the log"
    )


def _affected(keys: Sequence[str]) -> str:
    if all(map(skips_new_messages, keys)):
        return "every member's new messages while the backlog is full"
    return "every member's messages, the backlog and the dead letters"


def discarding_edit_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the edits that may get that warning. Digests do not show in which direction a value changes."""
    own = digest_tables(config)
    for table in config.consumer_settings:
        if before := previous.options.get(label := consumer_label(table.name)):
            changed = unsafe_among(dict(before.items() ^ own.options[label].items()), table)
            if keys := list(filter(may_discard, changed)):
                yield (
                    f"this file changes {', '.join(keys)} of consumer {table.name}, for {_affected(keys)}. "
                    "If that could discard accepted messages or their fields, a node may refuse it: deliver them first, "
                    "or add a new consumer instead. If it is meant for them, first run `crowd consumer apply` with the table"
                )

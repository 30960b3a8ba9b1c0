"""Detects a table that can discard accepted messages, or parts of them. No I/O.

Invariant: a file does not do that to a backlog, or to dead letters, that precede it; `crowd.node.withheld_file`
refuses it. An operator who intends it names the consumer in a command. Any other such edit warns.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.config.destinations import is_void
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import (
    discarding_options,
    discards_at_delivery,
    may_discard,
    options_discarding_backlog,
    skips_new_messages,
    unsafe_among,
)
from crowd.node.config_edits import digest_tables, edited_tables
from crowd.node.exposed_routes import backlog_ends, changes_nothing

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.command import ProposeRevision
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_LETTERS_EXAMINED_MAX: Final = 1_000
_MAX_BYTES: Final = "dead_letter.max_bytes"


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
    tables = (x for x in config.consumers if consumer_label(x.name) in edited)
    return _discards_by(tables, config.node.name, ledger, now)


def proposal_discards_messages(proposal: ProposeRevision, ledger: Ledger, now: Moment) -> bool:
    """Repeat its sender's check on the leader, because messages may have arrived while it travelled.

    This counts no table that the sender would not, or the sender would repeat the proposal in vain.
    """
    revisions, node = ledger.revisions, proposal.node
    if ledger.ids.origins and node not in ledger.config_hash_by_node:
        return False  # a file may be meant for a restored backlog
    edited = {*proposal.edited}
    if (logged := revisions.files.get(node)) and logged.journal_id == proposal.journal_id:
        edited = revisions.labels_changed_since_logged(node, proposal.consumers)
    tables = (x for x in proposal.consumers if consumer_label(x.name) in edited)
    return any(_discards_by(tables, node, ledger, now))


def _discards_by(
    edited: Iterable[ConsumerDefinition], node: str, ledger: Ledger, now: Moment
) -> Iterator[Discard]:
    tables = {each.name: each for each in edited}
    for consumer in ledger.non_replay_consumers():
        table = tables.get(consumer.definition.name, consumer.definition)
        if changes_nothing(table, consumer, node, ledger):
            continue
        is_rollback = ledger.revisions.was_in_force(table)
        keys = options_discarding_backlog(consumer.definition, table, is_rollback=is_rollback)
        if keys and (end := _end_of_backlog(consumer, keys, ledger, now)):
            yield Discard(table.name, keys, position=end)
        if discards_at_delivery(keys):
            yield from _redeliveries(consumer, keys, ledger)
        yield from _past_lower_age(consumer, decode_consumer(table), ledger, now.log_time_us)
        yield from _past_lower_size(consumer, decode_consumer(table), ledger)


def _end_of_backlog(consumer: Consumer, keys: Sequence[str], ledger: Ledger, now: Moment) -> int:
    """Ignore the latest messages, which a busy consumer always has pending, unless ``void:`` would get them."""
    counts_latest = consumer.paused or "url" in keys
    through = ledger.last_position if counts_latest else now.last_old_position
    if any(each <= through for each in consumer.pending_positions(consumer.watermark, 1)):
        return consumer.end_of_backlog_on(consumer.route_mask_with_backlog, through)
    return 0


def _redeliveries(consumer: Consumer, keys: Sequence[str], ledger: Ledger) -> Iterator[Discard]:
    name = consumer.definition.name
    for replay, end in backlog_ends(consumer, ledger.route_bitmask_for_paths(()), ledger).items():
        if replay != name:
            yield Discard(replay, keys, position=end)
    letters = ledger.dead_letters
    for each in (consumer, *ledger.replays_of(name)):
        for letter in letters.dead_letters_to_redeliver(each.id, 0, _LETTERS_EXAMINED_MAX)[-1:]:
            yield Discard(each.definition.name, keys, letter=letters[letter])


def _past_lower_age(
    consumer: Consumer, table: ConsumerSettings, ledger: Ledger, now_us: int
) -> Iterator[Discard]:
    if table.dead_letter.max_age_us >= consumer.settings.dead_letter.max_age_us:
        return
    letters, old, new = ledger.dead_letters, ledger.retention(), ledger.retention([table])
    for owner, name in ledger.dead_letter_owners(consumer).items():
        if new.max_ages_us[owner] >= old.max_ages_us[owner]:
            continue
        for oldest in (
            letters.dead_letter_numbers_of(owner, 0, _LETTERS_EXAMINED_MAX),
            letters.unconfirmed_numbers(owner, _LETTERS_EXAMINED_MAX),
        ):
            if expiring := [x for x in oldest if new.expires_soon(letters[x], now_us)]:
                yield Discard(name, ["dead_letter.max_age"], letter=letters[expiring[-1]])


def _past_lower_size(
    consumer: Consumer, table: ConsumerSettings, ledger: Ledger
) -> Iterator[Discard]:
    letters, max_bytes = ledger.dead_letters, table.dead_letter.max_bytes
    if max_bytes >= consumer.settings.dead_letter.max_bytes:
        return
    for each in (consumer, *ledger.replays_of(table.name)):
        if letters.excess_copy_bytes(each.id, max_bytes) > 0:
            oldest = letters[letters.unconfirmed_numbers(each.id, 1)[0]]
            yield Discard(each.definition.name, [_MAX_BYTES], letter=oldest)


def discarding_edit_warnings(
    old: Iterable[ConsumerDefinition], new: Iterable[ConsumerDefinition]
) -> Iterator[str]:
    previous = {each.name: each for each in old}
    for table in new:
        if keys := discarding_options(previous.get(table.name, table), table):
            yield discard_warning(table.name, keys)


def discard_warning(name: str, keys: Sequence[str]) -> str:
    changes = ", ".join("url to void:" if each == "url" else each for each in keys)
    return (
        f"consumer {name} can lose messages or parts of them by the change of {changes}, "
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
            changed = dict(before.items() ^ own.options[label].items())
            if _MAX_BYTES in changed:
                yield (
                    f"this file changes {_MAX_BYTES} of consumer {table.name}. A node refuses a lower value that would "
                    "delete unconfirmed copies: purge them first, or run `crowd consumer apply` with the table"
                )
            keys = list(filter(may_discard, unsafe_among(changed, table)))
            if keys := ["url"] if "url" in changed and is_void(table) else keys:
                yield (
                    f"this file changes {', '.join(keys)} of consumer {table.name}, for {_affected(keys)}. "
                    "If that could discard accepted messages or their fields, a node may refuse it: deliver them first, "
                    "or add a new consumer instead. If it is meant for them, first run `crowd consumer apply` with the table. "
                    "Undo such an edit by a reload: after a restart with the earlier file, or the loss of the only node with the edit, "
                    "the consumer's routes can get 503 until you run that command"
                )

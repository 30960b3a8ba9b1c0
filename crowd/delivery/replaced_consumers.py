"""Decides whether a new consumer must wait for the one that it replaces. No I/O.

A new name is a new consumer, which starts with the next message. The old one keeps its messages
until a command removes it. Invariant: the new one sends nothing to their common destination while

- the old one is paused, since an operator wants no requests there; or,
- if both are ordered, the old one has earlier messages, an unfinished replay, or dead letters that block a key.

This only delays a consumer's start. From then on, the two are independent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.renames import replaces

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries


def shares_order(old: ConsumerSettings, new: ConsumerSettings) -> bool:
    return "none" not in {old.order, new.order}


def reason_to_delay_start(new: Consumer, ledger: LedgerQueries) -> str:
    """Return which consumer `new` waits for and what to do, or "" if it may deliver."""
    if new.replay_of is not None or new.has_started:
        return ""
    for old in ledger.non_replay_consumers():
        if not _may_wait(new, old):
            continue
        if (reason := _unfinished(old, new, ledger)) and replaces(new, old, ledger):
            return (
                f"waiting to replace {old.settings.name}, which has the same address and {reason}"
            )
    return ""


def would_deadlock_replay(owner: Consumer, recipient: Consumer, ledger: LedgerQueries) -> bool:
    """Return whether `recipient` would wait for a dead letter of `owner` that only it can deliver."""
    return (
        owner.settings.dead_letters_block
        and shares_order(owner.settings, recipient.settings)
        and _may_wait(recipient, owner)
        and replaces(recipient, owner, ledger)
    )


def _may_wait(new: Consumer, old: Consumer) -> bool:
    return (
        new.replay_of is None and old.replay_of is None and not new.has_started and old.id < new.id
    )


def _unfinished(old: Consumer, new: Consumer, ledger: LedgerQueries) -> str:
    name = old.settings.name
    if old.paused:
        return f"is paused; resume {name}, or remove the obsolete one"
    return _earlier_work(old, new, ledger) if shares_order(old.settings, new.settings) else ""


def _earlier_work(old: Consumer, new: Consumer, ledger: LedgerQueries) -> str:
    name = old.settings.name
    # `would_deadlock_replay` prevents this, but an older member does not.
    queued = (x for x in ledger.dead_letters.oldest_entries(new.id) if x.consumer == old.id)
    if old.settings.dead_letters_block and (letter := next(queued, None)):
        return f"is blocked by a dead letter that was replayed to {new.settings.name}; run `crowd dlq replay {letter.number}` without --to"
    if replay := next((each for each in ledger.replays_of(name) if each.backlog), None):
        return f"must first finish {replay.settings.name}; see `crowd replay list`"
    if old.watermark < new.from_position:
        return f"must first deliver its earlier messages; if those fail, correct the table from `crowd consumer show {name}` with `crowd consumer apply`"
    if old.settings.dead_letters_block and ledger.dead_letters.dead_letter_numbers_of(old.id, 0, 1):
        return f"dead letters that block a key; replay or purge those of {name}"
    return ""

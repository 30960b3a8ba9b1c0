"""Decides whether a new consumer must wait for the one that it replaces. No I/O.

A new name is a new consumer, which starts with the next message. The old one keeps its messages
until a command removes it. Invariant: the new one sends nothing to their common destination while

- the old one is paused, since an operator wants no requests there; or,
- if both are ordered, the old one has earlier messages, or dead letters that block a key.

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
        if old.id >= new.id:
            continue
        if (reason := _unfinished(old, new, ledger)) and replaces(new, old, ledger):
            return (
                f"waiting to replace {old.settings.name}, which has the same address and {reason}"
            )
    return ""


def _unfinished(old: Consumer, new: Consumer, ledger: LedgerQueries) -> str:
    name = old.settings.name
    if old.paused:
        return f"is paused; resume {name}, or remove the obsolete one"
    if not shares_order(old.settings, new.settings):
        return ""
    if old.watermark < new.from_position:
        return f"must first deliver its earlier messages; if those fail, correct the table from `crowd consumer show {name}` with `crowd consumer apply`"
    if old.settings.on_dead_letter == "block" and ledger.dead_letters.dead_letter_numbers_of(
        old.id, 0, 1
    ):
        return f"dead letters that block a key; replay or purge those of {name}"
    return ""

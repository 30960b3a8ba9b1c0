"""Decides whether a new consumer must wait for the one that it replaces. No I/O.

A new name is a new consumer, which starts with the next message. The old one keeps its messages
until a command removes it. Invariant: the new one sends nothing to their common destination while

- the old one is paused, since an operator wants no requests there; or,
- if both are ordered, the old one has earlier messages, or dead letters that block a key.

This only delays a consumer's start. From then on, the two are independent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.model.url_spelling import normalized_url

if TYPE_CHECKING:
    from collections.abc import Hashable

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries


def destination_identity(settings: ConsumerSettings, selection: object = None) -> Hashable:
    """Return the settings that select a queue, a table or an account, together with `selection`."""
    address = sorted({each.rstrip("/") for each in settings.urls}), settings.path
    target = settings.amqp, settings.kafka, settings.postgresql, settings.sqs
    account = settings.auth, settings.headers, settings.tls.certificate
    identity = address, target, account, selection
    return msgspec.json.encode(identity, order="deterministic")


def may_share_destination(old: ConsumerSettings, new: ConsumerSettings) -> bool:
    """Allow for what an edit changes along with a name: credentials, headers, TLS or the instances."""
    (old_urls, old_names), (urls, names) = old.delivery_target, new.delivery_target
    before, after = (
        {normalized_url(x).partition("://")[2] for x in each} for each in (old_urls, urls)
    )
    return names == old_names and bool(before & after)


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


def replaces(new: Consumer, old: Consumer, ledger: LedgerQueries) -> bool:
    """Return whether a member's file has, or had, `new` in place of `old`. A command's must be a duplicate."""
    is_identical = destination_identity(old.settings) == destination_identity(new.settings)
    has_same_filter = old.settings.message_filter == new.settings.message_filter
    # Another login with another filter, or beside a command's consumer, is probably another tenant's.
    if not is_identical and not (
        has_same_filter
        and may_share_destination(old.settings, new.settings)
        and not ledger.revisions.is_from_command(old.definition)
    ):
        return False
    routes = old.route_mask_with_backlog
    if files := [x for x in ledger.promises.files.values() if new.settings.name in x.by_consumer]:
        # A route that the file no longer stores may have been renamed in the same edit.
        return any(
            old.settings.name not in file.by_consumer and routes & (new.route_mask | ~file.stored)
            for file in files
        )
    # A rollback or a second rename took its table from the files, which must not end its wait.
    was_in_file = not ledger.revisions.is_from_command(new.definition)
    return bool(routes & new.route_mask) and (was_in_file or (is_identical and has_same_filter))

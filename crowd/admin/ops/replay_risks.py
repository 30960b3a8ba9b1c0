"""Warnings that an operator must see before old messages are redelivered to a consumer."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.ledger.abandoned_producers import may_receive_from
from crowd.ledger.producer_names import REVOKED
from crowd.model.units import format_count
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Consumer, Ledger

_OLD_NAMES = "Stored messages keep a renamed producer's old name, their claim headers, and a body that `bulk` did not split, so check that `filter` and `exclude` cover those. Those that `exclude` cannot judge may become dead letters."


def former_routes_warning(consumer_name: str, paths: list[str]) -> str:
    return (
        f"The replay leaves out the messages on {abbreviate_names(paths)}, which {consumer_name} may "
        "have received before its routes changed. To cover them, replay the period with --route."
    )


def in_flight_warning(consumer_name: str) -> str:
    return (
        f"The replay can overwrite the messages that {consumer_name} gets just as it starts. Under traffic, "
        f"first run `crowd format raise`, or pause {consumer_name} until the replay has been created."
    )


def other_replays_warning(names: list[str]) -> str:
    return (
        f"The replay is not ordered with the unfinished {abbreviate_names(names)}, so either can overwrite "
        "the other's newer messages. To avoid that, cancel those, and replay all messages of the period at once."
    )


def queued_letter_warnings(consumer: Consumer, ledger: Ledger) -> list[str]:
    """Warn of the queued dead letters for which an ordered replay does not wait."""
    name, blocks = consumer.settings.name, consumer.settings.dead_letters_block
    queued = ledger.dead_letters.oldest_entries(consumer.id)
    if all(blocks and each.consumer == consumer.id for each in queued):
        return []
    warning = (
        f"Dead letters are queued for {name}. They can arrive after the replay, and overwrite its newer messages. "
        "To avoid that, start the replay once `crowd dlq list --state pending` no longer shows them."
    )
    return [warning]


def added_rate_warning(consumer_name: str, rate: str, replay_rate: str) -> str:
    return (
        f"The replay's {replay_rate} is in addition to the `rate` of {consumer_name}, {rate}. "
        "If its destination cannot take both, pass a lower --rate."
    )


def void_warning(consumer_name: str) -> str:
    return (
        f"{consumer_name} delivers to void:, which discards these messages. If that is not intended, "
        "correct its `url`, and then use `crowd replay` for those that are still in the log."
    )


def other_recipient_warnings(recipient: ConsumerSettings, *, are_on_routes: bool) -> list[str]:
    """Warn of ``dlq replay --to``. `are_on_routes` means that all are known to be on the recipient's routes."""
    name, found = recipient.name, []
    if recipient.routes and not are_on_routes:
        found.append(
            f"{name} receives these messages even if they are not on its routes ({abbreviate_names(recipient.routes)}). "
            f"To stop that, run `crowd consumer pause {name}`, and redirect them with --state pending and --to."
        )
    if recipient.order != "none":
        found.append(
            f"These messages did not block the ordering keys of {name}, so they can arrive after newer ones."
        )
    return found


def removed_producers_passing(consumer: Consumer, ledger: Ledger) -> tuple[str, ...]:
    """Return the names whose sender has lost access, most recent first. Another sender may have one now.

    That omits the kept exclusions, whose messages become restricted dead letters.
    """
    known = ledger.producer_names
    revoked = (x for x, each in reversed(known.former.items()) if REVOKED in each.successors)
    passing = (x for x in revoked if may_receive_from(consumer.settings, x))
    return tuple(x for x in passing if not known.has_kept_exclusion(consumer, x))


class ReplaySideEffects(msgspec.Struct, frozen=True):
    """What can go wrong when old messages are redelivered (replayed) to a consumer."""

    new: int
    """Replayed messages that the consumer never received."""
    maybe_new: int
    """Replayed messages from before the consumer's routes last changed, which may be new to it."""
    later: int
    """Messages that the consumer received after the first replayed one, and that are not replayed."""
    is_estimate: bool
    """Whether a text filter has yet to be applied. It lowers `new` and raises `later`."""
    is_ordered: bool
    """Whether the consumer receives its messages in order."""
    is_truncated: bool
    """Whether the time range starts before the oldest message that can be replayed."""
    has_filter: bool = False
    """Whether the consumer's configuration filters its messages."""
    has_former_filter: bool = False
    """Whether an edit took a selected route, whose filter may exclude more than the current one."""
    has_diverted_route: bool = False
    """Whether an edit took a selected route, and changed the destination."""
    has_taken_route: bool = False
    """Whether an edit took a selected route. A later one may have changed the destination."""
    only_filtered: bool = False
    """Whether only the messages that the filter excluded are replayed."""
    once_filtered: int = 0
    """Without `only_filtered`: the most messages of the period that may have been filtered out."""
    forgotten: int = 0
    """With `only_filtered`: messages left out because it is no longer known if they were filtered."""
    resent: int = 0
    """With `only_filtered`: messages left out because the provider's resend replaced them."""
    unchecked: int = 0
    """With `only_filtered`: replayed messages for which it is unknown if a resend replaced them."""
    removed_producers: tuple[str, ...] = ()
    """The result of `removed_producers_passing`."""
    keeps_first_copy: bool = False
    """Whether the destination is a table, in which a replay changes no row."""
    discards: bool = False
    """Whether the destination is ``void:``."""

    def format_warnings(self, consumer_name: str) -> list[str]:
        if self.discards:
            return [void_warning(consumer_name)]
        found = []
        if self.is_truncated:
            found.append(
                "The period starts before the oldest retained message. Earlier messages cannot be replayed."
            )
        if self.forgotten:
            found.append(
                f"The replay leaves out {format_count(self.forgotten, 'older message')}: crowd no longer knows "
                "which of them were filtered. To cover them, replay their period without --filtered."
            )
        if self.resent:
            found.append(
                f"The replay leaves out {format_count(self.resent, 'message')} that the provider sent again: "
                "only the newest copy of an event counts."
            )
        if self.unchecked:
            found.append(
                f"crowd cannot check {format_count(self.unchecked, 'message')} for resends by the provider. "
                f"{consumer_name} may receive such an event more than once, with different message IDs."
            )
        found += self._selection_warnings(consumer_name)
        if self.new:
            found.append(
                f"{consumer_name} will receive {'up to ' if self.is_estimate or self.has_filter else ''}{format_count(self.new, 'message')} "
                "for the first time: they predate the consumer, or are on a route that it does not subscribe to."
            )
        if self.maybe_new:
            found.append(
                f"{consumer_name} may receive up to {format_count(self.maybe_new, 'more message' if self.new else 'message')} "
                "for the first time: its routes changed after they were accepted."
            )
        if self.removed_producers and (self.new or self.maybe_new):
            found.append(
                f"These may include messages of removed producers: {abbreviate_names(self.removed_producers)}. "
                f"First exclude any producer that {consumer_name} may not receive."
            )
        if (self.later or self.is_estimate) and not self.keeps_first_copy:
            left_out = (
                "later messages" if self.is_estimate else format_count(self.later, "later message")
            )
            found.append(
                f"This can overwrite newer state or recreate deleted resources: the replay leaves out {left_out} "
                f"that {consumer_name} has already received. To avoid that, replay all of its messages up to now."
            )
        if self.keeps_first_copy:
            found.append(
                f"The table of {consumer_name} keeps its existing rows, so this inserts only missing ones. "
                "To correct rows, delete them first, but only those that the replay covers."
            )
        elif not self.is_ordered:
            found.append(
                f"{consumer_name} has no `order` setting, so a replayed message can arrive after a newer one and overwrite it."
            )
        return found

    def _selection_warnings(self, consumer_name: str) -> list[str]:
        found = []
        if self.has_diverted_route:
            found.append(
                f"{consumer_name} had another destination until it lost a selected route. A replay sends that route's messages to the current one."
            )
        elif self.has_taken_route:
            found.append(
                f"An edit took a selected route from {consumer_name}. A replay sends any messages of that route with its current destination and options; limit that with --route."
            )
        if self.has_former_filter:
            found.append(
                f"{consumer_name} had another filter when it lost a selected route. A replay ignores that filter, and may send messages that it excluded."
            )
        if self.has_filter and self.only_filtered:
            found.append(
                f"The current filter of {consumer_name} applies. Correct it first, or it excludes these messages again. {_OLD_NAMES}"
            )
        elif self.has_filter:
            found.append(
                f"The current filter of {consumer_name} applies. Messages that it has already received are sent again."
            )
        if self.once_filtered:
            found.append(
                f"{consumer_name} filtered out up to {format_count(self.once_filtered, 'message')} of this period, and gets those "
                f"that it no longer excludes. {_OLD_NAMES}"
            )
        return found

"""History of one consumer's filters: which filter was in force when a message was accepted.

A message may be dropped as filtered only if that filter excludes it, so that a later edit cannot
destroy a backlog. For the messages that precede a consumer, its first filter counts.

Changes are part of the replicated state from log format 4 on. Earlier ones are remembered only
until the ledger is restored from a checkpoint, and never affect the replicated state.
"""

from __future__ import annotations

from itertools import chain, pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.config.codec import stored_json
from crowd.ledger.snapshot_header import (
    EARLIER_FILTERS_MAX,
    SnapshotFields,
    require_consistent_snapshot,
)
from crowd.model.command import FILTER_HISTORY_SINCE
from crowd.model.message_filter import MessageFilter, parse_filter_conditions

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.definition import ConsumerDefinition


class FilterText(NamedTuple):
    """The JSON text of the options ``filter`` and ``exclude``; empty if an option is not set."""

    only: str = ""
    unless: str = ""

    @classmethod
    def of(cls, definition: ConsumerDefinition) -> FilterText:
        return cls(stored_json(definition, "filter"), stored_json(definition, "exclude"))

    def parse(self) -> MessageFilter:
        """Return the filter for matching. Raises ValueError."""
        return MessageFilter(
            *(parse_filter_conditions(msgspec.json.decode(text)) if text else () for text in self)
        )

    def passes_all_of(self, other: FilterText) -> bool:
        try:
            return self.parse().passes_all_of(other.parse())
        except ValueError:
            return False

    def has_condition_beyond(self, other: FilterText) -> bool:
        """Return whether the ``filter`` of `other` is wider, and no longer reads one of these values."""
        try:
            old, new = (FilterText(each.only).parse() for each in (self, other))
        except ValueError:
            return True
        before, after = ({x.selector for table in each.only for x in table} for each in (old, new))
        return not before <= after and new.passes_all_of(old)

    def limits_more_than(self, other: FilterText) -> bool:
        return self.has_exclusion_beyond(other) or self.has_condition_beyond(other)

    def has_exclusion_beyond(self, other: FilterText) -> bool:
        before, after = FilterText(unless=self.unless), FilterText(unless=other.unless)
        return before != after and not before.passes_all_of(after)


NO_FILTER: Final = FilterText()


def may_exclude_more(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    """Return whether `new` may exclude a message that passes the filter of `old`."""
    if FilterText.of(new) == NO_FILTER or not changes_filter(old, new):
        return False
    if stored_json(old, "default_charset") != stored_json(new, "default_charset"):
        return True
    return not FilterText.of(new).passes_all_of(FilterText.of(old))


def lifts_condition(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    """Return whether `new` lacks an exclusion of `old`, or a condition of its ``filter``."""
    return FilterText.of(old).limits_more_than(FilterText.of(new))


def may_rely_on_requirements(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    """Return whether `new` may be right only for the requests that its own file admits.

    Another exclusion or accepted value means the same on every member.
    """
    before, after = (FilterText(FilterText.of(each).only) for each in (old, new))
    return lifts_condition(old, new) or (before != after and not after.passes_all_of(before))


def changes_filter(old: ConsumerDefinition, new: ConsumerDefinition) -> bool:
    """Return whether `new` may exclude other messages: its filter differs, or reads other text."""
    if FilterText.of(old) != FilterText.of(new):
        return True
    charsets = {stored_json(each, "default_charset") for each in (old, new)}
    return len(charsets) > 1 and FilterText.of(old) != NO_FILTER


class FilterHistory:
    """Replaced filters, oldest first, each with the last position accepted while it applied."""

    def __init__(self) -> None:
        self._local: list[tuple[int, FilterText]] = []  # these precede the replicated ones
        self._replicated: list[tuple[int, FilterText]] = []

    def add(self, replaced: FilterText, through: int, watermark: int, log_format: int) -> None:
        """Record that `replaced` applied up to position `through`; forget settled filters."""
        earlier = self._replicated if log_format >= FILTER_HISTORY_SINCE else self._local
        if not earlier or earlier[-1][0] < through:
            earlier.append((through, replaced))
        earlier[:] = [each for each in earlier if each[0] > watermark]
        if len(earlier) > EARLIER_FILTERS_MAX:
            # Without a filter every message passed, so forgetting one never drops a message.
            earlier[:2] = [(earlier[1][0], NO_FILTER)]

    def at(self, position: int) -> FilterText | None:
        """Return the filter under which a pending message was accepted; None for the current one."""
        for through, replaced in chain(self._local, self._replicated):
            if position <= through:
                return replaced
        return None

    def has_exclusion_after(self, position: int) -> bool:
        replaced = chain(self._local, self._replicated)
        return any(text.unless and through > position for through, text in replaced)

    def snapshot_state(self) -> SnapshotFields:
        return [[through, *replaced] for through, replaced in self._replicated]

    def restore(
        self, earlier: Sequence[tuple[int, str, str]], last_position: int, log_format: int
    ) -> None:
        self._replicated = [(through, FilterText(*texts)) for through, *texts in earlier]
        require_consistent_snapshot(
            not earlier or (log_format >= FILTER_HISTORY_SINCE and earlier[-1][0] <= last_position),
            all(a[0] < b[0] for a, b in pairwise(earlier)),
            part="earlier filters",
        )

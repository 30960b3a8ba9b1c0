"""Index of one consumer's dead letters and unconfirmed deliveries by their redirect's location.

It is derived from the records, and is not part of snapshots or digests. An erasure blanks a
record's text on each node at a different time, so no replicated state may depend on it.
"""

from __future__ import annotations

import re
from heapq import nlargest
from itertools import chain, islice, zip_longest
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.ranges import RangeSet
from crowd.model.redirect_location import label_in_detail

if TYPE_CHECKING:
    from crowd.ledger.dead_letter_records import DeadLetterNumber, DeadLetterRecord

_SECTION: Final = re.compile(r"(?:https?://[^/]*)?/?[^/?]*")


def _section_of(label: str) -> str:
    """Return a label's origin and first path segment: /products for /products/green-tea."""
    found = _SECTION.match(label)
    assert found is not None
    return found[0]


class LocationCount(NamedTuple):
    """The stored messages that were redirected to one location, and the number of the oldest."""

    label: str
    unconfirmed: int
    dead: int
    oldest: DeadLetterNumber


class _Messages:
    __slots__ = ("dead_count", "label", "numbers", "oldest", "unconfirmed", "unconfirmed_count")

    def __init__(self, label: str, oldest: DeadLetterNumber) -> None:
        self.label = label
        self.oldest = oldest
        self.numbers = RangeSet()
        self.unconfirmed = RangeSet()
        self.dead_count = self.unconfirmed_count = 0


class RedirectIndex:
    """Contains the messages that wait for an operator, and not those that are being redelivered."""

    def __init__(self) -> None:
        self._by_label: dict[str, _Messages] = {}
        self._by_section: dict[str, dict[str, _Messages]] = {}  # both ordered by newest label
        self.unconfirmed_count = 0
        self.unconfirmed_bytes = 0
        self.unconfirmed_record_bytes = 0
        self.is_used = False
        """Whether it has ever contained a message."""

    def add(self, record: DeadLetterRecord) -> None:
        label = label_in_detail(record.status, record.detail)
        if not (label or record.is_unconfirmed):
            return
        self.is_used = True
        messages = self._by_label.get(label)
        if messages is None:
            messages = self._by_label[label] = _Messages(label, record.number)
            section = _section_of(label)
            self._by_section[section] = self._by_section.pop(section, {})
            self._by_section[section][label] = messages
        messages.oldest = min(messages.oldest, record.number)
        messages.numbers.add(record.number, record.number)
        if record.is_unconfirmed:
            messages.unconfirmed.add(record.number, record.number)
        self._count(messages, record, 1)

    def discard(self, record: DeadLetterRecord) -> None:
        label = label_in_detail(record.status, record.detail)
        messages = self._by_label.get(label)
        if messages is None or record.number not in messages.numbers:
            return
        messages.numbers.discard(record.number, record.number)
        messages.unconfirmed.discard(record.number, record.number)
        self._count(messages, record, -1)
        if messages.numbers:
            messages.oldest = next(iter(messages.numbers))[0]
            return
        section = _section_of(label)
        del self._by_label[label], self._by_section[section][label]
        if not self._by_section[section]:
            del self._by_section[section]

    def _count(self, messages: _Messages, record: DeadLetterRecord, change: int) -> None:
        if record.is_unconfirmed:
            messages.unconfirmed_count += change
            self.unconfirmed_count += change
            self.unconfirmed_bytes += change * record.size
            self.unconfirmed_record_bytes += change * record.record_bytes
        else:
            messages.dead_count += change

    def __len__(self) -> int:
        return len(self._by_label)

    def main_locations(self, limit: int) -> list[LocationCount]:
        """Return up to `limit` locations, newest first. Takes time linear in their total number.

        Up to half are the most common ones. The others are the newest of each section in turn, so
        that many names under /products do not displace a single /start-over.
        """
        repeated = [
            each for each in self._by_label.values() if each.unconfirmed_count + each.dead_count > 1
        ]
        common = nlargest(
            limit // 2, repeated, key=lambda each: each.unconfirmed_count + each.dead_count
        )
        sections = islice(reversed(self._by_section.values()), limit)
        rounds = zip_longest(*(islice(reversed(each.values()), limit) for each in sections))
        candidates = dict.fromkeys(filter(None, chain(common, *rounds)))
        chosen = islice((each for each in candidates if each.label), limit)
        return [
            LocationCount(each.label, each.unconfirmed_count, each.dead_count, each.oldest)
            for each in sorted(chosen, key=attrgetter("oldest"), reverse=True)
        ]

    def unconfirmed_counts_since(self, number: DeadLetterNumber) -> list[int]:
        """Return the copies of each location that has some, and no message before `number`."""
        return [
            each.unconfirmed_count
            for each in self._by_label.values()
            if each.oldest >= number and each.unconfirmed_count and each.label
        ]

    def surplus_numbers(self, limit: int) -> list[DeadLetterNumber]:
        """Return up to `limit` unconfirmed messages: the most common location's first, by age.

        The oldest of each location is left out, because it shows since when the location is known.
        """
        common = nlargest(limit, self._by_label.values(), key=attrgetter("unconfirmed_count"))
        surplus = (each.unconfirmed.values_after(0, limit + 1)[1:] for each in common)
        return list(islice(chain.from_iterable(surplus), limit))

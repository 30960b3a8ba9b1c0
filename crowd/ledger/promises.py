"""The subscriptions that each member's file promises to its producers.

A member serves the routes of its own file, while a consumer has one definition for the cluster.
Route masks have one bit per route id. Invariants:

- A member accepts messages only on routes whose promised consumers all receive them.
- A consumer keeps a route for as long as a member's file promises it. So only a member's own next
  file takes a route from it, and no other member's edit can overtake one of its batches.
- An operator's command that names a consumer overrides both, for the promises made until then.

For example, /old is renamed to /new in one step:

    1. Member a loads the new file. The definition of `crm` now has only /new.
    2. b and c still accept messages on /old, and `crm` keeps receiving them.
    3. b and c load the file too, and the subscription to /old ends.

An outdated file renews an ended subscription only if that affects no other member's messages.
Otherwise its member responds 503 on that route.
"""

from __future__ import annotations

from functools import reduce
from operator import and_, or_
from typing import TYPE_CHECKING, NamedTuple

from crowd.ledger.snapshot_header import SnapshotFields, require_consistent_snapshot

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.ledger.snapshot_header import RevisionsSnapshot


class FilePromises(NamedTuple):
    """The routes that a file stores, and those of them that each of its consumers subscribes to."""

    stored: int
    by_consumer: Mapping[str, int]

    def has_in_place_of(self, new: str, old: str) -> bool:
        return new in self.by_consumer and old not in self.by_consumer


class PromiseTable:
    def __init__(self) -> None:
        self.files: dict[str, FilePromises] = {}
        self._ended: dict[str, int] = {}  # routes that an operator took from each consumer

    def stored_routes(self) -> int:
        """Return the mask of the routes that some member's logged file stores."""
        return reduce(or_, (each.stored for each in self.files.values()), 0)

    def route_mask(self, consumer: str, defined: int, current: int, *, are_all_known: bool) -> int:
        """Return the routes that a consumer receives from now on.

        `defined` are those of its definition, and `current` those that it has received so far.
        Unless `are_all_known`, some member serves a file that it has not logged as a revision yet.
        """
        unsubscribed = 0
        for file in self.files.values():
            if consumer in file.by_consumer:
                unsubscribed |= file.stored & ~file.by_consumer[consumer]
        kept = self.promised(consumer) & (current | ~unsubscribed)
        if self.files and not are_all_known:
            kept |= current
        return defined | kept & ~self._ended.get(consumer, 0)

    def broken(self, node: str, consumer: str, route_mask: int) -> int:
        """Return the routes that `node`'s file promises to a consumer which does not receive them."""
        promised = self.files[node].by_consumer.get(consumer, 0)
        return promised & ~route_mask & ~self._ended.get(consumer, 0)

    def ended_by_command(self, before: int, current: int, defined: int) -> int:
        """Return the subscriptions that a command removes from the definition `before`.

        It also ends those that are kept on a route which every member stores. One that is kept for
        a renamed route stays, because only messages that were promised it arrive there.
        """
        stored_by_all = reduce(and_, (each.stored for each in self.files.values()), current)
        return (before | stored_by_all) & ~defined

    def on_defined_by_operator(
        self, consumer: str, before: int, current: int, defined: int
    ) -> None:
        self.end(consumer, self.ended_by_command(before, current, defined))
        self._set_ended(consumer, self._ended.get(consumer, 0) & ~defined)

    def on_defined_by_file(self, consumer: str, defined: int) -> None:
        self._set_ended(consumer, self._ended.get(consumer, 0) & ~defined)

    def forget_uncontradicted_commands(self) -> None:
        """Keep an operator's decision only where a member's file contradicts it.

        A later file that subscribes the consumer then makes a new promise, also from a new disk.
        """
        for consumer, ended in list(self._ended.items()) if self.files else ():
            self._set_ended(consumer, ended & self.promised(consumer))

    def end(self, consumer: str, route_mask: int) -> None:
        self._set_ended(consumer, self._ended.get(consumer, 0) | route_mask)

    def forget_consumer(self, consumer: str) -> None:
        self._ended.pop(consumer, None)

    def _set_ended(self, consumer: str, route_mask: int) -> None:
        if route_mask:
            self._ended[consumer] = route_mask
        else:
            self._ended.pop(consumer, None)

    def promised(self, consumer: str) -> int:
        return reduce(or_, (each.by_consumer.get(consumer, 0) for each in self.files.values()), 0)

    def names_in_place_of(self, old: str, node: str) -> Iterator[tuple[str, list[str]]]:
        """Yield each other member with the consumers that it has instead of `old`, and that `node` lacks."""
        own = self.files[node].by_consumer
        for other, file in self.files.items():
            added = (each for each in file.by_consumer if each not in own)
            if names := [each for each in added if file.has_in_place_of(each, old)]:
                yield other, names

    def snapshot_state(self) -> SnapshotFields:
        files = [
            [node, f"{file.stored:x}", _encode_masks(file.by_consumer)]
            for node, file in sorted(self.files.items())
        ]
        return [files, _encode_masks(self._ended)]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        for node, stored, by_consumer in snapshot.promises:
            masks = {name: int(mask, 16) for name, mask in by_consumer}
            self.files[node] = FilePromises(int(stored, 16), masks)
        self._ended = {name: int(mask, 16) for name, mask in snapshot.ended}
        require_consistent_snapshot(
            self.files.keys() == dict(snapshot.files).keys(),
            all(
                file.stored >= 0 and mask & file.stored == mask
                for file in self.files.values()
                for mask in (0, *file.by_consumer.values())
            ),
            part="promised subscriptions",
        )


def _encode_masks(masks: Mapping[str, int]) -> SnapshotFields:
    return [[name, f"{mask:x}"] for name, mask in sorted(masks.items())]

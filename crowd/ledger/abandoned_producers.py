"""The producers that kept their credential when a consumer of theirs was removed.

    1. `acme-hook` receives the producer acme, and the consumer `shared` excludes it.
    2. An operator removes `acme-hook`, but not the key of acme, whose messages now reach nobody.

The file is then the same as one that drops acme on purpose. This record distinguishes the two, so that
only the first gets a warning (`crowd.node.unreceived_producers`).

Invariant: the record never affects the result of a log entry. It has only names that a logged file
defines, and so is empty below log format 6.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.model.message_filter import conditions_for_producer

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from collections.abc import Set as AbstractSet

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.snapshot_header import SnapshotFields


def count_exclusions_by_name(consumer: ConsumerSettings, name: str) -> int:
    """Count the tables of ``exclude`` that have only this producer's exact name. A wildcard shows no intent."""
    tables = consumer.exclude or ()
    return sum(all(x.reads_producer and name in x.exact for x in each) for each in tables)


def may_receive_from(consumer: ConsumerSettings, name: str) -> bool:
    """Return whether any message of the producer can pass `filter` and `exclude`."""
    passes = conditions_for_producer(consumer.filter or ((),), name)
    return bool(passes) and () not in conditions_for_producer(consumer.exclude or (), name)


class AbandonedProducers:
    def __init__(self) -> None:
        self.routes_by_name: Mapping[str, int] = {}
        """The route masks of the removed consumers. It is replaced, never modified."""

    def record_removal(
        self, removed: Consumer, others: Iterable[Consumer], defined: Iterable[str]
    ) -> None:
        """Record only excluded producers, because any other gets the warning without a record."""
        excluding = [x.settings for x in others if x.settings.exclude and x.replay_of is None]
        added = {
            name: self.routes_by_name.get(name, 0) | removed.route_mask
            for name in (defined if excluding else ())
            if may_receive_from(removed.settings, name)
            and any(count_exclusions_by_name(each, name) for each in excluding)
        }
        self.routes_by_name = {**self.routes_by_name, **added}

    def record_edit(self, old: ConsumerSettings, new: ConsumerSettings) -> None:
        """Forget the producers that an edit excludes once more, which confirms that they are dropped."""
        self.routes_by_name = {
            name: mask
            for name, mask in self.routes_by_name.items()
            if count_exclusions_by_name(new, name) <= count_exclusions_by_name(old, name)
        }

    def keep_only(self, defined: AbstractSet[str]) -> None:
        self.routes_by_name = {x: mask for x, mask in self.routes_by_name.items() if x in defined}

    def snapshot_state(self) -> SnapshotFields:
        return [[name, f"{mask:x}"] for name, mask in sorted(self.routes_by_name.items())]

    def restore(self, state: Sequence[tuple[str, str]], defined: AbstractSet[str]) -> None:
        self.routes_by_name = {name: int(mask, 16) for name, mask in state}
        require_consistent_snapshot(
            len(self.routes_by_name) == len(state),
            self.routes_by_name.keys() <= defined,
            part="abandoned producers",
        )

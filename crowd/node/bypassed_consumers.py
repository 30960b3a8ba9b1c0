"""Warnings about consumers that an edit of the routes may affect, but that the file does not show."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.ledger.filter_rollouts import StoredRoutes
from crowd.ledger.revisions import digest_routes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.loader import Configuration
    from crowd.model.definition import ConsumerDefinition


def bypass_warnings(
    old: Configuration, new: Configuration, in_force: Iterable[ConsumerDefinition]
) -> Iterator[str]:
    names = {each.name for each in new.consumers}
    absent = [decode_consumer(each) for each in in_force if each.name not in names]
    if not (selective := [each.name for each in absent if each.routes or each.message_filter]):
        return
    before, after = (StoredRoutes(digest_routes(x.routes), x.message_shape) for x in (old, new))
    for name in () if after.covers(before) else selective:
        yield (
            f"consumer {name} is not in this file, which gives requests another route or producer, "
            f"or stores them in another way; check the routes and filter in `crowd consumer show {name}`"
        )

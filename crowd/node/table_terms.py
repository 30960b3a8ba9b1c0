"""The *terms* of a consumer's table: where messages go, how long they are kept, and which do not go.

`crowd.ledger.conflicts` covers the messages that a table selects. These are its other promises, which
another definition of the consumer can break without dropping anything at once. No I/O.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.ledger.filter_history import FilterText, may_exclude_more
from crowd.model.definition import CONSUMERS_MAX
from crowd.node.config_edits import digest_table

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition


def paths_by_broken_term(
    table: ConsumerDefinition, current: ConsumerDefinition, stored: set[str]
) -> dict[bytes, set[str]]:
    """Return, by a digest of each term of `table`, the `stored` paths on which `current` breaks it."""
    affected = set() if current == table else stored.intersection(current.routes or stored)
    shared = affected.intersection(table.routes or affected)
    paths = {x: shared if is_broken else set() for x, is_broken in _judge_options(table, current)}
    return paths | {digest_table((table.name, "routes", table.routes)): affected - shared}


@lru_cache(2 * CONSUMERS_MAX)
def _judge_options(
    table: ConsumerDefinition, current: ConsumerDefinition
) -> tuple[tuple[bytes, bool], ...]:
    """Return the digest of each term that holds for all routes, and whether `current` breaks it."""
    wanted, actual = decode_consumer(table), decode_consumer(current)
    (wanted_urls, wanted_names), (urls, names) = wanted.delivery_target, actual.delivery_target
    wanted_limits, limits = (
        (each.when_full, each.backlog_bytes, each.backlog_messages) for each in (wanted, actual)
    )
    max_age_us = wanted.dead_letter.max_age_us
    terms = [
        (("urls", sorted(wanted_urls)), not urls <= wanted_urls),
        (("names", wanted_names), names != wanted_names),
        (("limits", wanted_limits), actual.when_full == "skip" and limits != wanted_limits),
        (("max_age", max_age_us), actual.dead_letter.max_age_us < max_age_us),
        (("filter", FilterText.of(table)), may_exclude_more(current, table)),
    ]
    return tuple((digest_table((table.name, *term)), is_broken) for term, is_broken in terms)

"""The *terms* of a consumer's table: its delivery options, and the routes and messages that it excludes.

`crowd.ledger.conflicts` covers the messages that a table selects. These are its other promises, which
another definition of the consumer can break without dropping anything at once. No I/O.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.ledger.filter_history import FilterText, may_exclude_more
from crowd.ledger.table_changes import SELECTION_KEYS, sets_pace, unsafe_options
from crowd.model.definition import CONSUMERS_MAX
from crowd.node.config_edits import digest_options, digest_table

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition


def paths_by_broken_term(
    table: ConsumerDefinition, current: ConsumerDefinition, stored: set[str]
) -> dict[bytes, set[str]]:
    """Return, by a digest of each term of `table`, the `stored` paths on which `current` breaks it."""
    affected = set() if current == table else stored
    # The ledger keeps the promised routes, even if `current` lacks them.
    promised, defined = (x.subscribed_among(affected) for x in (table, current))
    paths = {x: promised if is_broken else set() for x, is_broken in _judge_options(table, current)}
    return paths | {digest_table((table.name, "routes", table.routes)): defined - promised}


@lru_cache(2 * CONSUMERS_MAX)
def _judge_options(
    table: ConsumerDefinition, current: ConsumerDefinition
) -> tuple[tuple[bytes, bool], ...]:
    """Return the digest of each term that holds for all routes, and whether `current` breaks it."""
    differing = {*unsafe_options(table, current)}
    wanted_us, actual_us = (decode_consumer(x).dead_letter.max_age_us for x in (table, current))
    if actual_us > wanted_us:  # applying the table later still deletes those letters
        differing.discard("dead_letter.max_age")
    digests = sorted(x for x in digest_options(table).items() if x[0] not in SELECTION_KEYS)
    terms = [
        (
            "options",
            [x for x in digests if not sets_pace(x[0])],
            not all(map(sets_pace, differing)),
        ),
        ("pace", [x for x in digests if sets_pace(x[0])], any(map(sets_pace, differing))),
        ("filter", FilterText.of(table), may_exclude_more(current, table)),
    ]
    return tuple((digest_table((table.name, x, value)), is_broken) for x, value, is_broken in terms)

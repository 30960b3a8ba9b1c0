"""Decides whether `crowd consumer apply` may apply a file's tables, and in which order. No I/O.

The command applies one table at a time, and no routes. Either can drop messages that both the old
and the new file deliver.
"""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Final

from crowd.model.errors import CrowdError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from crowd.ledger.command_effects import CommandEffects

_ADVICE: Final = (
    "Nothing was changed. Reload the nodes with the file instead, or first apply tables that list "
    "both the old and the new routes and filters. To drop such messages, pass --force"
)


def require_no_drop_on_other_routes(
    effects: Mapping[str, CommandEffects], routes_digest: str | None
) -> None:
    """Raise CrowdError if a table drops more, and is written for routes that a member lacks.

    `routes_digest` is that of the file, or None if its routes cannot be read.
    """
    for name, each in effects.items():
        others = ", ".join(x for x, own in each.routes_digests.items() if own != routes_digest)
        if not (others and (each.lost_routes or each.narrows_filter)):
            continue
        messages = "messages that only its old filter passes"
        if each.lost_routes:
            messages = f"the messages on {', '.join(each.lost_routes)}"
        relation = "differ" if routes_digest else "are invalid in this shell, and so may differ"
        raise CrowdError(
            f"consumer {name} would drop {messages}: this command does not apply the file's "
            f"routes, which {relation} from those of {others}. {_ADVICE}"
        )


def order_without_gap(effects: Mapping[str, CommandEffects], *, force: bool) -> list[str]:
    """Return the consumers so that one that takes over a route precedes the one that gives it up."""
    sorter: TopologicalSorter[str] = TopologicalSorter(dict.fromkeys(effects, ()))
    for name, each in effects.items():
        lost = set(each.lost_routes)
        sorter.add(name, *(x for x, other in effects.items() if lost & {*other.new_routes}))
    try:
        return list(sorter.static_order())
    except CycleError as error:
        if force:
            return list(effects)
        names = ", ".join(sorted(set(error.args[1])))
        raise CrowdError(
            f"consumers {names} exchange routes, so for a moment a route's messages would reach "
            f"none of them. {_ADVICE}"
        ) from None

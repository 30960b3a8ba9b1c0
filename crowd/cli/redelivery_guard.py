"""Refuses to end a consumer or replay through a node that does not protect its redeliveries.

Up to 0.5.0, they become dead letters at their full age, and can expire immediately.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.cli.cluster_status import supported_format
from crowd.cli.dead_letter_queries import PAGE_SIZE_MAX, DeadLetterFilters, fetch_dead_letters
from crowd.cli.freshness import require_node_up_to_date
from crowd.model.errors import CrowdError

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from crowd.cli.admin_client import AdminEndpoint

_EXPIRY_CHECK_SINCE: Final = 6
"""Nodes that support this log format make their own check, which considers each message's age."""


def require_protected_redeliveries(
    endpoint: AdminEndpoint, names: Container[str], alternative: str
) -> None:
    """Raise CrowdError if the node is older, and one of `names` awaits a redelivery."""
    if supported_format(endpoint.request("GET", "/api/status")) >= _EXPIRY_CHECK_SINCE:
        return
    require_node_up_to_date(endpoint)  # or it may not know of a redelivery
    for name in _recipients(endpoint):
        if name in names:
            raise CrowdError(
                f"{endpoint.admin} runs an older version, which could delete the parked or replayed "
                f"messages of {name}, so nothing was changed; wait until they are delivered, "
                f"use --admin with an upgraded node, or {alternative}"
            )


def _recipients(endpoint: AdminEndpoint) -> Iterator[str]:
    for filters in (DeadLetterFilters(state="parked"), DeadLetterFilters(state="replay")):
        cursor: int | None = 0
        while cursor is not None:
            page, cursor = fetch_dead_letters(endpoint, filters, after=cursor, limit=PAGE_SIZE_MAX)
            yield from (each["target"] or each["consumer"] for each in page)

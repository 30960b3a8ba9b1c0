"""Reads dead letters from ``/api/dead``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import msgspec

if TYPE_CHECKING:
    from crowd.cli.admin_client import AdminEndpoint, JsonObject

PAGE_SIZE_MAX: Final = 1_000
"""The maximum page size of a node (`crowd.admin.api.dead_letters.PAGE_MAX`)."""


class DeadLetterFilters(msgspec.Struct, frozen=True, omit_defaults=True):
    """Filters that a dead letter must all match. Times are RFC 3339 or message IDs."""

    consumer: str | None = None
    reason: str | None = None
    state: str | None = None
    since: str | None = None
    until: str | None = None
    location: str | None = None
    removed: bool | None = None


def fetch_dead_letters(
    endpoint: AdminEndpoint, filters: DeadLetterFilters, *, after: int, limit: int
) -> tuple[list[JsonObject], int | None]:
    """Fetch up to `limit` dead letters numbered above `after`, and the next page's cursor.

    The cursor is None on the last page. Raises CrowdError.
    """
    token = endpoint.read_token()
    items: list[JsonObject] = []
    cursor: int | None = after
    while cursor is not None and len(items) <= limit:  # an extra one shows that more follow
        query = msgspec.to_builtins(filters) | {
            "after": cursor,
            "limit": min(PAGE_SIZE_MAX, limit + 1 - len(items)),
        }
        if filters.removed is not None:
            query["removed"] = str(filters.removed).lower()
        page = endpoint.request("GET", f"/api/dead?{urlencode(query)}", token=token)
        items += page["letters"]
        cursor = page["next"]
    return items[:limit], items[limit - 1]["number"] if len(items) > limit else None

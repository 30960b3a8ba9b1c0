"""Deduplication by the event id that a webhook provider puts in its requests. No I/O.

A route says where the id is with selectors, as in ``idempotency = "json:/id"``. A message with a
known id is a duplicate whatever else it contains, because providers change timestamps, counters and
signatures between attempts.

A false duplicate is a lost message, so everything that can distinguish two senders' ids is hashed
with the id: the selectors, the method and the request's path. `crowd.producers.ingest` adds the route
and the producer, and compares its credentials. The query and Host are left out, since they may differ between attempts.

The digests are stored and compared across nodes and versions, so their input must never change.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from msgspec import Raw
from msgspec.json import decode as decode_json
from msgspec.json import encode as encode_json
from msgspec.msgpack import encode as pack  # unambiguous like CBOR, and faster

from crowd.model.header_classes import IDEMPOTENCY_KEY
from crowd.model.json_source import json_to_text
from crowd.model.key_scope import parse_idempotency_key
from crowd.model.message_view import MessageView
from crowd.model.request_path import without_session_id
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError
from crowd.model.work_budget import WORK_PER_SECOND, WorkBudget, WorkLimitError
from crowd.producers.admission.json_boundaries import UnbalancedError, select_value

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.producers.admission.verdict import BulkMessageBodies, EventId, RequestToCheck

NO_PROVIDER_ID: Final = b""
"""The source in the `EventId` of a message that lacks the id. No CloudEvent has an empty source."""

ID_WORK_MAX: Final = 4 * WORK_PER_SECOND
"""Budget for one request. Only small bodies are read in the reactor; this is for the helper process."""

_PLACEHOLDER: Final = re.compile(
    r'\s*+(?:null|undefined|[\[{](?:[\s\[\]{},]|null|"(?:[^"\\]|\\.)*+"\s*+:|"\s*+")*+)?\s*+'
)
"""Values that programs send when they have no id. All such messages would be duplicates of one.

They include an array or object with only null and blank values.
"""

_BOOLEANS: Final = frozenset({"true", "false"})
"""Values that can be part of an id, but not all of it."""


class WebhookEventIdReader:
    """Extracts webhook event ids for deduplication. `bytes_max` limits a decompressed body."""

    def __init__(self, selectors: Sequence[str], route: str, bytes_max: int) -> None:
        parsed = [MessageFieldSelector.parse(each) for each in sorted(selectors)]
        self.header_names = {each.name.encode() for each in parsed if each.source == "header"}
        self.body_selectors = [each for each in parsed if each.reads_body]
        self._head_selectors = [each for each in parsed if not each.reads_body]
        self._source = "\n".join(map(str, parsed)).encode()
        self._route = route
        self._bytes_max = bytes_max

    def read_event_ids(
        self, request: RequestToCheck, elements: BulkMessageBodies | None
    ) -> list[EventId]:
        """Return the deduplication id of each message: the selectors and a hash of their values.

        Raises WorkLimitError.
        """
        view = MessageView(
            request.target,
            request.headers,
            request.body,
            self._route,
            bytes_max=self._bytes_max,
            work_limit=ID_WORK_MAX,
        )
        head = _read_selector_values(view, self._head_selectors)
        prefix = sha256(pack((request.method, without_session_id(view.path), head))).digest()
        bodies = [request.body] if elements is None else map(bytes, elements.bodies)
        count = 1 if elements is None else len(elements.bodies)
        scan_budget = None if elements is None else WorkBudget(ID_WORK_MAX)
        keys = view.header_values(IDEMPOTENCY_KEY)
        # Stored digests are of the header's own spelling.
        key = parse_idempotency_key(keys) and b",".join(filter(None, keys))
        has_charset = elements is not None and b"charset" in elements.content_type
        headers = [(b"Content-Type", elements.content_type)] if elements and has_charset else []
        found = []
        for index, body in enumerate(bodies):
            element = view if elements is None else MessageView(b"", headers, body)
            element.cache.budget = view.cache.budget
            values = _read_selector_values(element, self.body_selectors, scan_budget)
            if head is not None and values is not None and not _BOOLEANS.issuperset(head + values):
                # An id in the head names the whole request, so its messages differ by index. With
                # the count, a longer request under the same id does not lose its first messages.
                part = values or (index, count)
                found.append((self._source, sha256(prefix + pack(part)).digest()))
            elif key:
                # Recognize an identical retry. Any other request is a new message, not a conflict.
                digest = sha256(prefix + pack((key, request.target, index)) + body).digest()
                found.append((NO_PROVIDER_ID, digest))
            else:
                found.append((NO_PROVIDER_ID, b""))
        return found


def _read_selector_values(
    view: MessageView,
    selectors: Sequence[MessageFieldSelector],
    scan_budget: WorkBudget | None = None,
) -> list[str | None] | None:
    """Return the request values that `selectors` (such as ``json:/id``) point to.

    The result is None if any is absent, unreadable, or a stand-in for a missing id such as "null".
    With a `scan_budget`, a body that the parser rejects is scanned for them.
    """
    try:
        values = [_read_selector_value(view, each) for each in selectors]
    except WorkLimitError:
        raise
    except UnreadableBodyError:
        if scan_budget is None:
            return None
        values = [_scan_for_value(view.body(), each, scan_budget) for each in selectors]
    return None if any(map(_is_placeholder, values)) else values


def _scan_for_value(body: bytes, selector: MessageFieldSelector, budget: WorkBudget) -> str | None:
    """Return the selected value if it is valid JSON, whatever surrounds it. ``NaN`` is no id."""
    if selector.source != "json" or selector.has_wildcard:
        return None
    try:
        return json_to_text(decode_json(select_value(body, selector.name, budget), type=Raw))
    except UnbalancedError, UnreadableBodyError, RecursionError, ValueError:
        return None


def _is_placeholder(value: str | None) -> bool:
    return value is None or _PLACEHOLDER.fullmatch(value) is not None


def _read_selector_value(view: MessageView, selector: MessageFieldSelector) -> str | None:
    """Return the request's value for `selector`; a repeated field's values as a JSON array."""
    if selector.reads_json:
        return view.select_text(selector)
    values = view.select_values_as_text(selector)
    if len(values) == 1:
        return values[0]
    return None if all(map(_is_placeholder, values)) else encode_json(values).decode()

"""Body checks of one route: bulk splitting, validation and extraction of event ids. No I/O.

Small bodies are checked in the reactor, and large ones by the same code in a helper process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.policy import ContentPolicy  # noqa: TC001 - msgspec needs it at runtime
from crowd.model.cloudevent import EVENT_MEDIA_TYPE
from crowd.producers.admission.bulk_split import BULK_MEDIA_TYPES, BulkSplitter
from crowd.producers.admission.cloudevents import event_identities
from crowd.producers.admission.content import ContentValidator, decompress_body
from crowd.producers.admission.provider_ids import ProviderIdReader
from crowd.producers.admission.verdict import (
    AdmissionRequest,
    BulkElements,
    Header,
    Rejection,
    RejectionReason,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.policy import AdmissionPolicy

SMALL_BYTES: Final = 16 * 1024
"""Largest decoded body checked in the reactor: 0.1 ms for typical JSON, 4 ms at worst."""

_PARSED_TYPES: Final = BULK_MEDIA_TYPES | {EVENT_MEDIA_TYPE}
_BODY_HEADERS: Final = frozenset({
    b"content-type", b"content-encoding", b"idempotency-key",
    b"ce-specversion", b"ce-source", b"ce-id",
})  # fmt: skip


class BodyCheckSettings(msgspec.Struct, frozen=True):
    content: ContentPolicy | None
    many: bool
    by_event: bool
    decoded_bytes_max: int
    id_selectors: tuple[str, ...] = ()
    route: str = ""


class CheckedBody(msgspec.Struct, frozen=True, gc=False):
    """A valid request body: its messages if it is a bulk request, and their deduplication ids."""

    elements: BulkElements | None = None
    events: Sequence[tuple[bytes, bytes]] = ()


def body_check_settings(policy: AdmissionPolicy) -> BodyCheckSettings:
    by_event = policy.idempotency == "event"
    return BodyCheckSettings(
        policy.content, policy.many, by_event, policy.decoded_bytes_max, policy.id_selectors,
        policy.path if policy.id_selectors else "",  # other routes may share a compiled check
    )  # fmt: skip


class BodyCheck:
    """Compiled validation and bulk splitting of a route's request bodies.

    The constructor raises ValueError for an invalid schema.
    """

    def __init__(self, settings: BodyCheckSettings) -> None:
        self.settings = settings
        self.content = ContentValidator(settings.content) if settings.content else None
        self._splitter = BulkSplitter(settings.decoded_bytes_max) if settings.many else None
        self._ids = None
        if settings.id_selectors:
            self._ids = ProviderIdReader(
                settings.id_selectors, settings.route, settings.decoded_bytes_max
            )

    def headers_needed_for_check(self, request: AdmissionRequest) -> list[Header]:
        names = _BODY_HEADERS if self._ids is None else _BODY_HEADERS | self._ids.header_names
        return [field for field in request.headers if field[0].lower() in names]

    def is_cheap_enough_for_reactor(self, request: AdmissionRequest) -> bool:
        settings = self.settings
        reads_all = settings.content is not None and settings.content.json
        reads_all = reads_all or (self._ids is not None and bool(self._ids.body_selectors))
        if not (reads_all or settings.many or settings.by_event):
            return True
        if not (reads_all or request.media_type() in _PARSED_TYPES):
            return True
        if len(request.body) > SMALL_BYTES:
            return False
        body = decompress_body(request, SMALL_BYTES)
        return not (isinstance(body, Rejection) and body.reason is RejectionReason.BODY)

    def validate(self, request: AdmissionRequest) -> CheckedBody | Rejection:
        elements = None if self._splitter is None else self._splitter.split(request)
        if isinstance(elements, Rejection):
            return elements
        content = self.content
        if content is not None:
            rejection = (
                content.check_body(request)
                if elements is None
                else content.check_bulk_elements(elements.bodies)
            )
            if rejection is not None:
                return rejection
        if self._ids is not None:
            return CheckedBody(elements, self._ids.identities(request, elements))
        if not self.settings.by_event:
            return CheckedBody(elements)
        events = event_identities(request, elements, self.settings.decoded_bytes_max)
        return events if isinstance(events, Rejection) else CheckedBody(elements, events)

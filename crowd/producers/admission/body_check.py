"""Body checks of one route: bulk splitting, validation and extraction of event ids. No I/O.

Small bodies are checked in the reactor, and large ones by the same code in a helper process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.policy import ContentPolicy  # noqa: TC001 - msgspec needs it at runtime
from crowd.model.cloudevent import EVENT_MEDIA_TYPE
from crowd.model.header_classes import IDEMPOTENCY_KEY
from crowd.model.selector import MessageFieldSelector
from crowd.model.work_budget import WORK_LIMIT_EXCEEDED, WorkLimitError
from crowd.producers.admission.bulk_split import (
    BULK_MEDIA_TYPES,
    ELEMENTS_WITH_ID_MAX,
    split_bulk_body,
)
from crowd.producers.admission.cloudevents import read_cloudevent_ids
from crowd.producers.admission.content import ContentPolicyChecker, decompress_body
from crowd.producers.admission.provider_ids import WebhookEventIdReader
from crowd.producers.admission.verdict import BulkMessageBodies, RejectionReason, RequestRejection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.policy import AdmissionPolicy
    from crowd.producers.admission.verdict import EventId, Header, RequestToCheck

SMALL_BYTES: Final = 16 * 1024
"""Largest decoded body checked in the reactor: 0.1 ms for typical JSON, 4 ms at worst."""

_PARSED_TYPES: Final = BULK_MEDIA_TYPES | {EVENT_MEDIA_TYPE}
_BODY_HEADERS: Final = frozenset({
    b"content-type", b"content-encoding", IDEMPOTENCY_KEY,
    b"ce-specversion", b"ce-source", b"ce-id",
})  # fmt: skip


class BodyValidatorSettings(msgspec.Struct, frozen=True):
    content: ContentPolicy | None
    many: bool | str
    by_event: bool
    decoded_bytes_max: int
    id_selectors: tuple[str, ...] = ()
    route: str = ""


class ValidatedBody(msgspec.Struct, frozen=True, gc=False):
    """A valid request body: its messages if it is a bulk request, and their deduplication ids."""

    elements: BulkMessageBodies | None = None
    event_ids: Sequence[EventId] = ()


def body_validator_settings(policy: AdmissionPolicy) -> BodyValidatorSettings:
    by_event = policy.idempotency == "event"
    # Without the path, routes with equal settings share one compiled validator.
    route = policy.path if policy.idempotency_selectors else ""
    return BodyValidatorSettings(
        policy.content,
        policy.many,
        by_event,
        policy.decoded_bytes_max,
        policy.idempotency_selectors,
        route,
    )


class RouteBodyValidator:
    """Validates one route's request bodies, and splits JSON arrays and NDJSON into messages.

    The constructor compiles the route's JSON Schema, and raises ValueError if it is invalid.
    """

    def __init__(self, settings: BodyValidatorSettings) -> None:
        self.settings = settings
        self.content = ContentPolicyChecker(settings.content) if settings.content else None
        self._validates_json = settings.content is not None and settings.content.json
        self.bulk_selector = settings.many if isinstance(settings.many, str) else ""
        self._is_ndjson = settings.many == "ndjson"
        has_pointer = self.bulk_selector and not self._is_ndjson
        self._bulk_pointer = MessageFieldSelector.parse(settings.many).name if has_pointer else ""
        self._id_reader = None
        if settings.id_selectors:
            self._id_reader = WebhookEventIdReader(
                settings.id_selectors, settings.route, settings.decoded_bytes_max
            )

    def headers_needed_for_check(self, request: RequestToCheck) -> list[Header]:
        names = (
            _BODY_HEADERS
            if self._id_reader is None
            else _BODY_HEADERS | self._id_reader.header_names
        )
        return [field for field in request.headers if field[0].lower() in names]

    def is_cheap_enough_for_reactor(self, request: RequestToCheck) -> bool:
        settings = self.settings
        reads_all = self._validates_json or bool(self.bulk_selector)
        reads_all = reads_all or (
            self._id_reader is not None and bool(self._id_reader.body_selectors)
        )
        if not (reads_all or settings.many or settings.by_event):
            return True
        if not (reads_all or request.media_type() in _PARSED_TYPES):
            return True
        if len(request.body) > SMALL_BYTES:
            return False
        body = decompress_body(request, SMALL_BYTES)
        return not (isinstance(body, RequestRejection) and body.reason is RejectionReason.BODY)

    def validate(self, request: RequestToCheck) -> ValidatedBody | RequestRejection:
        bytes_max = self.settings.decoded_bytes_max
        elements = None
        if self.settings.many:
            elements = split_bulk_body(
                request,
                bytes_max,
                self._bulk_pointer,
                is_strict=self._validates_json,
                is_ndjson=self._is_ndjson,
            )
        if isinstance(elements, RequestRejection):
            return elements
        if self.content is not None and (rejection := self.content.check_body(request, elements)):
            return rejection
        validated = self._read_event_ids(request, elements)
        if isinstance(validated, ValidatedBody) and len(validated.event_ids) > ELEMENTS_WITH_ID_MAX:
            detail = (
                f"The limit is {ELEMENTS_WITH_ID_MAX:,} messages on a route that deduplicates each; "
                "split the bulk request"
            )
            return RequestRejection(RejectionReason.BODY, detail)
        return validated

    def _read_event_ids(
        self, request: RequestToCheck, elements: BulkMessageBodies | None
    ) -> ValidatedBody | RequestRejection:
        if self._id_reader is not None:
            try:
                return ValidatedBody(elements, self._id_reader.read_event_ids(request, elements))
            except WorkLimitError:
                detail = f"The id cannot be read: {WORK_LIMIT_EXCEEDED}; send a smaller message"
                return RequestRejection(RejectionReason.BODY, detail)
        if not self.settings.by_event:
            return ValidatedBody(elements)
        events = read_cloudevent_ids(request, elements, self.settings.decoded_bytes_max)
        return events if isinstance(events, RequestRejection) else ValidatedBody(elements, events)

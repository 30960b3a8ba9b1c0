"""Body checks of one route: bulk splitting, validation and CloudEvent identities. No I/O.

A check that is cheap, judged by the decoded body size, runs in the reactor. Otherwise the same code
runs in a helper process (``crowd.producers.validation_queue``), and the types here describe its input and
result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.policy import ContentPolicy  # noqa: TC001 - msgspec needs it at runtime
from crowd.model.cloudevent import EVENT
from crowd.producers.admission.bulk_split import MANY, BulkSplitter, Elements
from crowd.producers.admission.cloudevents import event_identities
from crowd.producers.admission.content import ContentValidator, decoded
from crowd.producers.admission.verdict import AdmissionRequest, Field, Reason, Refused

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.policy import Policy

SMALL_BYTES: Final = 16 * 1024
"""Largest decoded body checked in the reactor. Worst-case JSON takes about 4 ms, typical JSON 0.1
ms.
"""

_BODY_HEADERS: Final = frozenset({
    b"content-type", b"content-encoding", b"idempotency-key",
    b"ce-specversion", b"ce-source", b"ce-id",
})  # fmt: skip


class BodyCheckSettings(msgspec.Struct, frozen=True):
    """The settings of a route that determine how its bodies are checked."""

    content: ContentPolicy | None
    many: bool
    by_event: bool
    decoded_bytes_max: int


class CheckedBody(msgspec.Struct, frozen=True, gc=False):
    """Result of a passed body check: the bulk elements, if any, and the CloudEvent identities."""

    elements: Elements | None = None
    events: Sequence[tuple[bytes, bytes]] = ()


def wanted(policy: Policy) -> BodyCheckSettings:
    """Extract the body check settings from a route's policy."""
    by_event = policy.idempotency == "event"
    return BodyCheckSettings(policy.content, policy.many, by_event, policy.decoded_bytes_max)


def body_headers(request: AdmissionRequest) -> list[Field]:
    """Return the request headers that a body check reads."""
    return [field for field in request.headers if field[0].lower() in _BODY_HEADERS]


class Check:
    """Compiled body check. The constructor raises ValueError for an invalid schema."""

    def __init__(self, wanted: BodyCheckSettings) -> None:
        self.wanted = wanted
        self.content = ContentValidator(wanted.content) if wanted.content else None
        self._splitter = BulkSplitter(wanted.decoded_bytes_max) if wanted.many else None

    def is_small(self, request: AdmissionRequest) -> bool:
        """Return whether checking this body is certain to be cheap enough for the reactor."""
        wanted = self.wanted
        reads_all = wanted.content is not None and wanted.content.json
        if not (reads_all or wanted.many or wanted.by_event):
            return True
        if not (reads_all or request.media_type() in MANY or request.media_type() == EVENT):
            return True
        if len(request.body) > SMALL_BYTES:
            return False
        body = decoded(request, SMALL_BYTES)
        return not (isinstance(body, Refused) and body.reason is Reason.BODY)

    def look(self, request: AdmissionRequest) -> CheckedBody | Refused:
        """Split and validate the request's body; return the result or a rejection."""
        elements = None if self._splitter is None else self._splitter.elements(request)
        if isinstance(elements, Refused):
            return elements
        content = self.content
        if content is not None:
            refused = (
                content.body(request) if elements is None else content.elements(elements.bodies)
            )
            if refused is not None:
                return refused
        if not self.wanted.by_event:
            return CheckedBody(elements)
        events = event_identities(request, elements, self.wanted.decoded_bytes_max)
        return events if isinstance(events, Refused) else CheckedBody(elements, events)

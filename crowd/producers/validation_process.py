"""Helper process that validates large request bodies, and its wire messages.

It is started by ``crowd.producers.validation_queue``, and serves one request at a time.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.producers.admission.body_check import BodyValidatorSettings, RouteBodyValidator
from crowd.producers.admission.verdict import EventId, Header, RequestRejection, RequestToCheck
from crowd.sockets.child_main import describe_internal_error, run_helper_process

if TYPE_CHECKING:
    from collections.abc import Callable

NICE: Final = 5
"""Lower priority, so that the reactor's process runs first when all cores are busy."""

CACHED_MAX: Final = 64
"""Number of validators that are cached. The parent mirrors the FIFO eviction and resends the
settings of an evicted one.
"""


class BodyValidationRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request to the helper process to validate one body.

    The first request with a `validator_id` has the route's validation `settings`. The helper caches
    them under that id, so later requests omit them.
    """

    validator_id: int
    settings: BodyValidatorSettings | None
    method: bytes
    headers: list[Header]
    body: bytes
    target: bytes = b""


class BodyValidationResponse(msgspec.Struct, frozen=True, array_like=True):
    """Validation result: a rejection, or a bulk body's elements and its messages' event ids.

    `internal_error` describes an internal error in the helper process.
    """

    rejection: RequestRejection | None = None
    bodies: list[bytes] | None = None
    content_type: bytes = b""
    event_ids: tuple[EventId, ...] = ()
    internal_error: str = ""


class BodyValidationServer:
    """Validates request bodies in the helper process, and caches the routes' validators."""

    def __init__(
        self,
        compile_check: Callable[[BodyValidatorSettings], RouteBodyValidator] = RouteBodyValidator,
    ) -> None:
        self._compile_check = compile_check
        self._checks: dict[int, RouteBodyValidator | BodyValidatorSettings] = {}

    def validate(self, request: BodyValidationRequest) -> BodyValidationResponse:
        """Validate a body. Exceptions are reported in the result, not raised."""
        checks = self._checks
        try:
            if request.settings is not None:
                if len(checks) == CACHED_MAX:
                    del checks[next(iter(checks))]
                # The parent sends them only once, so they must survive a failure to compile.
                checks[request.validator_id] = request.settings
            check = checks[request.validator_id]
            if isinstance(check, BodyValidatorSettings):
                check = checks[request.validator_id] = self._compile_check(check)
            candidate = RequestToCheck(
                request.method, request.headers, request.body, b"", 0.0, 0.0, target=request.target
            )
            checked = check.validate(candidate)
            if isinstance(checked, RequestRejection):
                return BodyValidationResponse(checked)
            event_ids, elements = tuple(checked.event_ids), checked.elements
            if elements is None:
                return BodyValidationResponse(event_ids=event_ids)
            bodies = [bytes(body) for body in elements.bodies]
            return BodyValidationResponse(None, bodies, elements.content_type, event_ids)
        except (Exception, MemoryError) as error:  # noqa: BLE001 - the parent logs it
            return BodyValidationResponse(internal_error=describe_internal_error(error))


if __name__ == "__main__":
    sys.exit(run_helper_process(BodyValidationRequest, BodyValidationServer().validate, NICE))

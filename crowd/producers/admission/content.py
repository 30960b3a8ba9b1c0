"""Content validation for a route. No I/O.

The checks run in this order: sizes, Content-Type, Content-Encoding, JSON syntax, JSON Schema. They
never modify the body, which is stored as received (I9).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.json_schema import compile_schema
from crowd.model.content_encoding import (
    TooLargeError,
    TooManyMembersError,
    UnsupportedCodingError,
    coding_of,
    decompress,
)
from crowd.producers.admission.json_check import NotJsonError, line_and_column, parse_strict_json
from crowd.producers.admission.verdict import RejectionReason, RequestRejection

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    import msgspec

    from crowd.config.policy import ContentPolicy
    from crowd.producers.admission.verdict import BulkMessageBodies, Header, RequestToCheck

_BOM: Final = b"\xef\xbb\xbf"
"""Some programs put a byte order mark before JSON, and parsers may ignore it (RFC 8259, 8.1)."""

BODILESS_METHODS: Final = frozenset({b"GET", b"DELETE"})
"""Methods that pass validation without a body."""

_QUOTED_MAX: Final = 80
"""Maximum length of client input that an error response quotes."""


class ContentPolicyChecker:
    """Content validator of one route. The constructor raises ValueError for an invalid schema."""

    def __init__(self, policy: ContentPolicy) -> None:
        self._policy = policy
        self._types = frozenset(each.encode("ascii") for each in policy.types)
        text = policy.schema_text
        self._schema = None if text is None else compile_schema(text)
        listed = ", ".join(policy.types)
        self._accepted: tuple[Header, ...] = tuple(
            (name, listed.encode("ascii")) for name in (b"Accept", b"Accept-Post")
        )

    def check_size_limits(
        self, headers: Sequence[Header], body_bytes: int
    ) -> RequestRejection | None:
        policy = self._policy
        if body_bytes > policy.body_bytes_max:
            return _over_limit_rejection(RejectionReason.BODY, policy.body_bytes_max, "bytes")
        if len(headers) > policy.fields_max:
            return _over_limit_rejection(RejectionReason.HEAD, policy.fields_max, "headers")
        head_bytes = sum(len(name) + len(value) + 4 for name, value in headers)
        if head_bytes > policy.head_bytes_max:
            return _over_limit_rejection(RejectionReason.HEAD, policy.head_bytes_max, "bytes")
        return None

    def check_type_unless_bodiless(self, request: RequestToCheck) -> RequestRejection | None:
        """Reject a Content-Type that the route does not allow, except on an empty GET or DELETE."""
        return None if _is_bodiless(request) else self.check_content_type(request)

    def check_body(
        self, request: RequestToCheck, elements: BulkMessageBodies | None = None
    ) -> RequestRejection | None:
        """Check the JSON syntax and schema of the body, or of each element of a bulk body."""
        if not self._policy.json:
            return None
        if elements is not None:
            return self._check_bulk_elements(elements.bodies)
        if _is_bodiless(request):
            return None
        body = decompress_body(request, self._policy.decoded_bytes_max)
        if isinstance(body, RequestRejection):
            return body
        try:
            return self._parse_and_check_schema(body)
        except NotJsonError as error:
            return invalid_json_rejection(error, body)

    def _check_bulk_elements(
        self, bodies: Iterable[bytes | msgspec.Raw]
    ) -> RequestRejection | None:
        for index, body in enumerate(bodies):
            facts = (("index", index),)
            try:
                rejection = self._parse_and_check_schema(bytes(body))
            except NotJsonError as error:
                location = "" if error.offset is None else f", at its byte {error.offset}"
                reason = f"Element {index} is not valid JSON: {error.reason}{location}"
                return RequestRejection(RejectionReason.MALFORMED, reason, facts=facts)
            if rejection is not None:
                detail = f"Element {index}: {rejection.detail}"
                return RequestRejection(rejection.reason, detail, facts=(*facts, *rejection.facts))
        return None

    def check_content_type(self, request: RequestToCheck) -> RequestRejection | None:
        if not self._types:
            return None
        media = request.media_type()
        kind, slash, _ = media.partition(b"/")
        if media in self._types or (slash and kind + b"/*" in self._types):
            return None
        count = len(request.header_values(b"content-type"))
        found = {0: "missing", 1: _quote_for_error(media)}.get(count, f"repeated {count} times")
        detail = f"Content-Type is {found}; expected {' or '.join(self._policy.types)}"
        return RequestRejection(RejectionReason.TYPE, detail, self._accepted)

    def _parse_and_check_schema(self, body: bytes) -> RequestRejection | None:
        """Return a rejection if `body` violates the route's schema. Raises NotJsonError."""
        policy = self._policy
        value = parse_strict_json(body, depth_max=policy.depth, unique_keys=policy.unique)
        violation = None if self._schema is None else self._schema.first_violation(value)
        if violation is None:
            return None
        pointer, detail = violation
        facts = () if pointer is None else (("pointer", pointer),)
        return RequestRejection(RejectionReason.SCHEMA, detail, facts=facts)


def _over_limit_rejection(reason: RejectionReason, limit: int, unit: str) -> RequestRejection:
    return RequestRejection(reason, f"This route's limit is {limit:,} {unit}")


def _is_bodiless(request: RequestToCheck) -> bool:
    return not request.body and request.method in BODILESS_METHODS


def decompress_body(request: RequestToCheck, bytes_max: int) -> bytes | RequestRejection:
    """Return the body, decompressed and without a byte order mark, or a rejection.

    `bytes_max` limits the decompressed size. It does not apply to an uncompressed body.
    """
    coding = coding_of(request.headers)
    try:
        return decompress(request.body, coding, bytes_max).removeprefix(_BOM)
    except UnsupportedCodingError:
        return RequestRejection(
            RejectionReason.CODING,
            f"Content-Encoding is {_quote_for_error(coding)}; expected gzip, deflate or none",
            ((b"Accept-Encoding", b"gzip, deflate"),),
        )
    except TooLargeError:
        return RequestRejection(
            RejectionReason.BODY, f"The limit is {bytes_max:,} bytes after decompression"
        )
    except TooManyMembersError as error:
        return RequestRejection(
            RejectionReason.MALFORMED, f"The body cannot be decompressed: {error}"
        )
    except ValueError as error:
        return RequestRejection(
            RejectionReason.MALFORMED, f"The body is not valid {coding.decode('ascii')}: {error}"
        )


def invalid_json_rejection(
    error: NotJsonError, body: bytes, element_index: int | None = None
) -> RequestRejection:
    facts: tuple[tuple[str, int], ...] = ()
    if element_index is not None:
        facts = (("index", element_index),)
    detail = f"The body is not valid JSON: {error.reason}"
    if error.offset is not None:
        line, column = line_and_column(body, error.offset)
        detail += f", at line {line}, column {column}"
        facts = (*facts, ("line", line), ("column", column), ("offset", error.offset))
    if not body:
        detail = "The body is empty; expected JSON"
    return RequestRejection(RejectionReason.MALFORMED, detail, facts=facts)


def _quote_for_error(value: bytes) -> str:
    return ascii(value[:_QUOTED_MAX].decode("utf-8", "replace"))

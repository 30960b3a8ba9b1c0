"""Expansion of a signature scheme's template into the bytes that the provider signed. No I/O.

docs/reference/signature-schemes.md lists the placeholders. A signed URL is the configured public base URL
followed by the request target. Host and forwarding headers are not used: proxies change them, and a
client could choose them to replay a request that was signed for another host.

Invariant: the whole body is covered by the signed content, directly or through its hash in the URL.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes, urlsplit

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.producers.admission.verdict import RequestToCheck

FORM_BYTES_MAX: Final = 64 * 1024
"""Largest signed form. Small, because it is parsed in the reactor before the sender is known."""

FORM_FIELDS_MAX: Final = 1_000
"""Maximum fields in a signed form. Twilio sends fewer than a hundred."""

_BODY_HASH: Final = re.compile(rb"[?&]bodySHA256=([^&]*)")
_DECODED_BY_HUBSPOT: Final = re.compile(rb"%(?:2[14789ACF]|3[ABF]|40)", re.IGNORECASE)


class SignedPayloadBuilder:
    def __init__(self, template: str, base_url: str) -> None:
        self._parts = re.split(rb"(\{[a-z_]+\})", template.encode("ascii"))
        self._signs_form = "{form}" in template
        self._base_urls = _url_with_and_without_port(base_url) if "{url" in template else ()

    def possible_signed_payloads(
        self, request: RequestToCheck, timestamp: bytes, webhook_id: bytes
    ) -> Iterator[bytes]:
        """Yield each byte string that the provider may have signed, one per spelling of the URL.

        Raises ValueError, with a text for the client, if the body is not covered by any of them.
        """
        values = {
            b"{body}": request.body, b"{method}": request.method, b"{id}": webhook_id,
            b"{timestamp}": timestamp, b"{timestamp_ms}": timestamp,
        }  # fmt: skip
        if self._signs_form:
            values[b"{form}"] = _twilio_canonical_form_body(request)
        for base_url in self._base_urls or (b"",):
            if base_url:
                url = values[b"{url}"] = base_url + request.target
                values[b"{url_decoded}"] = _DECODED_BY_HUBSPOT.sub(
                    lambda escape: unquote_to_bytes(escape[0]), url
                )
            yield b"".join([values.get(part, part) for part in self._parts])


def _url_with_and_without_port(base_url: str) -> tuple[bytes, bytes]:
    """Return the URL as configured, and with its port added or removed. Twilio signs either."""
    url = urlsplit(base_url)
    default_port = 443 if url.scheme == "https" else 80
    other = url.netloc.rpartition(":")[0] if url.port else f"{url.netloc}:{default_port}"
    path = url.path.rstrip("/")
    return f"{url.scheme}://{url.netloc}{path}".encode(), f"{url.scheme}://{other}{path}".encode()


def _twilio_canonical_form_body(request: RequestToCheck) -> bytes:
    """Return the bytes that Twilio signs for a form body: its distinct fields, sorted.

    The result is empty if the signed URL carries the body's hash in ``bodySHA256`` instead.
    """
    body = request.body
    if body_hash := _BODY_HASH.search(request.target):
        if body_hash[1].lower() != sha256(body).hexdigest().encode("ascii"):
            raise ValueError("The body does not match bodySHA256 in the URL")
        return b""
    if body and request.media_type() != b"application/x-www-form-urlencoded":
        raise ValueError("The body is not signed; expected a form, or bodySHA256 in the URL")
    if len(body) > FORM_BYTES_MAX or body.count(b"&") >= FORM_FIELDS_MAX:
        raise ValueError(
            f"A signed form is limited to {FORM_BYTES_MAX:,} bytes and {FORM_FIELDS_MAX:,} fields"
        )
    pairs = (field.partition(b"=") for field in body.replace(b"+", b" ").split(b"&"))
    fields = {(unquote_to_bytes(name), unquote_to_bytes(value)) for name, _, value in pairs}
    return b"".join([name + value for name, value in sorted(fields)])

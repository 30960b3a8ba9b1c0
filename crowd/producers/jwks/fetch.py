"""Download of an issuer's JWK Set, directly or through OpenID Connect Discovery 1.0.

Both requests obey the route's ``jwt.tls`` and ``jwt.egress``. Redirects are not followed.

Invariant: an error quotes nothing from a response except its status and the origin of ``jwks_uri``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.config.value_types import WEBHOOK_URL
from crowd.http.client.buffered_exchange import BufferedExchange
from crowd.http.client.client import TreqClient
from crowd.http.client.endpoint import make_endpoint
from crowd.http.client.pool import Pool
from crowd.http.client.request import parse_destination
from crowd.model.definition import unix_socket_path, url_origin
from crowd.model.disclosure import public_exception_text
from crowd.model.errors import AttemptFailedError
from crowd.model.url_scheme import scheme_of

if TYPE_CHECKING:
    from crowd.config.policy import JwtPolicy

TIMEOUT_S: Final = 5.0
"""Time limit of each request, including DNS and connecting. Producers may be waiting for it."""

DOCUMENT_BYTES_MAX: Final = 256 << 10
"""Size limit of each response. A key with its certificate takes about 2 KiB."""

DISCOVERY_PATH: Final = "/.well-known/openid-configuration"


class _ProviderMetadata(msgspec.Struct):
    issuer: str
    jwks_uri: str


async def fetch_key_set(reactor: Any, policy: JwtPolicy) -> bytes:
    """Return the issuer's JWK Set, unparsed. Raises ValueError with a reason that may be logged."""
    url = policy.jwks_url
    if url is None:
        metadata_url = policy.issuer.rstrip("/") + DISCOVERY_PATH
        metadata = await _get(reactor, policy, metadata_url, "the discovery document")
        url = parse_jwks_uri(metadata, policy.issuer)
    return await _get(reactor, policy, url, "the key set")


def parse_jwks_uri(metadata: bytes, issuer: str) -> str:
    """Return the key set's URL from the discovery document of `issuer`, or raise ValueError."""
    try:
        provider = msgspec.json.decode(metadata, type=_ProviderMetadata)
        url: str = WEBHOOK_URL.parse(provider.jwks_uri)
    except ValueError, RecursionError:
        raise ValueError("the discovery document has no valid issuer and jwks_uri") from None
    if provider.issuer != issuer:  # section 4.3
        raise ValueError(
            "the discovery document names another issuer; jwt.issuer must match it exactly, "
            "including any final slash"
        )
    if scheme_of(issuer) == "https" and scheme_of(url) != "https":
        raise ValueError("the discovery document's jwks_uri does not use https")
    if unix_socket_path(url) is not None:  # the egress rules would not apply
        raise ValueError("the discovery document's jwks_uri is a UNIX socket")
    return url


async def _get(reactor: Any, policy: JwtPolicy, url: str, label: str) -> bytes:
    origin = url_origin(url)
    address = parse_destination(origin, url[len(origin) :])
    head = (
        b"GET %b HTTP/1.1\r\nHost: %b\r\nUser-Agent: crowd\r\n"
        b"Accept: application/json, application/jwk-set+json\r\n\r\n"
    ) % (url[len(origin) :].encode("ascii"), address.authority)
    # Fetches are minutes apart, so no connection is kept.
    server = make_endpoint(reactor, address, policy)
    pool = Pool(reactor, server, TIMEOUT_S, secure=address.scheme == "https")
    exchange = BufferedExchange(head, b"", DOCUMENT_BYTES_MAX)
    try:
        response = (await TreqClient(pool).send_request(exchange)).original
    except AttemptFailedError as error:
        raise ValueError(f"{label} at {origin}: {public_exception_text(error)}") from None
    finally:
        pool.abort()
    if response.code != 200:
        raise ValueError(f"{label} at {origin}: the response has status {response.code}")
    if not response.is_complete:
        raise ValueError(f"{label} at {origin} exceeds {DOCUMENT_BYTES_MAX >> 10} KiB")
    return bytes(response.body)

"""Classes of HTTP header names: credential, hop-by-hop, idempotency key, body, reserved. No I/O.

Every feature that treats a class of headers specially asks this module, and a test fails if another
module lists such names. Where two features differ on purpose, each has its own question here.

A function accepts a name in any spelling. CGI (RFC 3875, section 4.1.18), and after it WSGI, Rack
and PHP, reads ``Crowd_Subject`` and ``crowd.subject`` as ``Crowd-Subject``, so a rule that knew only
one spelling could be bypassed. The sets hold lowercase names, and are for questions of HTTP itself,
where another spelling is another header.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from crowd.model.route_trace import TRACE_NAME

_NORMALIZED: Final = bytes(
    bytes([byte]).lower()[0] if bytes([byte]).isalnum() else ord("-") for byte in range(256)
)


def normalize_name(name: bytes) -> bytes:
    """Return a header name in lower case, with a hyphen for each separator."""
    return name.translate(_NORMALIZED)


# Hop-by-hop headers (RFC 9110, section 7.6.1)

FRAMING: Final = frozenset({b"content-length", b"transfer-encoding"})

_HOP_BY_HOP: Final = frozenset({
    b"connection", b"keep-alive", b"proxy-connection", b"te", b"transfer-encoding", b"upgrade",
    b"trailer",  # trailers are discarded, so the header that announces them would be wrong
})  # fmt: skip

REQUEST_HOP_BY_HOP: Final = _HOP_BY_HOP | {b"expect", b"proxy-authorization"}
"""crowd responds to Expect itself, and is the next proxy of section 11.7.2."""

RESPONSE_HOP_BY_HOP: Final = _HOP_BY_HOP | {b"proxy-authenticate"}

FORBIDDEN_TRAILERS: Final = (_HOP_BY_HOP - {b"keep-alive", b"proxy-connection"}) | {
    b"content-length", b"expect", b"host",
}  # fmt: skip
"""Framing and routing headers, for which a request is rejected if they are trailers (6.5.1)."""


# Headers that only crowd sets

_EVENT_EXTENSION: Final = "crowd(?:position|method|acceptedat|producer|issuer|subject|claim.*)"
"""Not the whole prefix: ``crowdfunding`` may be a producer's own attribute."""

_RESERVED_ATTRIBUTE: Final = re.compile(_EVENT_EXTENSION, re.IGNORECASE)
_RESERVED: Final = re.compile(rb"crowd-|(?:ce|cloudevents)-%b\Z" % _EVENT_EXTENSION.encode())


def is_reserved(name: bytes) -> bool:
    """Return whether a consumer could take the header for one that crowd vouches for.

    Those are ``Crowd-*``, and crowd's CloudEvents extensions as the HTTP, Kafka and AMQP bindings
    name them: ``ce-crowdsubject``, ``ce_crowdsubject`` and ``cloudEvents_crowdsubject``.
    """
    return _RESERVED.match(normalize_name(name)) is not None


def is_reserved_attribute(attribute: str) -> bool:
    """Return whether a CloudEvents attribute is crowd's, in any case: some SDKs lowercase names."""
    return _RESERVED_ATTRIBUTE.fullmatch(attribute) is not None


def is_event_attribute(name: bytes) -> bool:
    """Return whether a consumer could take the header for an attribute of a CloudEvent."""
    return normalize_name(name).startswith((b"ce-", b"cloudevents-"))


_METHOD_OVERRIDES: Final = frozenset({b"x-http-method-override", b"x-http-method", b"x-method-override"})  # fmt: skip


def overrides_method(name: bytes) -> bool:
    """Return whether some frameworks take the header's value for the request's method."""
    return normalize_name(name) in _METHOD_OVERRIDES


# Idempotency keys

IDEMPOTENCY_KEY: Final = b"idempotency-key"
"""The one header by which crowd itself deduplicates, unless a route selects another."""


def is_idempotency_key(name: bytes) -> bool:
    """Return whether an API may deduplicate by the header. Some use ``X-Idempotency-Key``."""
    return normalize_name(name).endswith(IDEMPOTENCY_KEY) and not is_reserved(name)


# Headers about the body

_ENCODING_AND_CHECKSUMS: Final = frozenset({
    b"content-encoding", b"content-range", b"content-md5", b"content-digest", b"repr-digest",
    b"digest",
})  # fmt: skip
_BODY_SIGNATURE: Final = re.compile(rb"signature|hmac|(?:digest|content-md5|-sig|-sha256)\Z")
_SIGNATURE_ITSELF: Final = re.compile(
    rb"(?:\A|-)(?:signature|sig|hmac)(?:-(?:sha-?\d+|v?\d+|input))*\Z|-content-sha256\Z"
)
"""Narrower: ``X-Hub-Signature-256``, but not ``X-Hmac-Username`` or ``X-Client-Cert-SHA256``."""
_WEBHOOK_ENVELOPE: Final = frozenset(
    {b"webhook-id", b"webhook-timestamp", b"x-slack-request-timestamp"}
)


def pins_body_bytes(name: bytes) -> bool:
    """Return whether the header is wrong once the body is compressed.

    A signature is not: its receiver verifies the decompressed body.
    """
    return normalize_name(name) in _ENCODING_AND_CHECKSUMS


def describes_body(name: bytes) -> bool:
    """Return whether the header is wrong once the body is wrapped in a CloudEvent.

    A signature is not: the event's data may still be the signed bytes.
    """
    return pins_body_bytes(name) or normalize_name(name) == b"content-type"


def describes_or_signs_body(name: bytes) -> bool:
    """Return whether the header is wrong once the body is replaced."""
    name = normalize_name(name)
    is_signature = bool(_BODY_SIGNATURE.search(name)) and not is_reserved(name)  # not a claim
    return describes_body(name) or name == b"content-length" or is_signature


def belongs_to_whole_request(name: bytes) -> bool:
    """Return whether the header is wrong for one element of a bulk request.

    That includes the request's ids, by which a consumer would take the elements for duplicates. A
    name that only resembles a signature's is kept: it may say who sent the elements.
    """
    name = normalize_name(name)
    is_id = is_idempotency_key(name) or name in _WEBHOOK_ENVELOPE
    is_signature = bool(_SIGNATURE_ITSELF.search(name)) and not is_reserved(name)  # not a claim
    return is_id or is_signature or describes_body(name) or name == b"content-length"


ALWAYS_FORWARDED: Final = frozenset({
    b"content-type", b"content-encoding", b"content-range", b"host", b"via", b"x-forwarded-host",
    b"x-forwarded-proto", b"if-match", b"if-none-match", b"if-unmodified-since", TRACE_NAME,
})  # fmt: skip
"""Headers that ``forward_headers`` need not list: they describe the body or the route, not the user.
Without its precondition, a conditional write would overwrite a newer version and report success.
"""


# Credentials
#
# What is shown errs on the side of hiding, and its words may grow. The other questions decide what
# is stored or accepted, so their answers must not change between releases.

_REFERENCE_WORDS: Final = "auth|cookie|credential|key|passw|secret|signature|token"
_CREDENTIAL_WORDS: Final = rf"{_REFERENCE_WORDS}|hmac|jwt|oidc|pwd|session|\b(?:creds?|pass|sig)\b"
_CREDENTIAL: Final = re.compile(_CREDENTIAL_WORDS.encode())

CREDENTIAL_PARAMETER_PATTERN: Final = f"{_CREDENTIAL_WORDS}|code|cred|pass|sig"
"""Found in the name of a query parameter that may be a credential. Such names are often run
together, as in ``passcode``, and OAuth 2.0 calls one ``code``.
"""

_KEY_NAMESPACE_SUFFIXES: Final = (
    b"authorization", b"api-key", b"apikey", b"auth-token", b"access-token",
)  # fmt: skip
_USER: Final = re.compile(
    rb"token|secret|password|session|user|e-?mail|client[-_]?(?:id|cert)|\b(?:key|auth|jwt|uid)\b"
    rb"|authentication|credential|(?:access|app|auth)key"
    rb"|consumer-id|principal-id|oidc-identity|client-(?:s-|subject-)?[cd]n\b"
)
_TENANT: Final = re.compile(
    rb"tenant|account|customer|company|organi[sz]ation|workspace|forwarded-host"
    rb"|\b(?:org|team|project|shop)(?:id)?\b"
)
_IDENTIFYING: Final = re.compile(_USER.pattern + b"|" + _TENANT.pattern)
_PER_REQUEST: Final = re.compile(
    rb"idempotency|[cx]srf|captcha|nonce|timestamp|signature|user-?agent|\A(?:sec|crowd)-"
)
"""Headers that match `_IDENTIFYING`, but identify nobody or may change in a retry."""

_INCIDENTAL: Final = re.compile(
    # the client's software, and the body
    rb"\A(?:accept(?:-charset|-encoding|-language)?|content-(?:type|length|encoding)|cache-control"
    rb"|pragma|prefer|priority|referer|dnt|early-data|http2-settings|upgrade-insecure-requests"
    rb"|x-requested-with)\Z|\A(?:crowd|if|sec-fetch|sec-ch|sec-gpc|x-stainless)\b"
    rb"|user-?agent|\b(?:sdk|telemetry|version)\b"
    # the attempt
    rb"|(?:request|req|correlation|invocation|transmission|unique|message|delivery)-?(?:uu)?id\b"
    rb"|retr(?:y|ies|ied)|attempt|redeliver|(?:delivery|execution|receive)-?count|delivery\Z"
    rb"|(?:webhook|event)-uuid|idempotency|[cx]srf|captcha|nonce|timestamp"
    rb"|\b(?:try|tries|date|time|ts|timeout|deadline|expires|sent-at|dpop)\b"
    rb"|(?:signature|\bsig|hmac)(?:-(?:[a-z]*-?\d+|input)){0,2}\Z"
    # tracing
    rb"|trace|\b(?:span|b3|baggage|newrelic|datadog|instana|sw8|dtpc|ms-cv|singularityheader)\b"
    rb"|request-context"
    # proxies
    rb"|\A(?:via|forwarded|cdn-loop|x-scheme|x-varnish|x-timer|x-amz-cf-id|x-arr-log-id|rndr-id)\Z"
    rb"|forwarded-(?:for|by|proto|protocol|scheme|server|ssl)\Z|(?:request|queue)-start\Z"
    rb"|\A(?:cf|cloudfront|fastly|fly|akamai|x-azure|x-envoy|x-vercel|x-cloudtasks)-(?!orig|.*host)"
    rb"|\bip\b|-port\Z"
)

_INCIDENTAL_COOKIE: Final = re.compile(
    rb"_ga|_gid|_gat|_fb[pc]|_cl[cs]k|_uet[sv]id|_dd_s|__utm[a-z]|__hs(?:tc|sc|src)"
    rb"|(?:_ga_|_ga[ct]_|_gcl_|_hj|_pk_).*|mp_.*_mixpanel|ph_.*_posthog"
    rb"|AWS[AE]LB.*|ARRAffinity.*|BIGipServer.*|GCI?LB|INGRESSCOOKIE|SERVERID|__cf_bm|__cflb|_cfuvid"
    rb"|SRV|lb|route|_[0-9a-f]{5}"  # HAProxy, Caddy, nginx and Traefik
)


def is_credential(name: bytes) -> bool:
    """Return whether the header's value may be a secret, and is therefore masked when shown."""
    if is_idempotency_key(name) or is_reserved(name):
        return False
    return _CREDENTIAL.search(normalize_name(name)) is not None


def suggests_integration(name: bytes) -> bool:
    """Return whether the header suggests a configured sender, as opposed to a scanner or browser."""
    return is_idempotency_key(name) or (is_credential(name) and normalize_name(name) != b"cookie")


def is_in_key_namespace(name: bytes, *, with_cookies: bool) -> bool:
    """Return whether the header's value is hashed into the namespace of an idempotency key.

    The hashes are stored, and members of different versions must compute the same. So this set is
    fixed, and includes no other spellings. ``X-Api-Key`` and ``X-Shopify-Access-Token`` are in it.
    """
    lowered = name.lower()
    return lowered.endswith(_KEY_NAMESPACE_SUFFIXES) or (with_cookies and lowered == b"cookie")


@lru_cache(maxsize=128)  # asked of every header of a request with a key or an event id
def identifies_user(name: bytes) -> bool:
    """Return whether an API may tell users or tenants apart by the header, secret or not.

    From log format 5, hashes of these headers are stored, so this set is fixed too.
    """
    name = name.lower().replace(b"_", b"-")
    return bool(_IDENTIFYING.search(name)) and not _PER_REQUEST.search(name)


@lru_cache(maxsize=128)  # asked of every header of a request with a key
def selects_tenant(name: bytes) -> bool:
    """Return whether the header says for whom a user acts, and is no token. This set is fixed too."""
    name = name.lower().replace(b"_", b"-")
    is_token = _USER.search(name) or name.endswith(_KEY_NAMESPACE_SUFFIXES)
    return identifies_user(name) and not is_token


@lru_cache(maxsize=128)  # the patterns take longer than the rest of a key's digests
def is_unrecognized(name: bytes) -> bool:
    """Return whether the header neither is known to identify a user, nor to change in a retry.

    An API may tell users apart by any such header. Their hashes are stored, so this set is fixed too.
    """
    if name.lower() == b"host" or is_in_key_namespace(name, with_cookies=True):
        return False
    return not (identifies_user(name) or _INCIDENTAL.search(name.lower().replace(b"_", b"-")))


def is_incidental_cookie(name: bytes) -> bool:
    """Return whether the cookie is a known one of an analytics script or a load balancer.

    Any other may be a session. Hashes of the others are stored, so this set is fixed too.
    """
    return _INCIDENTAL_COOKIE.fullmatch(name) is not None


# Headers in the configuration. A file that one release accepts stays valid, so these are fixed.

_SECRET: Final = re.compile(_REFERENCE_WORDS)
_SET_ON_DELIVERY: Final = re.compile(
    r"(?:host|expect|via|forwarded|x-forwarded-.*|content-.*|crowd-.*|webhook-.*)\Z"
)
_SET_IN_REPLY: Final = re.compile(
    r"(?:content-length|date|location|idempotent-replayed|preference-applied|access-control-.*"
    r"|crowd-.*)\Z"
)
_NOT_FOR_API_KEYS: Final = FRAMING | {b"authorization", b"connection", b"content-type", b"host"}


def requires_secret_reference(name: str) -> bool:
    """Return whether a consumer's header may not have a constant value, which would enter the log."""
    return _SECRET.search(name.lower()) is not None


def is_configurable(name: str) -> bool:
    """Return whether a consumer's ``headers`` may set the header.

    It may not if crowd sets it, or if it describes the body or the connection.
    """
    name = name.lower().replace("_", "-")
    return name.encode() not in _HOP_BY_HOP and not _SET_ON_DELIVERY.match(name)


def is_configurable_in_reply(name: str) -> bool:
    """Return whether a route may add the header to crowd's response. TE has no effect there."""
    name = name.lower()
    return name.encode() not in _HOP_BY_HOP - {b"te"} and not _SET_IN_REPLY.match(name)


def can_carry_api_key(name: str) -> bool:
    """Return whether ``key_from`` may name the header, which it may not if it has another meaning."""
    name = name.lower()
    return name.encode() not in _NOT_FOR_API_KEYS and not name.startswith("crowd")

"""Value types for a route's admission policy: the checks a request must pass to be stored.

``crowd.producers.admission`` enforces it. A policy is not replicated, since it applies only until a
message is accepted. It contains hashes and references, never secrets, and is included in the
configuration's ``file_hash`` so that differences between nodes are detected.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from crowd.config.settings import TlsSettings
from crowd.model.definition import EgressRules, TlsFiles  # noqa: TC001  msgspec reads annotations

UNIX: Final = "unix"
"""The trusted-proxy entry for clients on a UNIX socket, which have no IP address."""

ANY_METHOD: Final = "*"
"""In a pass-through route's methods, matches every method except CONNECT and TRACE."""


class ApiKeyPolicy(msgspec.Struct, frozen=True):
    """A producer's name and the hexadecimal SHA-256 of each of its API keys."""

    name: str
    sha256: tuple[str, ...]


class SignatureScheme(msgspec.Struct, frozen=True):
    """A webhook provider's HMAC signature scheme.

    - ``header`` carries the signatures, each preceded by ``prefix``.
    - ``content`` is the template of the signed data (`crowd.producers.admission.signed_content`).
    - ``list`` is the header's syntax: a single signature (``one``), ``key=value`` items as in
      ``t=TIME,v1=HEX`` (``pairs``), or signatures separated by ``spaces``.
    - ``timestamp`` is a header name or, with ``pairs``, the item's key, by default ``t=``.
    - ``id`` is the header that carries the webhook's id.
    """

    header: str
    content: str = "{body}"
    prefix: str = ""
    encoding: Literal["hex", "base64"] = "hex"
    hash: Literal["sha256", "sha512", "sha1"] = "sha256"
    timestamp: str = ""
    id: str = ""
    list: Literal["one", "pairs", "spaces"] = "one"

    @property
    def has_timestamp_header(self) -> bool:
        return bool(self.timestamp) and self.list != "pairs"


_STANDARD: Final = SignatureScheme(
    "Webhook-Signature", "{id}.{timestamp}.{body}", "v1,", "base64",
    timestamp="Webhook-Timestamp", id="Webhook-Id", list="spaces",
)  # fmt: skip

SIGNATURE_SCHEMES: Final = {
    # docs.github.com, "Validating webhook deliveries"
    "github": SignatureScheme("X-Hub-Signature-256", prefix="sha256="),
    # docs.stripe.com, "Verify webhook signatures manually": t=TIME,v1=HEX,v1=HEX,v0=...
    "stripe": SignatureScheme("Stripe-Signature", "{timestamp}.{body}", "v1=", list="pairs"),
    # developer.calendly.com, "Webhook signatures": the same scheme as Stripe's
    "calendly": SignatureScheme(
        "Calendly-Webhook-Signature", "{timestamp}.{body}", "v1=", list="pairs"
    ),
    # shopify.dev, "Verify webhooks"
    "shopify": SignatureScheme("X-Shopify-Hmac-SHA256", encoding="base64"),
    # docs.slack.dev, "Verifying requests from Slack"
    "slack": SignatureScheme(
        "X-Slack-Signature", "v0:{timestamp}:{body}", "v0=", timestamp="X-Slack-Request-Timestamp"
    ),
    # standardwebhooks.com, the specification: v1,BASE64 v1a,BASE64
    "standard": _STANDARD,
    # docs.svix.com, "Verifying webhooks manually": the standard scheme with other header names
    "svix": msgspec.structs.replace(
        _STANDARD, header="Svix-Signature", timestamp="Svix-Timestamp", id="Svix-Id"
    ),
    # developers.hubspot.com, "Validating requests from HubSpot", version 3
    "hubspot": SignatureScheme(
        "X-HubSpot-Signature-v3",
        "{method}{url_decoded}{body}{timestamp_ms}",
        encoding="base64",
        timestamp="X-HubSpot-Request-Timestamp",
    ),
    # developers.webflow.com, "Working with webhooks"
    "webflow": SignatureScheme(
        "X-Webflow-Signature", "{timestamp_ms}:{body}", timestamp="X-Webflow-Timestamp"
    ),
    # developer.paddle.com, "Verify webhook signatures": ts=TIME;h1=HEX;h1=HEX
    "paddle": SignatureScheme(
        "Paddle-Signature", "{timestamp}:{body}", "h1=", timestamp="ts=", list="pairs"
    ),
    # twilio.com/docs, "Webhooks security"
    "twilio": SignatureScheme("X-Twilio-Signature", "{url}{form}", encoding="base64", hash="sha1"),
}

RETRY_HOURS: Final = {
    "stripe": 72, "paddle": 72, "svix": 28, "calendly": 24, "hubspot": 24, "shopify": 4,
}  # fmt: skip
"""How long the provider of a signature scheme documents that it retries a webhook."""


class SignaturePolicy(msgspec.Struct, frozen=True):
    """How a route verifies webhook signatures. ``secrets`` are references, not values.

    ``form`` names a provider's preset, or is ``hmac`` for a scheme that the file defines.
    ``custom`` is that scheme, or a preset with renamed headers; otherwise None. ``base_url``
    precedes the request target in a signed URL.
    """

    name: str
    form: str
    secrets: tuple[str, ...]
    tolerance_s: float
    custom: SignatureScheme | None
    base_url: str | None = None

    @property
    def scheme(self) -> SignatureScheme:
        return self.custom or SIGNATURE_SCHEMES[self.form]


class CertificatePolicy(msgspec.Struct, frozen=True):
    """A producer's name and its accepted certificate names, such as ``dns:shop.example``."""

    name: str
    names: tuple[str, ...]


class JwtPolicy(msgspec.Struct, frozen=True, omit_defaults=True):
    """Which bearer tokens a route accepts, and where their signing keys are.

    Without ``jwks_url``, OpenID discovery finds the keys. ``proof`` and ``reach`` are the TLS
    settings and egress rules for fetching them, named as in a consumer's definition.

    ``claims`` pairs each required claim with its accepted values as JSON, and ``claim_to_headers``
    each passed claim with its header. Defaults are omitted, so that they change no file's hash.
    """

    issuer: str
    audience: tuple[str, ...] | None
    jwks_url: str | None
    leeway_s: float
    forward_token: bool
    proof: TlsFiles
    reach: EgressRules
    allowed_clients: tuple[str, ...] | None = None
    scopes: tuple[str, ...] | None = None
    claims: tuple[tuple[str, tuple[str, ...]], ...] | None = None
    claim_to_headers: tuple[tuple[str, str], ...] | None = None

    @property
    def tls(self) -> TlsSettings:
        return TlsSettings(self.proof.authority, self.proof.certificate, self.proof.private_key)

    @property
    def egress(self) -> EgressRules:
        return self.reach


class CorsPolicy(msgspec.Struct, frozen=True):
    """A route's CORS settings. The origin ``*`` matches any origin."""

    origins: tuple[str, ...]
    headers: tuple[str, ...]
    expose: tuple[str, ...]
    credentials: bool
    max_age_s: int


class ContentPolicy(msgspec.Struct, frozen=True):
    """Limits and validation for a request's headers and body.

    An empty ``types`` allows any media type. ``schema_text`` is the content of the ``schema`` file.
    """

    types: tuple[str, ...]
    json: bool
    depth: int
    unique: bool
    schema: str | None
    schema_text: str | None
    body_bytes_max: int
    decoded_bytes_max: int
    head_bytes_max: int
    fields_max: int


class RateLimitPolicy(msgspec.Struct, frozen=True):
    """A per-producer rate limit: `per_s` requests per second on average, `burst` at once."""

    per_s: float
    burst: int
    by: Literal["credential", "address"]


class CustomReply(msgspec.Struct, frozen=True):
    """The response that acknowledges a stored message. ``body`` may have been read from a file."""

    status: int
    headers: tuple[tuple[str, str], ...]
    body: bytes


class WebhookHandshakePolicy(msgspec.Struct, frozen=True):
    """Settings for a webhook provider's URL verification request. ``secret`` names a secret."""

    form: str
    secret: str = ""
    url: str = ""


class AdmissionPolicy(msgspec.Struct, frozen=True):
    """The checks that a request to the route at `path` must pass, and how it is answered.

    An empty or None field disables its check. A *selector*, such as ``json:/id``, names a value in
    the request.

    - ``key_from``: where an API key is accepted: ``bearer``, ``basic`` or a selector.
    - ``wait_s``: how long a producer may wait for a consumer's response.
    - ``answer``: whose response a producer gets by default.
    - ``many``: whether one request may contain several messages, or the selector of their array.
    - ``idempotency``: where the deduplication key is: ``header``, ``event`` or in selectors.
    - ``decoded_bytes_max``: the limit on a body decompressed for ``many`` or ``idempotency``.
    - ``allow_from``: the client networks that may use the route.
    - ``keep_idempotency_keys``: see `crowd.producers.shared_keys`.
    - ``options``: further keys, as pairs of name and JSON text (`crowd.config.schema`).
    """

    path: str
    methods: tuple[str, ...] = ()
    require: Literal["all", "any"] = "all"
    keys: tuple[ApiKeyPolicy, ...] = ()
    key_from: tuple[str, ...] = ()
    signature: SignaturePolicy | None = None
    certificates: tuple[CertificatePolicy, ...] = ()
    cors: CorsPolicy | None = None
    content: ContentPolicy | None = None
    rate: RateLimitPolicy | None = None
    wait_s: float = 0.0
    many: bool | str = False
    idempotency: Literal["header", "event"] | tuple[str, ...] = "header"
    decoded_bytes_max: int = 1024 * 1024
    answer: Literal["crowd", "upstream"] = "crowd"
    options: tuple[tuple[str, str], ...] = ()
    reply: CustomReply | None = None
    handshake: WebhookHandshakePolicy | None = None
    allow_from: tuple[str, ...] | None = None
    jwt: JwtPolicy | None = None
    keep_idempotency_keys: tuple[str, ...] | None = None

    @property
    def producer_names(self) -> set[str]:
        """The names under which an API key, a certificate or a signature admits a request."""
        methods = (
            {each.name for each in self.keys},
            {each.name for each in self.certificates},
            {self.signature.name} if self.signature else set(),
        )
        if self.require == "any":
            return set().union(*methods)
        return next(filter(None, methods), set())  # the first method names the producer

    @property
    def key_selectors(self) -> tuple[str, ...]:
        """The request values that may hold an API key."""
        sources = self.key_from if self.keys else ()
        return tuple("header:authorization" if x in {"bearer", "basic"} else x for x in sources)

    @property
    def idempotency_selectors(self) -> tuple[str, ...]:
        """The request values, such as ``json:/id``, by which webhooks are deduplicated."""
        return () if isinstance(self.idempotency, str) else self.idempotency

    @property
    def required_credentials(self) -> tuple[str, ...]:
        """The kinds that every request must have. The configuration record stores these names."""
        names = "key", "certificate", "signature", "jwt"
        settings = self.keys, self.certificates, self.signature, self.jwt
        used = tuple(name for name, each in zip(names, settings, strict=True) if each)
        return () if self.require == "any" and len(used) > 1 else used

    @property
    def requires_auth(self) -> bool:
        return bool(self.keys or self.signature or self.certificates or self.jwt)

    @property
    def admits_every_request(self) -> bool:
        """Whether the route admits every request unchanged, without any check."""
        without_checks = AdmissionPolicy(
            self.path,
            self.methods,
            self.require,
            key_from=self.key_from,
            wait_s=self.wait_s,
            decoded_bytes_max=self.decoded_bytes_max,
            answer=self.answer,
            options=self.options,
            reply=self.reply,
            handshake=self.handshake,
            keep_idempotency_keys=self.keep_idempotency_keys,
        )
        return self == without_checks

"""What a node asks of requests before they become messages: a route's policy, as values.

Decides nothing: `crowd.config.policy_tables` reads it from a file, and ``crowd/producers/door`` decides by it. A
policy is this node's own and is not in the log, as it holds only until a message is accepted.
Its text, which holds hashes and references and never a secret, is part of the configuration's
``file_hash``, so that nodes whose policies differ are seen.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

UNIX: Final = "unix"
"""Among trusted proxies: whoever comes over a UNIX socket, and so has no address."""

ANY_METHOD: Final = "*"
"""Among a pass-through route's methods: every method except CONNECT and TRACE."""


class KeyPolicy(msgspec.Struct, frozen=True):
    """A producer's keys: its name, and the SHA-256 of each key in hexadecimal."""

    name: str
    sha256: tuple[str, ...]


class SignatureScheme(msgspec.Struct, frozen=True):
    """How a provider signs.

    ``content`` is what is signed, with ``{body}``, ``{timestamp}`` and ``{id}`` in it.
    ``prefix`` stands before each signature. ``list`` says how several stand in one field, and
    where a timestamp stands that is not in a field of its own.
    """

    header: str
    content: str = "{body}"
    prefix: str = ""
    encoding: Literal["hex", "base64"] = "hex"
    hash: Literal["sha256", "sha512", "sha1"] = "sha256"
    timestamp: str = ""
    id: str = ""
    list: Literal["one", "pairs", "spaces"] = "one"


_STANDARD: Final = SignatureScheme(
    "Webhook-Signature", "{id}.{timestamp}.{body}", "v1,", "base64",
    timestamp="Webhook-Timestamp", id="Webhook-Id", list="spaces",
)  # fmt: skip

FORMS: Final = {
    # docs.github.com, "Validating webhook deliveries"
    "github": SignatureScheme("X-Hub-Signature-256", prefix="sha256="),
    # docs.stripe.com, "Verify webhook signatures manually": t=TIME,v1=HEX,v1=HEX,v0=...
    "stripe": SignatureScheme("Stripe-Signature", "{timestamp}.{body}", "v1=", list="pairs"),
    # developer.calendly.com, "Webhook signatures": as Stripe's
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
    # docs.svix.com, "Verifying webhooks manually": the same by other names
    "svix": msgspec.structs.replace(
        _STANDARD, header="Svix-Signature", timestamp="Svix-Timestamp", id="Svix-Id"
    ),
}


class SignaturePolicy(msgspec.Struct, frozen=True):
    """How requests are signed, and references to the secrets.

    ``custom`` spells ``hmac`` out, or another form with fields of other names.
    """

    name: str
    form: str
    secrets: tuple[str, ...]
    tolerance_s: float
    custom: SignatureScheme | None


class CertificatePolicy(msgspec.Struct, frozen=True):
    """A producer's name, and the names in its certificates, such as ``dns:shop.example``."""

    name: str
    names: tuple[str, ...]


class CorsPolicy(msgspec.Struct, frozen=True):
    """Which pages may post from a browser (``*`` is any), and what a browser is told of it."""

    origins: tuple[str, ...]
    headers: tuple[str, ...]
    expose: tuple[str, ...]
    credentials: bool
    max_age_s: int


class ContentPolicy(msgspec.Struct, frozen=True):
    """What may be posted. ``types`` empty is any; ``schema_text`` is the schema's file, as read."""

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


class RatePolicy(msgspec.Struct, frozen=True):
    """How often a producer may post: `per_s` on average, `burst` at once."""

    per_s: float
    burst: int
    by: Literal["credential", "address"]


class Policy(msgspec.Struct, frozen=True):
    """What the route at `path` asks of a request. What is empty or None asks nothing.

    ``methods`` are the route's. ``key_from`` says where a key may stand: ``bearer``, ``basic``, or
    ``header:NAME``. ``wait_s`` asks nothing: it is how long a producer may wait for a consumer; nor does
    ``answer``, which says whose answer a producer gets that does not ask.
    ``many``: a request may be many messages. ``idempotency`` says what a message's key is. For both a
    body is decoded up to ``decoded_bytes_max``, that of all bodies. ``options`` are read by `crowd.config.options`.
    """

    path: str
    methods: tuple[str, ...] = ()
    require: Literal["all", "any"] = "all"
    keys: tuple[KeyPolicy, ...] = ()
    key_from: tuple[str, ...] = ()
    signature: SignaturePolicy | None = None
    certificates: tuple[CertificatePolicy, ...] = ()
    cors: CorsPolicy | None = None
    content: ContentPolicy | None = None
    rate: RatePolicy | None = None
    wait_s: float = 0.0
    many: bool = False
    idempotency: Literal["header", "event"] = "header"
    decoded_bytes_max: int = 1024 * 1024
    answer: Literal["crowd", "upstream"] = "crowd"
    options: tuple[tuple[str, str], ...] = ()

    @property
    def asks_who(self) -> bool:
        """Whether a request has to show who posts."""
        return bool(self.keys or self.signature or self.certificates)

    @property
    def asks_nothing(self) -> bool:
        """Whether every request may pass as it is: the route stands open."""
        nothing = Policy(
            self.path,
            self.methods,
            self.require,
            key_from=self.key_from,
            wait_s=self.wait_s,
            decoded_bytes_max=self.decoded_bytes_max,
            answer=self.answer,
            options=self.options,
        )
        return self == nothing

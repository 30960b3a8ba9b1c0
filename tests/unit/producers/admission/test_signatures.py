"""Webhook signature verification, starting with the providers' documented examples."""

from __future__ import annotations

import base64
import datetime as dt
import hmac
from hashlib import sha256

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from standardwebhooks import Webhook

from crowd.config.policy import (
    SIGNATURE_SCHEMES,
    AdmissionPolicy,
    ApiKeyPolicy,
    SignaturePolicy,
    SignatureScheme,
)
from crowd.credentials.signing import Secret
from crowd.model.errors import SecretUnreadableError
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.signatures import (
    PUBLIC_SIGNATURES_MAX,
    SIGNATURES_MAX,
    secret_parser_for_scheme,
)
from crowd.producers.admission.verdict import (
    AdmittedRequest,
    RejectionReason,
    RequestRejection,
    RequestToCheck,
)
from crowd.producers.route_admission import AdmissionChecksByRoute

GITHUB_SECRET = b"It's a Secret to Everybody"
SLACK_SECRET, SLACK_TIME = b"8f742231b10e8888abcd99yyyzzz85a5", 1531420618
SLACK_BODY = (
    b"token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow"
    b"&channel_id=G8PSS9T3V&channel_name=foobar&user_id=U2CERLKJA&user_name=roadrunner"
    b"&command=%2Fwebhook-collect&text="
    b"&response_url=https%3A%2F%2Fhooks.slack.com%2Fcommands%2FT1DC2JH3J%2F397700885554"
    b"%2F96rGlfmibIGlgcZRskXaIFfN&trigger_id=398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c"
)
STANDARD_SECRET, STANDARD_TIME = b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", 1614265330
STANDARD = (
    (b"webhook-id", b"msg_p5jXN8AQM9LWM0D4loKWxJek"),
    (b"webhook-timestamp", b"1614265330"),
    (b"webhook-signature", b"v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="),
)
# Stripe, Calendly and Shopify document the algorithm but no example with its secret. These values
# were generated independently with `printf %s TEXT | openssl dgst -sha256 -hmac SECRET`.
STRIPE_SECRET, STRIPE_TIME = b"whsec_test_secret", 1492774577
STRIPE_SIGNED = b"10b0a2815816a45e6b874658b928cae03296be10637343405aaf1e8306ddffdc"
CALENDLY_SIGNED = b"4d62a289c3df3a7e6f0aed50f35d7708568d66ef9fff1507af09806eada68e24"
SHOPIFY_SIGNED = b"E9XxLgppVNX12rqWuu0/CN/43MeuZC0xdhRuMq1MPWg="

GOOD = {
    "github": (
        GITHUB_SECRET, b"Hello, World!", 0,
        ((b"X-Hub-Signature-256",
          b"sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"),),
    ),
    "slack": (
        SLACK_SECRET, SLACK_BODY, SLACK_TIME,
        ((b"X-Slack-Request-Timestamp", b"1531420618"),
         (b"X-Slack-Signature",
          b"v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503")),
    ),
    "standard": (STANDARD_SECRET, b'{"test": 2432232314}', STANDARD_TIME, STANDARD),
    "stripe": (
        STRIPE_SECRET, b'{"id": "evt_1"}', STRIPE_TIME,
        ((b"Stripe-Signature", b"t=1492774577,v1=" + STRIPE_SIGNED + b",v0=6ffbb59b"),),
    ),
    "calendly": (
        b"calendly-key", b'{"event":"invitee.created"}', STRIPE_TIME,
        ((b"Calendly-Webhook-Signature", b"t=1492774577,v1=" + CALENDLY_SIGNED),),
    ),
    "svix": (
        b"whsec_plJ3nmyCDGBKInavdOK15jsl", b'{"event_type":"ping","data":{"success":true}}', 1731705121,
        ((b"svix-id", b"msg_loFOjxBNrRLzqYUf"), (b"svix-timestamp", b"1731705121"),
         (b"svix-signature", b"v1,rAvfW3dJ/X/qxhsaXPOyyCGmRKsaKWcsNccKXlIktD0=")),
    ),
    "shopify": (b"hush", b'{"id": 1}', 0, ((b"X-Shopify-Hmac-SHA256", SHOPIFY_SIGNED),)),
}  # fmt: skip


PAIRS = {"stripe", "calendly"}


class Secrets:
    """Fake secret source that raises `trouble` if it is set."""

    def __init__(self, form, *texts):
        self.keys = [secret_parser_for_scheme(form)(Secret(text)) for text in texts]
        self.trouble = None

    def get_or_reload_keys(self):
        if self.trouble is not None:
            raise self.trouble
        return self.keys


def request_for(body, headers, wall_s=0.0):
    return RequestToCheck(b"POST", list(headers), body, b"", float(wall_s), 0.0)


def admission(form, *secrets, custom=None, tolerance_s=300.0):
    policy = SignaturePolicy("shop", form, ("env:A",), tolerance_s, custom, "https://a.example")
    return RouteAdmissionChecker(AdmissionPolicy("/", signature=policy), Secrets(form, *secrets))


@pytest.mark.parametrize(("form", "status"), [("shopify", 401), ("github", 403)])
def test_wrong_signature_gets_the_status_that_the_provider_expects(form, status):
    secret, body, _, headers = GOOD[form]
    checks = AdmissionChecksByRoute({}, int, float)
    for sent in headers, ():
        rejection = admission(form, secret).check_request(request_for(body + b" ", sent))
        assert checks.rejection_reply(rejection).status == status


def refused(found, words):
    assert isinstance(found, RequestRejection)
    assert found.reason is RejectionReason.SIGNATURE
    assert words in found.detail
    return True


@pytest.mark.parametrize("form", GOOD)
def test_valid_signature_is_accepted_and_forwarded(form):
    """I9: the signature headers are kept so that the consumer can verify them too."""
    secret, body, wall_s, headers = GOOD[form]
    found = admission(form, secret).check_request(request_for(body, headers, wall_s))
    assert without_credential(found) == AdmittedRequest(
        "shop", [*headers, (b"Crowd-Producer", b"shop")]
    )


def without_credential(admitted):
    assert admitted.credential
    return msgspec.structs.replace(admitted, credential=b"")


@pytest.mark.parametrize("form", GOOD)
def test_wrong_body_secret_or_signature_is_rejected(form):
    secret, body, wall_s, headers = GOOD[form]
    other = b"whsec_" + base64.b64encode(b"x" * 24) if form in {"standard", "svix"} else b"another"
    wrong = "does not match the body"
    assert refused(
        admission(form, secret).check_request(request_for(body + b" ", headers, wall_s)), wrong
    )
    assert refused(admission(form, other).check_request(request_for(body, headers, wall_s)), wrong)
    name, value = headers[-1]
    first = value.replace(b"v1=", b"v1=0") if form in PAIRS else value[:-2] + b"AA"
    for changed in (first, b"", value[3:], b"\xff", b",", b"=" * 40):
        found = admission(form, secret).check_request(
            request_for(body, [*headers[:-1], (name, changed)], wall_s)
        )
        timeless = form in PAIRS and not changed.startswith(b"t=")
        assert refused(found, "Missing or invalid timestamp" if timeless else wrong)
    twice = [*headers, headers[-1]]
    assert refused(
        admission(form, secret).check_request(request_for(body, twice, wall_s)),
        "header with at most 16 signatures",
    )
    assert refused(
        admission(form, secret).check_request(request_for(body, headers[:-1], wall_s)),
        "header is missing",
    )


@pytest.mark.parametrize("form", GOOD)
def test_both_secrets_are_accepted_during_rotation(form):
    secret, body, wall_s, headers = GOOD[form]
    other = b"whsec_" + base64.b64encode(b"x" * 24) if form in {"standard", "svix"} else b"another"
    for secrets in ((other, secret), (secret, other)):
        assert isinstance(
            admission(form, *secrets).check_request(request_for(body, headers, wall_s)),
            AdmittedRequest,
        )


@pytest.mark.parametrize("form", ["slack", "standard", "stripe", "calendly", "svix"])
def test_timestamp_outside_tolerance_is_rejected(form):
    """Within the tolerance, a recorded request can be replayed."""
    secret, body, wall_s, headers = GOOD[form]
    for apart_s in (-300, 300):
        assert isinstance(
            admission(form, secret).check_request(request_for(body, headers, wall_s + apart_s)),
            AdmittedRequest,
        )
    for apart_s in (-301, 301):
        found = admission(form, secret).check_request(request_for(body, headers, wall_s + apart_s))
        assert refused(found, "timestamp is more than 300 s from")
        forged = admission(form, secret).check_request(
            request_for(body + b" ", headers, wall_s + apart_s)
        )
        assert refused(forged, "does not match the body")  # reveals nothing about the timestamp


@pytest.mark.parametrize(
    ("text", "words"),
    [(b"v1=%s", "Missing or invalid timestamp"), (b"t=,v1=%s", "Missing or invalid timestamp"), (b"t=1x,v1=%s", "Missing or invalid timestamp"),
     (b"t=-1,v1=%s", "Missing or invalid timestamp"), (b"t=1492774577.0,v1=%s", "Missing or invalid timestamp"),
     (b"t=1492774577,t=1492774577,v1=%s", "Missing or invalid timestamp"),
     (b"t=" + b"9" * 5000 + b",v1=%s", "Missing or invalid timestamp"),
     (b"t=1492774577", "does not match the body"),
     (b"t=1492774577,v0=%s", "does not match the body"),
     (b"t=1492774577 ,v1=x%s", "does not match the body")],
)  # fmt: skip
def test_stripe_signature_header_is_parsed_strictly(text, words):
    signed = text % STRIPE_SIGNED if b"%s" in text else text
    found = admission("stripe", STRIPE_SECRET).check_request(
        request_for(GOOD["stripe"][1], [(b"Stripe-Signature", signed)], STRIPE_TIME)
    )
    assert refused(found, words)


TIMED = {
    "stripe": (b".{}", lambda stamp, hexed: [(b"Stripe-Signature", b"t=%s,v1=%s" % (stamp, hexed))]),
    "slack": (
        b"v0::{}",
        lambda stamp, hexed: [
            (b"X-Slack-Request-Timestamp", stamp), (b"X-Slack-Signature", b"v0=" + hexed),
        ],
    ),
    "hmac": (b"{}", lambda stamp, hexed: [(b"X-Time", stamp), (b"X-Sign", hexed)]),
}  # fmt: skip


@pytest.mark.parametrize("form", TIMED)
def test_signature_with_empty_timestamp_is_rejected(form):
    """Otherwise an empty timestamp could be signed, or a recorded one moved into the body."""
    signed, fields = TIMED[form]
    custom = (
        SignatureScheme("X-Sign", "{timestamp}{body}", timestamp="X-Time")
        if form == "hmac"
        else None
    )
    hexed = hmac.digest(b"secret", signed, "sha256").hex().encode()
    timed = admission(form, b"secret", custom=custom)
    for stamp in (b"", b" "):
        assert refused(
            timed.check_request(request_for(b"{}", fields(stamp, hexed), 1000)),
            "Missing or invalid timestamp",
        )


def standard_signed(content):
    secret = base64.b64decode(STANDARD_SECRET.removeprefix(b"whsec_"))
    return b"v1," + base64.b64encode(hmac.digest(secret, content, "sha256"))


@pytest.mark.parametrize(
    ("ids", "stamp", "body"),
    [
        ([b"msg_1.1614265330.{"], b"", b"well"), ([b"msg_1.1614265330.{"], b"1614265330", b"well"),
        ([b"m.sg"], b"1614265330", b"{}"), ([b""], b"1614265330", b"{}"), ([], b"1614265330", b"{}"),
        ([b"msg_1", b"msg_1"], b"1614265330", b"{}"), ([b"msg_1"], b"", b"{}"),
    ],
)  # fmt: skip
def test_standard_webhooks_signed_content_is_unambiguous(ids, stamp, body):
    """Shifting the boundaries between ID, timestamp and body must not yield a valid request."""
    signature = standard_signed(b"%s.%s.%s" % (b",".join(ids), stamp, body))
    headers = [*((b"Webhook-Id", each) for each in ids), (b"Webhook-Timestamp", stamp),
               (b"Webhook-Signature", signature)]  # fmt: skip
    found = admission("standard", STANDARD_SECRET).check_request(
        request_for(body, headers, STANDARD_TIME)
    )
    assert isinstance(found, RequestRejection)
    assert found.detail.startswith(
        ("Missing or invalid timestamp", "Expected one Webhook-Id header")
    )


def test_body_is_hashed_once_per_secret(monkeypatch):
    """Hashing once per signature would let an unauthenticated client control the cost."""
    hashed = []
    digest = hmac.digest
    monkeypatch.setattr(hmac, "digest", lambda *args: hashed.append(args) or digest(*args))
    several = b"t=1492774577" + b",v1=0" * (SIGNATURES_MAX - 1) + b",v1=" + STRIPE_SIGNED
    found = admission("stripe", b"other", STRIPE_SECRET).check_request(
        request_for(GOOD["stripe"][1], [(b"Stripe-Signature", several)], STRIPE_TIME)
    )
    assert isinstance(found, AdmittedRequest)
    assert len(hashed) == 2


def test_public_key_signatures_per_request_are_limited():
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    private = Ed25519PrivateKey.from_private_bytes(b"k" * 32)
    public = b"whpk_" + base64.b64encode(private.public_key().public_bytes_raw())
    own = b"v1a," + base64.b64encode(private.sign(b"msg_1.1614265330.{}"))
    for others, passes in ((PUBLIC_SIGNATURES_MAX - 1, True), (PUBLIC_SIGNATURES_MAX, False)):
        signatures = b" ".join([b"v1a,AAAA"] * others + [own])
        headers = [(b"Webhook-Id", b"msg_1"), (b"Webhook-Timestamp", b"1614265330"),
                   (b"Webhook-Signature", signatures)]  # fmt: skip
        found = admission("standard", public).check_request(
            request_for(b"{}", headers, STANDARD_TIME)
        )
        assert isinstance(found, AdmittedRequest) is passes


def test_any_valid_signature_within_limit_is_accepted():
    secret, body, wall_s, headers = GOOD["standard"]
    own = headers[-1][1]
    for others, passes in ((SIGNATURES_MAX - 1, True), (SIGNATURES_MAX, False)):
        several = b" ".join([b"v1,AAAA"] * others + [own])
        changed = [*headers[:-1], (b"webhook-signature", several)]
        found = admission("standard", secret).check_request(request_for(body, changed, wall_s))
        assert isinstance(found, AdmittedRequest) is passes


def test_signature_from_reference_library_is_accepted():
    now = dt.datetime.now(dt.UTC)
    signed = Webhook(STANDARD_SECRET.decode()).sign("msg_1", now, "{}")
    headers = [
        (b"Webhook-Id", b"msg_1"),
        (b"Webhook-Timestamp", b"%d" % int(now.timestamp())),
        (b"Webhook-Signature", signed.encode()),
    ]
    assert isinstance(
        admission("standard", STANDARD_SECRET).check_request(
            request_for(b"{}", headers, now.timestamp())
        ),
        AdmittedRequest,
    )


def test_signature_made_by_crowd_is_accepted():
    """Verification uses the public key (v1a, Ed25519)."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from crowd.credentials.signing import parse_signing_key, signature_headers

    private = Ed25519PrivateKey.from_private_bytes(b"k" * 32)
    own = parse_signing_key(Secret(b"whsk_" + base64.b64encode(b"k" * 32)))
    public = b"whpk_" + base64.b64encode(private.public_key().public_bytes_raw())
    headers = signature_headers([own], b"msg_1", 1_000_000, b"{}")
    keyed = admission("standard", STANDARD_SECRET, public)
    assert isinstance(keyed.check_request(request_for(b"{}", headers, 1_000_000)), AdmittedRequest)
    assert refused(
        keyed.check_request(request_for(b"{} ", headers, 1_000_000)), "does not match the body"
    )
    v1 = [*headers[:-1], (b"Webhook-Signature", headers[-1][1].replace(b"v1a,", b"v1,"))]
    assert refused(
        keyed.check_request(request_for(b"{}", v1, 1_000_000)), "does not match the body"
    )


@pytest.mark.parametrize("name", ["sha256", "sha512", "sha1"])
@pytest.mark.parametrize("encoding", ["hex", "base64"])
def test_custom_hmac_scheme_is_verified(name, encoding):
    form = SignatureScheme(
        "X-Sign", "v2|{timestamp}|{body}", "sign:", encoding, hash=name, timestamp="X-Time"
    )
    digest = hmac.digest(b"secret", b"v2|1000|{}", name)
    text = digest.hex().upper().encode() if encoding == "hex" else base64.b64encode(digest)
    headers = [(b"x-sign", b"sign:" + text), (b"X-TIME", b"1000")]
    spelled = admission("hmac", b"secret\n", custom=form)
    assert isinstance(spelled.check_request(request_for(b"{}", headers, 1000)), AdmittedRequest)
    assert refused(
        spelled.check_request(request_for(b"{}", [(b"x-sign", text), headers[1]], 1000)),
        "does not match",
    )
    assert refused(
        spelled.check_request(request_for(b"{}", headers[:1], 1000)), "Missing or invalid timestamp"
    )
    assert refused(
        spelled.check_request(request_for(b"{}", [*headers, headers[1]], 1000)),
        "Missing or invalid timestamp",
    )


def test_prefix_is_case_sensitive_for_base64_but_not_hex():
    digest = hmac.digest(b"s", b"{}", "sha256")
    for encoding, text, others in (
        ("base64", base64.b64encode(digest), False), ("hex", digest.hex().encode(), True),
    ):  # fmt: skip
        form = SignatureScheme("X-Sign", prefix="HMAC-SHA256=", encoding=encoding)
        for prefix, passes in ((b"HMAC-SHA256=", True), (b"hmac-sha256=", others), (b"", False)):
            found = admission("hmac", b"s", custom=form).check_request(
                request_for(b"{}", [(b"X-Sign", prefix + text)])
            )
            assert isinstance(found, AdmittedRequest) is passes


def test_placeholders_in_body_are_not_expanded():
    form = SignatureScheme("X-Sign")
    digest = hmac.digest(b"s", b"{timestamp}{body}", "sha256").hex().encode()
    found = admission("hmac", b"s", custom=form).check_request(
        request_for(b"{timestamp}{body}", [(b"x-sign", digest)])
    )
    assert isinstance(found, AdmittedRequest)


@pytest.mark.parametrize(
    ("form", "text"),
    [
        ("github", b""), ("github", b"\n"), ("slack", b"  "), ("hmac", b"\r\n"),
        ("standard", b""), ("standard", b"secret"), ("standard", b"whsec_"),
        ("standard", b"whsec_!"), ("standard", b"whpk_AAAA"), ("standard", b"whsk_AAAA"),
    ],
)  # fmt: skip
def test_invalid_secret_error_does_not_contain_secret(form, text):
    with pytest.raises(
        ValueError, match=r"^(expected |the secret (is empty|must start))"
    ) as caught:
        secret_parser_for_scheme(form)(Secret(text))
    hidden = text.decode().strip().removeprefix("whsec_").removeprefix("whpk_")
    assert not hidden or hidden not in str(caught.value).replace("the secret", "")


def test_requests_are_rejected_while_secret_is_unreadable():
    """Fails closed with a temporary error, so that the provider retries."""
    secret, body, wall_s, headers = GOOD["github"]
    secrets = Secrets("github", secret)
    policy = SignaturePolicy("shop", "github", ("env:A",), 300.0, None)
    closed = RouteAdmissionChecker(AdmissionPolicy("/", signature=policy), secrets)
    secrets.trouble = SecretUnreadableError("env:A", "there is no such variable")
    found = closed.check_request(request_for(body, headers, wall_s))
    assert (found.reason, found.retry_after_s) == (RejectionReason.UNCHECKED, 5)
    assert "env:A" not in found.detail
    secrets.trouble = None
    assert isinstance(closed.check_request(request_for(body, headers, wall_s)), AdmittedRequest)


def test_secrets_do_not_appear_in_repr():
    for form, (secret, *_) in GOOD.items():
        made = admission(form, secret)
        for thing in (made, made._authenticators[0], *made._authenticators[0]._secrets.keys):
            assert secret.decode() not in repr(thing)


def test_all_credentials_are_required_unless_require_is_any():
    from tests.unit.producers.admission.test_api_keys import KEY, PRODUCERS

    secret, body, wall_s, headers = GOOD["github"]
    signature = SignaturePolicy("github", "github", ("env:A",), 300.0, None)
    policy = AdmissionPolicy("/", keys=PRODUCERS, key_from=("bearer",), signature=signature)
    shown = (b"Authorization", b"Bearer " + KEY)
    both, signed, keyed = [shown, *headers], headers, [shown]
    named = (b"Crowd-Producer", b"shop-a")
    every = RouteAdmissionChecker(policy, Secrets("github", secret))
    some = RouteAdmissionChecker(
        msgspec.structs.replace(policy, require="any"), Secrets("github", secret)
    )
    assert without_credential(
        every.check_request(request_for(body, both, wall_s))
    ) == AdmittedRequest("shop-a", [*headers, named])
    assert (
        every.check_request(request_for(body, signed, wall_s)).reason
        is RejectionReason.NO_CREDENTIAL
    )
    assert every.check_request(request_for(body, keyed, wall_s)).reason is RejectionReason.SIGNATURE
    assert some.check_request(request_for(body, both, wall_s)).producer_name == "shop-a"
    assert some.check_request(request_for(body, signed, wall_s)).producer_name == "github"
    assert without_credential(
        some.check_request(request_for(body, keyed, wall_s))
    ) == AdmittedRequest("shop-a", [named])
    assert some.check_request(request_for(body, [], wall_s)).reason is RejectionReason.NO_CREDENTIAL
    assert (
        some.check_before_body(request_for(b"", [], wall_s), 10**6, expects_continue=False) is None
    )


def test_require_any_reports_error_of_presented_credential():
    """A signature that cannot be checked now may be valid, so the provider is asked to retry."""
    from tests.unit.producers.admission.test_api_keys import KEY, PRODUCERS

    secret, body, wall_s, headers = GOOD["github"]
    secrets = Secrets("github", secret)
    signature = SignaturePolicy("github", "github", ("env:A",), 300.0, None)
    policy = AdmissionPolicy(
        "/", require="any", keys=PRODUCERS, key_from=("bearer",), signature=signature
    )
    some = RouteAdmissionChecker(policy, secrets)
    forged = some.check_request(request_for(body + b" ", headers, wall_s))
    assert refused(forged, "does not match the body")
    wrong_key = (b"Authorization", b"Bearer another")
    assert (
        some.check_request(request_for(body, [wrong_key], wall_s)).reason
        is RejectionReason.UNKNOWN_CREDENTIAL
    )
    secrets.trouble = SecretUnreadableError("env:A", "there is no such variable")
    assert (
        some.check_request(request_for(body, headers, wall_s)).reason is RejectionReason.UNCHECKED
    )
    assert (
        some.check_request(request_for(body, [wrong_key, *headers], wall_s)).reason
        is RejectionReason.UNCHECKED
    )
    assert some.check_request(request_for(body, [], wall_s)).reason is RejectionReason.NO_CREDENTIAL
    keyed = request_for(body, [(b"Authorization", b"Bearer " + KEY), *headers], wall_s)
    assert isinstance(some.check_request(keyed), AdmittedRequest)


def test_key_headers_are_removed_when_signature_admits_request():
    """This holds even if the key is outdated, mistyped or one of two."""
    from tests.unit.producers.admission.test_api_keys import KEY, PRODUCERS

    secret, body, wall_s, headers = GOOD["github"]
    signature = SignaturePolicy("github", "github", ("env:A",), 300.0, None)
    policy = AdmissionPolicy(
        "/", require="any", keys=PRODUCERS, key_from=("bearer", "header:x-api-key"),
        signature=signature,
    )  # fmt: skip
    some = RouteAdmissionChecker(policy, Secrets("github", secret))
    bearer, field = (b"Authorization", b"Bearer " + KEY), (b"X-Api-Key", KEY)
    for shown in ([bearer, field], [(b"authorization", b"bearer old")], [(b"x-api-key", b"")]):
        found = some.check_request(request_for(body, [*shown, *headers], wall_s))
        assert without_credential(found) == AdmittedRequest(
            "github", [*headers, (b"Crowd-Producer", b"github")]
        )
    others = (b"Authorization", b"Digest a")  # not a key scheme, so it is forwarded
    assert some.check_request(request_for(body, [others, *headers], wall_s)).headers[:-1] == [
        others,
        *headers,
    ]


@given(
    st.sampled_from(sorted(SIGNATURE_SCHEMES)),
    st.binary(max_size=80),
    st.binary(max_size=20) | st.integers().map(lambda number: str(number).encode()),
)
def test_arbitrary_signature_is_rejected_without_raising(form, value, stamp):
    secret, body, wall_s, _ = GOOD.get(form, (b"secret", b"", 0, ()))
    signer = SIGNATURE_SCHEMES[form]
    headers = [(signer.header.encode(), value), (signer.timestamp.encode(), stamp),
               (signer.id.encode(), stamp)]  # fmt: skip
    for prefix in (b"", signer.prefix.encode(), b"t=" + stamp + b",v1=", b"ts=" + stamp + b";h1="):
        headers[0] = (headers[0][0], prefix + value)
        assert isinstance(
            admission(form, secret).check_request(request_for(body, headers, wall_s)),
            RequestRejection,
        )


def test_builtin_schemes_define_the_headers_their_templates_use():
    for form in SIGNATURE_SCHEMES.values():
        assert ("{id}" in form.content) == bool(form.id)
        assert ("{timestamp" in form.content) == bool(form.timestamp or form.list == "pairs")


@pytest.mark.parametrize("require", ["all", "any"])
def test_status_query_cannot_authenticate_by_signature(require):
    """If the route also has API keys, a key alone is sufficient."""
    policy = AdmissionPolicy(
        "/x", require=require, signature=SignaturePolicy("g", "github", (), 1.0, None)
    )
    keyed = msgspec.structs.replace(
        policy,
        keys=(ApiKeyPolicy("shop", (sha256(b"crowd_one").hexdigest(),)),),
        key_from=("bearer",),
    )
    shown = RequestToCheck(
        b"GET", [(b"Authorization", b"Bearer crowd_one")], b"", b"192.0.2.7", 0.0, 0.0
    )
    alone = RouteAdmissionChecker(policy, NoSecrets()).check_message_status_query(shown)
    assert isinstance(alone, RequestRejection)
    assert alone.reason is RejectionReason.SIGNATURE
    assert isinstance(
        RouteAdmissionChecker(keyed, NoSecrets()).check_message_status_query(shown), AdmittedRequest
    )
    unknown = RouteAdmissionChecker(keyed, NoSecrets()).check_message_status_query(
        msgspec.structs.replace(shown, headers=[])
    )
    assert isinstance(unknown, RequestRejection)
    assert unknown.reason is RejectionReason.NO_CREDENTIAL


class NoSecrets:
    """Secret source that must not be read."""

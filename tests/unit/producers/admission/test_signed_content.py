"""Signatures over URLs, forms and millisecond timestamps."""

from __future__ import annotations

import hmac
import random
from base64 import b64encode
from types import SimpleNamespace

import pytest

from crowd.config.loader import from_text
from crowd.credentials.signing import Secret
from crowd.model.errors import ConfigurationError
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.signatures import SharedSecret
from crowd.producers.admission.signed_content import FORM_BYTES_MAX, FORM_FIELDS_MAX
from crowd.producers.admission.verdict import AdmittedRequest, RequestRejection, RequestToCheck

NOW = 1_700_000_000
ROUTE = "[[route]]\npath = '/myapp.php'\n[route.signature]\nsecrets = ['env:A']\n"
BASE = "\nbase_url = 'https://mycompany.com'"
TWILIO, HUBSPOT = "form = 'twilio'" + BASE, "form = 'hubspot'" + BASE
TARGET, FORM = b"/myapp.php?foo=1&bar=2", b"application/x-www-form-urlencoded"
CALL = b"To=%2B18005551212&Digits=1234&CallSid=CA1234567890ABCDE&From=%2B12349013030&Caller=%2B12349013030"
JSON = b'{"property": "value", "boolean": true}'
HASHED = TARGET + b"&bodySHA256=0a1ff7634d9ab3b95db5c9a2dfe9416e41502b283a80c7cf19632632f96e6620"
# Computed by RequestValidator("12345") of Twilio's Python SDK 9.14.1.
OF_CALL, OF_CALL_WITH_PORT = b"0/KCTR6DLpKmkAf8muzZqo1nDgQ=", b"EpDEmp1PyjDYp77YxYU3GILBWzE="
OF_REPEATED, OF_HASHED = b"fySWwP6TKrtCbjUZAggEAF2Fmcw=", b"a9nBmqA0ju/hNViExpshrM61xv4="
OF_URL, OF_CALL_SHA256 = (
    b"zYQTYrRWXE7LtzbG4PfP7/bkkGo=",
    b"Rmm4Vzj+Ky7JGoWXMCsZDZuHDszLr9xvdbvitrDr4/M=",
)


def admit(settings, target, body, headers, method=b"POST"):
    (policy,) = from_text(ROUTE + settings, "node.toml").policies
    secrets = SimpleNamespace(get_or_reload_keys=lambda: [SharedSecret(Secret(b"12345"))])
    request = RequestToCheck(method, headers, body, b"", NOW, 0.0, target=target)
    return RouteAdmissionChecker(policy, secrets).check_request(request)


def twilio(signature, body=CALL, target=TARGET, content_type=FORM, settings=TWILIO):
    headers = [
        (b"X-Twilio-Signature", signature),
        (b"Content-Type", content_type),
        (b"Host", b"10.0.0.7"),
    ]
    return admit(settings, target, body, headers)


def sign(content):
    return hmac.digest(b"12345", content, "sha256")


@pytest.mark.parametrize(
    "arguments",
    [
        (OF_CALL,),
        (OF_CALL_WITH_PORT,),
        (OF_CALL, CALL, TARGET, FORM + b"; charset=UTF-8", TWILIO.replace(".com", ".com:443/")),
        (OF_REPEATED, b"a=%C3%AB+%2B&M=b&M=a&M=b&E="),
        (OF_HASHED, JSON, HASHED, b"application/json"),
        (OF_URL, b"", TARGET, b""),
        (OF_CALL_SHA256, CALL, TARGET, FORM,
         "form = 'hmac'\nheader = 'X-Twilio-Signature'\ncontent = '{url}{form}'\nencoding = 'base64'" + BASE),
    ],
)  # fmt: skip
def test_signature_of_twilios_sdk_is_accepted(arguments):
    assert isinstance(twilio(*arguments), AdmittedRequest)


@pytest.mark.parametrize(
    ("arguments", "detail"),
    [
        (
            (OF_CALL, CALL + b"&Extra"),
            "does not match the body and the URL under https://mycompany.com",
        ),
        ((OF_CALL, CALL, TARGET + b"3"), "does not match"),
        ((OF_HASHED, JSON + b" ", HASHED, b"application/json"), "does not match bodySHA256"),
        ((OF_HASHED, CALL, HASHED), "does not match bodySHA256"),
        ((OF_URL, JSON, TARGET, b"application/json"), "The body is not signed"),
        ((OF_URL, b"a" * (FORM_BYTES_MAX + 1)), "limited to 65,536 bytes"),
        ((OF_URL, b"&" * FORM_FIELDS_MAX), "and 1,000 fields"),
    ],
)
def test_twilio_signature_covers_the_url_and_the_whole_body(arguments, detail):
    assert detail in twilio(*arguments).detail


def test_random_forms_are_rejected_without_raising():
    rng = random.Random(1)
    for _ in range(100):
        body, query = (
            bytes(rng.choices(b"%&=+a2F\xff\0?", k=rng.randrange(1, 30))) for _ in range(2)
        )
        assert isinstance(twilio(OF_CALL, body, b"/myapp.php?" + query), RequestRejection)


def hubspot(stamp, target=b"/myapp.php?a=%3a%2F%40%20", body=b"10", method=b"POST", sent=None):
    signature = b64encode(sign(b"POSThttps://mycompany.com/myapp.php?a=:/@%2010" + stamp))
    headers = [
        (b"X-HubSpot-Signature-v3", signature),
        (b"X-HubSpot-Request-Timestamp", sent or stamp),
    ]
    return admit(HUBSPOT, target, body, headers, method)


def test_hubspot_signs_method_decoded_url_body_and_milliseconds():
    now = b"%d000" % NOW
    assert isinstance(hubspot(now), AdmittedRequest)
    assert isinstance(hubspot(b"%d999" % (NOW - 300)), AdmittedRequest)
    assert "more than 300 s" in hubspot(b"%d999" % (NOW - 301)).detail
    assert "more than 300 s" in hubspot(b"%d" % NOW).detail
    assert "does not match" in hubspot(now, method=b"PUT").detail
    assert "does not match" in hubspot(now, b"/myapp.php").detail
    assert "in milliseconds" in hubspot(now, body=b"1", sent=b"0" + now).detail


@pytest.mark.parametrize(
    "settings",
    [
        "form = 'paddle'",
        "form = 'hmac'\nheader = 'Paddle-Signature'\nprefix = 'h1='\ntimestamp = 'ts='\ncontent = '{timestamp}:{body}'",
    ],
)
def test_timestamp_is_read_from_the_signature_header(settings):
    def paddle(template, stamp=NOW):
        value = template % (stamp, sign(b"%d:{}" % stamp).hex().encode())
        return admit(settings, TARGET, b"{}", [(b"Paddle-Signature", value)])

    assert isinstance(paddle(b"ts=%d;h1=00;h1=%b"), AdmittedRequest)
    assert "more than 300 s" in paddle(b"ts=%d;h1=%b", NOW - 301).detail
    assert "in ts= of Paddle-Signature" in paddle(b"t=%d;h1=%b").detail


HMAC = "form = 'hmac'\nheader = 'X'\n"


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ("form = 'twilio'", "base_url: found nothing; expected the public URL"),
        (HMAC + "content = '{url}{body}'", "base_url: found nothing"),
        (TWILIO.replace(".com", ".com/myapp.php"), "without the route's path"),
        ("form = 'paddle'\ntimestamp = 'X-Time'", "timestamp: found an unknown key"),
        ("form = 'slack'\ntimestamp = 't='", "expected a header name"),
        (HMAC + "content = '{timestamp_ms}{body}'", "timestamp: found nothing"),
        (HMAC + "content = '{timestamp}{body}'\ntimestamp = 't='", "prefix: found nothing"),
        (HMAC + "content = '{url}'" + BASE, "content: found"),
        (HMAC + "content = '{form}'", "content: found"),
        (HMAC + "content = '{timestamp}{timestamp_ms}{body}'\ntimestamp = 'T'", "content: found"),
    ],
)
def test_contradictory_settings_are_reported(settings, problem):
    with pytest.raises(ConfigurationError) as raised:
        from_text(ROUTE + settings, "node.toml")
    assert problem in "\n".join(raised.value.problems)


def test_file_hash_of_a_released_signature_table_is_unchanged():
    """The expected value is that of release 0.2.0; another would report drift during an upgrade."""
    assert from_text(ROUTE + HMAC, "node.toml").file_hash.hex()[:16] == "f71524af9cbf4d06"

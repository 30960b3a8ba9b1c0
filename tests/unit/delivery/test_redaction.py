"""Configured secrets that a consumer echoes are removed before its error is kept."""

import html
import json
import random
from base64 import b64encode, urlsafe_b64encode
from urllib.parse import quote, quote_plus

import pytest
from twisted.internet.defer import maybeDeferred

from crowd.credentials.secrets import READ_EVERY_S, SecretKeyring
from crowd.credentials.signing import Secret
from crowd.delivery.redaction import ERRORS_PER_STEP, redact_results, redact_secrets
from crowd.delivery.scheduling.outcome import (
    CONFIRMED,
    AttemptFailure,
    ConsumerResponse,
    describe_result,
    has_one_response_for_whole_batch,
)
from crowd.http.client.failure import FailureKind
from crowd.model.disclosure import ErrorText, own_text

PASSWORD = 'Zq/"x +é&K9wYt4Lm7Rb2Vn'
SECRETS = [Secret(PASSWORD.encode() + b"\n")]


def redact(text, secrets=SECRETS, *, is_truncated=False):
    return redact_secrets(text.encode(), secrets, is_truncated=is_truncated).decode()


@pytest.mark.parametrize(
    "echo",
    [
        PASSWORD,
        quote(PASSWORD),
        quote_plus(PASSWORD),
        "Zq%2f%22x%20%2b%c3%a9%26K9wYt4Lm7Rb2Vn",
        json.dumps(PASSWORD)[1:-1],
        json.dumps(PASSWORD)[1:-1].replace("/", "\\/"),
        "Zq/&quot;x +é&amp;K9wYt4Lm7Rb2Vn",
        b64encode(PASSWORD.encode()).decode().rstrip("="),
    ],
)
def test_secret_is_redacted_in_each_encoding(echo):
    assert redact(f"<{echo}> and {echo}.") == "<[redacted]> and [redacted]."


ESCAPES = [
    lambda char: quote(char, safe=""),
    lambda char: json.dumps(char)[1:-1],
    lambda char: "".join(rf"\u{unit}" for unit in char.encode("utf-16-be").hex(" ", 2).split()),
    lambda char: f"&#{ord(char):03};",
    lambda char: f"&#X{ord(char):X};",
    lambda char: {"+": "&plus;", "&": "&AMP;", "é": "&eacute;", "/": r"\/"}.get(char, char),
]


def escaped(text, escape):
    return "".join(char if char.isascii() and char.isalnum() else escape(char) for char in text)


@pytest.mark.parametrize(
    ("secret", "echo"),
    [
        ("q3Zk+7VhN0aYw2LmXc9RtB4u=", "q3Zk&#43;7VhN0aYw2LmXc9RtB4u="),  # Go's html/template
        ("Tr0ub&dor-3-correct-horse", r"Tr0ub\u0026dor-3-correct-horse"),  # Go's encoding/json
        ("ab>cd?efgh", "YWI%2BY2Q%2FZWZnaA"),  # base64 in a URL
        ("0123456789abcdef%25 &amp; x", "0123456789abcdef%25 &amp; x"),
    ],
)
def test_escaped_punctuation_does_not_hide_a_secret(secret, echo):
    assert redact(f"<{echo}>", [Secret(secret.encode())]) == "<[redacted]>"


def test_each_character_may_have_another_escape():
    rng = random.Random(1)
    for _ in range(300):
        secret = "".join(rng.choices("abXY019+/&<'\"-=é😀", k=rng.randint(8, 40)))
        echo = "".join(escaped(char, rng.choice(ESCAPES)) for char in secret)
        assert redact(f"got {echo} here", [Secret(secret.encode())]) == "got [redacted] here"


@pytest.mark.parametrize("escape", ESCAPES)
def test_secret_is_redacted_wherever_the_size_limit_cuts_it(escape):
    echo = escaped(PASSWORD, escape)
    for size in range(1, len(echo) + 1):
        assert redact("got " + echo[:size], is_truncated=True) == "got [redacted]"


def test_secret_is_found_at_any_distance_from_a_part_of_it():
    echo = escaped(PASSWORD, ESCAPES[3])
    for size in range(0, 5_000, 7):
        before = "K9wYt4Lm7Rb2Vn" + " " * size
        assert redact(before + echo) == before + "[redacted]"


def test_text_that_is_full_of_parts_of_a_secret_is_searched_only_up_to_a_limit():
    text = redact("q3Zk 7VhN0aYw2Lm " * 300_000, [Secret(b"q3Zk+7VhN0aYw2LmXc9RtB4u")])
    assert text.endswith("[redacted]")
    assert 1_000_000 < len(text) < 2_000_000


def test_complete_text_that_ends_like_a_secret_begins_is_kept():
    assert redact("wrong password", [Secret(b"password123")]) == "wrong password"


def test_secret_that_the_consumer_shortened_is_redacted():
    assert (
        redact("bad key sk_0123456789abcdefgh... sorry", [Secret(b"sk_0123456789abcdefghijkl")])
        == "bad key [redacted] sorry"
    )


def jwt(subject, rng):
    claims = {"iss": "https://id.example/", "aud": "shop", "sub": subject}
    parts = b'{"alg":"ES256","kid":"1"}', json.dumps(claims).encode(), rng.randbytes(64)
    return b".".join(urlsafe_b64encode(part).rstrip(b"=") for part in parts).decode()


@pytest.mark.parametrize("scheme", ["", "Bearer "])
def test_another_token_of_the_same_issuer_is_kept(scheme):
    rng = random.Random(1)
    for number in range(200):
        own, other = jwt("crowd", rng), jwt(f"user {number}", rng)
        secrets = [Secret((scheme + own).encode())]
        text = f'{{"retry_with": "{scheme}{other}", "got": "{scheme}{own}"}}'
        assert redact(text, secrets) == text.replace(scheme + own, "[redacted]")


@pytest.mark.parametrize("echo", [
    lambda token: token[:60] + "...", lambda token: token[:60] + "***", lambda token: token[:60],
    lambda token: token[:-3] + "xxx", lambda token: token.replace(".", "%2E"),
    lambda token: token.replace(".", "_"), lambda token: token.replace(".", ""),
])  # fmt: skip
def test_altered_echo_of_a_token_is_not_taken_for_another_token(echo):
    token = jwt("crowd", random.Random(1))
    assert redact(f"got {echo(token)} here", [Secret(token.encode())]) == "got [redacted] here"


def test_secret_directly_after_another_token_is_redacted():
    rng = random.Random(1)
    own, other = jwt("crowd", rng), jwt("user", rng)
    assert own[-40:] not in redact(f"/?a={other}&b={own}", [Secret(own.encode())])


@pytest.mark.parametrize("prefix", [b"Token ", b"whsec_", b"whsk_"])
def test_secret_is_redacted_without_its_prefix(prefix):
    assert redact("got c2VjcmV0", [Secret(prefix + b"c2VjcmV0")]) == "got [redacted]"


def test_very_short_secret_is_redacted_only_as_a_word():
    assert redact("x: expected a box", [Secret(b"x")]) == "[redacted]: expected a box"


def test_no_secret_survives_in_random_text():
    rng = random.Random(1)
    for _ in range(300):
        secrets = ["".join(rng.choices("xy/ ", k=rng.randint(2, 30))).join("xy") for _ in range(3)]
        text = "".join(rng.choices([*secrets, "x", "y", " ", "-"], k=12))
        redacted = redact(text, [Secret(each.encode()) for each in secrets])
        assert not any(each in redacted for each in secrets)


class Reactor:
    """A clock that runs one delayed call per iteration."""

    def __init__(self):
        self.calls = []

    def callLater(self, _delay_s, call, *arguments):  # noqa: N802  Twisted's name
        self.calls.append(lambda: call(*arguments))


def redacted_results(results, secrets, iterations=0):
    """Redact `results`, and check that this takes so many further iterations of the reactor."""
    reactor, finished = Reactor(), []
    maybeDeferred(redact_results, results, secrets, reactor).addBoth(finished.append)
    for _ in range(iterations):
        assert not finished
        reactor.calls.pop()()
    return finished.pop()


def test_reactor_runs_while_many_errors_are_redacted():
    errors = [ConsumerResponse(400, None, PASSWORD.encode()) for _ in range(3 * ERRORS_PER_STEP)]
    results = redacted_results([*errors, CONFIRMED, errors[0]], lambda: SECRETS, iterations=2)
    assert [each.body_excerpt for each in results[:-2]] == [b"[redacted]"] * len(errors)
    assert results[-2] is CONFIRMED
    assert results[-1] is results[0]


def test_batch_keeps_its_shared_result_and_public_description():
    reason = ErrorText(f"bad password {PASSWORD}", public="SQLSTATE 28P01")
    failure = AttemptFailure(FailureKind.MISPLACED, reason)
    results = redacted_results([failure, failure], lambda: SECRETS)
    assert has_one_response_for_whole_batch(results)
    assert results[0].reason == "bad password [redacted]"
    assert describe_result(results[0]) == describe_result(failure)


def test_errors_of_single_messages_in_a_batch_are_redacted():
    results = redacted_results(
        [CONFIRMED, ConsumerResponse(400, None, PASSWORD.encode())], lambda: SECRETS
    )
    assert results[0] is CONFIRMED
    assert results[1].body_excerpt == b"[redacted]"


def test_crowds_own_wording_does_not_reveal_a_password_by_losing_a_word():
    failure = AttemptFailure(FailureKind.CONNECT, own_text("timed out while connecting"))
    assert redacted_results([failure], lambda: [Secret(b"while")]) == [failure]


def test_keyring_remembers_the_secret_from_before_a_rotation():
    now_s, value = 0.0, ""
    keyring = SecretKeyring(
        ["env:KEY"], lambda: now_s, lambda _: value, parse=lambda secret: secret
    )
    for each in ("first", "second", "third", "third"):
        now_s, value = now_s + READ_EVERY_S, each
        keyring.get_or_reload_keys()
    assert [secret.reveal() for secret in keyring.recent_secrets()] == [b"second", b"third"]


@pytest.mark.parametrize("inner", ["%25", "&amp;", "\\\\"])
@pytest.mark.parametrize("escape", [html.escape, lambda text: json.dumps(text)[1:-1]])
def test_secret_that_contains_an_escape_is_redacted_in_another_encoding(inner, escape):
    secret = f'a"b{inner}0123456789abcdef,0123456789abcdef'
    assert redact(f"<{escape(secret)}>", [Secret(secret.encode())]) == "<[redacted]>"


LAYERS = [
    quote_plus,
    html.escape,
    lambda text: json.dumps(text)[1:-1].replace("/", r"\/"),
    lambda text: json.dumps(text)[1:-1].replace("+", r"\u002B").replace("&", r"\u0026"),
    lambda text: escaped(text, ESCAPES[2]),
    lambda text: escaped(text, ESCAPES[4]),
]


@pytest.mark.parametrize("inner", LAYERS)
@pytest.mark.parametrize("outer", LAYERS)
def test_secret_that_is_escaped_twice_is_redacted(inner, outer):
    """A gateway quotes its backend's JSON error in a string, or a URL in a parameter."""
    secret = 'a/b+c&d"e\\f%g hé😀0123456789abcdef'
    echo, secrets = outer(inner(secret)), [Secret(secret.encode())]
    assert redact(f"<{echo}>", secrets) == "<[redacted]>"
    for size in range(1, len(echo)):
        assert redact("got " + echo[:size], secrets, is_truncated=True) == "got [redacted]"


def test_any_punctuation_is_redacted_in_two_layers():
    rng = random.Random(1)
    for _ in range(100):
        secret = "".join(rng.choices("ab25+/&<'\"\\%#; é", k=rng.randint(8, 40))).join("01")
        echo = rng.choice(LAYERS)(rng.choice(LAYERS)(secret))
        assert redact(f"got {echo} here", [Secret(secret.encode())]) == "got [redacted] here"

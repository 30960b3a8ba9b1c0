"""`/api/why`: redaction without the token, and errors for messages that do not exist."""

from __future__ import annotations

import json

import pytest
from twisted.internet.defer import Deferred, succeed

from crowd.admin.api.consumers import ConsumerApi
from crowd.admin.api.why import MessageExplanationApi
from crowd.delivery.scheduling.outcome import DETAILS_WITHHELD
from crowd.model.credential_mask import CredentialMask
from crowd.model.echoed_credentials import WITHHELD
from crowd.model.message import Message, encode_message
from tests.unit.admin.port import AUTH, BEARER, admin_site, http_client, problem

MESSAGE = {
    "state": "retrying",
    "accepted": {"at_us": 1, "by": "a", "target": "/leads?name=ann", "client": "192.0.2.1"},
    "consumers": [
        {
            "name": "crm",
            "why": "it failed",
            "last": [{"status": 422, "answer": "answered 422", "said": "no ann here"}],
        }
    ],
}


class Explanations:
    """Fake that returns the explanation set by the test."""

    def __init__(self):
        self.calls, self.answer = [], succeed(MESSAGE)

    def explain(self, name):
        self.calls.append(name)
        return self.answer

    def fetch_message(self, position):
        message = Message(b"POST", b"/?k=s3cret-123", (), b"", 1, b"", b"http")
        return succeed(({}, encode_message(message)) if position == 1 else None)


@pytest.fixture
def known():
    return Explanations()


@pytest.fixture
def send(known):
    return http_client(
        admin_site(MessageExplanationApi(known, AUTH, CredentialMask(["query:k"]), known))
    )


def test_full_explanation_is_returned_with_the_token(send, known):
    status, _, body = send("/api/why/0123abcd-01", headers=(BEARER,))
    accepted = MESSAGE["accepted"] | {"masked_target": MESSAGE["accepted"]["target"]}
    assert json.loads(body) == MESSAGE | {"accepted": accepted}
    assert (status, known.calls) == (200, ["0123abcd-01"])


def test_target_is_also_returned_without_a_routes_key(send, known):
    known.answer = succeed(MESSAGE | {"accepted": MESSAGE["accepted"] | {"target": "/a?k=1&n=2"}})
    accepted = json.loads(send("/api/why/0123abcd-01", headers=(BEARER,))[2])["accepted"]
    assert (accepted["target"], accepted["masked_target"]) == ("/a?k=1&n=2", "/a?k=REDACTED&n=2")


def test_producer_and_consumer_data_is_redacted_without_the_token(send):
    status, _, body = send("/api/why/0123abcd-01")
    assert status == 200
    assert b"ann" not in body
    assert b"192.0.2.1" not in body
    assert json.loads(body)["accepted"] == {"at_us": 1, "by": "a"}


def test_full_text_of_a_failure_replaces_its_code_only_with_the_token(send, known):
    attempt = {"status": None, "answer": "refused: 22P02", "said": "refused: ann is no number"}
    consumer = {"why": "it failed (refused: 22P02)", "last": [attempt]}
    known.answer = succeed(MESSAGE | {"consumers": [consumer]})
    assert b"ann" not in send("/api/why/x")[2]
    known.answer = succeed(MESSAGE | {"consumers": [consumer]})
    (shown,) = json.loads(send("/api/why/x", headers=(BEARER,))[2])["consumers"]
    assert shown["why"] == "it failed (refused: ann is no number)"
    assert shown["last"] == [{"status": None, "answer": "refused: ann is no number", "said": ""}]


@pytest.mark.parametrize(
    ("state", "expected"), [("unknown", (404, "unknown-message")), ("gone", (410, "message-gone"))]
)
def test_unknown_or_compacted_message_returns_a_problem_with_advice(send, known, state, expected):
    known.answer = succeed({"state": state, "why": "it is not", "do": "Look elsewhere"})
    assert problem(send("/api/why/x")) == (*expected, "it is not. Look elsewhere")


def test_consumer_list_waits_for_the_leaders_response():

    class Consumers:
        last_position = 0

        def describe_consumers(self):
            return []

        describe_removals = describe_consumers

    waiting = [Deferred(), succeed(None)]
    client = http_client(admin_site(ConsumerApi(Consumers(), AUTH, lambda: waiting.pop(0))))
    with pytest.raises(IndexError):
        client("/api/consumers")  # no response has been written yet
    assert json.loads(client("/api/consumers")[2]) == {
        "consumers": [],
        "removals": [],
        "last_position": 0,
    }


def test_client_with_the_token_is_not_asked_for_it(send, known):
    consumer = {"why": f"the breaker is open (misplaced: {DETAILS_WITHHELD})", "last": []}
    known.answer = succeed(MESSAGE | {"consumers": [consumer]})
    (shown,) = json.loads(send("/api/why/x", headers=(BEARER,))[2])["consumers"]
    assert shown["why"] == "the breaker is open (misplaced: `crowd status` shows the full error)"


@pytest.mark.parametrize(
    ("query", "position", "error"),
    [("", 1, "bad s3cret-123"), ("?masked=true", 1, "bad REDACTED"), ("?masked=true", 2, WITHHELD)],
)
def test_echoed_credential_is_masked_on_request(send, known, query, position, error):
    consumer = {"why": "", "last": [{"status": 422, "answer": "", "said": "bad s3cret-123"}]}
    known.answer = succeed(MESSAGE | {"position": position, "consumers": [consumer]})
    (shown,) = json.loads(send(f"/api/why/x{query}", headers=(BEARER,))[2])["consumers"]
    assert shown["last"][0]["said"] == error

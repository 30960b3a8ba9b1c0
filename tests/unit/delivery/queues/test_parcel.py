"""Encoding a message as a record for a queue or a table."""

from __future__ import annotations

import json

import pytest

from crowd.config.file import from_text
from crowd.delivery.couriers import courier_to
from crowd.delivery.planning.outcome import CONFIRMED, Outcome, in_words, outcome_of
from crowd.delivery.queues.parcel import Packing
from crowd.http.client.request import Naming
from crowd.model.message import Message

BODY = '{"shop": "Zoë", "n": 1}'.encode()
MESSAGE = Message(
    b"POST",
    b"/leads?a=1",
    ((b"content-type", b"application/json"), (b"Authorization", b"secret"), (b"X-Shop", b"7")),
    BODY,
    1_700_000_000_000_000,
    b"192.0.2.1",
    b"http",
)


def consumer(lines=""):
    return from_text(f"[[consumer]]\nname = 'a'\nurl = 'void:'\n{lines}", "file").consumers[0]


def parcel(lines="", **naming):
    naming = Naming("0123abcd-0000000000000007", 7, 3, **naming)
    return Packing(consumer(lines)).parcel(MESSAGE, naming)


def test_the_body_is_the_producers_and_headers_are_those_named():
    plain = parcel()
    assert (plain.id, plain.position, plain.body) == ("0123abcd-0000000000000007", 7, BODY)
    assert plain.headers == (("content-type", "application/json"),)
    assert parcel("pass_headers = ['x-shop']").headers == (("X-Shop", "7"),)


@pytest.mark.parametrize(
    ("order", "key"),
    [("none", None), ("all", b"all"), ("path", b"/leads"), ("header:x-shop", b"7"),
     ("json:/shop", '"Zoë"'.encode()), ("json:/none", None)],
)  # fmt: skip
def test_its_place_in_an_order_goes_along(order, key):
    assert parcel(f"order = '{order}'").key == key


def test_an_attempt_is_the_same_as_the_one_before_but_a_replay_says_so():
    again = Packing(consumer()).parcel(MESSAGE, Naming("0123abcd-0000000000000007", 7, 9))
    assert again == parcel()
    assert parcel(replay=True).replay


def test_events_keep_their_form():
    binary = parcel("form = 'cloudevents-binary'")
    assert dict(binary.headers)["ce-id"] == binary.id
    assert binary.body == BODY
    structured = parcel("form = 'cloudevents-structured'")
    assert json.loads(structured.body)["data"] == json.loads(BODY)
    assert structured.headers == (("Content-Type", "application/cloudevents+json"),)


def test_void_takes_everything(reactor):
    courier = courier_to(reactor, consumer(), lambda: True, lambda _: None)
    naming, answers = Naming("0123abcd-0000000000000007", 7, 1), []
    courier.attempt(MESSAGE, naming).addCallback(answers.append)
    courier.attempt_batch([(MESSAGE, naming)] * 2).addCallback(answers.extend)
    assert answers == [CONFIRMED] * 3
    assert outcome_of(answers[0]) is Outcome.DELIVERED
    assert in_words(answers[0]) == "confirmed"

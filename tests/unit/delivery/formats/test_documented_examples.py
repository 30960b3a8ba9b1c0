"""The examples in docs/reference/message-formats.md match the bytes that are sent."""

from __future__ import annotations

from pathlib import Path

import pytest

from crowd.config.aliases import RENAMED_VALUES
from crowd.credentials.signing import Secret, parse_signing_key, signature_headers
from crowd.delivery.formats.batch import MEDIA_TYPES, batch_body, encode_batch_http_head
from crowd.delivery.formats.cloudevents import (
    build_event_attributes,
    encode_event_json,
    to_binary_event,
)
from crowd.http.client.request import DeliveryMetadata, parse_destination
from crowd.model.message import Message, Position, message_id

PAGE = (Path(__file__).parents[4] / "docs/reference/message-formats.md").read_text("utf-8")
BLOCKS = [
    [line.strip() for line in block.splitlines()]
    for block in PAGE.split("\n\n")
    if all(line.startswith("    ") for line in block.splitlines())
]
JSON = (b"Content-Type", b"application/json")
MESSAGE = Message(
    b"PUT", b"/leads?x=1", ((b"Host", b"leads.example:2104"), JSON), b'{"a": 1}',
    1_700_000_000_000_001, b"192.0.2.1", b"https",
)  # fmt: skip
METADATA = DeliveryMetadata(message_id("0123abcd", Position(7)), Position(7), 1)
ITEMS = [
    (
        Message(b"POST", b"/", (JSON,), body, 1, b"", b"http"),
        DeliveryMetadata(
            message_id("0123abcd", Position(number)),
            Position(number),
            1,
            trace=b"0123abcd/1, 0123abcd/c5c3a9e07",
            definition=b"0123abcd-1-7d41e9b2",
        ),
    )
    for number, body in enumerate((b'{ "a": 1 }', b"[2, 3]", b"plain"), 1)
]


def test_documented_events_match_encoder():
    headers = to_binary_event(MESSAGE, METADATA).headers[2:]
    assert [f"{name.decode()}: {value.decode()}" for name, value in headers] in BLOCKS
    assert encode_event_json(MESSAGE, METADATA).decode() in ["".join(block) for block in BLOCKS]
    for name, _ in build_event_attributes(MESSAGE, METADATA):
        assert f"\n| `{name.decode()}` | " in PAGE


@pytest.mark.parametrize("form", ["ndjson", "elasticsearch"])
def test_documented_batch_bodies_match_encoder(form):
    assert batch_body(form, ITEMS).decode().splitlines() in BLOCKS


def test_documented_batch_headers_match_encoder():
    destination = parse_destination("http://es:9200/in", None)
    head = encode_batch_http_head("ndjson", destination, ITEMS, 6, ())
    assert head.decode().splitlines()[:-1] in BLOCKS
    for form, media_type in MEDIA_TYPES.items():
        name = RENAMED_VALUES["consumer.batch.format"].get(form, form)
        assert f'\n| `"{name}"` | `{media_type.decode()}` | ' in PAGE


def test_documented_signature_matches_signer():
    """The inputs are the published Standard Webhooks test vectors."""
    keys = [
        parse_signing_key(Secret(text))
        for text in (
            b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
            b"whsk_6Xb/dCcHpPea21PS1N9VY/NZW723CEc77N4rJCubMbfVKIDij2HKpMKkioLlX0dRqSKJp4AJ6p9lMicMFs6Kvg==",
        )
    ]
    headers = signature_headers(
        keys, b"msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, b'{"test": 2432232314}'
    )
    assert [f"{name.decode()}: {value.decode()}" for name, value in headers] in BLOCKS

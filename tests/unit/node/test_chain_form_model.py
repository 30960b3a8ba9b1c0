"""The checks of a chain predict the values that the real encoder sends."""

from __future__ import annotations

from contextlib import suppress
from itertools import product

import pytest

from crowd.delivery.formats.conversion import convert_body
from crowd.delivery.formats.encoder import RequestEncoder
from crowd.http.client.request import DeliveryMetadata, parse_destination
from crowd.model.errors import ConfigurationError
from crowd.model.message import PRODUCER_HEADER, Message
from crowd.model.message_view import MessageView
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError
from crowd.node.chain_forms import Change, Reads, dropped_value, overwritten_value, source_through
from tests.unit.node.configured_cluster import parse

HEADERS = (
    (b"Host", b"site"),
    (b"Content-Type", b"application/json"),
    (b"X-Tier", b"h"),
    (PRODUCER_HEADER, b"shop"),
)
ORIGINAL = Message(
    b"POST", b"/in?tier=q", HEADERS, b'{"tier":"t","user":{"id":"u"}}', 1, b"192.0.2.1", b"http"
)
SELECTORS = [
    *("header:x-tier", "header:host", "header:ce-type", "header:x-env", "query:tier", "query:src"),
    *(
        f"json:{prefix}/{each}"
        for prefix in ("", "/data")
        for each in ("tier", "user/id", "a", "b/id", "who", "n/h")
    ),
    "json:/crowdproducer",
]
OPTIONS = [
    ["", 'format = "cloudevents-binary"', 'format = "cloudevents-structured"'],
    ["", *(f'batch.format = "{each}"' for each in ("json", "ndjson", "cloudevents"))],
    [
        "",
        'transform = "json"',
        'transform = {a = "json:/tier", b = "json:/user", who = "producer", n.h = "header:X-Tier"}',
    ],
    [
        'path = "/0"',
        'path = "/0?src=a"\nkeep_host = true',
        'path = "/0"\nforward_headers = ["Accept"]\nheaders.X-Env = "e"',
    ],
]


def sender(*options):
    text = '[[route]]\npath = "/in"\n[[consumer]]\nname = "s"\nurl = "http://next"\n'
    return parse(text + "\n".join(options) + "\n").consumer_settings[0]


def stored_copy(table):
    """Return the message that the next route stores, with ``bulk = true``."""
    address = parse_destination(table.url, table.path, preserves_host_header=table.keep_host)
    encoder, metadata = RequestEncoder(table, address), DeliveryMetadata("id", 1, 1)
    constants = tuple((name.encode(), value.encode()) for name, value in table.headers)
    message = ORIGINAL if table.transform == "original" else convert_body(ORIGINAL, table.transform)
    if table.batch:
        request = encoder.encode_batch([(message, metadata)], credential_headers=constants)
    else:
        request = encoder.encode_message(message, metadata, credential_headers=constants)
    first, *lines = request.head.rstrip().split(b"\r\n")
    headers = [tuple(each.split(b": ", 1)) for each in lines if each != b"Host: next"]
    return MessageView(first.split()[1], headers, request.body.strip(b"[]\n"))


def value(view, selector):
    view.cache.start_evaluation()
    with suppress(UnreadableBodyError):
        return view.select_text(selector)


def valid_senders():
    found = []
    for options in product(*OPTIONS):
        with suppress(ConfigurationError):
            table = sender(*options)
            found.append((options, table, stored_copy(table)))
    assert len(found) > 40
    return found


@pytest.mark.parametrize("selector", [*map(MessageFieldSelector.parse, SELECTORS)], ids=str)
def test_every_lost_value_is_predicted_and_no_kept_one(selector):
    senders, reads = valid_senders(), Reads(frozenset({selector}), frozenset({selector}))
    sending = [each for each in senders if value(each[2], selector)]
    assert sending
    for (before, old, _), (after, new, copy) in product(sending, senders):
        is_lost = any(find(Change(old, new), reads) for find in (dropped_value, overwritten_value))
        assert is_lost == (value(copy, selector) is None), (before, after)


@pytest.mark.parametrize("selector", [*map(MessageFieldSelector.parse, SELECTORS)], ids=str)
def test_traced_value_is_the_one_in_the_copy(selector):
    original = MessageView.from_message(ORIGINAL)
    for options, table, copy in valid_senders():
        if (source := source_through([table], selector)) and (found := value(copy, selector)):
            assert value(original, source) == found, options

"""Measure selectors and filters on a 300-byte body, in microseconds per message.

    .venv/bin/python -m tests.bench.filters

Each figure is the median of 15 rounds of thread CPU time, and includes creating the view and decoding
the body. The baseline is `json.loads` and one lookup. The target is 10 µs.
"""

from __future__ import annotations

import json
import time
from statistics import median
from timeit import repeat
from urllib.parse import urlencode

from crowd.model.message_filter import MessageFilter, parse_filter_conditions
from crowd.model.selector import MessageFieldSelector, MessageView

FIELDS = {
    "id": "evt_1NG8Du2eZvKYlo2C", "created": 1686089970, "livemode": False, "name": "Anna Schmidt",
    "email": "anna@example.com", "city": "Köln", "type": "invoice.paid",
}  # fmt: skip
DATA = {"object": {"id": "in_1MtHbELkdIwHu7ix", "customer": "cus_NeZwdNtLEOXuvB", "total": 1999}}
JSON = json.dumps(FIELDS | {"data": DATA}).encode().ljust(300)
FORM = urlencode(FIELDS | {"note": ""}).encode().ljust(300, b"x")
CALLS = 1_000


def view_of(body=JSON):
    media = b"application/json" if body is JSON else b"application/x-www-form-urlencoded"
    headers = (
        (b"Host", b"crowd.example"), (b"User-Agent", b"Stripe/1.0"), (b"Accept", b"*/*"),
        (b"Content-Type", media), (b"X-Topic", b"orders/paid"),
    )  # fmt: skip
    return MessageView(b"/shops/eu-1?source=ads&v=2", headers, body, "/shops/<shop>", "stripe")


def cases():
    yield "baseline: json.loads", lambda: json.loads(JSON)["type"]
    for text in (
        "json:/type", "json:/data/object/customer", "form:email", "header:X-Topic", "query:source",
        "path:shop", "producer",
    ):  # fmt: skip
        selector, body = MessageFieldSelector.parse(text), FORM if text.startswith("form") else JSON
        assert view_of(body).select_text(selector)
        yield text, lambda selector=selector, body=body: view_of(body).select_text(selector)
    only = MessageFilter(parse_filter_conditions({"json:/type": ["order.*", "invoice.*"]}))
    shared = view_of()
    yield "filter on json:/type", lambda: only.excluding_conditions(view_of())
    yield "the same, second consumer", lambda: only.excluding_conditions(shared)


def main():
    baseline_us = None
    for name, work in cases():
        cost_us = (
            median(repeat(work, timer=time.thread_time, repeat=15, number=CALLS)) / CALLS * 1e6
        )
        baseline_us = baseline_us or cost_us
        print(f"{name:<28}{cost_us:6.2f} µs{cost_us / baseline_us:6.1f} x")


if __name__ == "__main__":
    main()

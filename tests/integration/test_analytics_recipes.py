"""Runs each recipe of docs/receive/analytics-and-logs.md on a real node, with its largest batch."""

from __future__ import annotations

import gzip
import json
from base64 import b64encode
from contextlib import closing
from pathlib import Path
from typing import NamedTuple
from uuid import NAMESPACE_URL, uuid5

import pytest

from crowd.cli import main
from crowd.model.message import parse_message_id
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.sdks import recipes
from tests.integration.sdks.recipes import KEY

pytestmark = pytest.mark.alone

MIB = 1 << 20
BASIC = {"Authorization": "Basic " + b64encode(f"{KEY}:".encode()).decode()}
BEARER = {"Authorization": f"Bearer {KEY}"}
GZIP = {"Content-Encoding": "gzip"}
NDJSON = {"Content-Type": "application/x-ndjson"}


class Batch(NamedTuple):
    """A sender's request, with `count` events in `size` bytes. ``%s`` in `envelope` is the events."""

    target: str
    headers: dict[str, str]
    envelope: str
    id_name: str
    count: int
    size: int
    response: tuple[int, bytes]

    def body(self, name):
        """Only the first and the last event are purchases."""
        separator = ", " if "[" in self.envelope else "\n"
        events = [
            {
                self.id_name or "Trace": str(uuid5(NAMESPACE_URL, f"{name}/{number}")),
                "event": "view" if 0 < number < self.count - 1 else "purchase",
                "properties": {"url": "https://shop.example/", "price": 7, "text": ""},
            }
            for number in range(self.count)
        ]

        def encode():
            return (self.envelope % separator.join(map(json.dumps, events))).encode()

        each, rest = divmod(self.size - len(encode()), self.count)
        for number, event in enumerate(events):
            event["properties"]["text"] = "x" * (each + (number < rest))
        body = encode()
        assert len(body) == self.size
        return gzip.compress(body) if "Content-Encoding" in self.headers else body


WRAPPED = '{"batch": [%s], "sentAt": "2026-01-05T10:00:00Z"}'
WITH_KEY = '{"batch": [%%s], "%s": "%s"}'
SEGMENT = Batch(
    "/v1/batch", BASIC, WRAPPED, "messageId", 2_500, 500 << 10, (200, b'{"success": true}')
)
POSTHOG_7 = Batch(
    "/posthog/batch/", {}, WITH_KEY % ("api_key", KEY), "uuid", 10_000, 16 * MIB, (200, b'{"status": 1}')
)  # fmt: skip
SNOWPLOW = '{"schema": "iglu:com.snowplowanalytics.snowplow/payload_data/jsonschema/1-0-4", "data": [%s]}'  # fmt: skip
SERILOG = Batch(f"/serilog?key={KEY}", {}, "[%s]", "", 1_000, 16 * MIB, (200, b""))
BATCHES = {
    "segment": SEGMENT,
    "segment, key in body": SEGMENT._replace(headers=GZIP, envelope=WITH_KEY % ("writeKey", KEY)),
    "rudderstack": Batch("/rudderstack/v1/batch", BASIC | GZIP, WRAPPED, "messageId", 4_000, 8 * MIB, (200, b"OK")),
    "posthog": Batch("/posthog/i/v1/analytics/events", BEARER, WRAPPED, "uuid", 10_000, 10 * MIB, (200, b'{"results": {}}')),
    "posthog 7": POSTHOG_7,
    "posthog 7, gzip": POSTHOG_7._replace(headers=GZIP),
    "snowplow": Batch("/com.snowplowanalytics.snowplow/tp2", {}, SNOWPLOW, "eid", 10_000, 5 * MIB, (200, b"ok")),
    "serilog": SERILOG,
    "serilog 7": SERILOG._replace(target=f"/serilog-7?key={KEY}", envelope='{"events":[%s]}'),
    "syslog-ng": Batch("/syslog", BEARER | NDJSON, "%s", "id", 5_000, 4 * MIB + 65_536, (204, b"")),
}  # fmt: skip


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    port, extra = free_ports(1) + 5, recipes.configuration()
    (serilog,) = (route for route in extra["route"] if route["path"] == "/serilog")
    extra["route"].append(serilog | {"path": "/serilog-7", "bulk": "json:/events"})
    only_purchases = extra["consumer"][0]["filter"]
    extra["consumer"] = [
        {"name": "purchases", "url": f"http://127.0.0.1:{port}", "filter": only_purchases},
        {"name": "all", "url": "void:"},  # the ID of an event that nobody receives is free again
    ]
    with closing(Nodes(tmp_path_factory.mktemp("recipes"), size=1, extra=extra)) as started:
        started.sink(port)
        yield started


def delivered_positions(nodes):
    lines = Path(nodes.sinks[0]).read_text("utf-8").splitlines()
    return {parse_message_id(json.loads(line)["id"])[1] for line in lines}


def store_marker(nodes):
    """Return the position of a new message."""
    _, headers, _ = nodes.post("a", b'{"event": "marker"}', SERILOG.target)
    return parse_message_id(headers["Crowd-Message-Id"])[1]


def test_page_passes_check_without_warnings(tmp_path):
    (tmp_path / "node.toml").write_text(recipes.configuration_text())
    assert main(["check", "--strict", str(tmp_path / "node.toml")]) == 0


@pytest.mark.parametrize("name", BATCHES)
def test_largest_batch_is_stored_as_single_events(nodes, name):
    batch = BATCHES[name]
    request = batch.body(name), batch.target, {"Content-Type": "application/json"} | batch.headers
    before = store_marker(nodes)
    for _ in range(2 if batch.id_name else 1):  # a retry stores nothing
        status, _, body = nodes.post("a", *request)
        assert (status, body if batch.id_name else b"") == batch.response, body
    last = before + batch.count
    assert store_marker(nodes) == last + 1
    eventually("the purchases", lambda: delivered_positions(nodes) >= {before + 1, last})
    assert {each for each in delivered_positions(nodes) if each > before} == {before + 1, last}


@pytest.mark.parametrize(("headers", "refusal"), [({}, 413), (GZIP, 401)])
def test_posthogs_documented_maximum_is_refused_as_a_whole(nodes, headers, refusal):
    """The key is in the body, so a body that expands beyond the limit cannot authenticate."""
    batch = POSTHOG_7._replace(
        size=20_000_000, headers={"Content-Type": "application/json"} | headers
    )
    before = store_marker(nodes)
    status, _, body = nodes.post("a", batch.body("too large"), batch.target, batch.headers)
    assert (status, b"16,777,216" in body) == (refusal, True)
    assert store_marker(nodes) == before + 1


@pytest.mark.parametrize("name", sorted(BATCHES.keys() - {"snowplow"}))
def test_wrong_key_is_rejected(nodes, name):
    batch = BATCHES[name]
    headers = {"Content-Type": "application/json"} | batch.headers
    if "Authorization" in headers:
        headers["Authorization"] = headers["Authorization"].split()[0] + " d3Jvbmc6"
    body = batch._replace(envelope=batch.envelope.replace(KEY, "wrong"), count=2, size=999).body("")
    assert nodes.post("a", body, batch.target.replace(KEY, "wrong"), headers)[0] == 401

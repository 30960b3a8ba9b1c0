"""Runs every row of docs/reference/webhook-providers.md against a real node.

The providers' SDKs take over 80 MB, so they are not test dependencies. To compare the imitated
requests with them too, install stripe, twilio, hubspot-api-client, paddle-python-sdk and squareup.
"""

from __future__ import annotations

import json
import re
import time
import tomllib
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from urllib.parse import parse_qsl
from xml.etree import ElementTree as ET

import pytest
import requests

from crowd.config.loader import load_with_defaults_and_warnings
from tests.integration import webhook_providers as providers
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.webhook_providers import Delivery

PAGE = (Path(__file__).parents[2] / "docs/reference/webhook-providers.md").read_text("utf-8")
SECRET = "crowd_secret"


class Row(NamedTuple):
    name: str
    lines: list[str]
    window: str

    def route(self, directory):
        """Return the row's route as TOML, completed as the page describes."""
        text = "\n".join(["[[route]]", f'path = "/hooks/{self.name}"', *self.lines, ""])
        if "signature." in text:
            text += f'signature.secrets = ["file:/etc/crowd/{self.name}"]\n'
        if "key_from" in text:
            digest = sha256(SECRET.encode()).hexdigest()
            text += f'[[route.key]]\nname = "{self.name}"\nsha256 = ["{digest}"]\n'
        for name in re.findall(r"file:/etc/crowd/([\w-]+)", text):
            (directory / name).write_text(SECRET)
        return text.replace("/etc/crowd", str(directory))


def rows_of(section):
    cells = [line.split("|")[1:-1] for line in section.splitlines() if line.startswith("| ")]
    return [
        Row(name.split()[0].lower(), re.findall(r"`([^`]+)`", lines + ids), window.strip())
        for name, lines, ids, window in cells[1:]
    ]


SIGNED, KEYED, UNVERIFIED = map(rows_of, PAGE.split("\n## ")[1:])
ROWS = [*SIGNED, *KEYED, *UNVERIFIED]
each_row = pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)


def delivery(name, event=1, attempt=0, secret=SECRET):
    return Delivery(name, secret, event, attempt, int(time.time()) + attempt)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    directory, port = tmp_path_factory.mktemp("providers"), free_ports(1) + 5
    extra = tomllib.loads("".join(row.route(directory) for row in ROWS))
    started = Nodes(directory, size=1, upstream=f"http://127.0.0.1:{port}", extra=extra)
    started.sink(port)
    yield started
    started.close()


def send(nodes, attempt):
    webhook = getattr(providers, attempt.name)(attempt)
    headers = {"Content-Type": webhook.content_type, **webhook.headers}
    return nodes.post("a", webhook.body.encode(), f"/hooks/{attempt.name}{webhook.query}", headers)


def delivered(nodes, name):
    lines = map(json.loads, Path(nodes.sinks[0]).read_text("utf-8").split("\n")[:-1])
    return [line for line in lines if line["target"].startswith(f"/hooks/{name}")]


def test_page_counts_its_rows_correctly():
    assert (len(SIGNED), len(KEYED), len(UNVERIFIED)) == (13, 7, 4)
    assert all(any(line.startswith("signature.") for line in row.lines) for row in SIGNED)


@each_row
def test_row_passes_check_without_warnings(row, tmp_path):
    limits = f'[limits]\nidempotency_window = "{row.window}"\n' if row.window else ""
    (tmp_path / "node.toml").write_text(limits + row.route(tmp_path))
    configuration, _, warnings, *_ = load_with_defaults_and_warnings(tmp_path / "node.toml")
    assert not warnings
    assert bool(configuration.policies[0].idempotency_selectors) == bool(row.window)


@each_row
def test_row_stores_each_event_once_and_refuses_forgeries(row, nodes):
    if row.name != "ebay":
        status, _, _ = send(nodes, delivery(row.name, secret="guessed"))
        assert status == (403 if row in SIGNED and row.name != "shopify" else 401)
    first, retry, second = (
        send(nodes, delivery(row.name, *attempt)) for attempt in ((1, 0), (1, 1), (2, 0))
    )
    assert [status for status, _, _ in (first, retry, second)] == [200] * 3
    ids = [headers["Crowd-Message-Id"] for _, headers, _ in (first, retry, second)]
    assert (ids[1] == ids[0]) == bool(row.window)
    assert ids[2] not in ids[:2]
    assert retry[2] == first[2] or row.name == "hubspot"  # a bulk response lists the duplicates
    eventually("delivery", lambda: {line["id"] for line in delivered(nodes, row.name)} == set(ids))
    assert not any(SECRET in line["target"] for line in delivered(nodes, row.name))
    metrics = requests.get(nodes.nodes["a"].admin + "/metrics", timeout=60).text
    assert "\ncrowd_idempotency_missing_total 0.0\n" in metrics
    assert SECRET not in nodes.log("a")
    if row.name in {"twilio", "salesforce"}:
        assert retry[1]["Content-Type"] == "text/xml"
        root = ET.fromstring(retry[2])
        acknowledgement = root.findtext(".//{http://soap.sforce.com/2005/09/outbound}Ack")
        assert root.tag == "Response" if row.name == "twilio" else acknowledgement == "true"


MIB = 1 << 20
LARGEST = {
    "github": (16 * MIB, 1),  # crowd's highest limit; the page says that GitHub's is higher
    "hubspot": (MIB, 100),
    "meta": (3 * MIB, 1_000),
    "salesforce": (MIB, 100),
    "sendgrid": (768 * 1024, 4_500),  # about 175 bytes each, which few real events stay below
    "twilio": (64 * 1024, 1),  # the limit of a signed form; a text has up to 1,600 characters
}
"""Bytes and events of each provider's largest request. Where we know of no documented size, it is
crowd's default limit.
"""
SENDGRID_BULK = re.search(r"add `(bulk = true)` and `(idempotency = [^`]+)`", PAGE).groups()


@pytest.fixture(scope="module")
def large_nodes(tmp_path_factory):
    """Return a node with the highest body limit, and with SendGrid's recipe for single events."""
    directory, port = tmp_path_factory.mktemp("largest"), free_ports(1) + 5
    rows = [
        row._replace(lines=[*row.lines, *SENDGRID_BULK]) if row.name == "sendgrid" else row
        for row in ROWS
    ]
    text = '[limits]\nmax_body_size = "16 MiB"\n' + "".join(row.route(directory) for row in rows)
    started = Nodes(
        directory, size=1, upstream=f"http://127.0.0.1:{port}", extra=tomllib.loads(text)
    )
    started.sink(port)
    yield started
    started.close()


@each_row
def test_row_stores_the_providers_largest_request(row, large_nodes):
    size_bytes, count = LARGEST.get(row.name, (MIB, 1))
    attempt = delivery(row.name)._replace(size_bytes=size_bytes, count=count)
    assert len(getattr(providers, row.name)(attempt).body.encode()) == size_bytes

    def stored_ids():
        status, headers, body = send(large_nodes, attempt)
        assert status == 200, body
        return json.loads(body)["ids"] if is_bulk else [headers["Crowd-Message-Id"]]

    is_bulk = row.name in {"hubspot", "sendgrid"}
    ids = stored_ids()
    assert len(set(ids)) == (count if is_bulk else 1)
    if row.window or is_bulk:
        assert stored_ids() == ids
    eventually(
        "delivery", lambda: {line["id"] for line in delivered(large_nodes, row.name)} == set(ids)
    )


def test_githubs_documented_maximum_is_refused_with_the_limit(large_nodes):
    status, _, body = send(large_nodes, delivery("github")._replace(size_bytes=25_000_000))
    assert status == 413
    assert b"16,777,216" in body


def test_handshakes_are_answered(nodes):
    def get(name, query):
        response = requests.get(f"{nodes.nodes['a'].http}/hooks/{name}?{query}", timeout=60)
        assert response.status_code == 200
        return response

    assert (
        get("meta", f"hub.mode=subscribe&hub.verify_token={SECRET}&hub.challenge=42").text == "42"
    )
    code = "890e4665-4dfe-4ab1-b689-ed553bceeed0"
    expected = {"challengeCode": code, "challengeResponse": delivery("linkedin").hex(code)}
    assert get("linkedin", f"challengeCode={code}").json() == expected
    digest = sha256(f"{code}{SECRET}{delivery('ebay').url}".encode()).hexdigest()
    assert get("ebay", f"challenge_code={code}").json() == {"challengeResponse": digest}
    get("mailchimp", f"key={SECRET}")


def stripe_agrees(sdk, _, webhook):
    return sdk.WebhookSignature.verify_header(
        webhook.body, webhook.headers["Stripe-Signature"], SECRET, 300
    )


def twilio_agrees(sdk, attempt, webhook):
    fields = dict(parse_qsl(webhook.body, keep_blank_values=True))
    signature = sdk.RequestValidator(SECRET).compute_signature(attempt.url + webhook.query, fields)
    return signature == webhook.headers["X-Twilio-Signature"]


def hubspot_agrees(sdk, attempt, webhook):
    signature, timestamp = webhook.headers.values()
    url = attempt.url + webhook.query.replace("%40", "@")  # the SDK leaves this to its caller
    return sdk.Signature.is_valid(signature, SECRET, webhook.body, url, "POST", "v3", timestamp)


def paddle_agrees(sdk, _, webhook):
    request = SimpleNamespace(headers=webhook.headers, body=webhook.body.encode())
    return sdk.Verifier(300).verify(request, sdk.Secret(SECRET))


def square_agrees(sdk, attempt, webhook):
    return sdk.verify_signature(
        request_body=webhook.body, signature_header=webhook.headers["x-square-hmacsha256-signature"],
        signature_key=SECRET, notification_url=attempt.url,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("name", "module", "agrees"),
    [
        ("stripe", "stripe", stripe_agrees),
        ("twilio", "twilio.request_validator", twilio_agrees),
        ("hubspot", "hubspot.utils.signature", hubspot_agrees),
        ("paddle", "paddle_billing.Notifications", paddle_agrees),
        ("square", "square.utils.webhooks_helper", square_agrees),
    ],
)
def test_providers_sdk_agrees_with_the_imitated_signature(name, module, agrees):
    sdk = pytest.importorskip(module, reason=f"the {name} SDK is optional and not installed")
    attempt = delivery(name)
    assert agrees(sdk, attempt, getattr(providers, name)(attempt))

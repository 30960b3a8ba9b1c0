"""`crowd test`: a dry run of a request through a configuration file."""

from __future__ import annotations

import hashlib
import json
import socket
from urllib.parse import urlencode

import pytest

from crowd.cli import main

KEY = "a-producer's/key"
FILE = """
[node]
directory = "data"

[[route]]
path = "/shops/<shop>"
bulk = true
idempotency = "json:/id"

[[route]]
path = "/keyed"
key = [{{ name = "ads", sha256 = ["{digest}"] }}]
key_from = ["bearer", "json:/key", "form:key"]

[[route]]
path = "/api"
store = false
upstream = "http://127.0.0.1:{port}"
upstream_auth = {{ bearer = "file:/missing/token" }}

[[consumer]]
name = "billing"
routes = ["/shops/<shop>"]
url = "http://127.0.0.1:{port}"
filter = {{ "json:/type" = "invoice.*" }}
transform = {{ Shop = "path:shop", Skus = "json:/items/*/sku" }}
order = "json:/customer"

[[consumer]]
name = "queue"
routes = ["/keyed"]
url = "void:"
order = "producer"

[[consumer]]
name = "partner"
routes = ["/keyed"]
url = "http://127.0.0.1:{port}/prefix-token"
path = "/path-token?query-token"
auth = {{ bearer = "file:{secret}" }}
headers = {{ X-Source = "crowd", X-Tenant = "file:{secret}" }}
signing_secrets = ["file:{secret}"]
gzip = true

[[consumer]]
name = "events"
routes = ["/keyed"]
url = "http://127.0.0.1:{port}"
format = "cloudevents-structured"
"""
JSON = ("-H", "Content-Type: application/json")
INVOICE = {"id": 7, "type": "invoice.paid", "customer": "anna", "items": [{"sku": 1}, {"sku": 2}]}


@pytest.fixture
def run(tmp_path, capsys):
    """Return a function that runs the command. Afterwards, nothing may be stored or sent."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        (tmp_path / "secret").write_text("the-secret")
        file = tmp_path / "node.toml"
        digest, port = hashlib.sha256(KEY.encode()).hexdigest(), server.getsockname()[1]
        file.write_text(FILE.format(digest=digest, port=port, secret=tmp_path / "secret"))

        def run(*arguments):
            status = main(["test", str(file), *arguments])
            output = capsys.readouterr().out
            return status, json.loads(output) if "--json" in arguments else output

        yield run
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert sorted(each.name for each in tmp_path.iterdir()) == ["node.toml", "secret"]


def test_report_shows_route_key_and_the_converted_request(run):
    status, text = run("/shops/berlin", *JSON, "-d", json.dumps(INVOICE))
    assert status == 0
    for expected in (
        "route: /shops/<shop>", "accepted with 200, as 1 message", "(json:/id is '7')",
        'ordering key: "anna"', "> POST /shops/berlin HTTP/1.1", '> {"Shop":"berlin","Skus":[1,2]}',
    ):  # fmt: skip
        assert expected in text
    assert "partner" not in text


def test_each_message_of_a_large_bulk_request_has_its_own_result(run):
    events = [INVOICE, {"id": 7, "padding": "x" * 100_000}, {"type": "invoice.void", "items": "x"}]
    status, report = run("/shops/a", *JSON, "-d", json.dumps(events), "--json")
    first, second, third = (each["deduplication_key"] for each in report["messages"])
    assert (status, first == second, bool(first), third) == (1, True, True, None)
    delivered, filtered, dead = (each["consumers"][0] for each in report["messages"])
    assert (delivered["result"], filtered["result"]) == ("delivered", "filtered")
    assert filtered["reason"].endswith("(the value is absent)")
    assert (dead["result"], "/items is not an array" in dead["reason"]) == ("dead", True)


@pytest.mark.parametrize(
    ("arguments", "route", "admission", "http_status"),
    [
        (("/nowhere", "-d", "a=1"), None, "rejected", 404),
        (("/keyed", "-d", "a=1"), "/keyed", "rejected", 401),
        (("/keyed", "-d", "a=1", "-H", "bad name: 1"), "/keyed", "rejected", 400),
        (("https://crowd.example/keyed?a", "-d", "a=1", "--producer", "ads"), "/keyed", "stored", 200),
        (("/api",), "/api", "proxied", None),
        (("/api", "-d", "x" * 500_000), "/api", "proxied", None),
    ],
)  # fmt: skip
def test_admission_result_is_that_of_a_node(run, arguments, route, admission, http_status):
    status, report = run(*arguments, "--json")
    assert (report["route"], report["admission"], report["status"]) == (
        route,
        admission,
        http_status,
    )
    assert status == bool(report["reason"]) == (admission == "rejected")


@pytest.mark.parametrize("output", [(), ("--json",)])
def test_output_has_no_credentials(run, output):
    body = json.dumps({"key": KEY, "text": "compressible " * 200})
    status, shown = run("/keyed", *JSON, "-H", "Cookie: s=1", "-d", body, *output)
    assert status == 0
    for secret in (KEY, "the-secret", "s=1", "-token"):
        assert secret not in str(shown)
    for expected in ("Authorization", "X-Tenant", "Webhook-Signature", "compressible", "ads"):
        assert expected in str(shown)


def test_key_is_redacted_inside_a_cloudevent(run):
    status, text = run("/keyed", "-d", urlencode({"key": KEY, "a": 1}))
    assert (status, "> key=[redacted]&a=1" in text) == (0, True)
    assert '"data_base64":"[redacted]"' in text


def test_text_output_escapes_control_characters(run):
    _, text = run("/keyed", "--producer", "ads", "-d", "a\x1b[2J")
    assert "> a\\x1b[2J" in text


@pytest.mark.parametrize(
    "arguments", [(), ("leads",), ("/a", "--id", "x"), ("--id", "x", "-d", "1"), ("/a", "-H", "x")]
)
def test_invalid_arguments_are_a_usage_error(run, arguments):
    assert run(*arguments) == (2, "")


def test_subject_and_client_stand_in_for_a_token_and_an_address(tmp_path, capsys):
    file = tmp_path / "access.toml"
    file.write_text(
        '[[route]]\npath = "/orders"\nallow_from = "10.0.0.0/8"\n'
        'jwt = { issuer = "https://login.example", audience = "orders" }\n'
        '[[consumer]]\nname = "api"\nurl = "http://api.test"\n'
    )
    command = ["test", str(file), "/orders", "-d", "a=1"]
    assert main([*command, "--subject", "alice"]) == 1
    assert "allow_from" in capsys.readouterr().out
    assert main([*command, "--client", "10.0.0.1"]) == 1
    assert "The token is missing" in capsys.readouterr().out
    assert main([*command, "--client", "10.0.0.1", "--subject", "alice"]) == 0
    assert "Crowd-Subject: alice" in capsys.readouterr().out


RECORD_FILE = """
[node]
directory = "data"

[[route]]
path = "/leads"

[[consumer]]
name = "records"
order = "json:/shop"
"""
KAFKA = "url = 'kafka://127.0.0.1:1'\nkafka.topic = 'leads'\nformat = 'cloudevents-binary'"


def preview_record(tmp_path, capsys, destination, body):
    file = tmp_path / "node.toml"
    file.write_text(RECORD_FILE + destination)
    assert main(["test", str(file), "/leads", *JSON, "-d", body]) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize(
    ("destination", "lines"),
    [
        (KAFKA, ["topic: leads", "> ce_id: ", "> crowd-message-id: ", "> crowd-position: 1",
                 "> content-type: application/json"]),
        ("url = 'amqp://127.0.0.1:1'\namqp.queue = 'leads'\nformat = 'cloudevents-binary'\nauth = { user = 'a', password = 'env:P' }",
         ["queue: leads", "message_id: ", "content_type: application/json", "> cloudEvents_id: ",
          "> crowd-key: berlin"]),
        ("url = 'sqs://eu-central-1/123456789012/leads.fifo'",
         ["queue: leads.fifo", "MessageGroupId: berlin", "> crowd-message-id: "]),
        ("url = 'postgresql://127.0.0.1:1/db'\npostgresql.table = 'leads'\nauth = { user = 'a', password = 'env:P' }",
         ["table: leads", "position: 1", "> content-type: application/json"]),
    ],
)  # fmt: skip
def test_record_is_shown_as_its_destination_receives_it(tmp_path, capsys, destination, lines):
    output = preview_record(tmp_path, capsys, destination, '{"shop": "berlin"}')
    assert [line for line in lines if f"\n  {line}" not in output] == []


def test_null_is_reported_as_no_key(tmp_path, capsys):
    output = preview_record(tmp_path, capsys, KAFKA, '{"shop": null}')
    assert "  no ordering key: json:/shop is null\n" in output


@pytest.mark.parametrize(
    "target", ["/leads", "/Leads", "/leads/", "/leads.json", "/x/../leads", "/other"]
)
def test_assumed_producer_gets_the_result_of_its_key(tmp_path, capsys, target):
    def result(*arguments):
        main(["test", str(path), target, "-d", "a=1", "--json", *arguments])
        report = json.loads(capsys.readouterr().out)
        return report["route"], report["status"]

    path, digest = tmp_path / "node.toml", hashlib.sha256(KEY.encode()).hexdigest()
    path.write_text(
        f'[[route]]\npath = "/leads"\nkey = [{{ name = "ads", sha256 = ["{digest}"] }}]\n'
        '[[route]]\npath = "/leads/<path:rest>"\n[[route]]\npath = "/<path:rest>"\n'
        '[[consumer]]\nname = "crm"\nurl = "void:"\n'
    )
    assert result("--producer", "ads") == result("-H", f"Authorization: Bearer {KEY}")

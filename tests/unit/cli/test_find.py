"""`crowd find`: parsing of times and formatting of results."""

from __future__ import annotations

import json
import threading
import time
from argparse import ArgumentTypeError
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from crowd.cli import admin_client, cluster_status, main
from crowd.cli.arguments import normalize_time_to_rfc3339
from tests.unit.cli import fake_admin

NOW = datetime(2026, 12, 23, 12, 30, tzinfo=UTC)
FOUND = {
    "id": "0123abcd-0000000000000007", "accepted_us": 1_798_000_000_000_000, "method": "POST", "target": "/l",
    "consumers": [{"name": "one", "state": "dead", "letter": 3}], "excerpt": "a\x1b[2J\x9b2J",
}  # fmt: skip
SUMMARY = {
    "log_from_us": 1_797_000_000_000_000, "through_us": 1_798_000_000_000_000, "share": 0.43, "after": FOUND["id"],
    "unread": 0, "end": "all", "problem": None,
}  # fmt: skip


@pytest.fixture
def local_time_zone(monkeypatch):
    """Set the local time zone to UTC+1."""
    monkeypatch.setenv("TZ", "CET-1")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("10:03", "2026-12-23T09:03:00Z"),
        ("10:03:07", "2026-12-23T09:03:07Z"),
        ("10:03Z", "2026-12-23T10:03:00Z"),
        ("10:03-05:00", "2026-12-23T15:03:00Z"),
        ("2026-12-01", "2026-11-30T23:00:00Z"),
        ("2026-12-01 10:03", "2026-12-01T09:03:00Z"),
        ("2026-12-01T10:03:00Z", "2026-12-01T10:03:00Z"),
        ("2h", "2026-12-23T10:30:00Z"),
        ("2h ago", "2026-12-23T10:30:00Z"),
        ("9999999 d", "1970-01-01T00:00:00Z"),
        ("90 s", "2026-12-23T12:28:30Z"),
    ],
)
def test_relative_and_local_times_are_parsed(local_time_zone, typed, expected):
    assert normalize_time_to_rfc3339(typed, NOW) == expected


@pytest.mark.parametrize("typed", ["", "10", "noon", "25:00", "1969-01-01"])
def test_invalid_time_is_rejected(local_time_zone, typed):
    with pytest.raises(ArgumentTypeError, match="expected a time such as"):
        normalize_time_to_rfc3339(typed, NOW)


@pytest.fixture
def port():
    """Yield a fake admin port that responds with the status and lines set by the test."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            is_status = self.path == "/api/status"
            self.send_response(200 if is_status else server.status)
            self.end_headers()
            lines = [fake_admin.status()] if is_status else server.lines
            self.wfile.write(b"".join(json.dumps(line).encode() + b"\n" for line in lines))

        def log_message(self, *_):
            pass

    server = HTTPServer(("127.0.0.1", 0), Handler)
    server.status, server.lines = 200, []
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture
def find(port, tmp_path, capsys):
    token = tmp_path / "token"
    token.write_text("5e" * 32)
    token.chmod(0o600)

    def run(*arguments):
        where = ["--admin", f"http://127.0.0.1:{port.server_port}", "--token-file", str(token)]
        return main(["find", *arguments, *where]), *capsys.readouterr()

    return run


def test_matches_go_to_stdout_and_the_summary_to_stderr(find, port):
    port.lines = [FOUND, {"looked": SUMMARY}]
    status, out, err = find("x")
    assert status == 0
    assert out.splitlines() == [
        "2026-12-23T04:26:40Z  0123abcd-0000000000000007  POST /l  one: dead (dead letter 3)",
        r"    a\x1b[2J\x9b2J",
    ]
    assert err == "1 message found; the log goes back to 2026-12-11T14:40:00Z\n"
    status, out, _ = find("x", "--json")
    assert json.loads(out) == FOUND
    assert out.strip().isprintable()


def test_incomplete_search_is_reported(find, port):
    port.lines = [{"looked": SUMMARY | {"end": "time", "unread": 2}}]
    status, _, err = find("x")
    assert status == 1
    assert "searched 43%, up to 2026-12-23T04:26:40Z; 2 log entries or dead letters" in err
    assert err.endswith("more: --after 0123abcd-0000000000000007\n")
    port.lines = [FOUND]
    assert "the response was cut off" in find("x")[2]


@pytest.mark.parametrize(
    "last", [{"end": "time"}, {"end": "broken"}, {"end": "limit"}, {"unread": 1}, {"end": None}]
)
def test_the_last_json_line_of_a_partial_result_is_marked(find, port, last):
    port.lines = [FOUND, FOUND, {"looked": SUMMARY | last}]
    status, out, _ = find("x", "--json")
    assert status == 1
    assert [json.loads(line) for line in out.splitlines()] == [FOUND, FOUND | {"incomplete": True}]


def test_node_without_the_find_endpoint_is_reported_as_older(find, port):
    port.status, port.lines = 404, [{"type": "/problems/unknown-route", "title": "No route"}]
    assert "runs an older version" in find("x")[2]


def test_older_leader_is_chosen_only_if_no_upgrade_is_required(monkeypatch):
    nodes = [
        {"admin": "a", "name": "a", "applied_index": 9},
        {"admin": "b", "name": "b", "applied_index": 8, "version": "0.2.0"},
    ]
    monkeypatch.setattr(
        cluster_status, "fetch_statuses", lambda _: {"leader": "a", "nodes": [*nodes]}
    )
    ports = [admin_client.AdminEndpoint(admin, None) for admin in "ab"]
    assert cluster_status.select_leader_or_freshest_node(ports).admin == "b"
    assert (
        cluster_status.select_leader_or_freshest_node(ports, avoid_release_0_1=False).admin == "a"
    )


def test_id_cannot_be_combined_with_search_text(find):
    assert find("x", "--id", FOUND["id"])[0] == 2


def test_bodies_that_cannot_be_decoded_are_reported(find, port):
    port.lines = [{"looked": SUMMARY | {"unread": 2, "undecodable": 2}}]
    status, _, err = find("x")
    assert (status, "log entries" in err) == (1, False)
    assert "2 messages may contain the text, but cannot be decoded" in err

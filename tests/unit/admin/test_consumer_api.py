"""`/api/consumers`: listing and changing consumers through an in-memory admin port."""

from __future__ import annotations

import json
import tomllib

import pytest

from crowd.admin.api.consumers import ConsumerApi
from crowd.config.definition_json import definition_to_json
from crowd.config.loader import read_consumer
from crowd.model.errors import (
    BacklogNotEmptyError,
    ChangeRefusedError,
    ConfigurationError,
    UnknownConsumerError,
)
from tests.unit.admin.port import AUTH, BEARER, JSON, admin_site, http_client, no_refresh, problem


class Consumers:
    """Fake that records requests. Its only consumer, `audit`, has a backlog of 12 messages."""

    def __init__(self):
        self.calls = []

    last_position = 12

    def describe_consumers(self):
        return [{"name": "audit", "backlog": 12}]

    def describe_removals(self):
        return []

    def describe_dependents(self, _name):
        return []

    def describe_definition(self, name):
        self.known(name)
        table = {"name": name, "url": "http://h/token", "retry": {"most": "10 min"}}
        return {"definition": definition_to_json(read_consumer(table, "t", None))}

    def propose_definition(self, table):
        if "url" not in table:
            raise ConfigurationError(("the body: url: found nothing", "the body: name: no"))
        self.calls.append(("apply", table))
        return {"name": table["name"], "left_behind": 12}

    def last_request(self):
        return "7"

    def pause_or_resume(self, name, action):
        self.known(name)
        self.calls.append((action, name))

    def skip_messages(self, name, through):
        self.known(name)
        if through == 99:
            raise ChangeRefusedError("found position 99; expected 20 at most")
        self.calls.append(("skip", name, through))
        return through or 20

    def remove(self, name, *, drop):
        self.known(name)
        if not drop:
            raise BacklogNotEmptyError("found 12 messages", backlog=12)
        self.calls.append(("remove", name))

    def remove_if_safe_to_drop(self, name):
        self.calls.append(("remove if safe", name))

    def known(self, name):
        if name != "audit":
            raise UnknownConsumerError(f"found no consumer {name!r}; expected one of audit")


@pytest.fixture
def consumers():
    return Consumers()


@pytest.fixture
def send(consumers):
    return http_client(admin_site(ConsumerApi(consumers, AUTH, no_refresh)))


def post(send, path, body=b"", headers=(BEARER, JSON)):
    return send(path, "POST", headers=headers, body=body)


def test_consumers_are_listed_without_a_token(send):
    status, headers, body = send("/api/consumers")
    assert (status, json.loads(body)) == (
        200,
        {"consumers": [{"name": "audit", "backlog": 12}], "removals": [], "last_position": 12},
    )
    assert headers[b"cache-control"] == b"no-store"
    assert send("/api/consumers", "HEAD")[::2] == (200, b"")


def test_url_paths_users_and_header_values_are_redacted_without_a_token(send, consumers):
    """URLs may contain secrets. This endpoint needs no token, so a wrong one counts as absent."""
    full = {
        "name": "hook",
        "url": "https://hooks.example:8443/T0/hush",
        "urls": ["https://hooks.example:8443/T0/hush", "http://unix:/run/a.sock:/T0/hush"],
        "definition": {
            "url": "https://hooks.example:8443/T0/hush",
            "path": "/in?hush",
            "options": {
                "auth.user": "hush",
                "auth.password": "env:P",
                "headers": {"X-Team": "hush", "X-Key": "env:K"},
            },
        },
    }
    consumers.describe_consumers = lambda: [full]
    for headers in ((), ("Authorization: Bearer 00",), ("Authorization: Basic 00",)):
        (seen,) = json.loads(send("/api/consumers", headers=headers)[2])["consumers"]
        assert "hush" not in json.dumps(seen)
        assert seen["url"] == seen["definition"]["url"] == "https://hooks.example:8443"
        assert seen["definition"]["options"]["auth.password"] == "env:P"
        headers_seen = seen["definition"]["options"]["headers"]
        assert headers_seen == {"X-Team": "… (requires the admin token)", "X-Key": "env:K"}
    assert json.loads(send("/api/consumers", headers=(BEARER,))[2]) == {
        "consumers": [full],
        "removals": [],
        "last_position": 12,
    }


def test_consumer_definition_is_applied(send, consumers):
    status, _, body = post(send, "/api/consumers", b'{"name": "audit", "url": "http://h"}')
    assert (status, json.loads(body)) == (
        202, {"asked": "apply", "name": "audit", "left_behind": 12, "request": "7"},
    )  # fmt: skip
    assert consumers.calls == [("apply", {"name": "audit", "url": "http://h"})]


@pytest.mark.parametrize(
    ("query", "status", "expected"),
    [
        ("", 202, [False]),
        ("?force=true", 202, [True]),
        ("?force=1", 400, []),
        ("?forc=true", 400, []),
    ],
)
def test_tables_are_forced_only_on_request(send, consumers, query, status, expected):
    forced = []
    consumers.propose_definitions = lambda tables, force: forced.append(force) or tables
    assert post(send, f"/api/apply/consumers{query}", b'[{"name": "b"}]')[0] == status
    assert forced == expected


def test_check_needs_the_token_and_applies_nothing(send, consumers):
    checked = []
    consumers.check_definition = checked.append
    assert post(send, "/api/check/consumer", b'{"name": "a"}', [JSON])[0] == 401
    assert post(send, "/api/check/consumer", b'{"name": "b"}')[0] == 200
    assert (checked, consumers.calls) == ([{"name": "b"}], [])


def test_all_problems_of_a_definition_are_reported(send, consumers):
    response = post(send, "/api/consumers", b'{"name": "audit"}')
    assert problem(response) == (
        400, "bad-change", "the body: url: found nothing; the body: name: no",
    )  # fmt: skip
    assert consumers.calls == []


@pytest.mark.parametrize(
    ("change", "body", "call", "expected"),
    [
        ("pause", b"", ("pause", "audit"), {}),
        ("resume", b"{}", ("resume", "audit"), {}),
        ("skip", b"", ("skip", "audit", None), {"through": 20}),
        ("skip", b'{"through": 7}', ("skip", "audit", 7), {"through": 7}),
        ("remove", b'{"backlog": "drop"}', ("remove", "audit"), {"backlog": "drop"}),
    ],
)
def test_pause_resume_skip_and_remove_return_202(send, consumers, change, body, call, expected):
    status, _, answer = post(send, f"/api/consumers/audit/{change}", body)
    assert (status, json.loads(answer)) == (202, {"asked": change, "name": "audit", **expected})
    assert consumers.calls == [call]


def test_removal_without_backlog_drop_returns_409_with_backlog_size(send, consumers):
    response = post(send, "/api/consumers/audit/remove")
    assert problem(response) == (409, "backlog-left", "found 12 messages")
    assert json.loads(response[2])["backlog"] == 12
    assert consumers.calls == []


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        ("/api/consumers", b"", "the body is empty"),
        ("/api/consumers", b"[]", "array"),
        ("/api/consumers", b"[" * 9_000, "object"),
        ("/api/consumers/audit/pause", b'{"now": true}', "now"),
        ("/api/consumers/audit/skip", b'{"through": 0}', "through"),
        ("/api/consumers/audit/skip", b'{"through": "x"}', "through"),
        ("/api/consumers/audit/skip", b'{"through": 9223372036854775808}', "through"),
        ("/api/consumers/audit/skip", b"7", "int"),
        ("/api/consumers/audit/remove", b'{"backlog": "keep"}', "keep"),
        ("/api/consumers/audit/remove", b'{"drop": true}', "drop"),
        ("/api/consumers/audit/remove", b'{"backlog": \xff}', "malformed"),
    ],
)
def test_invalid_body_returns_400_and_changes_nothing(send, consumers, path, body, text):
    status, kind, detail = problem(post(send, path, body))
    assert (status, kind) == (400, "bad-change")
    assert text in detail
    assert consumers.calls == []


def test_invalid_changes_return_404_409_or_415(send, consumers):
    assert problem(post(send, "/api/consumers/nobody/pause"))[:2] == (404, "unknown-consumer")
    assert problem(post(send, "/api/consumers/audit/stop"))[:2] == (404, "unknown-route")
    response = post(send, "/api/consumers/audit/skip", b'{"through": 99}')
    assert problem(response)[:2] == (409, "change-refused")
    response = post(send, "/api/consumers/audit/skip", b'{"through": 7}', headers=(BEARER,))
    assert problem(response)[:2] == (415, "not-json")
    assert consumers.calls == []


@pytest.mark.parametrize("change", ["pause", "resume", "skip", "remove"])
def test_without_the_token_nothing_is_changed(send, consumers, change):
    body = b'{"backlog": "drop"}' if change == "remove" else b"{}"
    path = f"/api/consumers/audit/{change}"
    assert problem(post(send, path, body, (JSON,)))[:2] == (401, "no-token")
    assert problem(post(send, "/api/consumers", b"{}", (JSON,)))[:2] == (401, "no-token")
    foreign = (BEARER, JSON, "Origin: http://evil.example")
    assert problem(post(send, path, body, foreign))[:2] == (403, "foreign-origin")
    assert send(path, headers=(BEARER,))[0] == 405
    assert consumers.calls == []


def test_table_has_the_manuals_names_and_secrets_only_with_the_token(send):
    def table(**options):
        found = json.loads(send("/api/consumers/audit", **options)[2])
        return tomllib.loads(found["toml"])["consumer"], found["redacted"]

    public = {"name": "audit", "url": "http://h", "retry": {"max_interval": "10 min"}}
    assert table() == ([public], True)
    assert table(headers=[BEARER]) == ([public | {"url": "http://h/token"}], False)
    assert send("/api/consumers/other")[0] == 404


def test_drop_if_safe_is_no_unconditional_drop(send, consumers):
    body = b'{"backlog": "drop_if_safe"}'
    status, _, _ = post(send, "/api/consumers/audit/remove", body)
    assert (status, consumers.calls) == (202, [("remove if safe", "audit")])

"""Real nodes lose no message of a chain whose two ends one edit changes."""

from __future__ import annotations

import json
import re
import tomllib
from contextlib import closing, contextmanager
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from flask import Flask, request

from crowd.cli import main
from crowd.cli.toml_text import format_toml
from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually

JSON = {"Content-Type": "application/json"}
RETRY = {"retry": {"max_interval": "1 s"}, "breaker": {"max_interval": "1 s"}}


@pytest.fixture
def api():
    """Yield a URL, and the path and body of each request that it has received."""
    received, application = [], Flask(__name__)
    application.post("/<path:path>")(lambda path: received.append((path, request.json)) or "")
    with serving(application) as url:
        yield url, received


def chain(directory, url, first, last, *routes, size=1, workers=0, **stage):
    tables = [
        {"name": "first", "url": "http://next", "routes": ["/in"], "path": "/stage"}
        | RETRY
        | first,
        {"name": "last", "url": url, "routes": ["/stage"], "path": "/last"} | last,
    ]
    paths = [{"path": "/in"}, {"path": "/stage", **stage}, *routes]
    extra = {"route": paths, "consumer": tables, "node": {"workers": workers}}
    nodes = Nodes(directory, size=size, extra=extra)
    for name in nodes.nodes:
        edit(nodes, name, "http://next", [*nodes.nodes.values()][-1].http)
    return closing(nodes)


def edit(nodes, name, old, new):
    file = nodes.directory / "nodes" / f"{name}.toml"
    file.write_text(file.read_text().replace(old, new))
    assert main(["reload", str(nodes.nodes[name].pid)]) == 0


def command(nodes, *words):
    assert main([*words, "--directory", str(nodes.directory / "nodes")]) == 0


def backlog(nodes):
    return sum(each["backlog"] for each in nodes.status()["nodes"][0]["consumers"])


def ids(received):
    return {body["id"] for path, body in received if path == "last"}


@pytest.mark.parametrize("workers", [0, 1])
def test_catch_all_of_an_outdated_member_gets_no_delivery(tmp_path, api, workers):
    url, received = api
    catch_all = {"path": "/<path:rest>", "store": False, "upstream": url}
    with chain(tmp_path, url, {}, {}, catch_all, size=3, workers=workers) as nodes:
        edit(nodes, "a", "/stage", "/renamed")
        for number in range(10):
            assert nodes.post("a", json.dumps({"id": number}).encode(), "/in", JSON)[0] == 200
        eventually("a refusal", lambda: "edit-in-progress" in nodes.log("c") or received)
        for name in "bc":
            edit(nodes, name, "/stage", "/renamed")
        assert {path for path, _ in received} <= {"last"}
        eventually("every message", lambda: len(ids(received)) == 10)


@pytest.mark.parametrize(("workers", "stage"), [(0, {"idempotency": "json:/id"}), (1, {})], ids=str)
def test_field_is_renamed_at_both_ends_while_copies_are_in_flight(tmp_path, api, workers, stage):
    url, received = api
    first = {"transform": {"id": "json:/id", "field0": "json:/kind"}, "concurrency": 64}
    last = {"filter": {"json:/field0": "order"}}
    bulk, count = {"path": "/bulk", "bulk": True}, 2000
    with chain(
        tmp_path, url, first | {"routes": ["/bulk"]}, last, bulk, workers=workers, **stage
    ) as nodes:
        command(nodes, "consumer", "pause", "first")
        for start in range(0, count, 500):
            orders = [{"id": start + each, "kind": "order"} for each in range(500)]
            assert nodes.post("a", json.dumps(orders).encode(), "/bulk", JSON)[0] == 200
        command(nodes, "consumer", "resume", "first")
        for number in range(5):
            edit(nodes, "a", f"field{number}", f"field{number + 1}")

        # Copies that were pending at an edit are dead letters, which a wider filter delivers.
        eventually("an empty backlog", lambda: not backlog(nodes), 90)
        edit(nodes, "a", '"json:/field5"', '"json:/id"')
        edit(nodes, "a", '"order"', '"*"')
        if len(ids(received)) < count:
            command(nodes, "dlq", "replay", "--consumer", "last", "--all", "--yes")
        eventually("every message", lambda: len(ids(received)) == count)


@pytest.mark.parametrize(("size", "workers"), [(1, 1), (3, 0)])
def test_copies_in_flight_pass_no_renamed_exclusion(tmp_path, api, size, workers):
    url, received = api
    first = {"transform": {"id": "json:/id", "field0": "json:/kind"}, "concurrency": 64}
    last = {"exclude": {"json:/field0": "secret"}}
    bulk, count = {"path": "/bulk", "bulk": True}, 3000
    with chain(
        tmp_path, url, first | {"routes": ["/bulk"]}, last, bulk, size=size, workers=workers
    ) as nodes:
        command(nodes, "consumer", "pause", "first")
        for start in range(0, count, 500):
            items = [{"id": start + n, "kind": "secret" if n else "open"} for n in range(500)]
            assert nodes.post("a", json.dumps(items).encode(), "/bulk", JSON)[0] == 200
        command(nodes, "consumer", "resume", "first")
        for number in range(4):
            for name in nodes.nodes:
                edit(nodes, name, f"field{number}", f"field{number + 1}")
        eventually("an empty backlog", lambda: not backlog(nodes), 90)
        assert ids(received) == {*range(0, count, 500)}


def test_messages_with_one_key_and_their_replay_all_arrive(tmp_path, api):
    url, received = api
    with chain(tmp_path, url, {"routes": ["/in", "/other"]}, {}, {"path": "/other"}) as nodes:
        for path in "/in", "/in", "/other":
            assert nodes.post("a", b'{"id": 1}', path, JSON | {"Idempotency-Key": "k"})[0] == 200
        eventually("both routes' messages", lambda: len(received) == 2 and not backlog(nodes))
        command(nodes, "replay", "first", "--since", "1h", "--yes")
        eventually("their replay", lambda: len(received) == 4)


@contextmanager
def rewriting_proxy(target):
    """Yield the URL of a proxy that passes each request on to the path that it is given."""
    application = Flask("proxy")

    @application.post("/public")
    def forward():
        headers = {key: value for key, value in request.headers if key != "Host"}
        try:
            with urlopen(Request(target(), request.data, headers), timeout=10) as response:
                return response.read(), response.status
        except HTTPError as error:
            with error:
                return error.read(), error.code

    with serving(application) as url:
        yield url


def test_command_cannot_drop_an_excluded_field_behind_a_rewriting_proxy(tmp_path, api, capsys):
    url, received = api
    with rewriting_proxy(lambda: f"{nodes.nodes['a'].http}/stage") as proxy:
        fields = {"id": "json:/id", "old": "json:/kind"}
        first = {"url": proxy, "path": "/public", "transform": fields}
        with chain(tmp_path, url, first, {"exclude": {"json:/old": "secret"}}) as nodes:

            def post(number, kind):
                body = json.dumps({"id": number, "kind": kind}).encode()
                assert nodes.post("a", body, "/in", JSON)[0] == 200

            def apply(*tables):
                (file := tmp_path / "tables.toml").write_text(format_toml({"consumer": [*tables]}))
                return main(
                    ["consumer", "apply", str(file), "--directory", str(tmp_path / "nodes")]
                )

            post(1, "open")
            eventually("the first copy", lambda: received)
            text = (tmp_path / "nodes" / "a.toml").read_text()
            renamed = tomllib.loads(re.sub(r"\bold\b", "new", text))["consumer"]
            assert apply(renamed[0]) != 0
            assert "last reads json:/old" in capsys.readouterr().err
            assert apply(*renamed) == 0
            post(2, "secret")
            post(3, "open")
            eventually("the last copy", lambda: 3 in ids(received) and not backlog(nodes))
            assert ids(received) == {1, 3}


def test_bulk_is_not_removed_under_a_later_exclusion(tmp_path, api, capsys):
    url, received = api
    first, last = {"routes": ["/bulk"]}, {"exclude": {"json:/kind": "secret"}}
    with chain(tmp_path, url, first, last, {"path": "/bulk", "bulk": "json:/items"}) as nodes:
        file = nodes.directory / "nodes" / "a.toml"
        tables = tomllib.loads(file.read_text())

        def post(number, kind):
            body = {"id": number, "items": [{"id": number, "kind": kind}]}
            assert nodes.post("a", json.dumps(body).encode(), "/bulk", JSON)[0] == 200

        def reload():
            file.write_text(format_toml(tables))
            return main(["reload", str(nodes.nodes["a"].pid)])

        command(nodes, "consumer", "pause", "first")
        post(1, "secret")
        del tables["route"][-1]["bulk"]
        assert reload() != 0
        assert "changes json:/kind on /bulk" in capsys.readouterr().err
        tables["consumer"][1]["exclude"] = [last["exclude"], {"json:/items/*/kind": "secret"}]
        assert reload() == 0
        post(2, "secret")
        post(3, "open")
        command(nodes, "consumer", "resume", "first")
        eventually("the last copy", lambda: 3 in ids(received) and not backlog(nodes))
        assert ids(received) == {3}


def test_erasure_names_the_route_with_a_copy(tmp_path, api, capsys):
    url, received = api
    with chain(tmp_path, url, {"transform": {"id": "json:/id"}}, {}) as nodes:
        assert nodes.post("a", b'{"id": 1, "mail": "ana@example.com"}', "/in", JSON)[0] == 200
        eventually("the copy", lambda: received)
        capsys.readouterr()
        command(nodes, "find", "ana@example.com", "--json")
        command(nodes, "erase", json.loads(capsys.readouterr().out)["id"], "--yes")
        assert "copies on /stage" in capsys.readouterr().err

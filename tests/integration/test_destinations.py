"""Conformance tests for every destination type, with failures of real nodes and real servers.

Each type is one class in ``tests/integration/destinations``.
"""

from __future__ import annotations

import gzip
import json
import tomllib
from base64 import b64decode
from collections import Counter
from datetime import UTC, datetime
from hashlib import sha256
from http.client import HTTPConnection
from pathlib import Path

import pytest
import requests

from crowd.cli import main
from tests.checker import lines
from tests.integration.cluster import WITHIN_S, Nodes, eventually
from tests.integration.destinations import SERVERS
from tests.integration.destinations.destination import code_block

RETRY = {"first": "100 ms", "most": "1 s"}
BREAKER = {"first": "200 ms", "most": "1 s"}
RATE, SECONDS = 150, 8
BROKERS = ("kafka", "rabbitmq")

GUIDES = Path(__file__).parents[2] / "docs/deliver"
KEY = "crowd_" + "k" * 43
LEAD = {"shop": "berlin", "name": "Zoë"}
REQUESTS = (
    ("POST", "/leads", {"content-type": "application/json"}, json.dumps(LEAD).encode()),
    ("POST", "/leads?from=ad", {"content-type": "application/x-www-form-urlencoded"}, b"shop=berlin&name=Zo%C3%AB"),
    ("POST", "/leads", {"content-type": "application/json", "content-encoding": "gzip"},
     gzip.compress(json.dumps(LEAD).encode())),
    ("DELETE", "/leads/4711?reason=withdrawn", {}, b""),
)  # fmt: skip


@pytest.fixture(
    scope="module",
    params=[pytest.param(x, marks=[pytest.mark.extended] * (x.name in BROKERS)) for x in SERVERS],
    ids=lambda kind: kind.name,
)
def server(request, tmp_path_factory):
    """A server shared by all tests, as some take a minute to start. Each test has its own queue."""
    if skip_reason := request.param.lack():
        pytest.skip(skip_reason)
    server = request.param(tmp_path_factory.mktemp(request.param.name))
    try:
        server.start()
        yield server
    finally:
        server.close()


def nodes_to(directory, server, *consumers, size=3):
    """Start nodes that deliver to the server. Each consumer is a queue name or (name, options)."""
    tables = []
    for each in consumers:
        name, more = (each, {}) if isinstance(each, str) else each
        tables.append(
            {"name": name, "retry": RETRY, "breaker": BREAKER, **server.consumer(name), **more}
        )
    return Nodes(directory, size=size, extra={"consumer": tables})


def acknowledged(nodes):
    """Return the ids of all messages acknowledged with 200 in the loads so far."""
    return {response["id"] for response in lines(nodes.loads) if response["status"] == 200}


def wait_for_messages(server, queue, ids, within_s=WITHIN_S):
    """Wait until the queue contains all `ids`, and return its messages."""

    def all_arrived():
        messages = server.had(queue)
        return messages if ids <= {message.id for message in messages} else None

    return eventually(f"{queue} has all {len(ids)}", all_arrived, within_s)


def twice(messages):
    return sum(count - 1 for count in Counter(message.id for message in messages).values())


def test_messages_arrive_unchanged_singly_and_in_batches(server, tmp_path):
    for queue in ("single", "many"):
        server.make(queue)
    batch = {"batch": {"count": 10, "linger": "50 ms"}}
    if server.name == "http":
        batch = {}
    nodes = nodes_to(tmp_path, server, "single", ("many", batch), size=1)
    try:
        bodies = {}
        for number in range(40):
            body = json.dumps({"lead": number, "name": "Zoë  <b>\"'\\ 漢字"}, indent=1).encode()
            status, headers, _ = nodes.post("a", body)
            assert status == 200
            bodies[headers["Crowd-Message-Id"]] = body
        for queue in ("single", "many"):
            messages = wait_for_messages(server, queue, set(bodies))
            assert {message.id: message.body for message in messages} == bodies
            assert len({message.position for message in messages}) == len(bodies)
    finally:
        nodes.close()


def send(nodes, method, target, headers, body):
    connection = HTTPConnection(nodes.nodes["a"].http.removeprefix("http://"), timeout=60)
    connection.request(method, target, body, {**headers, "Authorization": f"Bearer {KEY}"})
    response = connection.getresponse()
    assert response.status == 200, response.read()
    connection.close()
    return response.getheader("Crowd-Message-Id")


def test_guide_delivers_json_a_form_gzip_and_a_delete(server, tmp_path, monkeypatch):
    if server.name == "http":
        pytest.skip("HTTP consumers are covered by the tests of docs/deliver/http-consumers.md")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIDEXAMPLE")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    page = (GUIDES / f"{server.name}.md").read_text("utf-8")
    (consumer,) = tomllib.loads(code_block(page, "toml"))["consumer"]
    queue = server.follow_guide(page, consumer)
    key = {"name": "shop-a", "sha256": [sha256(KEY.encode()).hexdigest()]}
    routes = [
        {"path": "/leads", "key": [key]},
        {"path": "/leads/<number>", "methods": ["DELETE"], "key": [key]},
    ]
    started = datetime.now(UTC)
    nodes = Nodes(tmp_path, size=1, extra={"route": routes, "consumer": [consumer]})
    try:
        ids = [send(nodes, *request) for request in REQUESTS]
        messages = {each.id: each for each in wait_for_messages(server, queue, set(ids))}
    finally:
        nodes.close()
    assert messages[ids[0]].key == ("berlin" if "order" in consumer else None)
    for message_id, (method, target, headers, body) in zip(ids, REQUESTS, strict=True):
        stored, attributes = messages[message_id].body, messages[message_id].attributes
        assert (attributes["crowd-method"], attributes["crowd-target"]) == (method, target)
        assert attributes["crowd-producer"] == "shop-a"
        assert (
            abs(datetime.fromisoformat(attributes["crowd-accepted-at"]) - started).seconds < 3_600
        )
        if server.name == "postgresql":
            assert json.loads(stored) == (LEAD if body else None)
            assert "content-encoding" not in attributes
        else:
            assert (b64decode(stored) if "crowd-encoding" in attributes else stored) == body
            assert attributes.get("content-encoding") == headers.get("content-encoding")


def test_missing_queue_opens_breaker_until_it_is_created(server, tmp_path, capsys):
    nodes = nodes_to(tmp_path, server, "later", size=1)
    try:
        _, headers, _ = nodes.post("a")
        found = headers["Crowd-Message-Id"]
        where = ("--directory", str(nodes.directory / "nodes"))

        def is_breaker_open():
            capsys.readouterr()
            assert main(["why", found, *where]) in {0, 1}
            output = capsys.readouterr().out
            return "the circuit breaker of later has been open" in output

        eventually("`crowd why` reports the open breaker", is_breaker_open)
        server.make("later")
        wait_for_messages(server, "later", {found})
    finally:
        nodes.close()


def test_permanently_rejected_message_is_dead_lettered_without_blocking(server, tmp_path, capsys):
    if server.too_large is None:
        pytest.skip(f"{server.name} accepts every message that crowd accepts")
    server.make("strict")
    options = {"order": "all", "retry": {**RETRY, "attempts": 1}}
    nodes = nodes_to(tmp_path, server, ("strict", options), size=1)
    try:
        refused = nodes.post("a", server.too_large)[1]["Crowd-Message-Id"]
        accepted = nodes.post("a")[1]["Crowd-Message-Id"]
        messages = wait_for_messages(server, "strict", {accepted})
        assert refused not in {message.id for message in messages}

        def listed():
            capsys.readouterr()
            main(["dead", "list", "--directory", str(nodes.directory / "nodes")])
            return refused in capsys.readouterr().out

        eventually("the dead letter is listed", listed)
    finally:
        nodes.close()


@pytest.mark.parametrize("batch", [{}, {"batch": {"count": 10}}], ids=["single", "batches"])
def test_oversized_messages_in_a_row_are_dead_lettered_at_once(server, tmp_path, batch):
    if server.name == "http":
        pytest.skip("http rejects its large message with an error that any message may get")
    queue = f"strict{len(batch)}"
    bodies = server.make_with_limits(queue)
    nodes = nodes_to(tmp_path, server, (queue, {"order": "all", **batch}), size=1)
    try:
        refused = {nodes.post("a", body)[1]["Crowd-Message-Id"] for body in bodies}
        accepted = nodes.post("a")[1]["Crowd-Message-Id"]
        wait_for_messages(server, queue, {accepted})
        for each in refused:
            url = f"{nodes.nodes['a'].http}/.crowd/messages/{each}"
            eventually(each, lambda url=url: requests.get(url, timeout=9).json()["state"] == "dead")
    finally:
        nodes.close()


def test_destination_outage_under_load_loses_no_message(server, tmp_path):
    server.make("away")
    rate = RATE // server.slowness
    nodes = nodes_to(tmp_path, server, "away")
    try:
        load = nodes.load(rate=rate, seconds=SECONDS)
        nodes.answered(rate * 2)
        server.interrupt()
        nodes.answered(rate * 4)
        server.resume()
        report = nodes.finish(load)
        ids = acknowledged(nodes)
        messages = wait_for_messages(server, "away", ids)
        print(
            f"{server.name}, outage under load: {len(ids)} accepted, 0 missing, {twice(messages)} duplicates"
        )
        assert len(ids) == rate * SECONDS, report
        if server.drops_known_ids:
            assert not twice(messages)
    finally:
        nodes.close()


def test_leader_kill_under_load_loses_no_message_and_keeps_order(server, tmp_path):
    server.make("ordered")
    rate = RATE // server.slowness
    nodes = nodes_to(tmp_path, server, ("ordered", {"order": "all"}))
    try:
        load = nodes.load(rate=rate, seconds=SECONDS)
        nodes.answered(rate * 2)
        nodes.kill(nodes.leader())
        nodes.start()
        nodes.finish(load)
        ids = acknowledged(nodes)
        # Ordered delivery takes one round trip per message.
        messages = wait_for_messages(server, "ordered", ids, 2 * WITHIN_S)
        first = {}
        for offset, message in enumerate(messages):
            first.setdefault(message.position, offset)
        print(
            f"{server.name}, leader killed: {len(ids)} accepted, 0 missing, {twice(messages)} duplicates"
        )
        assert [*first] == sorted(first), "first deliveries are in acceptance order"
        if server.drops_known_ids:
            assert not twice(messages)
    finally:
        nodes.close()

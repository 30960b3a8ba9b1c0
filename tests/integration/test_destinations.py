"""Conformance tests for every destination type, with failures of real nodes and real servers.

Each type is one class in ``tests/integration/destinations``.
"""

from __future__ import annotations

import json
from collections import Counter

import pytest

from crowd.cli import main
from tests.checker import lines
from tests.integration.cluster import Nodes, eventually
from tests.integration.destinations import SERVERS

RETRY = {"first": "100 ms", "most": "1 s"}
BREAKER = {"first": "200 ms", "most": "1 s"}
RATE, SECONDS = 150, 8


@pytest.fixture(scope="module", params=SERVERS, ids=lambda kind: kind.name)
def server(request, tmp_path_factory):
    """A server shared by all tests, as some take a minute to start. Each test has its own queue."""
    if lack := request.param.lack():
        pytest.skip(lack)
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
    return {answer["id"] for answer in lines(nodes.loads) if answer["status"] == 200}


def wait_for_messages(server, queue, ids):
    """Wait until the queue contains all `ids`, and return its messages."""

    def there():
        had = server.had(queue)
        return had if ids <= {one.id for one in had} else None

    return eventually(f"{queue} has all {len(ids)}", there)


def twice(had):
    return sum(count - 1 for count in Counter(one.id for one in had).values())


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
            had = wait_for_messages(server, queue, set(bodies))
            assert {one.id: one.body for one in had} == bodies
            assert len({one.position for one in had}) == len(bodies)
    finally:
        nodes.close()


def test_missing_queue_opens_breaker_until_it_is_created(server, tmp_path, capsys):
    nodes = nodes_to(tmp_path, server, "later", size=1)
    try:
        _, headers, _ = nodes.post("a")
        found = headers["Crowd-Message-Id"]
        where = ("--directory", str(nodes.directory / "nodes"))

        def held():
            capsys.readouterr()
            assert main(["why", found, *where]) in {0, 1}
            output = capsys.readouterr().out
            return output if "held" in output or "misplaced" in output else None

        eventually("why says that it is held", held)
        server.make("later")
        wait_for_messages(server, "later", {found})
    finally:
        nodes.close()


def test_permanently_rejected_message_is_dead_lettered_without_blocking(server, tmp_path, capsys):
    if server.too_large is None:
        pytest.skip(f"{server.name} takes all that crowd does")
    server.make("leads")
    nodes = nodes_to(tmp_path, server, ("leads", {"order": "all"}), size=1)
    try:
        refused = nodes.post("a", server.too_large)[1]["Crowd-Message-Id"]
        taken = nodes.post("a")[1]["Crowd-Message-Id"]
        had = wait_for_messages(server, "leads", {taken})
        assert refused not in {one.id for one in had}

        def listed():
            capsys.readouterr()
            main(["dead", "list", "--directory", str(nodes.directory / "nodes")])
            return refused in capsys.readouterr().out

        eventually("the dead letter is listed", listed)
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
        had = wait_for_messages(server, "away", ids)
        print(f"{server.name}, away under load: {len(ids)} accepted, 0 missing, {twice(had)} twice")
        assert len(ids) == rate * SECONDS, report
        if server.drops_known_ids:
            assert not twice(had)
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
        had = wait_for_messages(server, "ordered", ids)
        first = {}
        for place, one in enumerate(had):
            first.setdefault(one.position, place)
        print(f"{server.name}, leader killed: {len(ids)} accepted, 0 missing, {twice(had)} twice")
        assert [*first] == sorted(first), "each comes first behind all that were accepted before it"
        if server.drops_known_ids:
            assert not twice(had)
    finally:
        nodes.close()

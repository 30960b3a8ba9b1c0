"""Dead letters are stored on every node, survive failures and are delivered on replay."""

import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from crowd.cli import main
from crowd.config.loader import load_file
from tests.integration.cluster import Nodes, eventually, free_ports

pytestmark = pytest.mark.smoke


class Shop:
    """A consumer that rejects orders for unknown shops until `repaired` is set."""

    def __init__(self, port):
        self.repaired = False
        self.received = []  # (id, replay, body, status)
        shop = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                bad = b"unknown" in body and not shop.repaired
                response = b'{"error": "no such shop", "hint": "caf\xc3\xa9"}' if bad else b""
                status = 400 if bad else 201
                names = self.headers["Crowd-Message-Id"], self.headers["Crowd-Replay"]
                shop.received.append((*names, body, status))
                self.send_response(status)
                self.send_header("Content-Length", str(len(response)))
                self.end_headers()
                self.wfile.write(response)

            def log_message(self, *_):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    def close(self):
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def accepted(self):
        """Return (id, replay) of each accepted message."""
        return [(name, replay) for name, replay, _, status in self.received if status == 201]


@pytest.fixture
def cluster(tmp_path):
    """Three nodes configured to dead-letter a message as soon as the consumer responds 400."""
    port = free_ports(1) + 5
    upstream = {
        "name": "upstream", "url": f"http://127.0.0.1:{port}", "answers": {"dead": ["400"]}
    }  # fmt: skip
    nodes = Nodes(tmp_path, extra={"consumer": [upstream]})
    nodes.consumer_port = port
    yield nodes
    nodes.close()


@pytest.fixture
def shop(cluster):
    shop = Shop(cluster.consumer_port)
    yield shop
    shop.close()


class Operator:
    """Runs `crowd dlq` on one node."""

    def __init__(self, cluster, capsys):
        self._cluster = cluster
        self._capsys = capsys

    def run(self, name, *arguments):
        self._capsys.readouterr()
        node = self._cluster.nodes[name]
        token = self._cluster.directory / "nodes" / name / "token"
        status = main(["dead", *arguments, "--admin", node.admin, "--token-file", str(token)])
        return status, self._capsys.readouterr().out

    def letters(self, name, *arguments):
        status, out = self.run(name, "list", "--json", *arguments)
        assert status == 0
        return json.loads(out)["letters"]

    def show(self, name, number):
        """Return a letter with its message, or None if the node does not have it yet."""
        status, out = self.run(name, "show", str(number), "--json")
        return json.loads(out) if status == 0 else None


@pytest.mark.long
def test_dead_letters_survive_node_failures_and_are_replayed(cluster, shop, capsys):
    """I3: every node keeps the payloads, despite a killed leader and a wiped disk."""
    operator = Operator(cluster, capsys)
    names = list(cluster.nodes)
    bodies = {}
    for turn in range(9):
        body = b'{"shop": "%s", "n": %d}' % (b"unknown" if turn % 3 else b"known", turn)
        status, headers, _ = cluster.post(names[turn % len(names)], body)
        assert status == 200
        bodies[headers["Crowd-Message-Id"]] = body
    refused = {name for name, body in bodies.items() if b"unknown" in body}
    good = bodies.keys() - refused

    def has_all_letters(name):
        """Return whether this node shows every letter with its message."""
        listed = operator.letters(name, "--state", "dead")
        if {entry["id"] for entry in listed} != refused:
            return False
        details = [operator.show(name, entry["number"]) for entry in listed]
        if None in details:
            return False
        for entry in details:
            letter, message = entry["letter"], entry["message"]
            assert (letter["reason"], letter["status"], letter["attempts"]) == ("answer", 400, 1)
            assert "no such shop" in letter["words"]
            assert message["text"].encode() == bodies[letter["id"]]
        return True

    for name in names:
        eventually(f"the letters on {name}", lambda name=name: has_all_letters(name))
    # Deliveries are concurrent, so a valid order can arrive after the last dead letter.
    eventually("the valid orders", lambda: {name for name, _ in shop.accepted()} == good)

    killed = cluster.leader()
    cluster.kill(killed)
    survivors = [name for name in names if name != killed]
    eventually("another leader", lambda: cluster.status()["leader"] in survivors)
    for name in survivors:
        assert has_all_letters(name)
    cluster.up()
    eventually(f"the letters on {killed}", lambda: has_all_letters(killed))

    wiped = next(name for name in names if name != cluster.leader())
    cluster.kill(wiped)
    shutil.rmtree(load_file(cluster.nodes[wiped].config).node.directory)
    cluster.up().same_ledgers()
    eventually(f"the letters on {wiped} again", lambda: has_all_letters(wiped))

    # A letter replayed before the consumer is repaired is rejected again and gets a new number.
    first = operator.letters(wiped)[0]["number"]
    assert operator.run(wiped, "replay", str(first))[0] == 0

    def is_dead_again():
        numbers = [entry["number"] for entry in operator.letters(wiped, "--state", "dead")]
        return numbers if len(numbers) == len(refused) and first not in numbers else None

    numbers = eventually("the letter to be dead again", is_dead_again)
    *replayed, purged = numbers
    purged_id = operator.show(wiped, purged)["letter"]["id"]
    assert operator.run(wiped, "purge", str(purged), "--yes")[0] == 0
    assert [entry["number"] for entry in operator.letters(wiped)] == replayed

    shop.repaired = True
    status, out = operator.run(wiped, "replay", "--consumer", "upstream", "--all")
    assert (status, out.splitlines()[-1]) == (
        0,
        f"{len(replayed)} dead letters queued for redelivery",
    )
    eventually("no letters", lambda: not operator.letters(wiped))
    again = [(name, replay) for name, replay in shop.accepted() if name not in good]
    assert sorted(again) == sorted((name, "1") for name in refused - {purged_id})
    cluster.same_ledgers()
    for name in names:
        assert operator.letters(name) == []

"""Runs the examples of the operating guides on three real nodes and checks their output."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from operator import gt
from pathlib import Path
from textwrap import dedent

import pytest

from crowd.cli import main
from crowd.config.loader import from_text
from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually, free_ports

ROOT = Path(__file__).parents[2]
PAGES = ("troubleshooting", "dead-letters", "configuration", "erasure", "logging", "certificates")
"""Followed in this order, after the monitoring page: each expects the state that the last leaves."""
BLOCK = re.compile(r"^ *```(\w+)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ (.*)\n", re.MULTILINE)
READS = re.compile(r"curl|crowd (status|find|why|\w+ list)(?!.*--yes)")
READ_AGAIN = "peer certificate reloaded"
ID = re.compile(r"[0-9a-f]{8}(?=-[0-9a-f]{16})")
CHANGING = re.compile(
    r"\d{4}-\d\d-\d\d(T[\d:]+Z)?|\d+(?= (s|days)\b)|(?<=commit )\d+|(?<=applied )\d+|(?<=term )\d+"
    r"|(?<=127\.0\.0\.1:)\d+|\b[abc]\b|\bleader\b|\bfollower\b"
)
"""Output that varies between runs: times, log indexes, terms, ports, node names and roles."""

ORDERS = (
    b'{"item": "pen", "pieces": 3}',
    b'{"item": "pencil", "pieces": 1}',
    b'{"item": "ink", "mail": "ana@example.com"}',
)


def shop(environ, start_response):
    """Accept all orders except those for pencils."""
    body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
    answer = b'{"error": "there are no pencils"}' if b"pencil" in body else b""
    status = "422 Unprocessable Entity" if answer else "200 OK"
    start_response(status, [("Content-Length", str(len(answer)))])
    return [answer]


class Operator:
    """Follows the page in the directory that holds the cluster's files."""

    def __init__(self, nodes, shop_url, capsys):
        self.nodes = nodes
        self.capsys = capsys
        self.ports = {"8080": shop_url.rpartition(":")[2], "8081": shop_url.rpartition(":")[2]}
        self.ports |= {str(2106 + k): str(nodes.plan.port + 2 + k) for k in (0, 10, 20)}
        self.tag = ""  # this cluster's message id prefix
        self.environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "HOME": str(Path.cwd()),
        }

    def post_orders(self):
        """Post three orders, one of which `shop` rejects."""
        for order in ORDERS:
            found = eventually("it is accepted", lambda order=order: accepted(self.nodes, order))
        self.tag = found.partition("-")[0]

    def here(self, text):
        """Replace the page's addresses, ids and cluster name with those of this run."""
        text = text.replace("10.0.0.11", "127.0.0.1").replace("--cluster leads", "--cluster crowd")
        text = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda found: self.ports[found[0]], text)
        return ID.sub(self.tag, text)

    def run(self, command):
        """Return a command's output. Runs it in this process unless it needs a shell."""
        if command.startswith("crowd ") and not set(command) & set("|>#~\n"):
            self.capsys.readouterr()
            main(shlex.split(command)[1:])
            return "".join(self.capsys.readouterr())
        return subprocess.run(
            ["bash", "-c", command], env=self.environment, check=False, text=True,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        ).stdout  # fmt: skip

    def prints(self, command, expected):
        """Return (match, output) for a command. `...` in `expected` matches any text."""
        found = self.run(self.here(command))
        parts = (re.escape(comparable(part)) for part in self.here(expected).split("..."))
        return re.fullmatch(" ?.*? ?".join(parts), comparable(found)), found

    def follow(self, text):
        """Run and check one block of commands. Read-only commands are retried until they match."""
        _, *parts = COMMAND.split(text)
        for command, expected in zip(parts[::2], parts[1::2], strict=True):
            matches, found = self.prints(command, expected)
            if not matches and READS.match(command):
                what = f"{command}\n{found}"
                matches = eventually(what, lambda c=command, e=expected: self.prints(c, e)[0], 20)
            assert matches, f"{command}\n{found}"

    def run_script(self, text):
        """Run a block of shell commands, all of which must succeed."""
        subprocess.run(["bash", "-ec", self.here(dedent(text))], env=self.environment, check=True)

    def reload(self):
        """Send SIGHUP to all nodes and wait until each logs the reload."""

        def times():
            return [self.nodes.log(name).count(READ_AGAIN) for name in self.nodes.nodes]

        before = times()
        for node in self.nodes.nodes.values():
            os.kill(node.pid, signal.SIGHUP)
        eventually(READ_AGAIN, lambda: all(map(gt, times(), before, strict=False)))


def examples(page):
    """Return the language and text of each code block on a page."""
    return BLOCK.findall((ROOT / f"docs/operate/{page}.md").read_text("utf-8"))


def comparable(text):
    return " ".join(CHANGING.sub("*", text).split())


def accepted(nodes, order):
    """Post an order with an idempotency key; return its id, or None if it is rejected."""
    headers = {"Content-Type": "application/json", "Idempotency-Key": str(ORDERS.index(order))}
    return nodes.post("a", order, "/orders", headers)[1].get("Crowd-Message-Id")


@pytest.fixture
def operator(tmp_path, monkeypatch, capsys):
    """Three nodes with two consumers: `shop` rejects one order, and `mailer` is down."""
    with serving(shop) as url:
        consumers = [
            {"name": "shop", "url": url, "answers": {"dead": ["422"]}},
            {"name": "mailer", "url": f"http://127.0.0.1:{free_ports(1) + 5}"},
        ]
        nodes = Nodes(tmp_path, extra={"route": [{"path": "/orders"}], "consumer": consumers})
        try:
            for name in (".crowd", "leads"):
                (tmp_path / name).symlink_to("nodes")
            monkeypatch.chdir(tmp_path)
            yield Operator(nodes, url, capsys)
        finally:
            nodes.close()


def test_documented_commands_print_documented_output(operator):
    (_, all_is_well), *others = examples("monitoring")
    others += [block for page in PAGES for block in examples(page)]
    operator.follow(all_is_well)
    operator.post_orders()
    for language, text in others:
        if language == "console":
            operator.follow(text)
        elif language == "toml" and "[[consumer]]" in text:
            for file in Path(".crowd").glob("?.toml"):
                file.write_text(f"{file.read_text()}\n{operator.here(text)}")
            operator.reload()
        elif language == "toml" and "balancers" not in text:  # test_production.py enables HTTPS
            configuration = from_text(text, "the page")
            assert configuration.notify or configuration.node.access_log
        elif language == "sh" and not re.search(r"ssh |cluster\.toml|cluster/deploy", text):
            # test_production.py runs the other blocks, which need separate machines.
            operator.run_script(text)
            operator.reload()
    operator.nodes.kill("c")  # the restarted node trusts only the new CA
    operator.nodes.up()
    operator.nodes.same_ledgers()

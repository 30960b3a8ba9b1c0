"""Starts a node with the routes in docs/receive, runs the pages' commands and checks the output."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from hashlib import sha256
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.integration.cluster import eventually, free_ports, replace_ports

pytestmark = pytest.mark.smoke

ROOT = Path(__file__).parents[2]
GUIDES = ROOT / "docs/receive"
# These pages add routes to one node, and their commands run in this order.
PAGES = (
    "sending-messages.md",
    "authentication.md",
    "deduplication.md",
    "api-responses.md",
    "webhooks.md",
    "browsers.md",
    "validation.md",
    "bulk-requests.md",
)
TEXT = "".join((GUIDES / page).read_text("utf-8") for page in PAGES)
# The route and consumer that a reader has from docs/start/getting-started.md.
BASE = """
[node]
listen = "127.0.0.1:2104"
admin = "127.0.0.1:2106"
data_dir = "crowd-data"

[[route]]
path = "/leads"

[[consumer]]
name = "api"
url = "http://127.0.0.1:8080"
"""
SERVERS = ("crowd sink --port 8080 --status 201", "crowd run --config crowd.toml")
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ (.*\n(?: {4}.*\n)*)", re.MULTILINE)
ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{16}")
SECRETS = "/etc/crowd"


def blocks(*languages):
    return [text for language, text in BLOCK.findall(TEXT) if language in languages]


class Reader:
    """Follows the pages in a private directory and on free ports."""

    def __init__(self, directory):
        self.directory = directory
        self.port = free_ports(2)
        self.ids = {}  # maps the pages' message ids to those of this run
        self.key = "crowd_of_this_test"
        self.environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "KEY": self.key,
        }
        self.children = []

    def here(self, text):
        """Replace the pages' ports, paths and ids with those of this run."""
        text = replace_ports(text, {2104: self.port, 2106: self.port + 2, 8080: self.port + 10})
        text = text.replace(SECRETS, str(self.directory))
        return ID.sub(lambda found: self.ids.get(found[0], found[0]), text)

    def save(self):
        """Write the files shown on the pages."""
        text = self.here(BASE + "".join(blocks("toml")))
        text = text.replace('"..."', f'"{sha256(self.key.encode()).hexdigest()}"')
        (self.directory / "crowd.toml").write_text(text)
        (schema,) = blocks("json")
        (self.directory / "lead.schema.json").write_text(schema)
        for name in re.findall(rf"file:{SECRETS}/(\w+)", TEXT):
            (self.directory / name).write_text("a secret")

    def start(self):
        """Start the API and the node, and wait until the routes are committed."""
        with (self.directory / "log").open("ab") as log:
            places = {"cwd": self.directory, "env": self.environment, "stdout": log, "stderr": log}
            for line in map(self.here, SERVERS):
                self.children.append(subprocess.Popen(shlex.split(line), **places))
        eventually("a node that is ready", self.is_ready)

    def is_ready(self):
        for child in self.children:
            assert child.poll() is None, (self.directory / "log").read_text("utf-8")
        connection = HTTPConnection("127.0.0.1", self.port + 2, timeout=60)
        try:
            connection.request("GET", "/api/status")
            status = json.loads(connection.getresponse().read())
        except OSError:
            return False
        finally:
            connection.close()
        return status["ready"] and status["consumers"]  # routes are committed with consumers

    def run(self, *command):
        return subprocess.run(
            command, cwd=self.directory, env=self.environment, stdout=subprocess.PIPE, check=True
        ).stdout.decode()

    def prints(self, command, expected):
        """Return (match, output) for a command. `...` matches any text, and ids match any id."""
        found = self.run("bash", "-c", self.here(command)).replace("\r", "").strip()
        for theirs, ours in zip(ID.findall(expected), ID.findall(found), strict=False):
            self.ids.setdefault(theirs, ours)
        pattern = ".*".join(map(re.escape, self.here(expected).strip().split("...")))
        return re.fullmatch(pattern, found, re.DOTALL), found

    def close(self):
        for child in self.children:
            child.terminate()
            child.wait(60)


@pytest.fixture
def reader(tmp_path):
    reader = Reader(tmp_path)
    yield reader
    reader.close()


def test_every_page_with_commands_is_run():
    with_commands = {
        page.name for page in GUIDES.iterdir() if COMMAND.search(page.read_text("utf-8"))
    }
    assert with_commands <= set(PAGES)


def test_documented_examples_print_documented_output(reader):
    reader.save()
    reader.start()
    for language, text in BLOCK.findall(TEXT):
        if language == "python":
            reader.run(sys.executable, "-c", reader.here(text))
        elif language == "console":
            _, *parts = COMMAND.split(text)
            for command, expected in zip(parts[::2], parts[1::2], strict=True):
                if "/.crowd/" in command:  # the log lags slightly behind the response
                    eventually(expected, lambda c=command, e=expected: reader.prints(c, e)[0])
                    continue
                matches, found = reader.prints(command, expected)
                assert matches, f"{command}{found}"

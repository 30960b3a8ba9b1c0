"""Follows docs/start/getting-started.md as a reader would, with real processes.

CROWD_TEST_INSTALLATION may name a virtual environment whose crowd is used instead of the checkout's.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.integration.cluster import eventually, free_ports, replace_ports

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/start/getting-started.md").read_text("utf-8")
STEP = re.compile(r"^```(\w+)\n(.*?)^```$|(Press Ctrl-C)|<(http:\S+)>", re.DOTALL | re.MULTILINE)
COMMAND = re.compile(r"^\$ (.*)\n", re.MULTILINE)
FILES = {"python": "api.py", "toml": "crowd.toml"}


def matches(expected, found):
    """Compare two outputs, ignoring the amount of white space. `...` matches any text."""
    parts = (re.escape(" ".join(part.split())) for part in expected.split("..."))
    return re.fullmatch(".*".join(parts), " ".join(found.split()))


class Reader:
    """Three terminals in an empty directory, with free ports instead of the page's."""

    def __init__(self, directory):
        self.directory = directory
        port = free_ports(2)
        self.ports = {"2104": port, "2106": port + 2, "8080": port + 10}
        programs = Path(os.environ.get("CROWD_TEST_INSTALLATION", sys.prefix), "bin")
        self.environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        self.environment.pop("PYTHONPATH", None)
        self.running = {}

    def here(self, text):
        return replace_ports(text, self.ports)

    def save(self, name, text):
        text = text.replace("[node]\n", '[node]\nadmin = "127.0.0.1:2106"\n')
        (self.directory / name).write_text(self.here(text))

    def output(self, program):
        return (self.directory / f"{program}.log").read_text("utf-8")

    def start(self, command):
        program, *_ = arguments = shlex.split(command)
        assert program not in self.running
        with (self.directory / f"{program}.log").open("ab") as log:
            self.running[program] = subprocess.Popen(
                arguments, cwd=self.directory, env=self.environment, stdout=log, stderr=log
            )
        if program == "crowd":
            eventually("crowd is ready", lambda: "] ready" in self.output("crowd"))
        else:
            eventually("the API listens", self.is_api_listening)

    def is_api_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.ports["8080"])) == 0

    def stop(self, program):
        process = self.running.pop(program)
        process.send_signal(signal.SIGTERM)  # a background test run ignores SIGINT
        process.wait(60)

    def run(self, command):
        return subprocess.run(
            ["bash", "-c", self.here(command)], cwd=self.directory, env=self.environment,
            stdout=subprocess.PIPE, text=True, check=True,
        ).stdout  # fmt: skip

    def check(self, command, expected):
        """Run a command and compare its output. A listing is repeated until it matches."""
        expected = self.here(expected)
        if command.endswith(" list"):
            eventually(expected, lambda: matches(expected, self.run(command)), 60)
        else:
            found = self.run(command)
            assert matches(expected, found), f"{command}\n{found}"

    def wait_for_api(self, text):
        lines = set(text.splitlines()) - {"..."}
        eventually(text, lambda: lines <= set(self.output("python3").splitlines()), 60)


@pytest.fixture
def reader(tmp_path):
    reader = Reader(tmp_path)
    yield reader
    for program in list(reader.running):
        reader.stop(program)


def test_every_step_prints_what_the_page_shows(reader):
    for language, text, ctrl_c, link in STEP.findall(PAGE):
        if ctrl_c:
            reader.stop("python3")
        elif link:
            with urlopen(reader.here(link), timeout=60) as dashboard:
                assert dashboard.headers.get_content_type() == "text/html"
        elif language in FILES:
            reader.save(FILES[language], text)
        elif language == "sh":
            reader.start(text)
        elif language == "text":
            reader.wait_for_api(text)
        else:
            _, *parts = COMMAND.split(text)
            for command, expected in zip(parts[::2], parts[1::2], strict=True):
                reader.check(command, expected)
    assert len(set(re.findall("^201 .*", reader.output("python3"), re.MULTILINE))) == 22
    eventually("no dead letter is left", lambda: "api" not in reader.run("crowd dlq list"))

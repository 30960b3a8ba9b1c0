"""Output of commands on a terminal, against a real node."""

import os
import pty
import re
import shutil
import sys

import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually, free_ports

GREEN, PLAIN = "\x1b[32m", "\x1b[m"
SETSID = shutil.which("setsid")


@pytest.fixture
def node(tmp_path):
    port = free_ports(1) + 5
    nodes = Nodes(tmp_path, size=1, upstream=f"http://127.0.0.1:{port}")
    yield nodes
    nodes.close()


class TerminalCommand:
    """A command running on its own pseudo-terminal."""

    def __init__(self, node, *arguments, shell=()):
        where = ["--directory", str(node.directory / "nodes")]
        command = [*shell, sys.executable, "-m", "crowd.cli", *arguments, *where]
        self._pid, self._terminal = pty.fork()
        if self._pid == 0:
            os.environ["TERM"] = "xterm"
            os.environ.pop("NO_COLOR", None)
            os.execv(command[0], command)  # does not return
        os.set_blocking(self._terminal, False)
        self.output = ""

    def read(self):
        """Return all output since the last `clear`."""
        try:
            self.output += os.read(self._terminal, 1 << 16).decode()
        except OSError:  # no new output, or the command has exited
            pass
        return self.output

    def clear(self):
        self.read()
        self.output = ""

    def type(self, keys):
        os.write(self._terminal, keys)

    def end(self):
        """Wait for the command to exit and return its status."""

        def ended():
            self.read()
            pid, status = os.waitpid(self._pid, os.WNOHANG)
            return pid and [os.waitstatus_to_exitcode(status)]

        (status,) = eventually("the end", ended)
        self.read()
        os.close(self._terminal)
        return status


def test_watch_survives_node_outage_and_exits_on_ctrl_c(node):
    watching = TerminalCommand(node, "consumer", "list", "--watch", "0.2")
    eventually("a state", lambda: f"{GREEN}healthy{PLAIN}" in watching.read())
    node.kill("a")
    eventually(
        "the refresh error", lambda: "refresh failed, showing the last result: " in watching.read()
    )
    assert "healthy" in watching.output.split("refresh failed")[-2], "the last result stays visible"
    node.up()
    watching.clear()
    eventually("the node", lambda: "every 0.2 s, Ctrl-C to stop" in watching.read())
    watching.type(b"\x03")
    assert watching.end() == 0
    assert "Traceback" not in watching.output


def test_find_shows_progress_and_operator_commands_are_logged(node):
    message = node.post("a")[1]["Crowd-Message-Id"]
    finding = TerminalCommand(node, "find", "x")
    eventually("the message", lambda: message in finding.read())
    assert finding.end() == 0
    assert "\r\x1b[K1 found, " in finding.output
    pausing = TerminalCommand(node, "consumer", "pause", "upstream")
    assert pausing.end() == 0
    assert "requested POST /api/consumers/upstream/pause: 202, asked pause" in node.log("a")


def test_removal_of_a_consumer_in_a_loaded_file_needs_a_confirmation(node):
    def remove(answer):
        removing = TerminalCommand(node, "consumer", "remove", "upstream")
        eventually("the prompt", lambda: "Type yes" in removing.read())
        assert "node a still" in removing.output
        removing.type(answer)
        return removing.end()

    assert remove(b"\n") == 1
    assert TerminalCommand(node, "consumer", "show", "upstream").end() == 0
    assert remove(b"yes\n") == 0
    assert TerminalCommand(node, "consumer", "show", "upstream").end() == 1


def test_removal_of_a_routes_last_consumer_needs_a_confirmation(tmp_path, capsys):
    tables = [{"name": x, "url": "void:", "routes": [f"/{x}"]} for x in ("crm", "mail")]
    routes = [{"path": "/crm"}, {"path": "/mail"}]
    node = Nodes(tmp_path, size=1, extra={"route": routes, "consumer": tables})
    try:
        file = node.directory / "nodes" / "a.toml"
        file.write_text(re.sub(r'\[\[consumer]]\nname = "mail"\n(\w.*\n)*', "", file.read_text()))
        assert main(["reload", "--directory", str(file.parent)]) == 0
        assert "keeps /mail, but gives it no consumer" in "".join(capsys.readouterr())

        removing = TerminalCommand(node, "consumer", "remove", "mail")
        eventually("the prompt", lambda: "Type yes" in removing.read())
        assert "last consumer of the route /mail" in removing.output
        removing.type(b"\n")
        assert removing.end() == 1
        assert TerminalCommand(node, "consumer", "show", "mail").end() == 0
    finally:
        node.close()


@pytest.mark.parametrize("flag", ["--yes", "--json"])
def test_script_on_a_terminal_removes_a_consumer_without_a_prompt(node, flag):
    assert TerminalCommand(node, "consumer", "remove", "upstream", flag).end() == 0


@pytest.mark.parametrize("script", ['"$@" 2>/dev/null', 'set -m; "$@" & wait $!'])
def test_removal_shows_no_prompt_that_a_user_cannot_answer(node, script):
    shell = ["/bin/bash", "-c", script, "bash"]
    assert TerminalCommand(node, "consumer", "remove", "upstream", shell=shell).end() == 0
    assert TerminalCommand(node, "consumer", "show", "upstream").end() == 1


def test_resuming_void_with_a_backlog_needs_a_confirmation(node, tmp_path):
    def run(*arguments):
        return TerminalCommand(node, "consumer", *arguments)

    table = tmp_path / "trash.toml"
    table.write_text('[[consumer]]\nname = "trash"\nurl = "void:"\n')
    assert (run("apply", str(table)).end(), run("pause", "trash").end()) == (0, 0)
    node.post("a")
    resuming = run("resume", "trash")
    eventually("the prompt", lambda: "Type yes" in resuming.read())
    resuming.type(b"\n")
    assert (resuming.end(), "would discard 1 pending message" in resuming.output) == (1, True)
    resuming = run("resume", "trash", "--yes")
    assert (resuming.end(), "now discards 1 pending message" in resuming.output) == (0, True)


def test_replaying_dead_letters_to_void_needs_a_confirmation(node, tmp_path):
    def run(*arguments):
        return TerminalCommand(node, *arguments)

    table = tmp_path / "trash.toml"
    table.write_text(
        '[[consumer]]\nname = "trash"\nurl = "http://127.0.0.1:9"\nfilter."json:/a" = 1\n'
    )
    assert run("consumer", "apply", str(table)).end() == 0
    node.post("a", body=b"not JSON")
    eventually("the dead letter", lambda: run("dlq", "show", "1").end() == 0)
    table.write_text('[[consumer]]\nname = "trash"\nurl = "void:"\n')
    assert run("consumer", "apply", str(table)).end() == 0
    for selection in (["1"], ["--consumer", "trash", "--all"], ["1", "--to", "trash"]):
        replaying = run("dlq", "replay", *selection)
        eventually("the prompt", lambda command=replaying: "Type yes" in command.read())
        replaying.type(b"\n")
        assert (replaying.end(), run("dlq", "show", "1").end()) == (1, 0)
    assert run("dlq", "replay", "1", "--yes").end() == 0


def test_resuming_a_replay_to_void_needs_a_confirmation(node, tmp_path):
    def run(*arguments):
        return TerminalCommand(node, *arguments)

    table = tmp_path / "trash.toml"
    table.write_text('[[consumer]]\nname = "trash"\nurl = "void:"\n')
    for _ in range(5):
        node.post("a")
    assert run("consumer", "apply", str(table)).end() == 0
    starting = run("replay", "trash", "--since", "1h ago", "--rate", "1/min", "--yes", "--detach")
    assert starting.end() == 0
    name = re.search(r"(\S+) started", starting.output)[1]
    assert run("replay", "pause", name).end() == 0
    resuming = run("replay", "resume", name)
    eventually("the prompt", lambda: "Type yes" in resuming.read())
    resuming.type(b"\n")
    assert resuming.end() == 1
    resuming = run("replay", "resume", name, "--yes")
    assert (resuming.end(), "now discards" in resuming.output) == (0, True)


@pytest.mark.skipif(SETSID is None, reason="needs setsid")
def test_terminal_of_another_session_gets_the_prompt(node):
    """As under `su -c`."""
    removing = TerminalCommand(node, "consumer", "remove", "upstream", shell=[SETSID, "--wait"])
    eventually("the prompt", lambda: "Type yes" in removing.read())
    removing.type(b"\n")
    assert removing.end() == 1

"""Shell completion, invoked the way that the completion scripts invoke it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from crowd.cli import COMMANDS, main
from tests.unit.cli.test_member import Node, member


@pytest.fixture
def complete(tmp_path):
    def complete(line, **environment):
        output = tmp_path / "output"
        variables = {
            "_ARGCOMPLETE": "1", "_ARGCOMPLETE_STDOUT_FILENAME": str(output), "_ARGCOMPLETE_IFS": "\n",
            "_ARGCOMPLETE_SUPPRESS_SPACE": "1", "COMP_LINE": line, "COMP_POINT": str(len(line)),
        }  # fmt: skip
        command = [sys.executable, "-m", "crowd.cli"]
        subprocess.run(
            command, env=os.environ | variables | environment, check=True, capture_output=True
        )
        return output.read_text("utf-8").split("\n")

    return complete


def test_commands_subcommands_options_and_values_are_completed(complete):
    assert complete("crowd ") == list(COMMANDS)
    assert complete("crowd consumer re") == ["resume", "retry", "remove"]
    assert complete("crowd dlq list --st") == ["--state"]
    assert complete("crowd dlq list --state d") == ["delivered", "dead"]


def test_member_and_consumer_names_are_completed_from_the_node(complete):
    node = Node("a", "leader", {"a": member(2105), "b": member(2115)})
    node.status["consumers"] = [{"name": "audit"}, {"name": "upstream"}]
    try:
        assert complete("crowd member remove ", CROWD_ADMIN=node.admin) == ["a", "b"]
        assert complete(f"crowd consumer pause --admin {node.admin} au") == ["audit"]
    finally:
        node.close()
    assert complete("crowd consumer pause ", CROWD_ADMIN=node.admin) == [""], (
        "the node is unreachable"
    )


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_each_shell_has_its_script(shell, capsys, tmp_path):
    assert main(["completion", shell]) == 0
    script = tmp_path / "script"
    script.write_text(capsys.readouterr().out)
    assert "crowd" in script.read_text()
    if shutil.which(shell):
        subprocess.run([shell, "-n", str(script)], check=True)

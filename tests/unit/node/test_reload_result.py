"""`crowd reload` says when a valid file did not take effect."""

from __future__ import annotations

import os
import signal

import pytest

from crowd.cli import main
from crowd.model.errors import UpgradeRequiredError
from tests.unit.node.test_reload import FILE, MORE, Node


@pytest.fixture
def node(tmp_path):
    (tmp_path / "node.toml").write_text(FILE)
    node = Node(tmp_path / "node.toml")
    previous = signal.signal(signal.SIGHUP, lambda *_: node.reload.reload())
    yield node
    signal.signal(signal.SIGHUP, previous)


@pytest.mark.parametrize("difference", ["", "first differs"])
def test_unchanged_file_that_is_not_in_force_is_reported(node, capsys, difference):
    node.reload.overridden_consumers = lambda: difference
    assert main(["reload", str(os.getpid())]) == 0
    assert ("crowd consumer apply" in capsys.readouterr().err) == bool(difference)


def test_file_that_needs_an_absent_member_is_reported(node, capsys):
    node.reload.path.write_text(FILE + MORE)
    node.refusal = UpgradeRequiredError(("c is unreachable",))
    assert main(["reload", str(os.getpid())]) == 1
    assert "unreachable or too old" in capsys.readouterr().err

"""`crowd format raise` needs confirmation, and succeeds only once the log has the new format."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.model.command import FORMAT
from tests.unit.cli.fake_admin import FakeAdmin, status


@pytest.fixture
def node():
    node = FakeAdmin({"/api/format": {"format": 3}, "/api/status": status(format={"log": 2})})
    yield node
    node.close()


def test_upgrade_is_confirmed_and_waited_for(node, tmp_path, capsys):
    (tmp_path / "token").write_text("5e" * 32)
    command = ["format", "raise", "--admin", node.admin, "--token-file", str(tmp_path / "token")]
    assert (main(command), node.posted) == (1, [])
    assert "nothing was changed" in capsys.readouterr().err
    assert main([*command, "--yes", "--wait", "0s"]) == 1
    assert "timed out after 0 s" in capsys.readouterr().err
    node.routes["/api/status"] = status(format={"log": 3})
    assert main([*command, "--yes", "--json"]) == 0
    assert capsys.readouterr().out == '{"change":"raise","format":3}\n'


@pytest.mark.parametrize(("follower", "is_raised"), [(4, False), (3, True)])
def test_older_leader_is_not_reported_as_upgraded(node, tmp_path, capsys, follower, is_raised):
    (tmp_path / "token").write_text("5e" * 32)
    node.routes["/api/status"] = status(format={"log": 3, "members": {"a": 3, "b": follower}})
    where = ["--admin", node.admin, "--token-file", str(tmp_path / "token")]
    assert main(["format", "raise", "--yes", *where]) == (0 if is_raised else 1)
    assert not node.posted
    advice = "repeat it after you upgrade them" if is_raised else "older version of crowd: a"
    assert advice in capsys.readouterr().err


@pytest.mark.parametrize("newest", [FORMAT, FORMAT - 1])
def test_newest_format_needs_no_confirmation(node, capsys, newest):
    members = {"a": newest, "b": newest, "c": None}
    node.routes["/api/status"] = status(format={"log": newest, "members": members})
    command = ["format", "raise", "--admin", node.admin]
    assert (main(command), node.posted) == (0, [])
    output = capsys.readouterr()
    assert output.out.startswith(f"log format is already {newest}")
    assert ("repeat it after you upgrade them" in output.err) == (newest < FORMAT)
    assert main([*command, "--json"]) == 0
    assert capsys.readouterr().out == f'{{"change":"raise","format":{newest}}}\n'


def test_nodes_that_are_newer_than_the_command_need_confirmation(node, capsys):
    node.routes["/api/status"] = status(format={"log": FORMAT, "members": {"a": FORMAT + 1}})
    assert (main(["format", "raise", "--admin", node.admin]), node.posted) == (1, [])
    assert "nothing was changed" in capsys.readouterr().err

"""`crowd format raise` needs confirmation, and succeeds only once the log has the new format."""

from __future__ import annotations

import pytest

from crowd.cli import main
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
    assert bool(node.posted) == is_raised
    advice = "repeat it after you upgrade them" if is_raised else "older version of crowd: a"
    assert advice in capsys.readouterr().err

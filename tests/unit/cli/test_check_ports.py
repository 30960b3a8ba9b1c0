"""`crowd check` warns of a node whose own ports collide."""

from __future__ import annotations

import pytest

from crowd.cli.commands.check import check_file


@pytest.mark.parametrize(
    ("listen", "admin", "collides"),
    [
        (":2106", "127.0.0.1:2106", True),
        ("127.0.0.1:2104", "127.0.0.1:2104", True),
        ("[::1]:2104", "[::]:2104", True),
        ("10.0.0.1:2106", "127.0.0.1:2106", False),
        ("[::1]:2104", ":2104", False),
        ("tcp:0", "tcp:0", False),
        ("unix:/run/crowd.sock", ":2106", False),
    ],
)
def test_listener_on_the_admin_port(tmp_path, listen, admin, collides):
    file = tmp_path / "crowd.toml"
    file.write_text(f'[node]\nlisten = "{listen}"\nadmin = "{admin}"\n')
    verdict = check_file(str(file), None, loads_secrets=False)
    assert not verdict.problems
    assert ("node.listen and node.admin both use port" in str(verdict.warnings)) == collides

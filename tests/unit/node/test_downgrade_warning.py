"""A change that ends the option of a downgrade says so, in the log and to the operator."""

from __future__ import annotations

import subprocess
import sys

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.cli import main
from crowd.model.command import PREVIOUS_FORMAT
from tests.unit.node.configured_cluster import ConfiguredCluster, file, parse

FILTER = 'filter = { "form:shop" = "a" }\n'
JWT = '[[route]]\npath = "/orders"\njwt.issuer = "https://a.test"\njwt.audience = "a"\n'
SCOPES = JWT + 'jwt.scopes = "write"\n'
NODE = """
import sys
from pathlib import Path
from twisted.internet import reactor
from crowd.config.loader import load_with_defaults_and_warnings
from crowd.node.reload import ConfigReloader

path = Path(sys.argv[1])
ConfigReloader(
    reactor, path, load_with_defaults_and_warnings(path), None,
    prevents_downgrade=lambda _: sys.argv[2] == "True",
).start()
reactor.callWhenRunning(print, flush=True)
# A blocking read would miss a signal that arrives just before it. The reactor wakes up.
reactor.run()
"""


@pytest.mark.parametrize(
    ("more", "is_down", "prevents"),
    [
        (SCOPES, False, True),
        (SCOPES, True, False),  # deferred until the member returns
        (JWT, False, False),
        (FILTER, False, False),
        (FILTER, True, False),
        ('timeout = "1 s"\n', False, False),
    ],
)
def test_warning_is_given_exactly_when_the_format_rises(more, is_down, prevents):
    cluster = ConfiguredCluster(first_format=PREVIOUS_FORMAT).start().sync()
    leader = cluster.leader
    if is_down:
        cluster.crash(cluster.followers[0])
        cluster.run(1)
    text = file(more=more)
    assert cluster.proposers[leader].prevents_downgrade(parse(text, leader)) == prevents
    with capturedLogs() as events:
        cluster.reload(leader, text).run(3)
    assert cluster.is_applied(leader) == (not is_down or more != SCOPES)
    assert (cluster.ledger.format > PREVIOUS_FORMAT) == prevents
    assert any("rules out a downgrade" in formatEvent(each) for each in events) == prevents


@pytest.mark.parametrize("prevents", [False, True])
def test_reload_command_prints_the_warning(tmp_path, capsys, prevents):
    path = tmp_path / "node.toml"
    path.write_text(file())
    command = [sys.executable, "-c", NODE, path, str(prevents)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout.readline()
            assert main(["reload", str(node.pid)]) == 0
        finally:
            node.kill()
    out, err = capsys.readouterr()
    assert (out, "rules out a downgrade" in err) == ("reloaded\n", prevents)

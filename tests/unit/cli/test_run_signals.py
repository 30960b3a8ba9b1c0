"""Signals that reach `crowd run` or ``twistd`` before the node has installed its handlers."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import signal, sys

def signal_during_import(event, arguments):
    if event == "import" and arguments[0] == "{module}":
        print("signalled", flush=True)
        signal.raise_signal(signal.{name})

signal.signal(signal.{name}, signal.SIG_DFL)
sys.addaudithook(signal_during_import)
{start}
"""
RUN = "from crowd.cli import main; main(['run', *sys.argv[1:]])"
TWISTD = "from twisted.scripts.twistd import run; sys.argv[1:1] = ['-n', 'crowd']; run()"


@pytest.mark.parametrize("name", ["SIGHUP", "SIGUSR1"])
@pytest.mark.parametrize(
    ("start", "module"),
    [
        (RUN, "twisted.scripts"),
        (TWISTD, "crowd.config.loader"),
        (TWISTD, "twisted.internet.epollreactor"),
    ],
    ids=["run", "plugin", "reactor"],
)
def test_signal_during_imports_does_not_kill_the_node(tmp_path, name, start, module):
    program = PROGRAM.format(name=name, start=start, module=module)
    command = [sys.executable, "-c", program, "--config", "missing.toml"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "signalled" in result.stdout
    assert "missing.toml" in result.stderr

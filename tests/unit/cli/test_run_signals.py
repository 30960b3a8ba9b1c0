"""Signals that reach `crowd run` before the node has installed its handlers."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import signal, sys
from crowd.cli import main

def signal_during_import(event, arguments):
    if event == "import" and arguments[0] == "twisted.scripts":
        print("signalled", flush=True)
        signal.raise_signal(number)

number = signal.Signals[sys.argv[1]]
signal.signal(number, signal.SIG_DFL)
sys.addaudithook(signal_during_import)
sys.exit(main(["run", "--config", "missing.toml"]))
"""


@pytest.mark.parametrize("name", ["SIGHUP", "SIGUSR1"])
def test_signal_during_imports_does_not_kill_the_node(tmp_path, name):
    command = [sys.executable, "-c", PROGRAM, name]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "signalled" in result.stdout
    assert "missing.toml" in result.stderr

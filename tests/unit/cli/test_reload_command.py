"""`crowd reload` finds the node without a PID, and never signals another process."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager

import msgspec
import pytest

from crowd.cli import main

PROCESS = """
import os, select, signal, sys, time
from crowd.node.reload_result import REJECTED, RELOADED, send_reload_result

lock = open(sys.argv[1], "w")
print(os.getpid(), file=lock, flush=True)
if sys.argv[2] == "unrelated":
    lock.close()
result = REJECTED if sys.argv[2] == "rejecting" else RELOADED
if sys.argv[2] == "starting":
    print(flush=True)
    time.sleep(1)
if sys.argv[2] != "repair":
    signal.signal(signal.SIGHUP, lambda *_: send_reload_result(result))
print(flush=True)
# A signal that arrives just before a blocking call is handled only when that call returns.
while not select.select([sys.stdin], [], [], 0.05)[0]:
    pass
"""


@contextmanager
def process_in(data_dir, kind):
    data_dir.mkdir()
    command = [sys.executable, "-c", PROCESS, data_dir / "lock", kind]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield process


@pytest.mark.parametrize("arguments", [[], ["--directory", "."], ["--directory", "b"]])
def test_running_node_of_a_shared_file_is_found(tmp_path, monkeypatch, capsys, arguments):
    monkeypatch.chdir(tmp_path)
    assert main(["init", ".", "--single-file"]) == 0
    with process_in(tmp_path / "b", "node"):
        assert main(["reload", *arguments]) == 0
    assert capsys.readouterr().out.count("reloaded") == 1


@pytest.mark.parametrize(("kind", "status"), [("node", 0), ("unrelated", 1), ("repair", 1)])
def test_only_a_node_that_holds_the_lock_is_signalled(tmp_path, monkeypatch, kind, status):
    monkeypatch.chdir(tmp_path)
    with process_in(tmp_path / "crowd-data", kind) as process:
        assert main(["reload"]) == status
        assert process.poll() is None


def test_nodes_that_a_rejection_leaves_out_are_named(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["init", ".", "--single-file"]) == 0
    with (
        process_in(tmp_path / "a", "node"),
        process_in(tmp_path / "b", "rejecting") as b,
        process_in(tmp_path / "c", "node") as c,
    ):
        assert main(["reload"]) == 1
    assert f"not reloaded: {b.pid}, {c.pid}" in capsys.readouterr().err


def test_starting_node_is_not_killed(tmp_path):
    with process_in(tmp_path / "a", "starting") as process:
        assert main(["reload", str(process.pid)]) == 0


@pytest.mark.parametrize("text", ["", 'a = "'])
def test_running_node_without_a_valid_file_is_reported(tmp_path, monkeypatch, capsys, text):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "."]) == 0
    (tmp_path / "c.toml").write_text(text)
    with process_in(tmp_path / "a", "node"), process_in(tmp_path / "c", "node") as c:
        assert main(["reload"]) == 1
        assert main(["reload", "--directory", "a"]) == 0
    assert f"PID {c.pid} is not reloaded" in capsys.readouterr().err


@pytest.mark.parametrize(("file", "status"), [("", 0), ("other/x.toml", 0), ("deleted.toml", 1)])
def test_only_a_node_with_its_file_here_counts_as_skipped(tmp_path, monkeypatch, file, status):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "."]) == 0
    with process_in(tmp_path / "a", "node"), process_in(tmp_path / "other", "node"):
        record = {"config_path": bytes(tmp_path / file)} if file else {}
        (tmp_path / "other/config-record.json").write_bytes(msgspec.json.encode(record))
        assert main(["reload"]) == status


@pytest.mark.parametrize("arguments", [[], ["--directory", "."]])
def test_invalid_shared_file_explains_how_to_reload_secrets(
    tmp_path, monkeypatch, capsys, arguments
):
    monkeypatch.chdir(tmp_path)
    assert main(["init", ".", "--single-file"]) == 0
    file = tmp_path / "cluster.toml"
    file.write_text(f"invalid\n{file.read_text()}")
    with process_in(tmp_path / "a", "node"):
        assert main(["reload", *arguments]) == 1
        assert "no node was reloaded" in capsys.readouterr().err
        assert main(["reload", "--directory", "a"]) == 0

"""Stale PID files and sockets left by a killed node do not prevent a restart."""

from __future__ import annotations

import os
import socket

import pytest
from twisted.scripts.twistd import ServerOptions

from crowd.node.leftovers import PidFile, free_socket


def parsed(*words):
    options = ServerOptions()
    options.parseOptions([*words, "-n", "crowd", "--upstream", "http://127.0.0.1:9"])
    return options


def test_twistd_is_not_asked_about_its_own_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = parsed()
    assert options["pidfile"] == ""
    assert options.subOptions.pid_file is not None


@pytest.mark.parametrize("name", ["twistd.pid", "other.pid"])
def test_a_users_own_pid_file_is_twistds(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    for words in ([f"--pidfile={name}"], ["--pidfile", "".join(name)], [f"--pid={name}"]):
        options = parsed(*words)
        assert options["pidfile"] == str(tmp_path / name)
        assert options.subOptions.pid_file is None


def test_no_pid_file_is_none():
    assert parsed("--pidfile=").subOptions.pid_file is None


def test_the_number_is_written_once_the_lock_is_held(tmp_path):
    path = tmp_path / "twistd.pid"
    path.write_text("1234567890")
    file = PidFile(path)
    file.open()
    assert path.read_text() == "1234567890", "that of a node that runs"
    file.write()
    assert path.read_text() == str(os.getpid())
    file.remove()
    assert not path.exists()


def test_another_nodes_number_stays(tmp_path):
    path = tmp_path / "twistd.pid"
    file = PidFile(path)
    file.open()
    file.write()
    path.write_text("1")
    file.remove()
    assert path.read_text() == "1"


def test_a_file_that_cannot_be_written_is_none(tmp_path):
    file = PidFile(tmp_path / "missing" / "twistd.pid")
    file.open()
    file.write()
    file.remove()


def listening(path):
    server = socket.socket(socket.AF_UNIX)
    server.bind(str(path))
    server.listen(1)
    return server


@pytest.mark.parametrize("text", ["unix:{}", "unix:address={}:mode=660"])
def test_a_socket_where_nobody_listens_is_removed_with_its_lock(tmp_path, text):
    path, lock = tmp_path / "a:b", tmp_path / "a:b.lock"
    lock.symlink_to(str(os.getpid()))
    endpoint = text.format(str(path).replace(":", "\\:"))
    with listening(path):
        free_socket(endpoint)
        assert path.exists()
        assert lock.is_symlink()
    free_socket(endpoint)
    assert not path.exists()
    assert not lock.is_symlink()


def test_a_lock_without_its_socket_is_removed(tmp_path):
    lock = tmp_path / "a.lock"
    lock.symlink_to(str(os.getpid()))
    free_socket(f"unix:{tmp_path}/a")
    assert not lock.is_symlink()


def test_what_is_no_socket_stays(tmp_path):
    file = tmp_path / "a"
    file.write_text("letters")
    free_socket(f"unix:{file}")
    free_socket("tcp:2104")
    assert file.read_text() == "letters"

"""Startup error messages name the problem and the remedy."""

from __future__ import annotations

import os

import pytest
from twisted.internet.error import CannotListenError
from twisted.python.failure import Failure

from crowd.model.errors import FatalError
from crowd.service import describe_fatal_error, describe_listen_failure
from crowd.storage.dead_letters import SqliteDeadLetterBackend
from crowd.storage.journal import DiskFileSystem, open_journal
from tests.unit.storage.journal.fakes import ManualWriter


def start(directory):
    """Open a node's storage, which must fail, and return the fatal error message."""
    try:
        open_journal(
            directory, cluster="c", node="a", filesystem=DiskFileSystem(), writer=ManualWriter()
        ).close()
        SqliteDeadLetterBackend(directory)
    except FatalError as error:
        return describe_fatal_error(error, directory)
    raise AssertionError("it starts")


def test_corrupt_log_error_suggests_crowd_repair(tmp_path):
    (tmp_path / "0000000000000001.segment").touch()
    assert start(str(tmp_path)).endswith(f"; see `crowd repair {tmp_path}`")


@pytest.mark.parametrize("name", ["lock", "memory", "letters.sqlite"])
def test_permission_error_suggests_chown(tmp_path, monkeypatch, name):
    """This happens after a service's node has been started once as root."""
    opened = os.open

    def refuse(path, *arguments, **options):
        if str(path).endswith(name):
            raise PermissionError(13, "Permission denied", str(path))
        return opened(path, *arguments, **options)

    monkeypatch.setattr(os, "open", refuse)
    assert start(str(tmp_path)).endswith(f": `chown -R {os.geteuid()} {tmp_path}`")


def test_port_in_use_names_its_option():
    failure = Failure(CannotListenError("", 2106, OSError(98, "Address already in use")))
    text = describe_listen_failure(failure, "node.admin", "tcp:2106")
    assert text.startswith("node.admin: cannot listen on tcp:2106: ")
    assert "Address already in use" in text

"""Spawns a worker process, relays its log and reports its exit.

A worker inherits its link as `LINK_FD`, and the listening sockets from `LISTENING_FD` upwards, in
the order of `node.listen`. Its output consists of JSON log lines (``crowd.logs``), which are copied
to the node's log with the worker's number.
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.error import ProcessDone, ProcessExitedAlready, ProcessTerminated
from twisted.internet.protocol import ProcessProtocol
from twisted.logger import InvalidLogLevelError, Logger, LogLevel
from twisted.protocols.basic import LineReceiver

from crowd.sockets.child_process import (
    attach_protocol_to_socket,
    child_environment,
    python_module_command,
)
from crowd.workers.ipc import WorkerIpcConnection

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.python.failure import Failure

    from crowd.workers.worker_handle import WorkerHandle

LINK_FD: Final = 3
LISTENING_FD: Final = 4

LINE_BYTES_MAX: Final = 64 * 1024
"""Maximum length of a log line, enough for a traceback. Longer lines are truncated."""


def spawn_worker(
    reactor: Any, node_name: str, worker: WorkerHandle, worker_number: int,
    listening_fds: Sequence[int], on_exit: Callable[[str], None],
) -> WorkerProcess:  # fmt: skip
    """Start a worker process that inherits `listening_fds`, and connect `worker` to it.

    `on_exit` is called once, in a later reactor iteration, with the exit status or signal. Raises
    OSError if the process cannot be started.
    """
    command = python_module_command("crowd.workers")
    command += ["--node", node_name, "--number", str(worker_number)]
    command += ["--sockets", str(len(listening_fds))]
    process = WorkerProcess(worker_number, on_exit)
    ours, theirs = socket.socketpair()
    with ours, theirs, Path(os.devnull).open("rb") as devnull:
        ours.setblocking(False)
        theirs.setblocking(False)
        fds = {0: devnull.fileno(), 1: "r", 2: "r", LINK_FD: theirs.fileno()}
        fds |= dict(enumerate(listening_fds, LISTENING_FD))
        reactor.spawnProcess(
            process, sys.executable, command, env=child_environment(), childFDs=fds
        )
        worker.link = WorkerIpcConnection(worker)
        attach_protocol_to_socket(reactor, ours, worker.link)
    return process


class WorkerProcess(ProcessProtocol):
    """A running worker process: relays its log to the node's log, and reports its exit."""

    def __init__(self, worker_number: int, on_exit: Callable[[str], None]) -> None:
        self.pid = 0
        self._lines = _LogRelay(worker_number)
        self._on_exit = on_exit

    def kill(self) -> None:
        """Send SIGKILL, unless the process has already exited."""
        transport: Any = self.transport  # poorly typed in Twisted
        with suppress(ProcessExitedAlready):  # then `processEnded` is on its way
            transport.signalProcess("KILL")

    def connectionMade(self) -> None:  # noqa: N802 - Twisted's
        self.pid = self.transport.pid  # type: ignore[union-attr]  # connected by now

    def outReceived(self, data: bytes) -> None:  # noqa: N802 - Twisted's
        self._lines.dataReceived(data)  # type: ignore[no-untyped-call]  # Twisted's

    errReceived = outReceived  # noqa: N815 - Twisted's

    def processEnded(self, reason: Failure) -> None:  # noqa: N802 - Twisted's
        error = reason.value
        if isinstance(error, ProcessTerminated) and error.signal is not None:
            exit_reason = f"signal {error.signal}"
        elif isinstance(error, ProcessDone | ProcessTerminated):
            exit_reason = f"exit status {error.exitCode or 0}"
        else:
            exit_reason = reason.getErrorMessage()
        self._on_exit(exit_reason)


class _LogLine(msgspec.Struct):
    """The required parts of a worker's JSON log line."""

    level: str
    source: str
    message: str
    failure: str = ""


_RESERVED_LOG_KEYS: Final = frozenset({"time", "self", "format", *_LogLine.__struct_fields__})
"""Keys of a log line that are not event fields, or cannot be keyword arguments."""


class _LogRelay(LineReceiver):
    delimiter = b"\n"
    MAX_LENGTH = LINE_BYTES_MAX
    _log = Logger()

    def __init__(self, number: int) -> None:
        self._number = number

    def lineReceived(self, line: bytes) -> None:  # noqa: N802 - Twisted's
        try:
            values = msgspec.json.decode(line)
            parsed = msgspec.convert(values, _LogLine)
            level = LogLevel.levelWithName(parsed.level)
        except msgspec.DecodeError, UnicodeDecodeError, InvalidLogLevelError:
            # Not a JSON log line, so probably an error from the interpreter itself.
            text = line.decode("utf-8", "replace")
            self._log.warn("worker {worker}: {text}", worker=self._number, text=text)
            return
        text = "\n".join(filter(None, [parsed.message, parsed.failure]))
        fields = {name: value for name, value in values.items() if name not in _RESERVED_LOG_KEYS}
        fields |= {"worker": self._number, "text": text, "said_by": parsed.source}
        self._log.emit(level, "worker {worker}: {text}", **fields)

    def lineLengthExceeded(self, line: bytes) -> None:  # noqa: N802 - Twisted's
        self.lineReceived(line[:LINE_BYTES_MAX])

# ruff: noqa: N802 - Twisted's names
"""Parent side of child processes that are connected through a socket pair.

Helper processes (body validation and search) answer one framed request at a time; their side is
``crowd.sockets.child_main``. Workers are spawned by ``crowd.workers.process``, because they inherit
listening sockets and their log and exit status are relayed.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from twisted.internet.protocol import Factory, Protocol, connectionDone

import crowd
from crowd.model.errors import MalformedFrameError
from crowd.sockets.frames import FrameDecoder

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.python.failure import Failure


def child_environment() -> dict[str, str]:
    """Return this process's environment, with this copy of crowd first on PYTHONPATH."""
    root = str(Path(crowd.__file__).parents[1])
    paths = [root, *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {"PYTHONPATH": os.pathsep.join(paths)}


def python_module_command(module: str) -> list[str]:
    return [sys.executable, "-P", "-m", module]  # -P prevents imports from the working directory


def attach_protocol_to_socket(reactor: Any, connected: socket.socket, protocol: Protocol) -> None:
    """Run `protocol` on a duplicate of a non-blocking Unix socket, which the caller then closes."""
    factory = Factory.forProtocol(lambda: protocol)
    reactor.adoptStreamConnection(connected.fileno(), socket.AF_UNIX, factory)


class HelperProcessConnection(Protocol):
    """The parent's end of the connection to a helper process."""

    transport: Any

    def __init__(
        self,
        on_result: Callable[[Any], None],
        on_lost: Callable[[], None],
        response_type: type[Any],
    ) -> None:
        """Pass each of the helper process's responses, decoded as `response_type`, to `on_result`.

        `on_lost` is called when the connection closes, as it does when the helper exits.
        """
        self._frames = FrameDecoder()
        self._on_result = on_result
        self._on_lost = on_lost
        self._decode = msgspec.msgpack.Decoder(response_type).decode

    def dataReceived(self, data: bytes) -> None:
        """Decode responses, and abort the connection if one is malformed."""
        try:
            for frame in self._frames.feed(data):
                self._on_result(self._decode(frame))
        except MalformedFrameError, msgspec.MsgspecError:
            self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        del reason
        self._on_lost()


def spawn_helper_process(
    reactor: Any, module: str, connection: HelperProcessConnection
) -> Callable[[], None]:
    """Run `module` in a child that exits with this process; return a function that kills it."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        process = subprocess.Popen(  # noqa: S603 - the module is one of crowd's own
            python_module_command(module), env=child_environment(),
            stdin=theirs.fileno(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        ours.setblocking(False)
        attach_protocol_to_socket(reactor, ours, connection)

    def kill() -> None:
        if process.returncode is None:
            process.kill()
            reactor.callInThread(process.wait)  # freeing its memory may take a while

    return kill

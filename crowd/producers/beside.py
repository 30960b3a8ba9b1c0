"""Child side of a helper process that serves requests from its node.

The child reads framed requests from standard input, which is a socket, responds to them one at a
time, and exits when the node closes the socket. ``crowd.producers.checker`` and
``crowd.admin.searcher`` are built on it. The parent side is in ``crowd.producers.checks``.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.raft.frames import FrameDecoder, encode_frame

if TYPE_CHECKING:
    from collections.abc import Callable

_PIECE_BYTES: Final = 256 * 1024


def serve(link: socket.socket, kind: type[Any], answer: Callable[[Any], msgspec.Struct]) -> None:
    """Decode each request on `link` as `kind` and respond with `answer`, until end of file."""
    frames = FrameDecoder()
    decode = msgspec.msgpack.Decoder(kind).decode
    while piece := link.recv(_PIECE_BYTES):
        for frame in frames.feed(piece):
            link.sendall(encode_frame(msgspec.msgpack.encode(answer(decode(frame)))))


def run(kind: type[Any], answer: Callable[[Any], msgspec.Struct], nice: int) -> int:
    """Serve the parent over standard input, ignoring terminal signals, which the parent handles."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    os.nice(nice)
    with socket.socket(fileno=0) as link, suppress(ConnectionError):  # the parent has exited
        serve(link, kind, answer)
    return 0


def failure(error: BaseException) -> str:
    """Return a truncated description of `error` for the parent's log."""
    return f"{type(error).__name__}: {error}"[:500]

"""Entry point of a worker process, which the main process starts.

Sets up the inherited file descriptors, logging and signals. The worker exits when its link to the
main process closes. SIGTERM drains it. SIGINT, SIGHUP and SIGUSR1 are ignored: they may be sent to
the whole process group, and the main process handles them.
"""

from __future__ import annotations

import argparse
import atexit
import signal
import socket
import sys
import time
from typing import TYPE_CHECKING, Any, TextIO, cast

from twisted.internet.threads import deferToThread
from twisted.logger import globalLogBeginner

from crowd.logs import json_lines, public_observer
from crowd.node import gc_tuning, reactor_patch
from crowd.node.log_writer import (
    NODE_LOG_BYTES_MAX,
    STDERR_FD,
    FileOutput,
    LogTextStream,
    LogWriter,
)
from crowd.node.stack_limit import limit_recursion_in_c
from crowd.sockets.child_process import attach_protocol_to_socket
from crowd.sockets.dns import install_threaded_resolver
from crowd.workers.port import InheritedSocketEndpoint
from crowd.workers.process import LINK_FD, LISTENING_FD
from crowd.workers.worker_service import WorkerService

if TYPE_CHECKING:
    from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> int:
    """Serve requests until the worker is drained or the main process exits."""
    options = _parse_arguments(arguments)
    writer = LogWriter(FileOutput(STDERR_FD), "the log to the main process", NODE_LOG_BYTES_MAX)
    atexit.register(writer.flush)
    observer = public_observer(json_lines(cast("TextIO", LogTextStream(writer))))
    globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)
    from twisted.internet import reactor as installed  # noqa: PLC0415  importing it installs it

    reactor: Any = installed
    reactor.seconds = time.monotonic  # see crowd.service
    install_threaded_resolver(reactor)
    endpoints = [
        InheritedSocketEndpoint(reactor, socket.socket(fileno=LISTENING_FD + index))
        for index in range(options.sockets)
    ]
    service = WorkerService(reactor, endpoints, reactor.stop, deferToThread)
    with socket.socket(fileno=LINK_FD) as link:
        attach_protocol_to_socket(reactor, link, service.link)
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: reactor.callFromThread(service.drain))
    limit_recursion_in_c()
    sys.setswitchinterval(reactor_patch.SWITCH_INTERVAL_S)
    gc_tuning.tune_gc_after_startup(reactor)
    reactor_patch.try_optimize_epoll_dispatch(reactor)
    reactor.run(installSignalHandlers=False)
    return 0


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="crowd.workers",
        description="Serve producers' requests for a node. The node starts this process; do not run it manually.",
    )
    parser.add_argument(
        "--node", required=True, metavar="NAME", help="node name, shown in process listings"
    )
    parser.add_argument(
        "--number", required=True, type=int, help="worker number, shown in process listings"
    )
    parser.add_argument(
        "--sockets", required=True, type=int, help="number of inherited listening sockets"
    )
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())

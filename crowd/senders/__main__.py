"""Entry point of a sender process, which exits when its link to the node closes.

Signals are ignored: a terminal or systemd sends them to the whole process group, and the node needs
its senders until the attempts in flight have ended.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from typing import Any

from twisted.logger import globalLogBeginner

from crowd.delivery.http_sender import HTTPSender
from crowd.logs import json_lines, public_observer
from crowd.node import gc_tuning, reactor_patch
from crowd.senders.child import SenderService
from crowd.sockets.child_process import attach_protocol_to_socket
from crowd.sockets.dns import install_threaded_resolver
from crowd.workers.process import LINK_FD


def main() -> None:
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    observer = public_observer(json_lines(sys.stderr))
    globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)
    from twisted.internet import reactor as installed  # noqa: PLC0415  importing it installs it

    reactor: Any = installed
    reactor.seconds = time.monotonic  # the node's clock, and so the lease's
    install_threaded_resolver(reactor)
    service = SenderService(
        reactor,
        lambda definition, holds_lease: HTTPSender(reactor, definition, holds_lease, None),
        lambda: os._exit(0),  # a graceful stop would flush requests and wait for DNS lookups
    )
    with socket.socket(fileno=LINK_FD) as link:
        attach_protocol_to_socket(reactor, link, service.link)
    service.send_heartbeats()
    gc_tuning.tune_gc_after_startup()
    reactor_patch.try_optimize_epoll_dispatch(reactor)
    reactor.run(installSignalHandlers=False)


if __name__ == "__main__":
    main()

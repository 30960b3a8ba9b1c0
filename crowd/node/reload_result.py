"""Reporting of a reload's result to `crowd reload`, since a signal cannot return one.

The command listens on an abstract UNIX socket that is named after the node's PID, and the node
sends one datagram there after a reload, unless another one is waiting. Any local user can listen, so the datagram has no
error text. Abstract sockets exist only on Linux.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Final

RELOADED: Final = b"reloaded"
REJECTED: Final = b"rejected"
NEEDS_EVERY_MEMBER: Final = b"rejected, needing every member"
WITH_REASONS: Final = b"rejected, with the reasons in the record"

RAISING_FORMAT: Final = b", raising the log format"
CHANGING_KEYS: Final = b", changing idempotency keys"
KEEPING_CREDENTIAL: Final = b", keeping a credential"
KEEPING_REVOKED_ACCESS: Final = b", keeping revoked access"
LACKING_CREDENTIAL: Final = b", lacking a credential"
USING_SHORT_SECRET: Final = b", using a short secret"
NEEDING_RESTART: Final = b", needing a restart"
NOT_IN_FORCE: Final = b", not in force"
REFUSING_MESSAGES: Final = b", refusing messages"
OTHERS_REFUSING: Final = b", with other members refusing"
NOT_COMMITTED: Final = b", not committed"
STILL_WITHHELD: Final = b", still withheld"
STILL_REFUSED: Final = STILL_WITHHELD + b" and refused"
WITHOUT_CONSUMER: Final = b", without a consumer"
BYPASSING_CONSUMER: Final = b", bypassing a consumer"
DROPPING_PRODUCER: Final = b", dropping a producer"
CHANGING_SELECTOR: Final = b", changing a selector"
REPLACING_API: Final = b", replacing an API"
DELIVERING_TWICE: Final = b", delivering twice"
DISCARDING: Final = b", discarding"
DIVERTING_ROUTE: Final = b", diverting a route"
RECREATING_CONSUMER: Final = b", recreating a consumer"
ROLLING_BACK: Final = b", rolling back"
REMOVING_AUTH: Final = b", removing authentication"
"""Warnings, which may follow `RELOADED`."""

WITH_DETAILS: Final = b", with the details in the record"


def result_address(pid: int) -> str:
    return f"\0crowd-reload-{pid}"


def send_reload_result(result: bytes) -> None:
    """Never blocks or raises: after a plain SIGHUP, nothing is listening."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.sendto(result, result_address(os.getpid()))

"""File descriptor limit, and reserves for files, peers and the admin port.

The node exits if the log cannot open its next file, so clients must never get the last descriptors.
The kernel allocates the lowest free number. Connections are accepted only while that number is
below a threshold, which keeps the higher numbers free for files and peers.

Like most servers, a node raises its soft limit to the hard limit. If that is still too low,
producers wait in the accept queue and idle connections are closed (``crowd.http.server.listener``).
"""

from __future__ import annotations

import errno
import os
import resource
from contextlib import suppress
from pathlib import Path
from typing import Final

FILE_RESERVE: Final = 128
"""For log segments (about 50), dead letters, checkpoints and peers (31 members, 64 handshakes)."""

ADMIN_PORT_RESERVE: Final = 64
"""Keeps the admin port responsive when descriptors run low."""

ACCEPT_HEADROOM: Final = 128
"""The reactor accepts 100 or more connections in one iteration before it can be paused."""


def raise_open_file_soft_limit() -> None:
    """Raise the soft descriptor limit to the hard limit, for this process and its children."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # some systems reject "unlimited"
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def open_file_soft_limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def is_near_open_file_limit(reserved: int = FILE_RESERVE + ADMIN_PORT_RESERVE) -> bool:
    """Return whether the next file descriptor would be among the last `reserved`. Takes 2 us.

    The reserve is capped at half of the limit.
    """
    limit = open_file_soft_limit()
    if limit == resource.RLIM_INFINITY:
        return False
    try:
        next_fd = os.dup(0)
    except OSError as error:
        return error.errno in {errno.EMFILE, errno.ENFILE}
    os.close(next_fd)
    return next_fd >= limit - min(reserved, limit // 2)


class DescriptorMonitor:
    """Monitor of file descriptor usage, which decides when listeners pause and resume accepting."""

    def should_pause_accepting(self) -> bool:
        """Return whether so few descriptors are free that accepting connections must pause."""
        return is_near_open_file_limit(FILE_RESERVE + ADMIN_PORT_RESERVE + ACCEPT_HEADROOM)

    def may_resume_accepting(self) -> bool:
        """Return whether enough descriptors are free to resume. Counts them in /proc/self/fd."""
        limit = open_file_soft_limit()
        reserved = min(FILE_RESERVE + ADMIN_PORT_RESERVE + ACCEPT_HEADROOM, limit // 2)
        used = sum(1 for _ in Path("/proc/self/fd").iterdir())
        return used < limit - reserved - min(ACCEPT_HEADROOM, limit // 16)

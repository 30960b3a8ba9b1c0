"""Per-connection and total resource limits of the HTTP server.

They keep its memory use bounded (invariant I7 in docs/internals/guarantees.md).
"""

from __future__ import annotations

from typing import Final

import msgspec

PARSE_BYTES_MAX: Final = 16 * 1024
"""Maximum input per llhttp call, and so the most by which parsing can overshoot a limit."""


class HTTPServerLimits(msgspec.Struct, frozen=True):
    """Size limits and timeouts for producers' connections.

    `body_bytes_max`, `in_flight_bytes_max` and `idle_s` come from the options ``limits.max_body_size``,
    ``limits.in_flight`` and ``limits.idle_timeout``. The others are fixed, for the reasons given with them.
    """

    body_bytes_max: int = 1024 * 1024
    in_flight_bytes_max: int = 64 * 1024 * 1024
    target_bytes_max: int = 8 * 1024  # RFC 9112 section 3 recommends at least 8,000.
    head_bytes_max: int = 32 * 1024  # Four times the worst case of browsers and proxies.
    headers_max: int = 128  # Real requests have 5 to 40.
    pipeline_max: int = 32  # Deeper gains nothing: all complete in one reactor iteration.
    connections_max: int = 20_000  # About 10 KiB each, so at most 200 MiB.
    connections_over: int = 512  # Twisted accepts 100 or more before it can be paused.
    request_bytes: int = 1024  # Overhead per request, charged to the in-flight budget.
    idle_s: float = 75.0  # Longer than the 60 s idle timeout of load balancers.
    head_s: float = 10.0  # For the whole head, from its first byte; never renewed.
    body_s: float = 60.0  # For a body; renewed as long as it averages `body_bytes_per_s`.
    body_bytes_per_s: int = 500  # A phone with poor coverage still sends a few KB/s.
    response_s: float = 120.0  # Far above `acknowledge_within`: only a lost response hits it.
    # Time for a client to drain the write buffer. It is renewed while the client is receiving data
    # (`send_progress`), because the kernel's buffer can hide that for longer.
    unread_s: float = 30.0
    half_closed_s: float = 3.0  # For a proxied request whose client is probably gone.
    linger_s: float = 2.0  # For a rejected client to read the response before the close.
    # After an early response the rest of a streamed body is discarded, because many clients read
    # only once they have sent everything: for this long at most, or until the client is idle.
    discard_s: float = 30.0
    discard_idle_s: float = 5.0

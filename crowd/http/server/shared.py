"""What one connection asks of all of them together, and of who answers: ports for ``listener`` and ``Router``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.http.server.budget import Budget
    from crowd.http.server.channel import Channel
    from crowd.http.server.fields import Field
    from crowd.http.server.limits import WebLimits
    from crowd.http.server.reply import Reply
    from crowd.http.server.request import Request

Shown: TypeAlias = (
    "Callable[[bytes, bytes, Sequence[Field], Reply], tuple[Reply, tuple[Field, ...]]]"
)
"""Takes a request's method, target and header fields, and an error's answer; returns what is sent, and more fields."""


class Answering(Protocol):
    """Who answers requests."""

    at_head: Callable[..., Reply | None] | None
    """The answer to a head alone, if there is one: None where no route has a door."""
    shown: Shown | None
    """How browsers are answered where something is wrong: None where no route cares."""
    streams_body: Callable[[bytes, bytes], bool] | None
    """Whether the handler for a method and target takes the body as a stream. None if no handler does."""

    def handle(self, request: Request) -> None:
        """Have a request answered, at once or later."""

    def refusal(self, method: bytes, target: bytes, host: bytes) -> Reply | None:
        """Return the answer that is certain before the body is read."""


class Shared(Answering, Protocol):
    """What all connections share. Times are the reactor's clock in seconds, 0.5 s coarse."""

    limits: WebLimits
    budget: Budget
    date: bytes
    """The line of the ``Date`` field."""
    now_s: float
    idle_by_s: float
    """When a connection that falls idle now is closed."""
    answer_by_s: float
    """When an answer that is due from now on is given up."""
    draining: bool
    requests: int
    """How many were read, for the metrics."""

    def soon(self, channel: Channel) -> None:
        """Call ``channel.turn()`` in the reactor's next turn."""

    def opened(self, channel: Channel) -> None:
        """Watch a connection's deadline."""

    def closed(self, channel: Channel) -> None:
        """Forget a connection."""

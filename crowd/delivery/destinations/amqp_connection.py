# ruff: noqa: N802 - Twisted's names
"""Adapter that runs pika's AMQP 0-9-1 client over a Twisted transport.

crowd opens the connection itself, so that a broker gets the same DNS lookup, egress filter and TLS
as an HTTP consumer (``crowd.http.client.endpoint``). Like pika's own adapters, this subclass of
`Connection` supplies I/O and timers through the ``_adapter_...`` and ``_on_stream_...`` methods.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from pika.connection import Connection
from twisted.internet.interfaces import IProtocol
from zope.interface import implementer

from crowd.model.clock import cpu_clock_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from pika.connection import Parameters
    from twisted.python.failure import Failure

    from crowd.delivery.destinations.sender import QueueOrTableSender

# Errors are reported to the caller, so pika need not log them too.
logging.getLogger("pika").setLevel(logging.CRITICAL + 1)


@implementer(IProtocol)
class AMQPConnection(Connection):
    """A pika connection that is also a Twisted protocol."""

    def __init__(
        self, sender: QueueOrTableSender, parameters: Parameters,
        on_open: Callable[[Any], None], on_close: Callable[[Any, BaseException], None],
    ) -> None:  # fmt: skip
        """Create an unconnected client. It calls `on_open` after login, and `on_close` once."""
        self._reactor = sender.reactor
        self._cpu_seconds = cpu_clock_of(sender.reactor)
        self._record_time_s = sender.record_reactor_time_s
        self._transport: Any = None
        self._is_closed_by_pika = False
        super().__init__(
            parameters, on_open, on_close, on_close, internal_connection_workflow=False
        )

    # --- Twisted's side ---------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        """Start the AMQP handshake."""
        self._transport = transport
        transport.setTcpNoDelay(True)
        self._on_stream_connected()

    def dataReceived(self, data: bytes) -> None:
        started_s = self._cpu_seconds()
        self._on_data_available(data)
        self._record_time_s(self._cpu_seconds() - started_s)

    def connectionLost(self, reason: Failure) -> None:
        """Report the disconnect to pika, without a reason if pika initiated it."""
        self._on_stream_terminated(None if self._is_closed_by_pika else reason.value)  # type: ignore[arg-type]

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abortConnection()

    # --- pika's side --------------------------------------------------------------------------------

    def _adapter_connect_stream(self) -> None:
        raise NotImplementedError  # the endpoint makes the connection

    def _adapter_disconnect_stream(self) -> None:
        self._is_closed_by_pika = True
        self.abort()  # nothing is left to send, and flushing to a dead peer would hang

    def _adapter_emit_data(self, data: bytes) -> None:
        self._transport.write(data)

    def _adapter_call_later(self, delay: float, callback: Callable[[], None]) -> object:
        return self._reactor.callLater(delay, callback)

    def _adapter_remove_timeout(self, timeout_id: Any) -> None:
        if timeout_id.active():
            timeout_id.cancel()

    def _adapter_add_callback_threadsafe(self, callback: Callable[..., Any]) -> None:
        self._reactor.callFromThread(callback)

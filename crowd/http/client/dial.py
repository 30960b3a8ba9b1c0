"""Connection establishment for one request, with failover between a service's instances.

Instances are tried in the balancer's order. The next attempt starts when one fails, or after
`ATTEMPT_DELAY_S` beside it, so an address that drops packets costs little (RFC 8305, section 5).
If every address has failed, the host names are resolved again, in case the service has moved.

Invariant: the request is given to at most one connection.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Protocol

from twisted.internet.protocol import Factory

from crowd.http.client.failure import FailureKind
from crowd.model.errors import AttemptFailedError
from crowd.sockets.error_text import describe_failure

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred
    from twisted.python.failure import Failure

    from crowd.http.client.balancer import Balancer
    from crowd.http.client.connection import ClientConnection, HTTPExchange, Instance
    from crowd.model.clock import Clock, Timer

ATTEMPT_DELAY_S: Final = 0.3

_LISTED_MAX: Final = 4
"""Addresses listed in an error, which appears in the log and the status."""


class DialOwner(Protocol):
    """Interface of the connection pool to its dials."""

    clock: Clock
    balancer: Balancer

    def create_connection(
        self, instance: Instance, exchange: HTTPExchange | None
    ) -> ClientConnection:
        """Return the protocol for a new socket. Without an exchange, it closes the socket."""

    def on_dial_failed(self, exchange: HTTPExchange, error: AttemptFailedError) -> None: ...


class _ConnectionFactory(Factory):
    noisy = False  # do not log every connection

    def __init__(self, dial: Dial, instance: Instance) -> None:
        self._dial: Dial | None = dial
        self._instance = instance

    def buildProtocol(self, addr: Any) -> ClientConnection:  # noqa: ARG002, N802  Twisted's names
        dial, self._dial = self._dial, None  # the transport keeps its factory
        assert dial is not None, "a client factory builds one protocol"
        return dial.on_connected(self._instance)


class Dial:
    """Connects one exchange to the first instance that accepts, skipping those it has failed on."""

    def __init__(self, owner: DialOwner, exchange: HTTPExchange) -> None:
        self._owner = owner
        self._balancer = owner.balancer
        self._exchange = exchange
        self._attempts: dict[Instance, Deferred[Any] | None] = {}  # in the order of starting
        self._timer: Timer | None = None
        self._has_refreshed = self._is_finished = False

    def start(self, instance: Instance | None) -> None:
        """Connect, beginning with `instance` unless that is None."""
        if instance is None:
            self._try_next()
        else:
            self._connect(instance)

    def cancel(self) -> None:
        """Stop all attempts, without notifying the owner."""
        self._is_finished = True
        self._cancel_timer()
        self._balancer.stop_waiting(self._try_next)
        attempts, self._attempts = self._attempts, {}
        for instance, connecting in attempts.items():
            instance.connecting -= 1
            if connecting is not None:
                connecting.cancel()

    def time_out(self) -> None:
        error = AttemptFailedError(FailureKind.CONNECT, "connection timed out")
        for instance in self._attempts:
            self._record_failure(instance, error)
        self._fail(self._combined_error() or error)

    def on_connected(self, instance: Instance) -> ClientConnection:
        if self._is_finished:
            return self._owner.create_connection(instance, None)
        for earlier in self._attempts:
            if earlier is instance:
                break
            earlier.record_connect_failure("slow to connect", self._owner.clock.seconds())
        self._attempts[instance] = None  # the one attempt that is not to be cancelled
        self.cancel()
        return self._owner.create_connection(instance, self._exchange)

    def _connect(self, instance: Instance) -> None:
        instance.connecting += 1
        self._attempts[instance] = None
        connecting = instance.endpoint.connect(_ConnectionFactory(self, instance))
        if instance in self._attempts:  # otherwise it has connected at once
            self._attempts[instance] = connecting
            if instance.has_peers:
                self._timer = self._owner.clock.callLater(ATTEMPT_DELAY_S, self._try_next)
        connecting.addErrback(self._on_attempt_failed, instance)

    def _on_attempt_failed(self, reason: Failure, instance: Instance) -> None:
        if self._is_finished:
            return
        del self._attempts[instance]
        instance.connecting -= 1
        error = reason.value
        if not isinstance(error, AttemptFailedError):
            error = AttemptFailedError(FailureKind.CONNECT, describe_failure(reason))
        self._record_failure(instance, error)
        self._try_next()

    def _record_failure(self, instance: Instance, error: AttemptFailedError) -> None:
        instance.record_connect_failure(error.detail, self._owner.clock.seconds())
        self._exchange.record_error(instance, error)

    def _try_next(self) -> None:
        if self._is_finished:  # cancelled by an earlier waiter for the same lookup
            return
        self._cancel_timer()
        balancer = self._balancer
        tried = {*self._exchange.errors, *self._attempts}
        now_s, exchange = self._owner.clock.seconds(), self._exchange
        instance = balancer.choose(
            now_s, tried, for_stream=exchange.opens_stream, is_retry=exchange.is_retry
        )
        if instance is not None:
            self._connect(instance)
        elif self._attempts:
            return
        elif not self._has_refreshed:
            self._has_refreshed = True
            balancer.refresh()
            self._try_next()
        elif balancer.is_resolving:
            balancer.wait_for_lookup(self._try_next)
        else:
            # A lookup that took very long may have outlived the other names' addresses.
            no_address = AttemptFailedError(FailureKind.CONNECT, "DNS lookup failed")
            self._fail(self._combined_error() or no_address)

    def _cancel_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None

    def _fail(self, error: AttemptFailedError) -> None:
        self.cancel()
        if self._exchange.errors and not error.address:
            error.address = list(self._exchange.errors)[-1].endpoint.authority
        self._owner.on_dial_failed(self._exchange, error)

    def _combined_error(self) -> AttemptFailedError | None:
        """Return one error for all failed instances and lookups; None if nothing has failed."""
        errors = self._exchange.errors
        for error in errors.values():
            if error.kind not in {FailureKind.CONNECT, FailureKind.TLS}:
                return error  # the caller must know that the request may have arrived
        reasons = list(dict.fromkeys(error.detail for error in errors.values()))
        if len(reasons) > 1:
            reasons = [f"{each.endpoint.authority}: {errors[each].detail}" for each in errors]
        reasons += self._balancer.lookup_errors
        if not reasons:
            return None
        if len(reasons) > _LISTED_MAX:
            reasons[_LISTED_MAX:] = [f"and {len(reasons) - _LISTED_MAX} more"]
        is_tls = any(error.kind == FailureKind.TLS for error in errors.values())
        return AttemptFailedError(
            FailureKind.TLS if is_tls else FailureKind.CONNECT, "; ".join(reasons)
        )

"""The client's end of a wait: holds its connection until the consumer has responded.

A producer waits if it sends ``Prefer: wait=N`` (RFC 7240, section 4.3), if its write is
conditional, or if the route requires it. A conditional write (RFC 9110, section 13) guards against
lost updates, and only the consumer knows whether it was applied. Its producer therefore waits
implicitly, and never gets 200 before delivery.

The producer receives either the consumer's response, or crowd's usual response with the status URL.
Waiting affects whether a message is accepted only while its API changes (`crowd.waiting.api_choice`).
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from math import ceil
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from crowd.http.server.problems import DEAD_LETTER, problem_reply
from crowd.http.server.response import make_reply
from crowd.model.message import RESPONSE_MARK, ConsumerId, make_waiting_client_header
from crowd.producers.status_api import STATUS_PATH_PREFIX
from crowd.waiting.duplicates import client_fingerprint
from crowd.waiting.large_response import CHUNK_BYTES, LargeResponseWriter
from crowd.waiting.results import (
    KEY_OF_ANOTHER_CLIENT,
    LOST,
    NO_MEMORY,
    REJECTION_UNKNOWN,
    build_502_response_unavailable,
)

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from twisted.internet.defer import Deferred

    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.http.server.response import Reply
    from crowd.model.clock import Clock
    from crowd.model.message import Position, RouteId
    from crowd.producers.waiting_hooks import Acknowledge
    from crowd.waiting.table import WaitingClientResult

_STATE: Final = b"Crowd-State"
_CORS: Final = b"access-control-"
"""Prefix of the consumer's CORS headers, which are dropped if the route has its own CORS policy."""

_OF_MESSAGE: Final = frozenset({b"crowd-message-id", b"idempotent-replayed"})

HALF_CLOSED_S: Final = 3.0
"""How long a wait continues after the client half-closes, as for proxied requests."""

CONDITIONAL_S: Final = 10
"""Timeout of a conditional write on a route with no configured wait. A healthy API responds by
then, and most clients and load balancers wait 30 s or more.
"""

_RESET: Final = 205
"""A 205 response has no content (RFC 9110, 15.3.6), whatever the consumer sends."""

_ELEMENT: Final = re.compile(rb'(?:[^",]|"(?:[^"\\]|\\.)*"?)+', re.DOTALL)
"""One preference with its parameters. A comma inside quotes is not a separator."""

_WAIT: Final = re.compile(
    rb'wait[ \t]*=[ \t]*(?:"([0-9]+)"|([0-9]+))[ \t]*(?:;.*)?\Z', re.IGNORECASE | re.DOTALL
)
"""RFC 7240, sections 2 and 4.3: whole seconds."""

_DIGITS_MAX: Final = 9
SECONDS_MAX: Final = 10**_DIGITS_MAX - 1
"""About thirty years; larger values are clamped. Python's int() rejects thousands of digits."""


class DeliveryResultSource(Protocol):
    """Lets a request handler wait for the result of delivering a message. Reactor thread only."""

    def consumer_to_wait_for(self, route: RouteId) -> ConsumerId | None:
        """Return the consumer whose responses are relayed to the producers of `route`, if any."""

    def wait_for_delivery_result(
        self, position: Position, consumer: ConsumerId, within_s: float, fingerprint: bytes, /
    ) -> Deferred[WaitingClientResult | None]:
        """Wait for a message's delivery to `consumer`. Fires with None on timeout; never fails.

        `fingerprint` is the `client_fingerprint` of a duplicate, and empty for the original. With
        `within_s` 0, it waits only until crowd's own 200 can no longer be contradicted.
        """

    def report_client_closed(self, position: Position, consumer: ConsumerId, /) -> None:
        """Tell the leader that a message's client may not read its response. No wait ends."""

    def cancel_delivery_wait(
        self,
        position: Position,
        consumer: ConsumerId,
        result_deferred: Deferred[WaitingClientResult | None],
        /,
    ) -> None:
        """Stop waiting for a delivery result: the producer left. The Deferred will not fire."""


@dataclass(eq=False)
class ConsumerResponseRelay:
    """Decides which producers wait for the consumer's response, and for how long.

    `timeouts_s` is the maximum wait by route path. `upstream_routes` are those among these paths
    with ``response_from = "upstream"``, where every producer waits and gets the consumer's response.
    """

    results: DeliveryResultSource
    timeouts_s: Mapping[str, float]
    clock: Clock
    upstream_routes: Container[str] = ()

    def __post_init__(self) -> None:
        self.large_responses = LargeResponseWriter(self.clock)

    def prepare_wait_and_headers(
        self, request: Request, route_path: str, route: RouteId, headers: list[Header],
        *, has_cors: bool,
    ) -> tuple[ConsumerResponseWait | None, list[Header]]:  # fmt: skip
        """Return how `request` waits for the consumer, if at all, and the headers to store with it.

        A route with no configured wait forwards the Prefer header unchanged.
        """
        fields, longest_s = request.fields, self.timeouts_s.get(route_path)
        requested_s, rest = None, headers
        if fields.prefers and longest_s is not None:
            requested_s, rest = extract_wait_preference(headers)
        is_upstream_route = route_path in self.upstream_routes
        if requested_s is None and not (fields.conditional or is_upstream_route):
            return None, headers
        within_s = CONDITIONAL_S if longest_s is None else ceil(longest_s)
        preference_applied: tuple[Header, ...] = ()
        if requested_s is not None:
            within_s = min(requested_s, within_s)
            preference_applied = ((b"Preference-Applied", b"wait=%d" % within_s),)
        has_consumer = within_s or is_upstream_route
        consumer = self.results.consumer_to_wait_for(route) if has_consumer else None
        if consumer is not None and within_s:
            mark = make_waiting_client_header(consumer)
            rest = [*rest, RESPONSE_MARK, mark] if is_upstream_route else [*rest, mark]
        wait = ConsumerResponseWait(
            self,
            consumer,
            within_s,
            preference_applied,
            fields.conditional,
            is_upstream_route,
            has_cors,
            rest,
        )
        # The client may leave while its message is being stored, before the wait starts.
        request.on_lost, request.on_half_close = (
            wait.cancel_and_take_deferred,
            wait.on_client_half_close,
        )
        return wait, rest


class ConsumerResponseWait(msgspec.Struct, eq=False):
    """One producer's wait for the consumer's response to its message.

    `consumer` is None if there is no consumer to wait for. `preference_applied` is empty unless the
    producer sent ``Prefer: wait``. `is_upstream_route` means ``response_from = "upstream"``.

    The wait is cancelled when the client disconnects, because a node allows only so many. A close
    looks the same as a half-close, so both end the wait after `HALF_CLOSED_S`, and a response is
    still sent. On an upstream route, the leader must first have released the wait.
    """

    relay: ConsumerResponseRelay
    consumer: ConsumerId | None
    within_s: int
    preference_applied: tuple[Header, ...]
    is_conditional: bool
    is_upstream_route: bool
    has_cors: bool
    request_headers: Sequence[Header]
    _is_disconnected: bool = False
    _may_have_left: bool = False  # it has closed or half-closed its connection
    _has_half_closed: bool = False  # at least `HALF_CLOSED_S` ago
    _started: tuple[Position, ConsumerId, Deferred[WaitingClientResult | None]] | None = None
    _fingerprint: bytes = b""

    def start(
        self, request: Request, position: Position, message_id: bytes,
        headers: tuple[Header, ...], acknowledge: Acknowledge, *, is_duplicate: bool,
    ) -> None:  # fmt: skip
        """Wait for the stored message's delivery result, and free the request's body meanwhile.

        The client is acknowledged at once if there is no consumer or the client has left.
        """

        def respond(result: WaitingClientResult | None) -> None:
            if result is None or not self._try_relay_response(request, result, headers):
                is_delivered = result is not None and result.state == "delivered"
                acknowledge(self._status_headers(result, message_id), is_delivered=is_delivered)

        if self._may_have_left:  # first, so that the leader never trusts this wait
            self._report_close(position)
        # Without a wait, an original has no mark, and is therefore never dropped.
        if self.consumer is None or self._is_disconnected or not (self.within_s or is_duplicate):
            respond(None)
            return
        request.connection.release_request_body(request)
        self._fingerprint = client_fingerprint(self.request_headers) if is_duplicate else b""
        within_s = 0 if self._has_half_closed else self.within_s
        self._wait(position, self.consumer, within_s).addCallback(respond)

    def _wait(
        self, position: Position, consumer: ConsumerId, within_s: float
    ) -> Deferred[WaitingClientResult | None]:
        pending = self.relay.results.wait_for_delivery_result(
            position, consumer, within_s, self._fingerprint
        )
        self._started = (position, consumer, pending)
        return pending

    def cancel_and_take_deferred(self) -> Deferred[WaitingClientResult | None] | None:
        """Stop waiting because the client left; return the result's unfired Deferred, if any."""
        self._is_disconnected = True
        self._on_close()
        if self._started is None:
            return None
        # Only once: a half-close timer must not respond to a client whose connection was lost.
        (position, consumer, pending), self._started = self._started, None
        if pending.called:
            return None
        self.relay.results.cancel_delivery_wait(position, consumer, pending)
        return pending

    def on_client_half_close(self) -> None:
        self._on_close()
        self.relay.clock.callLater(HALF_CLOSED_S, self._end_wait_after_half_close)

    def _on_close(self) -> None:
        if self._started is not None and not self._may_have_left:
            self._report_close(self._started[0])
        self._may_have_left = True

    def _report_close(self, position: Position) -> None:
        if self.is_upstream_route and self.consumer is not None:
            self.relay.results.report_client_closed(position, self.consumer)

    def _end_wait_after_half_close(self) -> None:
        started, self._has_half_closed = self._started, True
        if started is None and self.is_upstream_route:
            return  # not stored yet, so `start` requests the release; or the connection is lost
        if started is None or (cancelled := self.cancel_and_take_deferred()) is None:
            self._is_disconnected = True
        elif self.is_upstream_route:
            # The cancellation reports that the client has probably left, the release that it may
            # nevertheless get a 200.
            self._wait(started[0], started[1], 0).addCallback(cancelled.callback)
        else:
            cancelled.callback(None)

    def _status_headers(
        self, result: WaitingClientResult | None, message_id: bytes
    ) -> tuple[Header, ...]:
        """Return the headers that crowd's own response gets when it has no response to relay.

        ``Location``, the message's status URL, is omitted unless the client asked to wait or sent a
        conditional write. Other clients might mistake it for a header of the consumer.
        """
        state = (_STATE, b"accepted" if result is None else _state_header_value(result))
        if not (self.preference_applied or self.is_conditional):
            return (state,)
        location = (b"Location", STATUS_PATH_PREFIX.encode("ascii") + message_id)
        return (state, *self.preference_applied, location)

    def _try_relay_response(
        self, request: Request, result: WaitingClientResult, extra_headers: tuple[Header, ...]
    ) -> bool:
        """Send the producer the consumer's response or an error; False if there is neither."""
        if result == KEY_OF_ANOTHER_CLIENT:  # the id of the other client's message is private too
            cors = tuple(each for each in extra_headers if each[0].lower() not in _OF_MESSAGE)
            request.reply(make_reply(result.status, result.headers, result.body), cors)
            return True
        if not result.status and result.state == "dead" and self.is_upstream_route:
            request.reply(problem_reply(DEAD_LETTER), ((_STATE, b"dead"), *extra_headers))
            return True
        if not result.status and result.state == "rejected":
            result = build_502_response_unavailable("rejected", LOST)
        # On other routes a rejection is kept as a dead letter, so a 200 is true.
        if not result.status or (result == REJECTION_UNKNOWN and not self.is_upstream_route):
            return False
        reply = self._build_relayed_reply(result)
        if len(reply.body) > CHUNK_BYTES:
            if self.relay.large_responses.send_if_memory_allows(request, reply, extra_headers):
                return True
            error = build_502_response_unavailable(result.state, NO_MEMORY)
            reply = self._build_relayed_reply(error)
        request.reply(reply, extra_headers)
        return True

    def _build_relayed_reply(self, result: WaitingClientResult) -> Reply:
        headers = [*result.headers]
        if self.has_cors:
            headers = [header for header in headers if not header[0].lower().startswith(_CORS)]
        headers += self.preference_applied
        headers.append((_STATE, _state_header_value(result)))
        body = b"" if result.status == _RESET else result.body
        return make_reply(result.status, tuple(headers), body)


def _state_header_value(result: WaitingClientResult) -> bytes:
    return b"accepted" if result.state == "unknown" else result.state.encode("ascii")


def extract_wait_preference(headers: Sequence[Header]) -> tuple[int | None, list[Header]]:
    """Return the seconds of the first ``Prefer: wait``, if any, and `headers` without it.

    The preference applies to this hop only. Other and malformed preferences are forwarded.
    """
    wait_s: int | None = None
    kept: list[Header] = []
    for name, value in headers:
        if name.lower() != b"prefer":
            kept.append((name, value))
            continue
        elements = [each.strip() for each in _ELEMENT.findall(value)]
        others = []
        for element in elements:
            found = _WAIT.match(element)
            if found is None:
                others.append(element)
            elif wait_s is None:  # the first occurrence wins (section 2)
                digits = (found[1] or found[2]).lstrip(b"0")
                wait_s = int(digits or b"0") if len(digits) <= _DIGITS_MAX else SECONDS_MAX
        if len(others) == len(elements):
            kept.append((name, value))
        elif any(others):
            kept.append((name, b", ".join(filter(None, others))))
    return wait_s, kept

"""Failure categories for outgoing requests."""

from __future__ import annotations

from enum import StrEnum

from crowd.model.errors import AttemptFailedError


class FailureKind(StrEnum):
    """Why a delivery attempt or proxied request got no complete response."""

    CONNECT = "connect"
    """No connection: refused, unreachable, unknown host name, or timed out."""
    TLS = "tls"
    """The server failed verification or does not support TLS."""
    TIMEOUT = "timeout"
    """The request was sent, but the response timed out."""
    BROKEN = "broken"
    """The connection closed before the response was complete."""
    MALFORMED = "malformed"
    """The response is not valid HTTP, or cannot be forwarded."""
    LARGE = "large"
    """The head of a response to be forwarded exceeds the size limit."""
    FENCED = "fenced"
    """Not sent: this node's leader lease may have expired."""
    STOPPED = "stopped"
    """Aborted because this node is stopping or lost leadership."""
    BUSY = "busy"
    """The destination is overloaded, or this node has too many proxied requests in flight."""
    LOOP = "loop"
    """Not sent: the request has already passed through this node."""
    GONE = "gone"
    """The client disconnected, or did not read the response in time."""
    UNSIGNED = "unsigned"
    """Not sent: a signing secret or credential cannot be read on this node."""
    TOKEN = "token"  # noqa: S105  not a secret
    """Not sent: the OAuth 2.0 token endpoint did not issue an access token."""
    UNDELIVERABLE = "undeliverable"
    """The stored message cannot be turned into a request."""
    INTERNAL = "internal"
    """crowd's sender raised an unexpected exception, possibly after the request was sent."""
    REFUSED = "refused"
    """A queue or table rejected the message's size or content, like HTTP 422."""
    DENIED = "denied"
    """A queue or table rejected the message for its permissions or routing, like HTTP 403."""
    MISPLACED = "misplaced"
    """No message can be written: the login failed, or the queue or table is missing or unusable."""


class InstanceDownError(AttemptFailedError):
    """A request failed on an instance that is down, while another instance is healthy."""


class ResumptionFailedError(AttemptFailedError):
    """A TLS handshake that offered an earlier session has failed. A full one may succeed."""

    def __init__(self) -> None:
        super().__init__(FailureKind.TLS, "TLS handshake failed: the session was not resumed")

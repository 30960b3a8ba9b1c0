"""Authentication of deliveries to an HTTP consumer: configured headers and OAuth 2.0 tokens.

A 401 means that the request was not processed (RFC 9110, 15.5.2). If newer credentials are
available, it is therefore sent once more within the same attempt, even to a consumer that is not
idempotent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import fail, maybeDeferred, succeed

from crowd.credentials.http_auth import HTTPAuthCredentials
from crowd.delivery.oauth2 import TokenSource

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.internet.defer import Deferred

    from crowd.config.settings import ConsumerSettings
    from crowd.credentials.http_auth import Fields
    from crowd.credentials.signing import Secret
    from crowd.delivery.oauth2 import AccessToken


UNAUTHORIZED: Final = frozenset({401, 403})
"""Statuses after which new credentials may help. Some gateways send 403 for an expired token."""

type _SendEach[T] = Callable[[Sequence[T], Fields], list[Deferred[Any]]]
"""Sends requests with the given authentication headers. Each fires with treq's response."""


class ConsumerCredentials:
    def __init__(self, reactor: Any, settings: ConsumerSettings) -> None:
        """Raise ValueError for a bad token URL. Secrets are read on first use."""
        self._login = HTTPAuthCredentials(settings, reactor.seconds)
        has_oauth2 = settings.auth.oauth2.token_url is not None
        self._tokens = TokenSource(reactor, settings) if has_oauth2 else None
        self.is_configured = self._login.sends_credentials or has_oauth2
        """Whether crowd authenticates. Constant headers that are not credentials do not count."""
        self._adds_headers = self._login.adds_headers or has_oauth2
        self._is_closed = False

    @property
    def token_error(self) -> str:
        """Why the last token request failed; empty if it succeeded, or if there was none."""
        return "" if self._tokens is None else self._tokens.last_error

    def recent_secrets(self) -> list[Secret]:
        """Return the secrets that attempts in flight may have sent, for redaction."""
        tokens = [] if self._tokens is None else self._tokens.recent_secrets()
        return [*self._login.recent_secrets(), *tokens]

    def recent_labels(self) -> list[Secret]:
        return self._login.recent_labels()

    def close(self) -> None:
        """Stop refreshing credentials, and resending requests with them."""
        self._is_closed = True
        if self._tokens is not None:
            self._tokens.close()

    def send_authenticated[T](
        self, send: _SendEach[T], requests: Sequence[T], *, may_resend: bool = True
    ) -> list[Deferred[Any]]:
        """Send each request with credentials, and again after a 401 or 403.

        The requests fail if the credentials are unavailable.
        """
        if not self._adds_headers:
            return send(requests, ())
        if self._tokens is None:
            return self._send_with_token(None, send, requests, may_resend=may_resend)

        def on_token(token: AccessToken, request: T) -> Deferred[Any]:
            return self._send_with_token(token, send, [request], may_resend=may_resend)[0]

        return [
            maybeDeferred(self._tokens.get_token).addCallback(on_token, each) for each in requests
        ]

    def _send_with_token[T](
        self, token: AccessToken | None, send: _SendEach[T], requests: Sequence[T],
        *, may_resend: bool,
    ) -> list[Deferred[Any]]:  # fmt: skip
        try:
            headers = self._login.auth_headers()
        except Exception:  # noqa: BLE001  usually SecretUnreadableError
            return [fail() for _ in requests]
        bearer = () if token is None else ((b"Authorization", b"Bearer " + token.value.reveal()),)
        responses = send(requests, headers + bearer)
        if may_resend:
            for response, request in zip(responses, requests, strict=True):
                response.addCallback(self._resend_if_unauthorized, send, request, headers, token)
        return responses

    def _resend_if_unauthorized[T](
        self, response: Any, send: _SendEach[T], request: T, headers: Fields,
        token: AccessToken | None,
    ) -> Any:  # fmt: skip
        if response.original.code not in UNAUTHORIZED or self._is_closed:
            return response

        def resend_if_credentials_changed(has_new_token: bool) -> Any:  # noqa: FBT001  a Deferred's result
            if self._is_closed or not (has_new_token or self._login.auth_headers() != headers):
                return response
            (resent,) = self.send_authenticated(send, [request], may_resend=False)
            return resent.addCallback(self._report_if_resend_helped)

        self._login.reload_on_next_use()
        replaced = (
            succeed(False)
            if self._tokens is None or token is None
            else self._tokens.replace_rejected_token(token)
        )
        return replaced.addCallback(resend_if_credentials_changed)

    def _report_if_resend_helped(self, response: Any) -> Any:
        if self._tokens is not None and response.original.code < 400:
            self._tokens.record_replacement_helped()
        return response

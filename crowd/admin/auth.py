"""Authentication of admin requests, and redaction for unauthenticated clients.

Changing anything, or reading what producers sent, requires the node's admin token. Binding to
loopback is not enough, because a web page can send requests there too. A page cannot know the
token, and cannot send ``Authorization`` cross-origin without CORS permission. A request with a
foreign ``Origin`` is rejected even if its token is valid.
"""

from __future__ import annotations

import hmac
from typing import Any, Final

import msgspec

from crowd.admin.api.routing import AdminRequestError, quote_untrusted_input
from crowd.config.definition_json import redact_definition
from crowd.http.server.problems import BAD_CHANGE, FOREIGN_ORIGIN, NO_TOKEN, NOT_JSON
from crowd.model.definition import url_origin

REDACTED: Final = "… (requires the admin token)"


class EmptyRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a request that takes no parameters."""


class AdminAuth:
    """Bearer token check for admin requests. An empty token matches no request.

    `token` is the node's own. The cluster's shared token, once set, grants the same access.
    """

    def __init__(self, token: str) -> None:
        self._token = token
        self._shared_token = ""

    def rotate_token(self, token: str) -> bool:
        """Replace the node's own token; return whether it changed."""
        before, self._token = self._token, token
        return before != token

    def rotate_shared_token(self, token: str) -> bool:
        """Replace the shared token; return whether it changed."""
        before, self._shared_token = self._shared_token, token
        return before != token

    def require_token(self, request: Any) -> None:
        """Raise AdminRequestError unless the request's Origin and admin token are acceptable."""
        host = (request.getHeader(b"Host") or b"").lower()
        own_origins = (b"http://" + host, b"https://" + host)  # a reverse proxy may terminate TLS
        for origin in request.requestHeaders.getRawHeaders(b"Origin", []):
            if origin.lower() not in own_origins:
                detail = f"requests from the origin {quote_untrusted_input(origin)} are not allowed"
                raise AdminRequestError(FOREIGN_ORIGIN, detail)
        given = request.requestHeaders.getRawHeaders(b"Authorization", [])
        scheme, _, token = given[0].partition(b" ") if len(given) == 1 else (b"", b"", b"")
        # Compare in constant time, so that timing does not reveal how much of a guess is right.
        accepted = [each.encode("ascii") for each in (self._token, self._shared_token) if each]
        matches = [hmac.compare_digest(token.strip(), each) for each in accepted]
        if scheme.lower() != b"bearer" or not any(matches):
            shared = "the token in node.admin_token, or " if self._shared_token else ""
            raise AdminRequestError(
                NO_TOKEN,
                f"{'invalid' if given else 'missing'} admin token; send 'Authorization: Bearer' "
                f"with {shared}the contents of the file `token` in the node's data directory",
            )

    def is_authenticated(self, request: Any) -> bool:
        try:
            self.require_token(request)
        except AdminRequestError:
            return False
        return True

    def read_json_body[T](self, request: Any, body_type: type[T], example: str | None = None) -> T:
        """Authenticate the request and decode its JSON body as `body_type`; raise AdminRequestError.

        `example` is a valid body for the error text. Without one, an empty body counts as ``{}``.
        """
        self.require_token(request)
        body = request.content.read()
        if not body and example is None:
            return msgspec.convert({}, body_type)
        media_type = (request.getHeader(b"Content-Type") or b"").partition(b";")[0].strip().lower()
        if media_type != b"application/json":
            detail = (
                f"found Content-Type {quote_untrusted_input(media_type)}; expected application/json"
            )
            raise AdminRequestError(NOT_JSON, detail)
        try:
            return msgspec.json.decode(body, type=body_type)
        except (msgspec.MsgspecError, RecursionError) as error:
            reason = str(error) or "the body is nested too deeply"
            if not body:
                reason = "the body is empty"
            detail = f"{reason}; expected a JSON object such as {example or '{}'}"
            raise AdminRequestError(BAD_CHANGE, detail) from None

    def redact_consumer_secrets(self, request: Any, report: dict[str, Any]) -> dict[str, Any]:
        """Hide possible secrets in ``report["consumers"]``, unless the request is authenticated."""
        if self.is_authenticated(request):
            return report
        return report | {"consumers": [_redact_consumer(each) for each in report["consumers"]]}


def _redact_consumer(consumer: dict[str, Any]) -> dict[str, Any]:
    """Return a consumer's JSON description without secrets and private text."""
    redacted = dict(consumer)
    if "url" in redacted:
        redacted["url"] = url_origin(redacted["url"])
    if "urls" in redacted:
        redacted["urls"] = list(map(url_origin, redacted["urls"]))
    if (redacted.get("delivery") or {}).get("last_error"):
        redacted["delivery"] = redacted["delivery"] | {"last_error": ""}
    if "redirects" in redacted:
        redacted["redirects"] = redacted["redirects"] | {"locations": []}
    if "definition" in redacted:
        redacted["definition"] = redact_definition(consumer["definition"], REDACTED)
        redacted["redacted"] = redacted["definition"] != consumer["definition"]
    return redacted

"""A route's configured responses: its acknowledgement, tracking pixel and form redirects. No I/O.

They replace only crowd's own response. A success is still sent only after a quorum has stored the
message (I1).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.config import options
from crowd.http.server.response import NO_CONTENT, Reply, make_reply
from crowd.model.route_trace import TRACE_NAME

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.config.policy import AdmissionPolicy
    from crowd.http.server.headers import Header, ParsedRequestHeaders
    from crowd.model.definition import RouteDefinition

NO_STORE: Final = (b"Cache-Control", b"no-store")

PIXEL: Final = make_reply(
    200,
    (
        (b"Content-Type", b"image/gif"),
        NO_STORE,
        (b"Cross-Origin-Resource-Policy", b"cross-origin"),  # for cross-origin isolated pages
    ),
    b"GIF89a\x01\x00\x01\x00\x80\x00\x00"  # 1x1, with a table of two colors
    b"\x00\x00\x00\xff\xff\xff"
    b"\x21\xf9\x04\x01\x00\x00\x00\x00"  # color 0 is transparent
    b"\x2c\x00\x00\x00\x00\x01\x00\x01\x00\x00\x02\x02\x44\x01\x00\x3b",
)

_CACHE_HEADERS: Final = frozenset({
    b"if-match", b"if-none-match", b"if-modified-since", b"if-unmodified-since", b"if-range",
    b"range",
})  # fmt: skip


class ConfiguredProducerReplies(NamedTuple):
    """The responses that a route's configuration substitutes for crowd's own; None if unset.

    An acknowledgement confirms that a write, or a GET, is stored. The redirects send browsers that
    submit a form to the route's ``redirect`` or ``error_redirect`` page.
    """

    success_redirect: Reply | None = None
    failure_redirect: Reply | None = None
    acknowledgement: Reply | None = None
    get_acknowledgement: Reply | None = None

    def applicable_to_request(
        self, method: bytes, headers: Sequence[Header]
    ) -> ConfiguredProducerReplies:
        """Return the acknowledgement for a request's method, plus redirects for a browser."""
        stored = self.get_acknowledgement if method == b"GET" else self.acknowledgement
        if (self.success_redirect or self.failure_redirect) and is_browser_navigation(headers):
            return ConfiguredProducerReplies(self.success_redirect, self.failure_redirect, stored)
        return ConfiguredProducerReplies(None, None, stored)

    def error_reply(self, error: Reply) -> Reply:
        """Return `error`, or the redirect to the error page, which still counts as that error."""
        if self.failure_redirect is None:
            return error
        return msgspec.structs.replace(self.failure_redirect, error=error.error)


DEFAULT_REPLIES: Final = ConfiguredProducerReplies()


def replies_by_route(
    routes: Iterable[RouteDefinition], policies: Iterable[AdmissionPolicy]
) -> dict[str, ConfiguredProducerReplies]:
    """Return custom acknowledgements and form redirects by route path, for routes that have any."""
    found = {
        route.path: ConfiguredProducerReplies(get_acknowledgement=PIXEL)
        for route in routes
        if "GET" in route.methods
    }
    for policy in policies:
        replies = found.get(policy.path, DEFAULT_REPLIES)._replace(
            success_redirect=_redirect_if_configured(options.THANKS.value_or_default(policy)),
            failure_redirect=_redirect_if_configured(options.SORRY.value_or_default(policy)),
        )
        if policy.reply is not None:
            headers = tuple(
                (name.encode("ascii"), value.encode("ascii"))
                for name, value in policy.reply.headers
            )
            stored = make_reply(policy.reply.status, headers, policy.reply.body)
            replies = replies._replace(
                acknowledgement=stored, get_acknowledgement=_with_no_store(stored)
            )
        if replies != DEFAULT_REPLIES:
            found[policy.path] = replies
    return found


def allowed_methods_reply(methods: Iterable[str]) -> Reply:
    """Return the response to an OPTIONS request that is not a CORS preflight."""
    return make_reply(NO_CONTENT, ((b"Allow", ", ".join(methods).encode("ascii")),), b"")


def without_cache_headers(fields: ParsedRequestHeaders) -> ParsedRequestHeaders:
    """Remove the conditional and Range headers of a GET that is stored as a message.

    They refer to crowd's response. A consumer would respond 304 or 412, and skip the message.
    """
    kept = [header for header in fields.forwarded if header[0].lower() not in _CACHE_HEADERS]
    if len(kept) == len(fields.forwarded):
        return fields
    return msgspec.structs.replace(fields, forwarded=kept, conditional=False)


def _with_no_store(reply: Reply) -> Reply:
    """Add ``Cache-Control: no-store`` unless configured, so that every GET reaches crowd."""
    if any(name.lower() == b"cache-control" for name, _ in reply.headers):
        return reply
    return make_reply(reply.status, (*reply.headers, NO_STORE), reply.body)


def is_browser_navigation(headers: Sequence[Header]) -> bool:
    """Return whether the request is a browser navigation, whose response is shown as a page.

    In secure contexts, modern browsers send Sec-Fetch-Mode, which also tells scripts' requests
    apart. The fallback is XHTML in Accept: all browsers list it, and programs that accept HTML do
    not. A delivery from crowd keeps those headers, but would read a redirect to the error page as a success.
    """
    fields = {name.lower(): value.lower() for name, value in headers}
    if TRACE_NAME in fields:
        return False
    mode = fields.get(b"sec-fetch-mode")
    if mode is not None:
        return mode == b"navigate"
    return b"application/xhtml+xml" in fields.get(b"accept", b"")


def _redirect_if_configured(url: str | None) -> Reply | None:
    return make_reply(303, ((b"Location", url.encode("ascii")),), b"") if url else None

"""A route's configured responses: its acknowledgement, tracking pixel and form redirects. No I/O.

They replace only crowd's own response. A success is still sent only after a quorum has stored the
message (I1).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.config import options
from crowd.http.server.response import Reply, make_reply

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from crowd.config.policy import AdmissionPolicy, CustomReply
    from crowd.http.server.headers import ClassifiedHeaders, Header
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


class RouteReplies(NamedTuple):
    """A route's responses; None where crowd's default applies.

    `stored` acknowledges a write, and `stored_get` a GET. Browsers that submit a form are
    redirected to `thanks` or, after a failure, to `sorry`.
    """

    thanks: Reply | None = None
    sorry: Reply | None = None
    stored: Reply | None = None
    stored_get: Reply | None = None

    def for_request(self, method: bytes, headers: Sequence[Header]) -> RouteReplies:
        """Choose one request's responses: `stored` by its method, redirects only for browsers."""
        stored = self.stored_get if method == b"GET" else self.stored
        if (self.thanks or self.sorry) and is_browser_navigation(headers):
            return RouteReplies(self.thanks, self.sorry, stored)
        return RouteReplies(None, None, stored)


DEFAULT_REPLIES: Final = RouteReplies()


def replies_by_route(
    routes: Iterable[RouteDefinition], policies: Iterable[AdmissionPolicy]
) -> dict[str, RouteReplies]:
    """Return the responses of the routes that do not use only the defaults, by path."""
    found = {
        route.path: RouteReplies(stored_get=PIXEL) for route in routes if "GET" in route.methods
    }
    for policy in policies:
        replies = found.get(policy.path, DEFAULT_REPLIES)._replace(
            thanks=_build_redirect_reply(options.THANKS.value_in(policy)),
            sorry=_build_redirect_reply(options.SORRY.value_in(policy)),
        )
        if policy.reply is not None:
            stored = _build_reply(policy.reply)
            replies = replies._replace(stored=stored, stored_get=_uncached(stored))
        if replies != DEFAULT_REPLIES:
            found[policy.path] = replies
    return found


def without_cache_headers(fields: ClassifiedHeaders) -> ClassifiedHeaders:
    """Remove the conditional and Range headers of a GET that is stored as a message.

    They refer to crowd's response. A consumer would respond 304 or 412, and skip the message.
    """
    kept = [header for header in fields.forwarded if header[0].lower() not in _CACHE_HEADERS]
    if len(kept) == len(fields.forwarded):
        return fields
    return msgspec.structs.replace(fields, forwarded=kept, conditional=False)


def _build_reply(policy: CustomReply) -> Reply:
    headers = tuple((name.encode("ascii"), value.encode("ascii")) for name, value in policy.headers)
    return make_reply(policy.status, headers, policy.body)


def _uncached(reply: Reply) -> Reply:
    """Forbid caching unless configured otherwise: a GET served from a cache is never stored."""
    if any(name.lower() == b"cache-control" for name, _ in reply.headers):
        return reply
    return make_reply(reply.status, (*reply.headers, NO_STORE), reply.body)


def is_browser_navigation(headers: Sequence[Header]) -> bool:
    """Return whether the request is a browser navigation, whose response is shown as a page.

    In secure contexts, modern browsers send Sec-Fetch-Mode, which also tells scripts' requests
    apart. The fallback is XHTML in Accept: all browsers list it, and programs that accept HTML do
    not.
    """
    fields = {name.lower(): value.lower() for name, value in headers}
    mode = fields.get(b"sec-fetch-mode")
    if mode is not None:
        return mode == b"navigate"
    return b"application/xhtml+xml" in fields.get(b"accept", b"")


def _build_redirect_reply(page: str | None) -> Reply | None:
    return make_reply(303, ((b"Location", page.encode("ascii")),), b"") if page else None

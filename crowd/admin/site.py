"""The admin port's HTTP server and routes: health checks, metrics, status, dashboard and API.

It serves few requests, so it uses Twisted's own HTTP server. ``crowd.admin.auth``
authenticates them. No CORS header is ever sent, so foreign web pages cannot read responses. To
prevent DNS rebinding, a request that arrives on loopback must have an IP address or one of this
machine's names as its Host.
"""

from __future__ import annotations

import ipaddress
import json
import socket
from typing import TYPE_CHECKING, Any, Final

import msgspec
from klein import Klein
from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.logger import Logger
from twisted.web.server import Request, Site

from crowd.admin.audit_log import AuditLog
from crowd.admin.auth import AdminAuth, redact_consumer
from crowd.admin.consumer_api import ConsumerApi
from crowd.admin.dashboard import file, front
from crowd.admin.dead_letter_api import DeadLetterApi
from crowd.admin.find_api import FindApi
from crowd.admin.member_api import MemberApi
from crowd.admin.prometheus import exposition
from crowd.admin.replay_api import ReplayApi
from crowd.admin.why_api import WhyApi
from crowd.http.server.problems import (
    BODY_TOO_LARGE,
    FOREIGN_HOST,
    NOT_ALLOWED,
    failure_value,
    is_expected,
    problem_reply,
    reply_to_error,
)
from crowd.http.server.response import LENGTHLESS, make_reply
from crowd.sockets.descriptors import FILES, are_short

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.python.failure import Failure

    from crowd.admin.backup import BackupApi
    from crowd.admin.cluster_api import ClusterApi
    from crowd.admin.consumers import ConsumerAdmin
    from crowd.admin.erase_api import EraseApi
    from crowd.admin.letters import LetterAdmin
    from crowd.admin.members import MemberAdmin
    from crowd.admin.node_status import NodeStatusView
    from crowd.admin.replays import ReplayAdmin
    from crowd.admin.search import Searches
    from crowd.admin.why import MessageExplainer
    from crowd.http.server.response import Reply

REQUEST_BYTES_MAX: Final = 16 * 1024
"""Maximum request body. The largest valid ones are a consumer's table and 1,024 letter numbers."""

_NEVER_CACHE: Final = (b"Cache-Control", b"no-store")
_TEXT: Final = (b"Content-Type", b"text/plain;charset=UTF-8")
_JSON: Final = (b"Content-Type", b"application/json;charset=UTF-8")
_METRICS: Final = (b"Content-Type", b"text/plain;version=0.0.4;charset=utf-8")


class AdminServices(msgspec.Struct, frozen=True):
    """The services behind the admin API.

    ``heard`` returns a Deferred that fires once the leader's delivery progress is refreshed.
    """

    members: MemberAdmin
    consumers: ConsumerAdmin
    letters: LetterAdmin
    explanations: MessageExplainer
    searches: Searches
    erase_pages: Callable[[AdminAuth], EraseApi]
    backup_pages: Callable[[AdminAuth], BackupApi]
    cluster_pages: Callable[[AdminAuth], ClusterApi]
    replays: ReplayAdmin
    heard: Callable[[], Deferred[None]] = lambda: succeed(None)


class Admin:
    """One node's admin routes, as the Klein application `app`."""

    log = Logger()

    def __init__(
        self,
        view: NodeStatusView,
        operators: AdminServices,
        token: str,
        away: Callable[..., Deferred[Any]],
        name: str,
    ) -> None:
        self.app = Klein()
        self.access_check = access_check = AdminAuth(token)
        self._members = MemberApi(operators.members, access_check)
        self._consumers = ConsumerApi(operators.consumers, access_check)
        self._dead = DeadLetterApi(operators.letters, access_check)
        self._find = FindApi(operators.searches, access_check)
        self._why = WhyApi(operators.explanations, access_check)
        self._erase = operators.erase_pages(access_check)
        self._backup = operators.backup_pages(access_check)
        self._cluster = operators.cluster_pages(access_check)
        self._replays = ReplayApi(operators.replays, access_check)
        self._heard = operators.heard
        self._view = view
        self._away = away
        self._change_log = AuditLog()
        names = ("localhost", socket.gethostname(), name)
        self._names = {each.lower().encode("utf-8") for each in names}
        self.app.url_map.strict_slashes = False
        self.app.url_map.merge_slashes = False
        self.app.handle_errors(Exception)(self._failed)
        self._serve("/", GET=front)
        self._serve("/page/<name>", GET=file)
        self._serve("/api/cluster", GET=self._cluster.show)
        self._serve("/api/history", GET=self._cluster.history)
        self._serve("/livez", GET=self._livez)
        self._serve("/readyz", GET=self._readyz)
        self._serve("/metrics", GET=self._metrics)
        self._serve(
            "/api/status", GET=lambda request: self._heard().addCallback(self._status, request)
        )
        self._add_api_routes()

    def _add_api_routes(self) -> None:
        """Register the routes of the operator API."""
        members, consumers, dead = self._members, self._consumers, self._dead
        self._serve("/api/members", POST=members.add)
        self._serve("/api/members/<name>", DELETE=members.remove)
        self._serve("/api/format", POST=members.raise_format)
        self._serve(
            "/api/consumers",
            GET=lambda request: self._heard().addCallback(lambda _: consumers.show(request)),
            POST=consumers.apply,
        )
        self._serve("/api/consumers/<name>/<change>", POST=consumers.change)
        self._serve("/api/find", GET=self._find.find)
        self._serve("/api/find/<message>", GET=self._find.show)
        self._serve("/api/why/<name>", GET=self._why.show)
        self._serve("/api/backup", GET=self._backup.send)
        self._serve("/api/backup/verified", POST=self._backup.verified)
        self._serve("/api/erase", POST=self._erase.erase)
        self._serve("/api/erase/<order>", GET=self._erase.show)
        self._serve(
            "/api/replays",
            GET=lambda request: self._heard().addCallback(lambda _: self._replays.show(request)),
            POST=self._replays.begin,
        )
        self._serve("/api/replays/count", POST=self._replays.count)
        self._serve("/api/replays/<name>/<change>", POST=self._replays.change)
        self._serve("/api/dead", GET=dead.listing)
        self._serve("/api/dead/<int:number>", GET=dead.show)
        self._serve("/api/dead/replay", POST=dead.replay)
        self._serve("/api/dead/purge", POST=dead.purge)
        self._serve("/api/dead/orders", GET=dead.orders)
        self._serve("/api/dead/orders/<int:order>", DELETE=dead.stop)

    def _serve(self, path: str, **pages: Callable[..., Reply | Deferred[Any]]) -> None:
        """Register one handler per HTTP method for a path. The GET handler also serves HEAD."""
        if "GET" in pages:
            pages["HEAD"] = pages["GET"]

        def show(request: Any, **values: Any) -> Any:
            page = pages.get(request.method.decode("ascii", "replace"))
            if page is None:
                return _write_reply(problem_reply(NOT_ALLOWED, allow=tuple(sorted(pages))), request)
            if _is_loopback(request.getHost()) and not self._is_own_name(
                request.getRequestHostname()
            ):
                return _write_reply(problem_reply(FOREIGN_HOST), request)
            reply = page(request, **values)
            if isinstance(reply, Deferred):
                return reply.addCallback(_write_reply, request)
            return _write_reply(reply, request)

        self.app.route(path, endpoint=path)(self._change_log.audited(show))

    def _is_own_name(self, host: bytes) -> bool:
        """Return whether a Host is an IP address or one of this machine's names."""
        try:
            ipaddress.ip_address(host.decode("utf-8").strip("[]"))
        except ValueError:
            return host.lower() in self._names
        return True

    def _livez(self, _: Any) -> Reply:
        return make_reply(200, (_TEXT, _NEVER_CACHE), b"ok\n")

    def _readyz(self, _: Any) -> Reply:
        parts = self._view.readiness()
        lines = [f"{'ok ' if is_ok else 'NOT'} {part}: {detail}\n" for part, is_ok, detail in parts]
        status = 200 if all(is_ok for _, is_ok, _ in parts) else 503
        return make_reply(status, (_TEXT, _NEVER_CACHE), "".join(lines).encode("utf-8"))

    def _metrics(self, _: Any) -> Deferred[Reply]:
        written = self._away(exposition, self._view.counters())
        return written.addCallback(lambda text: make_reply(200, (_METRICS, _NEVER_CACHE), text))

    def _status(self, _refresh: None, request: Any) -> Reply:
        status = self._view.status()
        if not self.access_check.knows(request):
            status["consumers"] = [redact_consumer(each) for each in status.get("consumers", [])]
        text = json.dumps(status, indent=2).encode("utf-8")
        return make_reply(200, (_JSON, _NEVER_CACHE), text + b"\n")

    def _failed(self, request: Any, failure: Failure) -> bytes | None:
        error = failure_value(failure)
        if not is_expected(error):
            self.log.failure("an admin page failed", failure=failure)
        return _write_reply(reply_to_error(error), request)


def _write_reply(reply: Reply | None, request: Any) -> bytes | None:
    """Set the status and headers, and return the body for Klein to write.

    `reply` is None if the handler has already streamed its response.
    """
    if reply is None:
        return None
    request.setResponseCode(reply.status)
    for name, value in reply.headers:
        request.responseHeaders.addRawHeader(name, value)
    if reply.status not in LENGTHLESS:
        request.setHeader(b"Content-Length", b"%d" % len(reply.body))
    return reply.body


def _is_loopback(address: Any) -> bool:
    try:
        there = ipaddress.ip_address(getattr(address, "host", ""))
    except ValueError:
        return False
    return (getattr(there, "ipv4_mapped", None) or there).is_loopback  # dual-stack listener


class _BoundedRequest(Request):
    """A request with a body size limit. Twisted's default spools any size to disk."""

    _refused = False

    def gotLength(self, length: int | None) -> None:  # noqa: N802  Twisted interface
        """Reject a request whose Content-Length exceeds the limit."""
        super().gotLength(length)  # type: ignore[no-untyped-call]  # Twisted's
        if length is not None and length > REQUEST_BYTES_MAX:
            self._refuse()

    def handleContentChunk(self, data: bytes) -> None:  # noqa: N802  Twisted interface
        """Buffer a chunk of the body; reject the request if that would exceed the limit."""
        assert self.content is not None
        if self._refused:
            return
        if self.content.tell() + len(data) > REQUEST_BYTES_MAX:
            self._refuse()
        else:
            super().handleContentChunk(data)  # type: ignore[no-untyped-call]  # Twisted's

    def process(self) -> None:
        """Handle the request, unless it was already rejected."""
        if not self._refused:
            super().process()  # type: ignore[no-untyped-call]  # Twisted's

    def _refuse(self) -> None:
        self._refused = True
        reply = problem_reply(BODY_TOO_LARGE, f"expected at most {REQUEST_BYTES_MAX} bytes")
        channel: Any = self.channel  # untyped in Twisted
        channel.write(reply.head + b"Connection: close\r\n\r\n" + reply.body)
        channel.loseConnection()


class AdminSite(Site):
    """The admin port's site. It has no access log, which health probes would flood."""

    noisy = False
    requestFactory = _BoundedRequest  # noqa: N815  Twisted interface
    access_check: AdminAuth
    """Exposed so that the token can be rotated."""

    def buildProtocol(self, addr: Any) -> Any:  # noqa: N802  Twisted interface
        """Return a protocol, or None to keep the last file descriptors for storage."""
        if are_short(FILES):
            return None
        return super().buildProtocol(addr)  # type: ignore[no-untyped-call]  # Twisted's

    def log(self, request: Any) -> None:
        """Suppress the access log."""


def admin_site(
    view: NodeStatusView, operators: AdminServices, token: str,
    away: Callable[..., Deferred[Any]] = maybeDeferred, name: str = "localhost",
) -> AdminSite:  # fmt: skip
    """Return the admin port's site. Changes require `token`.

    `away` runs slow work, such as rendering metrics for a thousand consumers, in another thread.
    `name` is this node's peer host name. It is accepted as a Host, because on Debian a machine's
    own name resolves to loopback.
    """
    admin = Admin(view, operators, token, away, name)
    site = AdminSite(admin.app.resource())  # type: ignore[no-untyped-call]  # Twisted's
    site.access_check = admin.access_check
    site.displayTracebacks = False
    return site

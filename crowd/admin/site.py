"""The admin port's HTTP server, which routes requests to the handlers in `crowd.admin.api`.

It serves few requests, so it uses Twisted's own HTTP server. No CORS header is ever sent, so
foreign web pages cannot read responses. To prevent DNS rebinding, a request that arrives on
loopback must have an IP address or one of this machine's names as its Host.
"""

from __future__ import annotations

import inspect
import ipaddress
import socket
from typing import TYPE_CHECKING, Any

from klein import Klein
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.logger import Logger
from twisted.web.server import Request, Site

from crowd.admin import REQUEST_BYTES_MAX
from crowd.http.server.problems import (
    BODY_TOO_LARGE,
    FOREIGN_HOST,
    NOT_ALLOWED,
    failure_value,
    is_expected_error,
    problem_reply,
    reply_for_exception,
)
from crowd.http.server.response import LENGTHLESS
from crowd.sockets.descriptors import FILE_RESERVE, is_near_open_file_limit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from twisted.python.failure import Failure

    from crowd.admin.audit_log import AuditLog
    from crowd.http.server.response import Reply


def collect_routes(apis: Iterable[object]) -> dict[str, dict[str, Callable[..., Any]]]:
    """Return the `@route` methods of `apis` by path and HTTP method. GET handlers also serve HEAD."""
    routes: dict[str, dict[str, Callable[..., Any]]] = {}
    for api in apis:
        for _, handler in inspect.getmembers(api, lambda member: hasattr(member, "endpoint")):
            method, path = handler.endpoint
            routes.setdefault(path, {})[method] = handler
            if method == "GET":
                routes[path]["HEAD"] = handler
    return routes


class AdminApp:
    """Klein web application that routes admin requests to their handler methods.

    `peer_host` is this node's host name in the cluster. It is accepted as a Host, because on Debian
    a machine's own name resolves to loopback.
    """

    _log = Logger()

    def __init__(self, apis: Iterable[object], audit_log: AuditLog, peer_host: str) -> None:
        self._audit_log = audit_log
        hosts = ("localhost", socket.gethostname(), peer_host)
        self._allowed_hosts = {host.lower().encode("utf-8") for host in hosts}
        self.app = Klein()
        self.app.url_map.strict_slashes = False
        self.app.url_map.merge_slashes = False
        self.app.handle_errors(Exception)(self._on_handler_error)
        for path, handlers in collect_routes(apis).items():
            self._add_route(path, handlers)

    def _add_route(self, path: str, handlers: dict[str, Callable[..., Any]]) -> None:
        def dispatch(request: Any, path_values: dict[str, Any]) -> Any:
            handler = handlers.get(request.method.decode("ascii", "replace"))
            if handler is None:
                return problem_reply(NOT_ALLOWED, allow=tuple(sorted(handlers)))
            host = request.getRequestHostname()
            if _is_loopback(request.getHost()) and not self._is_allowed_host(host):
                return problem_reply(FOREIGN_HOST)
            return handler(request, **path_values)

        def respond(reply: Reply | None, request: Any) -> bytes | None:
            body = _set_headers_and_get_body(reply, request)
            self._audit_log.record(request, body)
            return body

        def serve(request: Any, **path_values: Any) -> Deferred[bytes | None]:
            return maybeDeferred(dispatch, request, path_values).addCallback(respond, request)

        self.app.route(path, endpoint=path)(serve)

    def _is_allowed_host(self, host: bytes) -> bool:
        try:
            ipaddress.ip_address(host.decode("utf-8").strip("[]"))
        except ValueError:
            return host.lower() in self._allowed_hosts
        return True

    def _on_handler_error(self, request: Any, failure: Failure) -> bytes | None:
        error = failure_value(failure)
        if not is_expected_error(error):
            self._log.failure("unhandled error in an admin request", failure=failure)
        return _set_headers_and_get_body(reply_for_exception(error), request)


def _set_headers_and_get_body(reply: Reply | None, request: Any) -> bytes | None:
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
        ip = ipaddress.ip_address(getattr(address, "host", ""))
    except ValueError:
        return False
    return (getattr(ip, "ipv4_mapped", None) or ip).is_loopback  # dual-stack listener


class _SizeLimitedRequest(Request):
    """A request with a body size limit. Twisted's default spools any size to disk."""

    _is_rejected = False

    def gotLength(self, length: int | None) -> None:  # noqa: N802  Twisted interface
        super().gotLength(length)  # type: ignore[no-untyped-call]  # Twisted's
        if length is not None and length > REQUEST_BYTES_MAX:
            self._reject_as_too_large()

    def handleContentChunk(self, data: bytes) -> None:  # noqa: N802  Twisted interface
        assert self.content is not None
        if self._is_rejected:
            return
        if self.content.tell() + len(data) > REQUEST_BYTES_MAX:
            self._reject_as_too_large()
        else:
            super().handleContentChunk(data)  # type: ignore[no-untyped-call]  # Twisted's

    def process(self) -> None:
        if not self._is_rejected:
            super().process()  # type: ignore[no-untyped-call]  # Twisted's

    def _reject_as_too_large(self) -> None:
        self._is_rejected = True
        reply = problem_reply(
            BODY_TOO_LARGE, f"the request body exceeds the limit of {REQUEST_BYTES_MAX:,} bytes"
        )
        channel: Any = self.channel  # untyped in Twisted
        channel.write(reply.head + b"Connection: close\r\n\r\n" + reply.body)
        channel.loseConnection()


class AdminSite(Site):
    """The admin port's HTTP site. It has no access log, which health probes would flood."""

    noisy = False
    requestFactory = _SizeLimitedRequest  # noqa: N815  Twisted interface
    displayTracebacks = False  # noqa: N815  Twisted interface

    def buildProtocol(self, addr: Any) -> Any:  # noqa: N802  Twisted interface
        """Accept a connection, unless file descriptors are nearly exhausted: storage needs them."""
        if is_near_open_file_limit(FILE_RESERVE):
            return None
        return super().buildProtocol(addr)  # type: ignore[no-untyped-call]  # Twisted's

    def log(self, request: Any) -> None:
        """Suppress the access log."""


def create_admin_site(apis: Iterable[object], audit_log: AuditLog, peer_host: str) -> AdminSite:
    resource = AdminApp(apis, audit_log, peer_host).app.resource()
    return AdminSite(resource)  # type: ignore[no-untyped-call]  # Twisted's

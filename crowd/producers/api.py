"""Producer HTTP API: registers the handlers of each configured route."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from klein import Klein

from crowd.config.route_methods import READ_METHODS
from crowd.http.server.headers import preflight_method
from crowd.http.server.problems import (
    NO_QUORUM,
    Problem,
    problem_reply,
)
from crowd.producers.chained_deliveries import (
    ChainGuard,
    stored_methods,
)
from crowd.producers.delivery_loops import LoopGuard
from crowd.producers.forwarded_headers import UntrustedProxyHeaderFilter
from crowd.producers.ingest import IngestHandler
from crowd.producers.proxy.reverse_proxy import ReverseProxyRoute
from crowd.producers.replies import (
    DEFAULT_REPLIES,
    ConfiguredProducerReplies,
)
from crowd.producers.route_admission import AdmissionChecksByRoute
from crowd.producers.route_table import OPTIONS_SUFFIX, READS_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping, Sequence

    from crowd.http.server.request import Request
    from crowd.model.definition import RouteDefinition
    from crowd.producers.handshakes import WebhookChallengeResponder
    from crowd.producers.ingest import RequestHandler
    from crowd.producers.message_log import MessageLog
    from crowd.producers.proxy.upstream import UpstreamRegistry
    from crowd.producers.status_api import MessageStatusAPI
    from crowd.producers.waiting_hooks import RouteWaits


METHODS_NEVER_STORED: Final = frozenset(("HEAD", "OPTIONS", "CONNECT", "TRACE"))
"""Methods that only inspect a resource, or that concern the connection itself."""

_NOT_PROXIED: Final = Problem(503, NO_QUORUM.name, "Not proxied: the route is not ready")
_AWAITS_FIRST_CHECK: Final = problem_reply(
    _NOT_PROXIED,
    "This node has a new disk or lacks a new variable, and must reach its cluster once before it proxies this route",
    retry_after_s=1,
)
_REVOKED_ACCESS: Final = problem_reply(
    _NOT_PROXIED,
    "This node's configuration of the route is outdated; try another node",
    retry_after_s=1,
)


class ProducerAPI:
    """HTTP API for producers: a Klein `app` with the handlers of all configured routes."""

    def __init__(  # noqa: PLR0913, PLR0917  each optional feature is one argument
        self,
        message_log: MessageLog,
        routes: Sequence[RouteDefinition],
        wall_us: Callable[[], int],
        upstreams: UpstreamRegistry | None = None,
        admissions: AdmissionChecksByRoute | None = None,
        response_relay: RouteWaits | None = None,
        status_api: MessageStatusAPI | None = None,
        replies: Mapping[str, ConfiguredProducerReplies] | None = None,
        handshakes: Mapping[str, WebhookChallengeResponder] | None = None,
        compared_routes: Container[str] = (),
        node_hosts: Container[bytes] = (),
        selection_marks: Mapping[str, bytes] | None = None,
        doubtful_routes: Container[str] = (),
        looping_routes: Container[str] = (),
    ) -> None:
        """Register the handlers of `routes`. Raises ValueError for an invalid upstream.

        Without `upstreams`, reads are rejected. Without `response_relay`, producers cannot wait for
        a consumer's response. `replies` and `handshakes` are by route path. `compared_routes` is the
        result of `routes_that_compare_users`. For `node_hosts`, see `hash_user`.
        `doubtful_routes` is the result of `doubtful_proxied_routes`, and `looping_routes` of
        `routes_that_allow_loops`.
        """
        self.app = Klein()
        self._message_log, self._doubtful_routes = message_log, doubtful_routes
        self._own_methods, self._looping_routes = stored_methods(routes), looping_routes
        if admissions is None:
            admissions = AdmissionChecksByRoute({}, wall_us, lambda: 0.0)
        self._admissions = admissions
        # By route path: crowd's own preflight handler, or the upstream proxy.
        self._options_handlers: dict[str, RequestHandler] = {}
        if status_api is not None:
            status_api.register_routes(self.app)
        header_filter = UntrustedProxyHeaderFilter(admissions.trusted_proxies)
        for route in routes:
            ingest = IngestHandler(
                route.path, message_log, wall_us, admissions, admissions.by_route.get(route.path),
                header_filter, (replies or {}).get(route.path, DEFAULT_REPLIES), response_relay,
                compares_users=route.path in compared_routes, node_hosts=node_hosts,
                selection_mark=(selection_marks or {}).get(route.path, b""),
                loop_guard=LoopGuard(allows_loops=route.path in looping_routes),
                chain_guard=ChainGuard(route.path, is_stored=True, own_methods=self._own_methods),
            )  # fmt: skip
            proxy = None
            if upstreams is not None and route.reads == "proxy":
                reads = ReverseProxyRoute(route, upstreams, admissions)
                proxy = self._while_open(route.path, reads.handle_request)
            self._register_ingest_route(route, ingest, proxy, (handshakes or {}).get(route.path))

    def add_pass_through(
        self, path: str, methods: Sequence[str] | None, handler: RequestHandler
    ) -> None:
        """Register a route that is only proxied, never stored. `methods` is None for every method.

        If other routes match the same path, `handler` still gets the CORS preflights for `methods`.
        """
        handler = self._while_open(path, handler)
        handler = self._admissions.restrict_to_allowed_clients(path, handler)
        self._register_handler(path, methods, path, handler)
        self._options_handlers[path] = handler

    def _while_open(self, path: str, proxy_handler: RequestHandler) -> RequestHandler:
        guard = ChainGuard(path, is_stored=False, own_methods=self._own_methods)
        is_guarded = path not in self._looping_routes

        def handle_request(request: Request) -> None:
            if path in self._doubtful_routes and self._message_log.awaits_first_check:
                request.reply(_AWAITS_FIRST_CHECK)
            elif path in self._message_log.closed_paths:
                request.reply(_REVOKED_ACCESS)
            elif (
                request.fields.definition
                and is_guarded
                and (refusal := guard.rejection(request, self._message_log))
            ):
                request.reply(refusal)
            else:
                proxy_handler(request)

        return handle_request

    def _register_ingest_route(
        self, route: RouteDefinition, ingest: IngestHandler,
        proxy_handler: RequestHandler | None, handshake: WebhookChallengeResponder | None,
    ) -> None:  # fmt: skip
        path = route.path
        methods_to_store = [m for m in route.methods if m not in METHODS_NEVER_STORED]
        stores_get = "GET" in methods_to_store
        restrict = partial(self._admissions.restrict_to_allowed_clients, path)
        if methods_to_store:
            write = ingest.store_request_including_get if stores_get else ingest.store_request
            handler = ingest.intercept_webhook_challenges(handshake, write)
            self._register_handler(path, methods_to_store, path, restrict(handler, ingest.replies))
        if proxy_handler is not None:
            methods = [m for m in READ_METHODS if m != "OPTIONS"]
            handler = ingest.intercept_webhook_challenges(handshake, proxy_handler)
            self._register_handler(path, methods, path + READS_SUFFIX, restrict(handler))
        elif handshake is not None and handshake.uses_get and not stores_get:
            handler = ingest.intercept_webhook_challenges(handshake, None)
            self._register_handler(path, ["GET"], path + READS_SUFFIX, restrict(handler))
        self._register_options_handler(
            ingest, proxy_handler, handshake if handshake and handshake.uses_options else None
        )

    def _register_options_handler(
        self, ingest: IngestHandler, proxy_handler: RequestHandler | None,
        handshake: WebhookChallengeResponder | None,
    ) -> None:  # fmt: skip
        path = ingest.path
        restrict = partial(self._admissions.restrict_to_allowed_clients, path)
        own_handler: RequestHandler
        if ingest.admission is not None and ingest.admission.has_cors:
            own_handler = self._handle_preflight  # unrestricted, so that a page can read the 403
        elif proxy_handler is not None or handshake is not None:
            own_handler = restrict(proxy_handler or self._handle_preflight)
        else:
            return
        fallback = own_handler
        if handshake is not None:
            fallback = restrict(ingest.intercept_webhook_challenges(handshake, own_handler))

        def handle_options(request: Request) -> None:
            # A CORS preflight belongs to the route of the method that it asks about.
            method = preflight_method(request.fields.forwarded)
            found = "" if method is None else self._admissions.matcher.route_of(method, request.uri)
            self._options_handlers.get(found, fallback)(request)

        self._options_handlers[path] = own_handler
        self._register_handler(path, ["OPTIONS"], path + OPTIONS_SUFFIX, handle_options)

    def _register_handler(
        self, path: str, methods: Sequence[str] | None, endpoint: str, handler: Callable[..., Any]
    ) -> None:
        self.app.route(path, methods=methods, endpoint=endpoint)(handler)

    def _handle_preflight(self, request: Request) -> None:
        request.reply(self._admissions.preflight_reply(request.uri, request.fields.forwarded))

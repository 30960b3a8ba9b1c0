"""Builds one process's HTTP server, route handlers and admission checks from the configuration."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from twisted.application.service import Service
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from crowd.config import options
from crowd.config.doubtful_routes import doubtful_proxied_routes
from crowd.config.route_methods import served_methods
from crowd.config.selection_marks import selection_marks
from crowd.config.value_types import parse_listener
from crowd.credentials.secrets import SecretKeyring
from crowd.http.client.request import parse_destination
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import (
    HTTPChannelFactory,
    ProducerListener,
    TLSOrProxyProtocolEndpoint,
)
from crowd.http.server.proxy_protocol import ProxyProtocolFactory
from crowd.http.server.trusted_proxies import TrustedProxies
from crowd.model.errors import ConfigurationError, SecretUnreadableError
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.guards import allowed_script_names
from crowd.producers.admission.rate_limit import ProducerRateLimiter
from crowd.producers.admission.signatures import secret_parser_for_scheme
from crowd.producers.api import ProducerAPI
from crowd.producers.delivery_loops import routes_that_allow_loops
from crowd.producers.handshakes import challenge_responders_by_route
from crowd.producers.idempotency import node_hosts, routes_that_compare_users
from crowd.producers.jwks.cache import SigningKeyRegistry
from crowd.producers.proxy.pass_through import PassThroughRoute
from crowd.producers.proxy.pass_through_slots import (
    ConnectionLimitKind,
    PassThroughConnectionLimiter,
)
from crowd.producers.proxy.spool_storage import SpoolStorage
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.producers.replies import replies_by_route
from crowd.producers.route_admission import AdmissionChecksByRoute, RejectionCounters
from crowd.producers.router import KleinRouter
from crowd.producers.shared_keys import kept_keys, producers_with_replaced_keys
from crowd.producers.status_api import MessageStatusAPI
from crowd.producers.traffic.reporter import TrafficReporter
from crowd.producers.validation_queue import ValidationQueue
from crowd.sockets.child_process import spawn_helper_process
from crowd.storage.journal.io_thread import IoThread

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from twisted.internet.defer import Deferred

    from crowd.config.configuration import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.http.server.tls import ProducerTLS
    from crowd.model.instance_status import InstanceStatus
    from crowd.model.warning import ReadinessCheck
    from crowd.producers.admission.signatures import SignatureVerifier
    from crowd.producers.message_log import MessageLog
    from crowd.producers.proxy.pass_through_slots import RouteAndPolicy
    from crowd.producers.status_api import MessageStatusSource
    from crowd.producers.traffic.recorder import TrafficSink
    from crowd.producers.waiting_hooks import RouteWaitsFactory

_CLOSED_PATHS_POLL_S: Final = 0.5

DRAIN_S: Final = 10.0
"""How long shutdown waits for pending responses. Longer than the default ``ack_timeout``."""

ActivateRoutesCallback = Callable[[], None]
"""Switches to the routes of a reloaded configuration. Call it in the reactor thread."""


class Ingress(Protocol):
    """A node's HTTP server for producers, run in-process or by workers. Reactor thread only."""

    listening: Deferred[Any]
    """Fires once all endpoints are listening, or fails with the first error."""

    @property
    def draining(self) -> bool: ...

    @property
    def connection_count(self) -> int: ...

    def metric_samples(self) -> Mapping[str, float]: ...

    def readiness_checks(self) -> list[ReadinessCheck]: ...

    def worker_statuses(self) -> list[dict[str, Any]]: ...

    def upstream_addresses(self) -> tuple[InstanceStatus, ...]:
        """Return the health of each address that requests are proxied to."""

    def prepare_reload(self, configuration: Configuration) -> ActivateRoutesCallback:
        """Build the routes of a reloaded configuration, without using them yet.

        May be called in any thread, because a thousand routes take a second to build. Raises
        ConfigurationError.
        """

    def reload_tls(self) -> bool:
        """Reload the TLS files. On error, log it, keep the current certificate and return False."""

    def delay_accepting(self, until: Deferred[None]) -> None:
        """Leave new connections in the kernel's queue until then. Call before `startService`."""

    def startService(self) -> None:  # noqa: N802  Twisted's name
        ...

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Stop accepting requests, and finish those in flight."""


class RequestHandlerDependencies(NamedTuple):
    """What request handlers need from the node: to store messages and to follow their delivery.

    In a worker process, all three fields forward their calls to the node's main process.
    """

    message_log: MessageLog
    statuses: MessageStatusSource
    waits: RouteWaitsFactory


def wall_us() -> int:
    """Return the wall-clock time in microseconds since the Unix epoch."""
    return time.time_ns() // 1000


def utc_now() -> datetime:
    return datetime.now(UTC)


def build_signature_keyrings(
    configuration: Configuration,
    monotonic_s: Callable[[], float],
    on_secret_error: Callable[[SecretUnreadableError], None] = lambda _: None,
) -> dict[str, SecretKeyring[SignatureVerifier]]:
    return {
        policy.path: SecretKeyring(
            policy.signature.secrets,
            monotonic_s,
            parse=secret_parser_for_scheme(policy.signature.form),
            on_error=on_secret_error,
        )
        for policy in configuration.policies
        if policy.signature is not None
    }


def per_process_limits(configuration: Configuration, process_count: int = 1) -> HTTPServerLimits:
    """Return the HTTP limits of one process, if `process_count` of them split the node's evenly.

    Each process can always hold one body, so with many processes the total may exceed
    `limits.in_flight`.
    """
    limits, defaults = configuration.limits, HTTPServerLimits()
    return HTTPServerLimits(
        body_bytes_max=limits.body_bytes,
        in_flight_bytes_max=max(limits.body_bytes, limits.in_flight_bytes // process_count),
        connections_max=defaults.connections_max // process_count,
        connections_over=defaults.connections_over // process_count,
        idle_s=limits.idle_s,
    )


def _pass_through_routes_and_policies(configuration: Configuration) -> list[RouteAndPolicy]:
    """Return each route that only proxies (``store = false``), with its admission policy if any."""
    policies = {policy.path: policy for policy in configuration.policies}
    return [(route, policies.get(route.path)) for route in configuration.pass_through]


def _highest_work_limits_us(configuration: Configuration) -> dict[str, int]:
    """Return the highest ``work_limit`` among the consumers of each route where one sets it."""
    limits_us: dict[str, int] = {}
    for consumer in configuration.consumer_settings:
        if consumer.work_limit_us is not None:
            for path in consumer.subscribed_paths(x.path for x in configuration.routes):
                limits_us[path] = max(limits_us.get(path, 0), consumer.work_limit_us)
    return limits_us


def _url_paths(configuration: Configuration) -> set[bytes]:
    """Return the paths that upstreams and HTTP consumers receive before a request's own."""
    urls = [each.upstream for each in (*configuration.routes, *configuration.pass_through)]
    urls += [each.url for each in configuration.consumer_settings if each.is_http]
    return {parse_destination(url, None).prefix for url in urls if url}


class RouterBuilder:
    """Builds a request router from each configuration, and keeps the state that survives reloads.

    A process that only validates routes omits `pass_through_limiter`. Without
    `uses_helper_process`, even large bodies are validated synchronously.
    """

    _log = Logger()

    def __init__(
        self, backend: RequestHandlerDependencies, upstreams: UpstreamRegistry,
        pass_through_limiter: PassThroughConnectionLimiter | None = None,
        *, uses_helper_process: bool = True,
    ) -> None:  # fmt: skip
        self.counters = RejectionCounters()
        self._reactor = reactor = upstreams.reactor
        self.signing_keys = SigningKeyRegistry(reactor, time.time)
        self._backend = backend
        self._upstreams = upstreams
        self._limiter = pass_through_limiter or PassThroughConnectionLimiter(1, 1)
        spawn = partial(spawn_helper_process, reactor, "crowd.producers.validation_process")
        self._validation_queue = ValidationQueue(reactor, spawn) if uses_helper_process else None
        self._policies: tuple[AdmissionPolicy, ...] = ()
        self._rate_limiters: dict[str, ProducerRateLimiter] = {}

    def build_router(self, configuration: Configuration) -> KleinRouter:
        """Build a router for `configuration`. Raises ConfigurationError for an invalid route."""
        routes, node, policies = configuration.routes, configuration.node, configuration.policies
        monotonic_s = self._reactor.seconds
        keyrings = build_signature_keyrings(configuration, monotonic_s, self._on_secret_unreadable)
        handshakes = challenge_responders_by_route(
            policies, monotonic_s, self._on_secret_unreadable
        )
        secrets: list[SecretKeyring[Any]] = [each.keyring for each in handshakes.values()]
        for keyring in [*secrets, *keyrings.values()]:
            # load the secrets in each process now, just after their validation
            with suppress(SecretUnreadableError):
                keyring.get_or_reload_keys()
        key_caches = self.signing_keys.caches_by_route(configuration)
        kept = kept_keys(configuration)
        work_limits_us = _highest_work_limits_us(configuration)
        if policies != self._policies:  # a router is also rebuilt just to reread its secrets
            self._policies = policies
            self._rate_limiters = {
                each.path: ProducerRateLimiter(each.rate) for each in policies if each.rate
            }
        try:
            by_route = {
                policy.path: RouteAdmissionChecker(
                    policy,
                    keyrings.get(policy.path),
                    key_caches[policy.path].current_keys if policy.jwt else tuple,
                    replaces_keys_of=producers_with_replaced_keys(kept, policy.path),
                    work_limit_us=work_limits_us.get(policy.path),
                    rate_limiter=self._rate_limiters.get(policy.path),
                )
                for policy in policies
                if not policy.admits_every_request
            }
            networks = node.trusted_proxies
            proxies = TrustedProxies(networks, node.proxy_field) if networks else None
            admissions = AdmissionChecksByRoute(
                by_route, wall_us, monotonic_s, self.counters, proxies, self._validation_queue,
                key_caches,
            )  # fmt: skip
            waits_s = {each.path: each.wait_s for each in policies if each.wait_s}
            upstream_routes = {each.path for each in policies if each.answer == "upstream"}
            message_log, statuses, create_waits = self._backend
            relay = create_waits(waits_s, self._reactor, upstream_routes)
            paths = {route.path for route in routes}
            status_api = MessageStatusAPI(
                statuses, paths, admissions, waits_s.keys() - upstream_routes
            )
            replies = replies_by_route(routes, policies)
            api = ProducerAPI(
                message_log, routes, wall_us, self._upstreams, admissions, relay, status_api,
                replies, handshakes, routes_that_compare_users(configuration),
                node_hosts(configuration), selection_marks(configuration),
                doubtful_proxied_routes(configuration), routes_that_allow_loops(configuration),
            )  # fmt: skip
            for route, policy in _pass_through_routes_and_policies(configuration):
                proxy = PassThroughRoute(
                    (route, policy), self._upstreams, admissions, self._limiter
                )
                api.add_pass_through(route.path, served_methods(route), proxy.handle_request)
            hosts = [host.encode("ascii") for host in node.hosts]
            streamed_routes = [route.path for route in configuration.pass_through]
            url_paths, script_names = _url_paths(configuration), allowed_script_names(configuration)
            return KleinRouter(
                api.app, hosts, admissions, replies, streamed_routes, url_paths, script_names
            )
        except (LookupError, ValueError) as error:
            raise ConfigurationError((f"invalid route: {error}",)) from None

    def _on_secret_unreadable(self, error: SecretUnreadableError) -> None:
        self._log.error("cannot verify signatures or handshakes: {error}", error=str(error))


class InProcessIngress(Service):
    """The HTTP server for producers, run in this process rather than in workers.

    Raises ConfigurationError for an invalid route.

    `endpoints` correspond to `node.listen`, in order, and are wrapped here in PROXY protocol and TLS
    as configured. `node_id` is for loop detection in proxied requests. The node's limits are split
    among `process_count` processes. `traffic` receives the counts of responses and the access log.
    """

    def __init__(
        self,
        reactor: Any,
        configuration: Configuration,
        backend: RequestHandlerDependencies,
        endpoints: Sequence[Any],
        node_id: bytes,
        tls: ProducerTLS | None = None,
        *,
        traffic: TrafficSink,
        process_count: int = 1,
    ) -> None:
        self._reactor = reactor
        self._tls = tls
        self._configuration = configuration
        self._key_file_thread = IoThread(reactor, "crowd-jwks")
        self._balancers = configuration.node.balancers
        limits = configuration.limits
        self._limiter = PassThroughConnectionLimiter(
            max(1, options.PASS_THROUGH.value_or_default(limits) // process_count),
            max(1, options.STREAMS.value_or_default(limits) // process_count),
        )
        self._spool_storage = SpoolStorage(
            reactor, IoThread(reactor, "crowd-spool"), configuration.node.directory,
            options.PROXY_BUFFER_DISK.value_or_default(limits) // process_count,
        )  # fmt: skip
        self._upstreams = UpstreamRegistry(
            reactor, max(1, limits.reads // process_count), node_id,
            spool_storage=self._spool_storage,
        )  # fmt: skip
        self._routes = RouterBuilder(backend, self._upstreams, self._limiter)
        self._message_log, _, _ = backend
        self._closed_paths = frozenset[str]()
        self._closed_paths_timer = LoopingCall(self._check_closed_paths)
        self._closed_paths_timer.clock = reactor
        router = self._router = self._routes.build_router(configuration)
        self._producers = HTTPChannelFactory(
            reactor, router, per_process_limits(configuration, process_count), time.time
        )
        self._traffic = TrafficReporter(
            reactor, time.time, configuration.node, traffic, self._routes.counters.bulk_selections
        )
        self._traffic.attach(self._producers, router, configuration)
        ports = [
            self._add_proxy_protocol_and_tls(text, endpoint)
            for text, endpoint in zip(configuration.node.http, endpoints, strict=True)
        ]
        self._listener = ProducerListener(reactor, ports, self._producers, drain_s=DRAIN_S)
        self.listening: Deferred[Any] = self._listener.listening

    @property
    def draining(self) -> bool:
        return self._producers.draining

    @property
    def connection_count(self) -> int:
        return self._producers.connection_count

    def metric_samples(self) -> dict[str, float]:
        self._traffic.report()  # so that the counts of responses are as current as these
        producers, in_use = self._producers, self._limiter.in_use
        rejected = {
            f'crowd_door_refused_total{{reason="{reason.value}"}}': count
            for reason, count in self._routes.counters.by_reason.items()
        }
        return {
            "crowd_http_requests_total": producers.requests,
            "crowd_http_accepting": producers.connection_limit.is_accepting,
            "crowd_http_accept_pauses_total": producers.connection_limit.pauses,
            "crowd_http_connections": producers.connection_count,
            "crowd_http_connections_refused_total": producers.connections_refused,
            "crowd_idempotency_missing_total": self._routes.counters.missing_ids,
            "crowd_http_in_flight_bytes": producers.budget.used,
            "crowd_jwks_failing": self._routes.signing_keys.count_failing(),
            "crowd_jwks_fetch_failures_total": self._routes.signing_keys.fetch_failures,
            'crowd_pass_through_in_flight{kind="request"}': in_use(ConnectionLimitKind.REQUEST),
            'crowd_pass_through_in_flight{kind="stream"}': in_use(ConnectionLimitKind.STREAM),
            **self._upstreams.counters.metric_samples(),
            **self._spool_storage.metric_samples(),
            **rejected,
        }

    def readiness_checks(self) -> list[ReadinessCheck]:
        return []

    def worker_statuses(self) -> list[dict[str, Any]]:
        return []

    def upstream_addresses(self) -> tuple[InstanceStatus, ...]:
        return self._upstreams.instance_statuses()

    def prepare_reload(self, configuration: Configuration) -> ActivateRoutesCallback:
        router = self._routes.build_router(configuration)

        def activate() -> None:
            self._producers.set_router(router)
            self._router, self._limiter.matcher = router, router.matcher
            self._configuration = configuration
            if self.running:
                self._routes.signing_keys.activate(configuration, self._key_file_thread)
            self._traffic.attach(self._producers, router, configuration)
            self._upstreams.close_unused_upstreams(
                (*configuration.routes, *configuration.pass_through)
            )
            self._close_obsolete_streams()

        return activate

    def _check_closed_paths(self) -> None:
        """End the streams that began before the node had learned of a revocation."""
        if self._closed_paths != self._message_log.closed_paths:
            self._closed_paths = self._message_log.closed_paths
            self._close_obsolete_streams()

    def _close_obsolete_streams(self) -> None:
        self._upstreams.access_recheck.on_access_changed(
            self._router, self._configuration, lambda: self._message_log.closed_paths
        )
        routes = _pass_through_routes_and_policies(self._configuration)
        self._limiter.close_streams_of_obsolete_routes(
            (route, policy) for route, policy in routes if route.path not in self._closed_paths
        )

    def reload_tls(self) -> bool:
        return self._tls is None or self._tls.reload()

    def delay_accepting(self, until: Deferred[None]) -> None:
        self._listener.delay_accepting(until)

    def startService(self) -> None:  # noqa: N802  Twisted's name
        super().startService()  # type: ignore[no-untyped-call]  # Twisted's
        self._traffic.start()
        self._closed_paths_timer.start(_CLOSED_PATHS_POLL_S, now=False)
        self._routes.signing_keys.activate(self._configuration, self._key_file_thread)
        self._listener.startService()

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Stop accepting requests, and finish those in flight within `DRAIN_S`."""
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        self._limiter.close_streams_of_obsolete_routes(())
        return self._listener.stopService().addCallback(self._on_drained)

    def shut_down_within(self, timeout_s: float) -> Deferred[None]:
        """Close the ports now, send the ready responses, and drop all clients after `timeout_s`."""
        self._limiter.close_streams_of_obsolete_routes(())
        return self._listener.shut_down_within(timeout_s).addCallback(self._on_drained)

    def _on_drained(self, _result: None) -> None:
        if self._closed_paths_timer.running:
            self._closed_paths_timer.stop()
        self._upstreams.abort()
        self._routes.signing_keys.stop()
        self._traffic.stop()

    def _add_proxy_protocol_and_tls(self, listener_setting: str, endpoint: Any) -> Any:
        """Add PROXY protocol and TLS to `endpoint`, if its entry in `node.listen` asks for them."""
        port = parse_listener(listener_setting)
        # From the network inwards: PROXY protocol header, then TLS, then HTTP.
        if port.is_proxied:
            endpoint = TLSOrProxyProtocolEndpoint(endpoint, self._with_proxy_protocol)
        if port.is_tls:
            tls, reactor = self._tls, self._reactor
            assert tls is not None, "a TLS port requires node.tls"
            endpoint = TLSOrProxyProtocolEndpoint(
                endpoint, lambda factory: tls.wrap_factory(factory, reactor)
            )
        return endpoint

    def _with_proxy_protocol(self, factory: Any) -> ProxyProtocolFactory:
        return ProxyProtocolFactory(
            factory,
            self._balancers,
            self._reactor,
            header_s=self._producers.limits.head_s,
            on_rejected=self._producers.count_rejected_connection,
        )

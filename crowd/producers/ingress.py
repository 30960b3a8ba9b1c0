"""Builds one process's HTTP server, route handlers and admission checks from the configuration."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from twisted.application.service import Service
from twisted.logger import Logger

from crowd.config import options
from crowd.config.value_types import parse_listener
from crowd.delivery.secrets import Keyring
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import FactoryWrappingEndpoint, HTTPChannelFactory, ProducerListener
from crowd.http.server.proxy_protocol import ProxyProtocolFactory
from crowd.http.server.trusted_proxies import TrustedProxies
from crowd.model.errors import ConfigurationError, SecretUnreadableError
from crowd.producers.admission.checks import RouteAdmission
from crowd.producers.admission.signatures import secret_parser_for_scheme
from crowd.producers.api import ProducerAPI
from crowd.producers.handshakes import handshakes_by_route
from crowd.producers.proxy.pass_through import PassThroughRoute, pass_through_methods
from crowd.producers.proxy.pass_through_slots import (
    ConnectionLimitKind,
    PassThroughConnectionLimiter,
)
from crowd.producers.proxy.reverse_proxy import ReadProxy
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.producers.replies import replies_by_route
from crowd.producers.route_admission import AdmissionRegistry, RejectionCounters
from crowd.producers.router import Router
from crowd.producers.status_api import MessageStatusAPI
from crowd.producers.validation_queue import ValidationQueue
from crowd.producers.wait_for_response import SynchronousWrites
from crowd.sockets.child_process import spawn_helper_process

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping, Sequence

    from twisted.internet.defer import Deferred

    from crowd.config.loader import Configuration
    from crowd.http.server.tls import ProducerTLS
    from crowd.producers.admission.signatures import SignatureVerifier
    from crowd.producers.api import MessageLog
    from crowd.producers.proxy.upstream import ReadCounters
    from crowd.producers.status_api import MessageStatusSource
    from crowd.producers.wait_for_response import ConsumerResponseSource

DRAIN_S: Final = 10.0
"""How long shutdown waits for pending responses. Longer than the default `acknowledge_within`."""


class Ingress(Protocol):
    """A node's interface to its ingress, in-process or in workers. Used in the reactor thread."""

    listening: Deferred[Any]
    """Fires once all endpoints are listening, or fails with the first error."""

    @property
    def draining(self) -> bool: ...

    @property
    def connections(self) -> int: ...

    def counters(self) -> Mapping[str, float]: ...

    def readiness_checks(self) -> list[tuple[str, bool, str]]:
        """Return the ingress's ``/readyz`` checks as (name, is healthy, description)."""

    def worker_statuses(self) -> list[dict[str, Any]]: ...

    def prepare_reload(self, configuration: Configuration) -> Callable[[], None]:
        """Build new routes; return a function that activates them, to be called in the reactor.

        May be called in any thread, because a thousand routes take a second to build. Raises
        ConfigurationError.
        """

    def reload_tls(self) -> None:
        """Reload the TLS files. On error, log it and keep the current certificate."""

    def startService(self) -> None:  # noqa: N802  Twisted's name
        ...

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Stop accepting requests, and finish those in flight."""


class IngressBackend(NamedTuple):
    """The Raft engine's services for HTTP handlers, used directly or through a worker's proxies."""

    message_log: MessageLog
    statuses: MessageStatusSource
    waits: ConsumerResponseSource


def wall_us() -> int:
    return time.time_ns() // 1000


def utc_now() -> datetime:
    return datetime.now(UTC)


def build_signature_keyrings(
    configuration: Configuration,
    seconds: Callable[[], float],
    report: Callable[[SecretUnreadableError], None] = lambda _: None,
) -> dict[str, Keyring[SignatureVerifier]]:
    return {
        policy.path: Keyring(
            policy.signature.secrets,
            seconds,
            parse=secret_parser_for_scheme(policy.signature.form),
            on_error=report,
        )
        for policy in configuration.policies
        if policy.signature is not None
    }


def per_process_limits(configuration: Configuration, share: int = 1) -> HTTPServerLimits:
    """Return the limits for one of `share` processes that split the node's limits evenly.

    Each process can always hold one body, so with many processes the total may exceed
    `limits.in_flight`.
    """
    limits, defaults = configuration.limits, HTTPServerLimits()
    return HTTPServerLimits(
        body_bytes_max=limits.body_bytes,
        in_flight_bytes_max=max(limits.body_bytes, limits.in_flight_bytes // share),
        connections_max=defaults.connections_max // share,
        connections_over=defaults.connections_over // share,
        idle_s=limits.idle_s,
    )


def _pass_through_settings(configuration: Configuration) -> list[Hashable]:
    """Return each pass-through route's settings, to detect the routes that a reload changes."""
    policies = {policy.path: policy for policy in configuration.policies}
    return [(route, policies.get(route.path)) for route in configuration.pass_through]


class RouterBuilder:
    """Builder of routers. It owns the counters and upstreams that survive a reload.

    `name` identifies the node in the Crowd-Through header of proxied reads. `reads_max` is split
    among `share` processes. `slots` limits pass-through requests; a process that only validates
    routes omits it.
    """

    _log = Logger()

    def __init__(
        self, reactor: Any, backend: IngressBackend, reads_max: int, name: bytes, share: int = 1,
        slots: PassThroughConnectionLimiter | None = None,
    ) -> None:  # fmt: skip
        self.counters = RejectionCounters()
        self.upstreams = UpstreamRegistry(reactor, max(1, reads_max // share))
        self.slots = slots or PassThroughConnectionLimiter(1, 1)
        self._reactor = reactor
        self._backend = backend
        self._read_proxy = ReadProxy(self.upstreams, name)
        spawn = partial(spawn_helper_process, reactor, "crowd.producers.validation_process")
        self._checks = ValidationQueue(reactor, spawn)

    def build_router(self, configuration: Configuration) -> Router:
        """Build a router for `configuration`. Raises ConfigurationError for an invalid route."""
        routes, node = configuration.routes, configuration.node
        keyrings = build_signature_keyrings(
            configuration, self._reactor.seconds, self._on_secret_unreadable
        )
        handshakes = handshakes_by_route(
            configuration.policies, self._reactor.seconds, self._on_secret_unreadable
        )
        secrets: list[Keyring[Any]] = [each.keyring for each in handshakes.values()]
        for keyring in [*secrets, *keyrings.values()]:
            # load the secrets in each process now, just after their validation
            with suppress(SecretUnreadableError):
                keyring.current()
        try:
            by_route = {
                policy.path: RouteAdmission(policy, keyrings.get(policy.path))
                for policy in configuration.policies
                if not policy.admits_every_request
            }
            networks = node.trusted_proxies
            proxies = TrustedProxies(networks, node.proxy_field) if networks else None
            admissions = AdmissionRegistry(
                by_route, wall_us, self._reactor.seconds, self.counters, proxies, self._checks
            )
            waits = {each.path: each.wait_s for each in configuration.policies if each.wait_s}
            upstream_routes = {
                each.path for each in configuration.policies if each.answer == "upstream"
            }
            status_api = MessageStatusAPI(
                self._backend.statuses, {route.path for route in routes}, admissions,
                waits.keys() - upstream_routes,
            )  # fmt: skip
            replies = replies_by_route(routes, configuration.policies)
            producer_api = ProducerAPI(
                self._backend.message_log, routes, wall_us, self._read_proxy, admissions, proxies,
                SynchronousWrites(self._backend.waits, waits, self._reactor, upstream_routes),
                status_api, replies, handshakes,
            )  # fmt: skip
            hosts = [host.encode("ascii") for host in node.hosts]
            for route, settings in zip(
                configuration.pass_through, _pass_through_settings(configuration), strict=True
            ):
                proxy = PassThroughRoute(
                    self._reactor, self._read_proxy, self.upstreams.get_or_create(route),
                    self.slots, settings, admissions, admissions.checks_for_route(route.path), proxies,
                )  # fmt: skip
                producer_api.add_pass_through(
                    route.path, pass_through_methods(route), proxy.make_handler()
                )
            streamed = [route.path for route in configuration.pass_through]
            return Router(producer_api.app, hosts, admissions, replies, streamed)
        except (LookupError, ValueError) as error:
            raise ConfigurationError((f"invalid route: {error}",)) from None

    def _on_secret_unreadable(self, error: SecretUnreadableError) -> None:
        self._log.error("cannot verify signatures or handshakes: {error}", error=str(error))


class LocalIngress(Service):
    """The HTTP server for producers, run in this process rather than in workers.

    Raises ConfigurationError for an invalid route.

    `endpoints` correspond to `node.http`, in order, and are wrapped here in PROXY protocol and TLS
    as configured. The node's limits are split among `share` processes.
    """

    def __init__(
        self,
        reactor: Any,
        configuration: Configuration,
        backend: IngressBackend,
        endpoints: Sequence[Any],
        name: bytes,
        tls: ProducerTLS | None = None,
        *,
        share: int = 1,
    ) -> None:
        self._reactor = reactor
        self._tls = tls
        self._balancers = configuration.node.balancers
        limits = configuration.limits
        self._slots = PassThroughConnectionLimiter(
            max(1, options.PASS_THROUGH.value_in(limits) // share),
            max(1, options.STREAMS.value_in(limits) // share),
        )
        self._routes = RouterBuilder(reactor, backend, limits.reads, name, share, self._slots)
        router = self._routes.build_router(configuration)
        self._producers = HTTPChannelFactory(
            reactor, router, per_process_limits(configuration, share), time.time
        )
        ports = [
            self._wrap_endpoint(text, endpoint)
            for text, endpoint in zip(configuration.node.http, endpoints, strict=True)
        ]
        self._listener = ProducerListener(reactor, ports, self._producers, drain_s=DRAIN_S)
        self.listening: Deferred[Any] = self._listener.listening

    @property
    def draining(self) -> bool:
        return self._producers.draining

    @property
    def connections(self) -> int:
        return self._producers.connection_count

    def counters(self) -> dict[str, float]:
        producers = self._producers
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
            'crowd_pass_through_in_flight{kind="request"}': self._slots.in_use(
                ConnectionLimitKind.REQUEST
            ),
            'crowd_pass_through_in_flight{kind="stream"}': self._slots.in_use(
                ConnectionLimitKind.STREAM
            ),
            **_proxied_read_metrics(self._routes.upstreams.counters),
            **rejected,
        }

    def readiness_checks(self) -> list[tuple[str, bool, str]]:
        return []

    def worker_statuses(self) -> list[dict[str, Any]]:
        return []

    def prepare_reload(self, configuration: Configuration) -> Callable[[], None]:
        router = self._routes.build_router(configuration)

        def activate() -> None:
            self._producers.set_router(router)
            self._routes.upstreams.close_unused_upstreams(
                (*configuration.routes, *configuration.pass_through)
            )
            self._slots.close_streams_of_obsolete_routes(_pass_through_settings(configuration))

        return activate

    def reload_tls(self) -> None:
        if self._tls is not None:
            self._tls.reload()

    def startService(self) -> None:  # noqa: N802  Twisted's name
        super().startService()  # type: ignore[no-untyped-call]  # Twisted's
        self._listener.startService()

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Stop accepting requests, and finish those in flight within `DRAIN_S`."""
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        self._slots.close_streams_of_obsolete_routes(())
        return self._listener.stopService().addCallback(self._abort_upstream_requests)

    def shut_down_within(self, within_s: float) -> Deferred[None]:
        """Close the ports now, send the ready responses, and disconnect within `within_s`."""
        self._slots.close_streams_of_obsolete_routes(())
        return self._listener.shut_down_within(within_s).addCallback(self._abort_upstream_requests)

    def _abort_upstream_requests(self, _: None) -> None:
        self._routes.upstreams.abort()

    def _wrap_endpoint(self, text: str, endpoint: Any) -> Any:
        """Wrap `endpoint` in the PROXY protocol and TLS layers that `text` configures."""
        port = parse_listener(text)
        # From the network inwards: PROXY protocol header, then TLS, then HTTP.
        if port.is_proxied:
            endpoint = FactoryWrappingEndpoint(endpoint, self._with_proxy_protocol)
        if port.is_tls:
            tls, reactor = self._tls, self._reactor
            assert tls is not None, "a TLS port requires node.tls"
            endpoint = FactoryWrappingEndpoint(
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


def _proxied_read_metrics(counters: ReadCounters) -> dict[str, float]:
    responses = {
        f'crowd_read_answers_total{{status="{status}"}}': count
        for status, count in counters.responses.items()
    }
    failures = {
        f'crowd_read_failures_total{{why="{why}"}}': count
        for why, count in counters.failures.items()
    }
    return {
        "crowd_reads_in_flight": counters.in_flight,
        "crowd_read_seconds_total": counters.seconds,
        "crowd_read_body_bytes_total": counters.body_bytes,
        **responses,
        **failures,
    }

"""Load balancer over the instances of one HTTP service: every address of every configured URL.

It chooses the instance with the fewest requests in flight, and takes turns among equals. Instances
that are down (`crowd.http.client.instance`) are chosen only if no other is left, so balancing
never rejects a request that could have been sent.

Open streams are mostly idle, and after a rolling deploy they are all on the instances that were
restarted first. They therefore count as load only when another stream is placed.

Host names are resolved on demand. A request waits for DNS only if no current address is left.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from crowd.http.client.connection import Instance
from crowd.http.client.endpoint import NamedServer
from crowd.http.client.instance import FAILING_AVOID_S, Fault, confirmed_down_s
from crowd.model.instance_status import InstanceState, InstanceStatus
from crowd.sockets.error_text import describe_failure

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from twisted.python.failure import Failure

    from crowd.http.client.endpoint import ClientEndpoint, Server
    from crowd.model.clock import Clock

DNS_REFRESH_S: Final = 10.0
"""Interval between lookups while there is traffic. The system's resolver does not report TTLs."""

DNS_EXPIRY_S: Final = 30.0
"""An address that no lookup has confirmed for this long is not used: it may have a new owner."""

EJECTED_PERCENT_MAX: Final = 34
"""Share of the responsive instances that 5xx responses can eject, but at least one, like Envoy's
``max_ejection_percent``. One broken endpoint fails on all of them.
"""


class _ResolvedName:
    """A host name, and its instances according to the last successful lookup."""

    def __init__(self, server: NamedServer, server_index: int) -> None:
        self.server = server
        self.server_index = server_index
        self.instances: list[Instance] = []
        self.expires_s = -math.inf
        self.is_resolving = False
        self.error = ""
        self.failing_since_s = self.failed_s = -math.inf  # meaningful only with `error`

    def set_endpoints(self, endpoints: Sequence[ClientEndpoint], pool_name: str) -> None:
        """Replace the addresses. Those that remain keep their health and connections."""
        known = {each.endpoint.authority: each for each in self.instances}
        self.instances = [
            known.get(each.authority) or Instance(each, self.server_index, pool_name)
            for each in endpoints
        ]
        is_dual_stack = len({"[" in each.authority for each in endpoints}) > 1
        for instance in self.instances:
            instance.is_dual_stack = is_dual_stack


class Balancer:
    """Chooses an instance for each request, and keeps the set of instances current."""

    def __init__(
        self, clock: Clock, servers: Sequence[Server], probe_timeout_s: float, pool_name: str
    ) -> None:
        """`probe_timeout_s` is how long the result of a probe is awaited before the next one."""
        self._clock = clock
        self._pool_name = pool_name
        self._probe_timeout_s = min(probe_timeout_s, FAILING_AVOID_S[1])
        self._fixed: list[Instance] = []
        self._names: list[_ResolvedName] = []
        for index, server in enumerate(servers):
            if isinstance(server, NamedServer):
                self._names.append(_ResolvedName(server, index))
            else:
                self._fixed.append(Instance(server, index, pool_name))
        self._instances: list[Instance] = []
        self.only_instance: Instance | None = None
        """The instance, if there is exactly one and it never changes. Saves calling `choose`."""
        self._refresh_s = -math.inf if self._names else math.inf
        self._turn = 0
        self._lookup_waiters: list[Callable[[], None]] = []
        self._collect_instances()
        if len(servers) == 1 and self._fixed:
            self.only_instance = self._fixed[0]

    # --- Choosing ---------------------------------------------------------------------------------

    def choose(
        self, now_s: float, excluded: Container[Instance] = (), *, for_stream: bool = False,
        is_retry: bool = False,
    ) -> Instance | None:  # fmt: skip
        """Return the best instance that is not `excluded`; None if only a lookup can supply one.

        A retry is no probe while another instance is healthy. Its backoff grows as fast as the
        avoidance, so without other requests every attempt would be one.
        """
        if now_s >= self._refresh_s:
            self.refresh()
        instances = self._instances
        if len(instances) == 1 and not (excluded or instances[0].is_down):
            return instances[0]
        avoids_probe = is_retry and any(each.is_healthy for each in instances)

        def rank(instance: Instance) -> tuple[int, float, int]:
            requests = instance.in_flight - (0 if for_stream else len(instance.streams))
            load = (requests + 1) / instance.weight(now_s)
            is_risky = avoids_probe and instance.is_ejected and instance.fault > Fault.UNREACHABLE
            if now_s >= instance.avoided_until_s and not is_risky:
                return 0, load, instance.last_turn
            return instance.fault, load, instance.last_turn

        chosen = min((each for each in instances if each not in excluded), key=rank, default=None)
        if chosen is None:
            return None
        if now_s < chosen.avoided_until_s:
            if any(name.is_resolving and now_s >= name.expires_s for name in self._names):
                return None  # another name may be about to yield a healthy instance
        elif chosen.is_ejected:  # one probe at a time
            chosen.avoided_until_s = now_s + self._probe_timeout_s
        self._turn = chosen.last_turn = self._turn + 1
        return chosen

    def limit_ejections(self, latest: Instance) -> None:
        """Record a 5xx from `latest` on the other instances, and enforce `EJECTED_PERCENT_MAX`.

        Those that failed longest ago are readmitted, because they are the likeliest to work again.
        """
        if latest.server_errors == 1 and latest.has_succeeded:
            for each in self._instances:
                if each is not latest:
                    each.peer_error_s = self._clock.seconds()
        if not latest.is_ejected:
            return
        responsive = [each for each in self._instances if each.is_responsive]
        limit = max(1, len(responsive) * EJECTED_PERCENT_MAX // 100)
        ejected = [each for each in responsive if each.is_ejected]
        ejected.sort(key=lambda each: (each is latest, each.failed_s))
        for instance in ejected[:-limit]:
            instance.readmit()

    def has_healthy_instance(self, besides: Instance) -> bool:
        return any(each.is_healthy and each is not besides for each in self._instances)

    def has_responsive_instance(self, besides: Instance) -> bool:
        return any(each is not besides and each.is_responsive for each in self._instances)

    def has_untried_server(self, besides: Instance) -> bool:
        """Return whether another of the configured URLs has had no request yet, and could get one."""
        names = (x.server_index for x in self._names if x.is_resolving and not x.error)
        usable = {*names, *(each.server_index for each in self._instances)}
        tried = (each.server_index for each in self._instances if each.last_turn)
        return bool(usable.difference(tried, [besides.server_index]))

    def is_failure_isolated(self, instance: Instance) -> bool:
        """Return whether `instance` is down while another is healthy, so that the service is up."""
        return instance.is_down and self.has_healthy_instance(besides=instance)

    # --- DNS --------------------------------------------------------------------------------------

    @property
    def is_resolving(self) -> bool:
        return any(name.is_resolving for name in self._names)

    @property
    def lookup_errors(self) -> list[str]:
        """Why each name's latest lookup failed, if it did."""
        return [name.error for name in self._names if name.error]

    def refresh(self) -> None:
        """Drop expired addresses, and start a lookup for each name that has none in flight."""
        if not self._names:
            return
        self._refresh_s = self._clock.seconds() + DNS_REFRESH_S
        self._collect_instances()
        for name in self._names:
            if not name.is_resolving:
                name.is_resolving = True
                name.server.resolve().addCallbacks(
                    self._on_resolved, self._on_lookup_failed, (name,), errbackArgs=(name,)
                )

    def wait_for_lookup(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, when the next lookup in flight ends."""
        self._lookup_waiters.append(callback)

    def stop_waiting(self, callback: Callable[[], None]) -> None:
        if callback in self._lookup_waiters:
            self._lookup_waiters.remove(callback)

    def _on_resolved(self, endpoints: list[ClientEndpoint], name: _ResolvedName) -> None:
        name.set_endpoints(endpoints, self._pool_name)
        name.error, name.expires_s = "", self._clock.seconds() + DNS_EXPIRY_S
        self._finish_lookup(name)

    def _on_lookup_failed(self, reason: Failure, name: _ResolvedName) -> None:
        name.failed_s = self._clock.seconds()
        if not name.error:
            name.failing_since_s = name.failed_s
        name.error = describe_failure(reason)
        self._finish_lookup(name)

    def _finish_lookup(self, name: _ResolvedName) -> None:
        name.is_resolving = False
        self._collect_instances()
        waiters, self._lookup_waiters = self._lookup_waiters, []
        for waiter in waiters:
            waiter()

    def _collect_instances(self) -> None:
        now_s = self._clock.seconds()
        current = [name for name in self._names if now_s < name.expires_s]
        self._refresh_s = min([self._refresh_s, *(name.expires_s for name in current)])
        self._instances = [*self._fixed, *(each for name in current for each in name.instances)]
        self._instances.sort(key=lambda instance: instance.server_index)
        for instance in self._instances:
            instance.has_peers = max(len(self._instances), len(self._fixed) + len(self._names)) > 1
            instance.needs_successes = True

    # --- Status -----------------------------------------------------------------------------------

    def statuses(self) -> list[InstanceStatus]:
        """Return the state of each known address, and of each name that cannot be resolved."""
        now_s = self._clock.seconds()
        statuses = [_status_of(each, each.state(now_s), now_s) for each in self._fixed]
        for name in self._names:
            if name.error and now_s >= name.expires_s:
                statuses.append(_status_of_unresolved(name, now_s))
                continue
            works = any(each.has_responded for each in name.instances)
            for each in name.instances:
                is_unused = works and each.may_be_unused
                state = InstanceState.UNUSED if is_unused else each.state(now_s)
                statuses.append(_status_of(each, state, now_s))
        return statuses


def _status_of(instance: Instance, state: InstanceState, now_s: float) -> InstanceStatus:
    address = instance.endpoint.authority
    down_s = instance.down_s(now_s) if state is InstanceState.DOWN else 0.0
    return InstanceStatus(
        address, state, instance.in_flight, instance.failures, instance.last_error, down_s
    )


def _status_of_unresolved(name: _ResolvedName, now_s: float) -> InstanceStatus:
    down_s = confirmed_down_s(name.failing_since_s, name.failed_s, now_s)
    return InstanceStatus(
        name.server.authority, InstanceState.DOWN, last_error=name.error, down_s=down_s
    )

"""Per-producer rate limiting with the generic cell rate algorithm (GCRA). No I/O.

A producer may post once per interval, with a burst allowance. The only state per producer is its
theoretical arrival time (ITU-T I.371, annex A), so no timers are needed and a rejected request uses
no allowance.

Each process counts only its own requests. With three nodes behind a load balancer, or three workers
on a node, a producer can reach up to three times the rate.
"""

from __future__ import annotations

import ipaddress
import math
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from crowd.producers.admission.verdict import RejectionReason, RequestRejection

if TYPE_CHECKING:
    from crowd.config.policy import RateLimitPolicy

PRODUCERS_MAX: Final = 10_000
"""Maximum producers tracked, about 2 MB. The least recently seen is evicted and regains its full
burst, which errs in the producer's favor.
"""

_NETWORK_BITS: Final = 64
"""IPv6 prefix length that identifies a client: a customer controls at least a whole /64."""


class ProducerRateLimiter:
    def __init__(self, policy: RateLimitPolicy) -> None:
        self.by_address = policy.by == "address"
        self._interval_s = 1.0 / policy.per_s
        self._tolerance_s = self._interval_s * (policy.burst - 1)
        self._arrival_s: dict[str | bytes, float] = {}  # theoretical arrival times, in LRU order

    def check_rate(self, producer: str | bytes, now_s: float) -> RequestRejection | None:
        """Count a request of `producer`; return a rejection if it exceeds the rate, else None."""
        arrivals = self._arrival_s
        arrival_s = max(arrivals.pop(producer, now_s), now_s)
        early_s = arrival_s - now_s - self._tolerance_s
        # Allow a nanosecond for floating-point error in the sum of intervals.
        if early_s > 1e-9:
            arrivals[producer] = arrival_s
            return RequestRejection(
                RejectionReason.RATE,
                "This producer exceeded the route's rate limit; retry later",
                retry_after_s=math.ceil(early_s),
            )
        if len(arrivals) >= PRODUCERS_MAX:
            del arrivals[next(iter(arrivals))]
        arrivals[producer] = arrival_s + self._interval_s
        return None


@lru_cache(maxsize=4_096)  # Holds the frequent clients; the set of addresses is unlimited.
def ipv4_or_ipv6_64_prefix(client_ip: bytes) -> bytes:
    """Return the key that identifies a client: its IPv4 address, or its IPv6 /64 prefix."""
    if b":" not in client_ip:
        return client_ip
    try:
        address = ipaddress.IPv6Address(client_ip.decode("ascii").partition("%")[0])
    except ValueError:
        return client_ip
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped).encode("ascii")
    return address.packed[: _NETWORK_BITS // 8]

"""The candidates of each comparison, and the size of its rounds."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Callable
from typing import NamedTuple

from tests.bench.peers import etcd, workloads
from tests.bench.peers.crowd_cluster import CrowdCluster, Version
from tests.bench.peers.jetstream import JetStream
from tests.bench.peers.nginx import NginxProxy
from tests.bench.peers.options import list_versions
from tests.bench.peers.rounds import Candidate, print_figures, print_ratios, run_rounds
from tests.bench.traffic import Traffic

API_KEY = b"a-key-for-benchmarks-alone"


def _crowd_candidates(stack, options, *, followers, **settings):
    for version in list_versions(options):
        cluster = CrowdCluster(stack, version, **settings)
        yield Candidate(version.name, cluster)
        if followers and settings["nodes"] > 1:
            yield Candidate(version.name, cluster, follower=True)


def _accepting(stack, options, nodes, consumers):
    yield from _crowd_candidates(stack, options, followers=True, nodes=nodes, consumers=consumers)
    if options.peers:
        yield Candidate("etcd", etcd.Etcd(stack, nodes), etcd.put, is_crowd=False)


def _keyed_request(traffic, *, bearer=False, idempotent=False):
    extra = [(b"Authorization", b"Bearer " + API_KEY)] if bearer else []
    extra += [(b"Idempotency-Key", traffic.key())] if idempotent else []
    return traffic.request(extra=extra)


def _keyed(stack, options, nodes, consumers):
    key = {"name": "bench", "sha256": [hashlib.sha256(API_KEY).hexdigest()]}
    locked, plain = (
        CrowdCluster(stack, Version("crowd", {}), nodes=nodes, consumers=consumers, route=route)
        for route in ({"key": [key]}, {})
    )
    request = functools.partial(functools.partial, _keyed_request)
    yield Candidate("both keys", locked, request(bearer=True, idempotent=True))
    yield Candidate("API key", locked, request(bearer=True))
    yield Candidate("idempotency key", plain, request(idempotent=True))
    yield Candidate("no key", plain)
    if options.peers:
        system = etcd.Etcd(stack, nodes)
        yield Candidate("etcd put-if-absent", system, etcd.put_if_absent, is_crowd=False)


def _delivering(stack, options, nodes, consumers, *, followers):
    settings = {"nodes": nodes, "consumers": consumers}
    yield from _crowd_candidates(stack, options, followers=followers, **settings)
    if options.peers:
        yield Candidate("JetStream", JetStream(stack, **settings), is_crowd=False)


def _proxying(stack, options, nodes, consumers, *, method, route):
    request = functools.partial(Traffic.request, method=method)
    for version in list_versions(options):
        cluster = CrowdCluster(stack, version, nodes=nodes, consumers=consumers, route=route)
        yield Candidate(version.name, cluster, request)
    if options.peers:
        yield Candidate("nginx", NginxProxy(stack), request, is_crowd=False, scale=5)


class Comparison(NamedTuple):
    start_candidates: Callable
    workload: Callable
    unit: str
    count: int
    """Requests per round, divided by the number of consumers. Chosen to take a few seconds."""
    nodes: int
    consumers: int | None
    """None if the option decides."""


def _proxy_comparison(method, route, count, consumers):
    candidates = functools.partial(_proxying, method=method, route=route)
    return Comparison(candidates, workloads.proxy, "requests", count, 1, consumers)


COMPARISONS = {
    "accept": Comparison(_accepting, workloads.accept, "messages", 15_000, 3, 1),
    "keys": Comparison(_keyed, workloads.accept, "messages", 15_000, 3, 1),
    "deliver": Comparison(
        functools.partial(_delivering, followers=True), workloads.deliver, "messages", 15_000, 3, None
    ),
    "drain": Comparison(
        functools.partial(_delivering, followers=False), workloads.drain, "deliveries", 15_000, 1, None
    ),
    "read": _proxy_comparison(b"GET", {"reads": "proxy"}, 15_000, 1),
    "pass": _proxy_comparison(b"POST", {"store": False}, 8_000, 0),
    "wait": _proxy_comparison(b"POST", {"response_from": "upstream"}, 6_000, 1),
}  # fmt: skip


def measure(name, options, consumers):
    """Run one comparison and print its tables. Return its candidates, and whether none failed."""
    comparison = COMPARISONS[name]
    nodes = options.nodes or comparison.nodes
    count = (options.count or comparison.count) // max(1, consumers)
    print(f"## {name}; nodes: {nodes}; consumers: {consumers}; requests: {count:,}\n", flush=True)
    with contextlib.ExitStack() as stack:
        candidates = list(comparison.start_candidates(stack, options, nodes, consumers))
        is_complete = run_rounds(candidates, comparison.workload, count, options)
    print_figures(candidates, comparison.unit)
    print_ratios(candidates)
    return candidates, is_complete


def run_comparisons(options):
    """Run the comparisons in `options.names`, and return whether no round failed."""
    is_complete = True
    for name in options.names:
        fixed = COMPARISONS[name].consumers
        for consumers in options.consumers if fixed is None else [fixed]:
            is_complete &= measure(name, options, consumers)[1]
    return is_complete

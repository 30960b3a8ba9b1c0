"""Statistics of a run: latencies, and duplicates with their causes."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise

from tests.bench.answers.api import GOOD
from tests.bench.steady import APART_S, quantile_ms

AROUND_S = 0.5
"""Window around the leader's death in which duplicates are expected. Earlier deliveries may be
uncommitted: they are reported after 0.1 s and must then be replicated. Requests already sent may be
processed this much later, which is still before the next leader starts.
"""


def processed_by_order(handlings):
    """Return the records of processed requests by order number, sorted by start time."""
    done = defaultdict(list)
    for one in sorted(handlings, key=lambda one: one["began"]):
        if one["done"]:
            done[one["number"]].append(one)
    return done


def duplicate_cause(first, second, outage, timeout_s):
    """Return why an order was processed twice: "kill", "timeout" or "other"."""
    if first["id"] != second["id"]:
        return "other"  # stored twice
    if first["ended"] - first["began"] >= timeout_s:
        return "timeout"
    if (
        outage is not None
        and first["began"] <= outage.since + AROUND_S
        and first["ended"] >= outage.since - AROUND_S
        and second["began"] >= outage.since
    ):
        return "kill"
    return "other"


def done_again(done, outage, timeout_s):
    """Count the orders that were processed more than once, by cause."""
    count = {"other": 0, "timeout": 0, "kill": 0}
    for handlings in done.values():
        reasons = {duplicate_cause(*pair, outage, timeout_s) for pair in pairwise(handlings)}
        if reasons:
            count[next(reason for reason in count if reason in reasons)] += 1
    return count


def delays(orders, accepted, done, outage=None):
    """Return statistics of the delay from posting a good order to its processing.

    Orders posted around the leader's death count only toward the maximum.
    """
    good = (order["number"] for order in orders if order["answer"] == GOOD)
    took_s = {
        number: done[number][0]["ended"] - accepted[number]
        for number in good
        if number in accepted and number in done
    }
    apart = sorted(
        delay_s
        for number, delay_s in took_s.items()
        if outage is None or abs(accepted[number] - outage.since) > APART_S
    )
    return {
        "p50_ms": quantile_ms(apart, 0.5),
        "p99_ms": quantile_ms(apart, 0.99),
        "longest_ms": round(max(took_s.values(), default=0.0) * 1000),
    }

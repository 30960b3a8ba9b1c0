"""Per-producer rate limiting."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.config.policy import AdmissionPolicy, ApiKeyPolicy, RateLimitPolicy
from crowd.producers.admission import rate_limit as rates
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.rate_limit import ProducerRateLimiter, ipv4_or_ipv6_64_prefix
from crowd.producers.admission.verdict import AdmittedRequest, RejectionReason, RequestToCheck


def test_burst_is_allowed_then_rate_applies():
    rate = ProducerRateLimiter(RateLimitPolicy(2.0, 3, "address"))
    assert [rate.check_rate(b"a", 10.0) for _ in range(3)] == [None] * 3
    refused = rate.check_rate(b"a", 10.0)
    assert (refused.reason, refused.retry_after_s) == (RejectionReason.RATE, 1)
    assert rate.check_rate(b"b", 10.0) is None
    assert rate.check_rate(b"a", 10.4) is not None
    assert rate.check_rate(b"a", 10.5) is None
    assert rate.check_rate(b"a", 10.6) is not None
    assert [rate.check_rate(b"a", 99.0) for _ in range(4)].count(None) == 3


def test_retry_after_reflects_slow_rate():
    rate = ProducerRateLimiter(RateLimitPolicy(1 / 60, 1, "address"))
    assert rate.check_rate(b"a", 0.0) is None
    assert rate.check_rate(b"a", 0.5).retry_after_s == 60
    assert rate.check_rate(b"a", 60.0) is None


@given(
    st.sampled_from([0.3, 1.0, 7.0, 100.0]),
    st.integers(1, 20),
    st.lists(st.floats(0, 2, allow_nan=False), max_size=100),
)
def test_admitted_requests_never_exceed_rate_plus_burst(per_s, burst, gaps):
    """A producer that stays within the rate is never rejected."""
    rate, now_s, taken_s = ProducerRateLimiter(RateLimitPolicy(per_s, burst, "address")), 0.0, []
    for gap_s in gaps:
        now_s += gap_s
        if rate.check_rate(b"a", now_s) is None:
            taken_s.append(now_s)
    for first, since_s in enumerate(taken_s):
        for last in range(first, len(taken_s)):
            span_s = taken_s[last] - since_s
            assert last - first + 1 <= span_s * per_s + burst + 1e-6
    for step in range(50):
        assert rate.check_rate(b"calm", now_s + step / per_s) is None


def test_request_is_admitted_after_retry_after():
    rate = ProducerRateLimiter(RateLimitPolicy(0.7, 2, "address"))
    now_s = 0.0
    for _ in range(50):
        refused = rate.check_rate(b"a", now_s)
        now_s += refused.retry_after_s if refused else 0
        if refused:
            assert rate.check_rate(b"a", now_s) is None


def test_tracked_producers_are_limited_with_lru_eviction():
    """I7: clients control their addresses, so the table needs a limit."""
    rate = ProducerRateLimiter(RateLimitPolicy(0.001, 1, "address"))
    assert rate.check_rate("first", 0.0) is None
    for number in range(rates.PRODUCERS_MAX - 1):
        rate.check_rate(number.to_bytes(4, "big"), 0.0)
    assert rate.check_rate("first", 0.0) is not None
    for number in range(100):
        rate.check_rate(b"x%d" % number, 0.0)
    assert len(rate._arrival_s) == rates.PRODUCERS_MAX
    assert rate.check_rate("first", 0.0) is not None


@pytest.mark.parametrize(
    ("client", "same"),
    [
        (b"192.0.2.7", b"192.0.2.7"),
        (b"::ffff:192.0.2.7", b"192.0.2.7"),
        (b"2001:db8:1:2:3::4", bytes.fromhex("20010db800010002")),
        (b"2001:db8:1:2::%eth0", bytes.fromhex("20010db800010002")),
        (b":::", b":::"),
        (b"", b""),
    ],
)
def test_ipv6_64_prefix_counts_as_one_producer(client, same):
    assert ipv4_or_ipv6_64_prefix(client) == same


def test_address_limit_applies_before_authentication_credential_limit_after():
    """Guesses count against the address and cannot use up an authenticated producer's rate."""
    keys = (ApiKeyPolicy("shop", ("0" * 64,)),)
    for by, second in (
        ("credential", RejectionReason.NO_CREDENTIAL),
        ("address", RejectionReason.RATE),
    ):
        policy = AdmissionPolicy(
            "/", keys=keys, key_from=("bearer",), rate=RateLimitPolicy(1.0, 1, by)
        )
        admission, request = (
            RouteAdmissionChecker(policy),
            RequestToCheck(b"POST", [], b"", b"192.0.2.7", 0.0, 0.0),
        )
        assert admission.check_request(request).reason is RejectionReason.NO_CREDENTIAL
        assert admission.check_request(request).reason is second
    admission = RouteAdmissionChecker(AdmissionPolicy("/", rate=RateLimitPolicy(1.0, 1, "address")))
    assert isinstance(admission.check_request(request), AdmittedRequest)
    assert admission.check_request(request).reason is RejectionReason.RATE
    assert math.isclose(admission._rate._arrival_s[b"192.0.2.7"], 1.0)


def test_guess_rejected_at_head_counts_once_against_address():
    """Covers a long body, a body of unknown length and Expect: 100-continue."""
    keys = (ApiKeyPolicy("shop", ("0" * 64,)),)
    policy = AdmissionPolicy(
        "/", keys=keys, key_from=("bearer",), rate=RateLimitPolicy(1.0, 2, "address")
    )
    request = RequestToCheck(b"POST", [], b"", b"192.0.2.7", 0.0, 0.0)
    for body_bytes, waits in ((10**6, False), (None, False), (1, True)):
        admission = RouteAdmissionChecker(policy)
        found = [
            admission.check_before_body(request, body_bytes, expects_continue=waits).reason
            for _ in range(3)
        ]
        assert found == [
            RejectionReason.NO_CREDENTIAL,
            RejectionReason.NO_CREDENTIAL,
            RejectionReason.RATE,
        ]
    admission = RouteAdmissionChecker(AdmissionPolicy("/", rate=RateLimitPolicy(1.0, 1, "address")))
    assert admission.check_before_body(request, None, expects_continue=False) is None
    assert isinstance(admission.check_request(request), AdmittedRequest), (
        "what may pass counts when it is here"
    )

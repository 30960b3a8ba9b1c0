"""Pure parts of the HTTP server: headers, targets, memory budget, problem types and metrics."""

from __future__ import annotations

import itertools
import json
import operator
import random
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.http.server.headers import (
    NAMES_CACHED_MAX,
    HeaderKind,
    _kinds_by_spelling,
    accepts_gzip,
    classify_header_name,
    classify_headers,
)
from crowd.http.server.memory_budget import BodyMemoryBudget
from crowd.http.server.problems import NO_QUORUM, PROBLEMS, SCHEMA_MISMATCH, problem_reply
from crowd.http.server.response import make_reply
from crowd.http.server.target import absolute_to_origin_form, is_origin_form
from crowd.model.metrics import METRICS, MetricType, parse_sample_key

DOCS = Path(__file__).parents[4] / "docs"
PAGES_OF_PROBLEMS = ("reference/http-api.md", "reference/admin-api.md")


@pytest.mark.parametrize(
    ("encodings", "accepted"),
    [
        (b"gzip", True), (b"GZIP", True), (b"br, gzip;q=0.5", True), (b"*", True),
        (b"x-gzip", True), (b"gzip;q=0", False), (b"gzip;q=0.000, *", False), (b"identity", False),
        (b"", False), (b"*;q=0", False), (b"gzip ; q = 0", False), (b"deflate", False),
        (b",;=,,gzip;q", True), (b"gzipped", False),
    ],
)  # fmt: skip
def test_accept_encoding_gzip_negotiation(encodings, accepted):
    assert accepts_gzip(encodings) is accepted


@given(st.binary(max_size=60))
def test_arbitrary_accept_encoding_does_not_raise(encodings):
    assert accepts_gzip(encodings) in (True, False)


def test_headers_named_in_connection_are_dropped():
    headers = [(b"X-A", b"1"), (b"connection", b"close, x-a"), (b"Host", b"h"), (b"X-B", b"2"),
               (b"Connection", b"HOST ,x-c,"), (b"X-C", b"3")]  # fmt: skip
    fields = classify_headers(headers)
    assert fields.forwarded == [(b"Host", b"h"), (b"X-B", b"2")]
    assert fields.unusual


def test_header_name_cache_is_limited():
    """Clients choose the names."""
    names = [b"X-%d" % number for number in range(NAMES_CACHED_MAX + 1)] + [b"X" * 1000]
    assert {classify_header_name(name) for name in names} == {HeaderKind.PLAIN}
    assert len(_kinds_by_spelling) <= NAMES_CACHED_MAX
    assert names[-1] not in _kinds_by_spelling
    assert classify_headers([(b"hOsT", b"h")]).host == b"h"


def test_inlined_headers_agree_with_their_general_rules():
    """Host, Accept-Encoding and Connection are handled inline only in their usual form."""
    rng = random.Random(1)
    names = [b"Host", b"host", b"Accept-Encoding", b"Connection", b"X-A", b"Keep-Alive"]
    values = [b"", b"a", b"a/b", b"x-a", b"keep-alive", b"Keep-Alive", b"keep-alive, x-a", b"gzip"]
    for _ in range(3000):
        headers = [(rng.choice(names), rng.choice(values)) for _ in range(rng.randrange(6))]
        fields = classify_headers(headers)
        hosts = [value for name, value in headers if name.lower() == b"host"]
        hosts = [host for host, _ in itertools.groupby(hosts)]
        assert (fields.hosts, fields.host) == (len(hosts), hosts[-1] if hosts else b"")
        assert [value for name, value in fields.forwarded if name.lower() == b"host"] == hosts
        assert bool(fields.error) == any(b"/" in host or b"," in host for host in hosts)
        assert fields.unusual or not (fields.error or fields.hosts > 1)
        encodings = [value for name, value in headers if name == b"Accept-Encoding"]
        assert fields.encodings == b", ".join(itertools.dropwhile(operator.not_, encodings))
        is_named = any(name == b"Connection" and b"x-a" in value for name, value in headers)
        kept = (b"Accept-Encoding",) if is_named else (b"Accept-Encoding", b"X-A")
        assert [each for each in fields.forwarded if each[0].lower() != b"host"] == [
            each for each in headers if each[0] in kept
        ]


@given(st.binary(min_size=1, max_size=20))
def test_header_classification_is_case_insensitive(name):
    assert classify_header_name(name) is classify_header_name(name.lower())


TOKEN = b"!#$%&'*+-.^_`|~"  # non-alphanumeric header name characters


@given(
    st.sampled_from([b"crowd-message-id", b"crowd-position", b"crowd-attempt", b"crowd-replay",
                     b"crowd-", b"crowd-anything"]),
    st.lists(st.booleans(), min_size=20, max_size=20),
    st.sampled_from(TOKEN),
)  # fmt: skip
def test_crowd_headers_are_dropped_in_every_spelling(name, capitals, dash):
    """A producer must not spoof delivery metadata through case or a substitute for the dash.

    CGI and WSGI map Crowd-Position and Crowd_Position to the same variable.
    """
    spelt = bytes(
        letter - 32 if capital and 97 <= letter <= 122 else letter
        for letter, capital in zip(name, capitals, strict=False)
    ).replace(b"-", bytes([dash]))
    assert classify_header_name(spelt) is HeaderKind.DROPPED
    assert classify_headers([(b"Host", b"h"), (spelt, b"1")]).forwarded == [(b"Host", b"h")]


@pytest.mark.parametrize("name", [b"Crowd", b"Crowded-House", b"Crowd2", b"X-Crowd-Id", b"crow-d"])
def test_headers_that_only_resemble_crowd_prefix_are_kept(name):
    assert classify_header_name(name) is HeaderKind.PLAIN


@pytest.mark.parametrize(
    ("target", "path", "host"),
    [
        (b"/a?b", b"/a?b", b"h"),
        (b"http://x/a?b", b"/a?b", b"x"),
        (b"HTTPS://x:1", b"/", b"x:1"),
        (b"http://x?q", b"/?q", b"x"),
        (b"http://u:p@x/a", b"http://u:p@x/a", b"h"),
        (b"http://x/y://z", b"/y://z", b"x"),
        (b"http:///a", b"http:///a", b"h"),
        (b"ftp://x/a", b"ftp://x/a", b"h"),
        (b"*", b"*", b"h"),
    ],
)
def test_absolute_target_is_split_into_path_and_host(target, path, host):
    assert absolute_to_origin_form(target, [(b"Host", b"h"), (b"A", b"b")]) == (
        path, [(b"Host", host), (b"A", b"b")],
    )  # fmt: skip


def test_absolute_target_does_not_replace_invalid_host():
    """An ambiguous Host is left for validation to reject; a missing Host is added."""
    for value in (b"a b", b"u@h"):
        assert absolute_to_origin_form(b"http://x/", [(b"host", value)]) == (
            b"/",
            [(b"host", value)],
        )
    added = [(b"Host", b"x"), (b"A", b"b")]
    assert absolute_to_origin_form(b"http://x/", [(b"A", b"b")]) == (b"/", added)
    assert absolute_to_origin_form(b"http://x/", [(b"HOST", b"y")])[1] == [(b"HOST", b"x")]


def test_only_origin_form_targets_are_deliverable():
    assert is_origin_form(b"*") is is_origin_form(b"a:1") is False
    assert is_origin_form(b"/") is is_origin_form(b"/a?b#c") is True


class _Waiter:
    def __init__(self) -> None:
        self.is_admitted = False

    def on_body_memory_reserved(self) -> None:
        self.is_admitted = True


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("ask"), st.integers(1, 150)), st.tuples(st.just("give"), st.none())
        ),
        max_size=60,
    )
)
def test_budget_admits_in_order_and_within_limit(steps):
    """I7: usage exceeds the limit by at most one request, and no waiter starves."""
    budget = BodyMemoryBudget(100)
    held: list[tuple[_Waiter, int]] = []
    waiting: list[tuple[_Waiter, int]] = []

    def give():
        holder, amount = held.pop(0)
        budget.release(amount, holder)
        while waiting and waiting[0][0].is_admitted:
            held.append(waiting.pop(0))

    for step, amount in steps:
        if step == "ask" and amount is not None:
            waiter = _Waiter()
            (held if budget.reserve_bytes_or_enqueue(waiter, amount) else waiting).append(
                (waiter, amount)
            )
        elif held:
            give()
        assert not any(waiter.is_admitted for waiter, _ in waiting), "first come, first served"
        assert budget.used == sum(amount for _, amount in held)
        past = max((amount for _, amount in held), default=0)
        assert budget.used <= 100 + past
    while held:
        give()
    assert waiting == []
    assert budget.used == 0


def test_i7_problem_response_with_request_data_is_not_cached():
    first, second = (
        problem_reply(SCHEMA_MISMATCH, "x", extension_members=(("pointer", "/a"),))
        for _ in range(2)
    )
    assert first == second
    assert first is not second
    assert problem_reply(NO_QUORUM, "x") is problem_reply(NO_QUORUM, "x")


def test_problem_types_are_unique_and_rendered():
    assert len({problem.name for problem in PROBLEMS}) == len(PROBLEMS)
    for problem in PROBLEMS:
        reply = problem_reply(problem, 'with "quotes"', retry_after_s=2, allow=("POST", "PUT"))
        document = json.loads(reply.body)
        assert document["type"] == f"/problems/{problem.name}"
        assert document["status"] == reply.status == problem.status
        assert (b"Retry-After", b"2") in reply.headers
        assert (b"Allow", b"POST, PUT") in reply.headers


def test_unknown_status_has_empty_reason_phrase():
    assert make_reply(599, (), b"").head == b"HTTP/1.1 599 \r\nContent-Length: 0\r\n"


def test_documented_problem_types_match_code():
    """Each table row lists problem types and their common status."""
    texts = [(DOCS / page).read_text(encoding="utf-8") for page in PAGES_OF_PROBLEMS]
    errors = "".join(text.split("\n## Errors\n")[1].split("\n## ")[0] for text in texts)
    rows = re.findall(r"^\| (`[a-z`, -]+`) \| ([0-9]{3}) \| ", errors, re.MULTILINE)
    entries = [
        (name, int(status)) for names, status in rows for name in re.findall("[a-z-]+", names)
    ]
    assert sorted(entries) == sorted((problem.name, problem.status) for problem in PROBLEMS)


def test_metric_names_follow_prometheus_conventions():
    names = [metric.name for metric in METRICS]
    assert names == sorted(set(names))
    for metric in METRICS:
        assert metric.name.startswith("crowd_")
        assert metric.name.endswith("_total") == (metric.type is MetricType.COUNTER)


def test_parse_sample_returns_metric_and_labels():
    assert parse_sample_key("crowd_raft_term")[1] == ()
    metric, labels = parse_sample_key('crowd_consumer_in_flight{consumer="rest-api"}')
    assert (metric.name, labels) == ("crowd_consumer_in_flight", ("rest-api",))
    for wrong in ("crowd_nothing", "crowd_consumer_in_flight", 'crowd_raft_term{consumer="x"}'):
        with pytest.raises(LookupError):
            parse_sample_key(wrong)

"""Assumptions of `tests.bench.answers`: README example, API responses and causes of duplicates."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.bench.answers import api, figures
from tests.checker import Outage, lines

KILL = Outage("http://127.0.0.1:1", since=100.0, until=105.0)


def test_readme_begins_with_the_configuration_that_the_proxy_tests_run():
    root = Path(__file__).parents[2]
    readme, guide = (
        (root / page).read_text("utf-8").partition("```toml\n")[2].partition("```")[0]
        for page in ("README.md", "docs/receive/reverse-proxy.md")
    )
    assert readme == guide != ""


def flask(orders):
    return api.flask_app(orders).test_client().post


def fastapi(orders):
    from fastapi.testclient import TestClient

    return TestClient(api.fastapi_app(orders), follow_redirects=False).post


@pytest.mark.parametrize("framework", [flask, fastapi])
def test_each_order_gets_its_scripted_response(framework, tmp_path):
    """Both frameworks respond identically and log the work that they did."""
    log = tmp_path / "log"
    post = framework(api.Orders(log))

    def answers(name, number):
        order = {"number": number, "answer": name}
        found = [post("/orders", json=order, headers={"Crowd-Message-Id": "m"}) for _ in range(3)]
        return [(one.status_code, one.headers.get("Location")) for one in found]

    assert answers("good", 0) == [(201, None)] * 3
    assert answers("500 twice", 1) == [(500, None), (500, None), (201, None)]
    assert answers("303 to a thank-you page", 2) == [(303, "/thanks")] * 3
    assert answers("302 to a login", 3) == [(302, "/login?next=/orders")] * 3
    done = figures.processed_by_order(lines([str(log)]))
    assert {number: len(handlings) for number, handlings in done.items()} == {0: 3, 1: 1, 2: 3}
    assert done[0][0]["id"] == "m"


def test_an_expired_token_is_renewed_later(tmp_path):
    """The ten minutes start at an order's first attempt."""
    orders = api.Orders(tmp_path / "log")
    order = {"number": 0, "answer": "401 for ten minutes"}
    assert [orders.answer(order, at_s).status for at_s in (50, 649, 650)] == [401, 401, 201]


@pytest.mark.parametrize(
    ("why", "spans", "ids"),
    [
        ("kill", [(99.9, 100.2), (101, 101.1)], "aa"),  # in flight when the leader died
        ("kill", [(99.7, 99.8), (101, 101.1)], "aa"),  # result not yet replicated
        ("timeout", [(50, 70), (66, 66.1)], "aa"),
        ("other", [(99.9, 100.2), (101, 101.1)], "ab"),  # stored twice
        ("other", [(90, 90.1), (101, 101.1)], "aa"),  # result replicated long before
        ("other", [(99.7, 99.8), (99.9, 99.95)], "aa"),  # both by the same leader
        # second repeat is unexplained
        ("other", [(99.9, 100.2), (101, 101.1), (102, 102.1)], "aaa"),
    ],
)  # fmt: skip
def test_duplicate_processing_is_classified_by_cause(why, spans, ids):
    handlings = [
        {"number": 7, "id": name, "began": began, "ended": ended, "done": True}
        for name, (began, ended) in zip(ids, spans, strict=True)
    ]
    count = figures.done_again(figures.processed_by_order(handlings), KILL, timeout_s=15.0)
    assert count == {"other": 0, "timeout": 0, "kill": 0} | {why: 1}


def test_duplicate_without_a_kill_or_timeout_is_unexplained():
    once = {"number": 7, "id": "a", "began": 1.0, "ended": 1.1, "done": True}
    done = figures.processed_by_order([once, once])
    assert figures.done_again(done, None, timeout_s=15.0)["other"] == 1

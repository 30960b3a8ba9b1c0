"""The dispatcher retries and dead-letters as the tables in docs/reference/delivery-rules.md say."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from crowd.config.loader import from_text
from crowd.config.settings import StatusRules
from crowd.delivery.health import failure_cause_and_advice
from crowd.delivery.scheduling.outcome import (
    AttemptFailure,
    ConsumerResponse,
    retry_time_before_dead_letter_s,
)
from crowd.http.client.failure import FailureKind
from tests.unit.delivery.rig import OK, Cluster, Node

PAGE = (Path(__file__).parents[3] / "docs/reference/delivery-rules.md").read_text("utf-8")
FAILURES, LIMITS = (
    [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    for table in PAGE.partition("### When retries end")[2].partition("\n#")[0].split("\n\n")
    if table.startswith("| ")
)
HOUR_S, DAY_S = 3_600, 86_400
SECONDS = {"minute": 60, "hour": HOUR_S, "day": DAY_S}
KINDS = {
    "timeout": FailureKind.TIMEOUT,
    "dropped connection": FailureKind.BROKEN,
    "cannot connect": FailureKind.CONNECT,
    "TLS error": FailureKind.TLS,
}
ADVICE = {
    "refused": "your response",
    "credentials": "`auth` and `headers`",
    "misplaced": "`url` and `path`",
    "asked_to_wait": "`rate`",
    "fails": "your log",
    "unreachable": "`url`",
    "certificate": "`tls`",
}
EXAMPLES = [422, 401, 404, 301, 429, 402, 508, 500, 503, *KINDS]


def result_of(failure):
    return AttemptFailure(KINDS[failure], "") if failure in KINDS else ConsumerResponse(failure)


def row_of(failure):
    """Return the row that names a failure, or else the row of its status class."""
    rows = [row for row in FAILURES if str(failure) in row[0]]
    (row,) = rows or [row for row in FAILURES if f"{failure // 100}xx" in row[0]]
    return row


def documented_limits(failure):
    """Return the counted failures and the seconds that a dead letter needs, or None for "never"."""
    text = row_of(failure)[1]
    if text == "never":
        return None
    count, unit = re.fullmatch(
        r"(?:after (\d+) counted failures, and at least|at the first counted failure after) 1 (\w+)",
        text,
    ).groups()
    return int(count or 1), SECONDS[unit]


class FailingMessage:
    """A message that always fails, for a consumer that accepts all others."""

    def __init__(self, failure, options=""):
        text = f'[[consumer]]\nname = "api"\nurl = "http://127.0.0.1:1"\n{options}'
        self.cluster = Cluster(*from_text(text, "crowd.toml").consumers)
        self.result = result_of(failure)
        self.attempts = 0
        Node(self.cluster, respond=self.respond).dispatcher.start_delivering()
        self.cluster.accept(b"bad")

    def respond(self, _name, message, _metadata):
        self.attempts += message.body == b"bad"
        return self.result if message.body == b"bad" else OK

    def wait(self, seconds):
        """Advance the clock timer by timer, so that no retry is late."""
        clock = self.cluster.clock
        end_s = clock.seconds() + seconds
        while (due_s := min([end_s, *(c.getTime() for c in clock.getDelayedCalls())])) < end_s:
            clock.advance(max(0.0, due_s - clock.seconds()))
        clock.advance(end_s - clock.seconds())

    def fail_after_another_delivery(self, times=1):
        for _ in range(times):
            self.cluster.accept(b"good")
            self.wait(0.001)
            attempts = self.attempts
            while self.attempts == attempts and not self.is_dead_letter:
                self.wait(1)
        self.wait(0.2)  # the dead letter is committed

    @property
    def is_dead_letter(self):
        return bool(self.cluster.ledger.dead_letters)


@pytest.mark.parametrize("failure", [*range(300, 600), *KINDS])
def test_every_failure_has_a_row_with_its_duration_and_advice(failure):
    result = result_of(failure)
    assert row_of(failure)[2] == ADVICE[failure_cause_and_advice(result, "api")[0]]
    if limits := documented_limits(failure):
        age_s = retry_time_before_dead_letter_s(result, StatusRules(), is_dead_letter=False)
        assert limits[1] == (age_s or DAY_S)


@pytest.mark.parametrize("failure", EXAMPLES)
def test_lone_failure_is_retried_beyond_a_day_until_another_message_is_delivered(failure):
    assert FAILURES[0] == ["any, while no other message is delivered", "never"]
    message = FailingMessage(failure, 'breaker.max_interval = "10 min"')  # fewer probes to run
    message.wait(DAY_S + HOUR_S)
    assert message.attempts > 100
    assert not message.is_dead_letter
    message.fail_after_another_delivery()
    assert message.is_dead_letter == (documented_limits(failure) is not None)


@pytest.mark.parametrize("failure", [422, 401, 404, 301])
def test_rejection_needs_the_documented_number_of_counted_failures(failure):
    count, age_s = documented_limits(failure)
    message = FailingMessage(failure)
    message.wait(age_s)
    message.fail_after_another_delivery(count - 1)
    message.wait(HOUR_S)
    assert not message.is_dead_letter
    message.fail_after_another_delivery()
    assert message.is_dead_letter


@pytest.mark.parametrize("failure", [each for each in EXAMPLES if documented_limits(each)])
def test_counted_failures_need_the_documented_time(failure):
    _, age_s = documented_limits(failure)
    interval_s = age_s // 30
    message = FailingMessage(failure, f'retry = {{ max_interval = "{interval_s} s", jitter = 0 }}')
    while not message.is_dead_letter and message.cluster.clock.seconds() < 2 * age_s:
        message.cluster.accept(b"good")
        message.wait(interval_s)
    assert age_s <= message.cluster.clock.seconds() <= age_s + 2 * interval_s


@pytest.mark.parametrize("status", [301, *range(400, 430), *range(500, 509)])
def test_configured_limits_apply_to_a_lone_message_as_documented(status):
    (_, attempts_scope), (_, other_scope) = LIMITS
    assert attempts_scope == "every response"
    is_exempt = str(status) in other_scope or f"{status // 100}xx" in other_scope
    for option, applies in (
        ("retry.max_attempts = 3", True),
        ('retry.schedule = ["5 s", "5 s"]', not is_exempt),
        ('retry.max_duration = "5 s"', not is_exempt),
    ):
        message = FailingMessage(status, option)
        message.wait(60)
        assert message.is_dead_letter == applies, option


def test_on_status_dead_letters_a_lone_422_immediately():
    message = FailingMessage(422, "on_status.dead_letter = [422]")
    message.wait(1)
    assert (message.attempts, message.is_dead_letter) == (1, True)

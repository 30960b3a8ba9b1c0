"""Alert text for consumers with an open circuit breaker or an old backlog."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from crowd.delivery.status import DeliveryProgress, with_result_codes
from crowd.node.alerts import consumer_alerts


@pytest.mark.parametrize(
    ("answer", "title"),
    [
        ("answered 404", "leads does not serve the configured URL: it answered 404"),
        (
            "misplaced: permission denied for table leads (42501)",
            "The destination of leads does not exist or is not writable",
        ),
        ("unsigned: cannot read file:/token", "crowd cannot load the credentials for leads"),
    ],
)
def test_alert_title_is_specific_to_the_destination_type(answer, title):
    report = DeliveryProgress(
        1, "leads", False, "open", "held", 1.0, False, 0, 0, 1, 1, 0, 1, 0, 1, 0, 0, 0, 0, "",
        {"held": "held"}, last_answer=answer, cause="misplaced", do="See",
    )  # fmt: skip
    (alert,) = consumer_alerts(with_result_codes(report), dead_letter_count=0, backlog_age_s=1.0)
    assert alert.title == title
    assert answer in alert.why


def progress(backlog, waiting, in_line, held="", *, blocked=False):
    return SimpleNamespace(
        name="shop", paused=False, troubles={}, per_s=5.0, backlog=backlog, waiting=waiting, in_line=in_line,
        held=held, breaker="closed", blocked=blocked, last_problem="answered 503",
    )  # fmt: skip


@pytest.mark.parametrize(
    ("backlog", "waiting", "in_line", "text"),
    [
        (9_000, 0, 0, "raise its `concurrency`"),
        (9_000, 3, 0, "raise its `concurrency`"),
        (5, 3, 0, "`crowd why ID`"),
        (9_000, 1, 8_990, "`crowd why ID`"),
    ],
)
def test_alert_suggests_concurrency_only_if_retries_are_not_the_cause(
    backlog, waiting, in_line, text
):
    (alert,) = consumer_alerts(
        progress(backlog, waiting, in_line), dead_letter_count=0, backlog_age_s=3600.0
    )
    assert alert.title == "shop is falling behind: its oldest pending message is 60 minutes old"
    assert text in alert.do


def test_alert_names_the_cause_of_a_suspension():
    report = progress(9_000, 0, 0, held="waiting to replace old")
    (alert,) = consumer_alerts(report, dead_letter_count=0, backlog_age_s=3600.0)
    assert ("waiting to replace old" in alert.why, "concurrency" in alert.do) == (True, False)


@pytest.mark.parametrize("blocks", [False, True])
def test_alerts_name_a_dead_letter_that_blocks(blocks):
    behind, dead = consumer_alerts(
        progress(9, 0, 9, blocked=blocks), dead_letter_count=1, backlog_age_s=3600.0
    )
    assert ("dead letters" in behind.do, "on_dead_letter" in dead.title) == (blocks, blocks)


def test_replayed_dead_letter_that_blocks_raises_an_alert():
    (alert,) = consumer_alerts(
        progress(9, 0, 9, blocked=True), dead_letter_count=0, backlog_age_s=1.0
    )
    assert "waits for a replayed dead letter" in alert.title
    assert "answered 503" in alert.why

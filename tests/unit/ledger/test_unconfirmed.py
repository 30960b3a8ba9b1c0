"""Copies of unconfirmed deliveries in the ledger."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from crowd.admin.api.erase import EraseApi
from crowd.ledger import Ledger
from crowd.model.command import (
    UNCONFIRMED_REASON,
    UNCONFIRMED_SINCE,
    CreateDeadLetters,
    DeadLetterPayload,
    EraseMessages,
    PurgeDeadLetters,
    RemoveConsumer,
    ReplayDeadLetters,
    UpgradeLogFormat,
)
from crowd.model.redirect_location import format_detail
from crowd.node.redirect_report import NEW_FOR_S, describe_redirects, new_redirect_alerts
from tests.unit.admin.port import AUTH, BEARER, admin_site, http_client
from tests.unit.ledger.test_dead_letters import with_messages


def redirected(position, label, reason=UNCONFIRMED_REASON):
    return DeadLetterPayload(
        position, "dead", reason, 302, format_detail(label, ""), 1, 5, 6, b"mmm"
    )


def counts(ledger):
    found = ledger.dead_letters.redirects(1).main_locations(9)
    return {each.label: (each.unconfirmed, each.dead) for each in found}


def restored(ledger):
    copy = Ledger(chunk_rows=4)
    copy.restore(ledger.take_snapshot())
    assert copy.state_digest() == ledger.state_digest()
    return copy


@pytest.fixture
def history():
    made, _ = with_messages()
    letters = [redirected(1, "/thanks"), redirected(2, "/oops"), redirected(3, "/thanks")]
    made.apply(CreateDeadLetters(1, (*letters, redirected(4, "/login", "answer"))))
    return made


def test_unconfirmed_message_is_delivered_and_counted_by_location_also_after_a_restore(history):
    for ledger in (history.ledger, restored(history.ledger)):
        assert [ledger.final_outcome(1, each) for each in (1, 4)] == ["delivered", "dead"]
        assert ledger.dead_letters.counts_by_state(1) == {"dead": 1, "parked": 0, "replay": 0}
        assert counts(ledger) == {"/thanks": (2, 0), "/oops": (1, 0), "/login": (0, 1)}


def test_snapshot_has_only_states_that_earlier_releases_know(history):
    assert [each[1] for each in history.ledger.dead_letters.snapshot_state()[-1]] == ["dead"]


def test_cancelled_replay_is_unconfirmed_again_on_every_node(history):
    history.apply(ReplayDeadLetters(2, (1, 2, 3, 4)))
    assert counts(history.ledger) == {}
    for ledger in (history.ledger, restored(history.ledger)):
        ledger.apply(ledger.applied_index + 1, 1, 0, RemoveConsumer(2, "drop"))
        assert (ledger.dead_letters[2].state, counts(ledger)["/oops"]) == ("unconfirmed", (1, 0))


@pytest.mark.parametrize(
    ("log_format", "purged", "outcome"), [(4, 1, "settled"), (UNCONFIRMED_SINCE, 0, "delivered")]
)
def test_deleted_copy_counts_as_purged_only_while_an_older_member_would_count_it(
    history, log_format, purged, outcome
):
    history.apply(UpgradeLogFormat(log_format))
    history.apply(PurgeDeadLetters("operator", (2,)))
    ledger = restored(history.ledger)
    assert ledger.dead_letters.consumer_counters(1).purged == purged
    assert ledger.final_outcome(1, 2) == outcome


def test_copy_expires_with_dead_letters_and_no_earlier(history):
    history.apply(UpgradeLogFormat(UNCONFIRMED_SINCE))
    history.apply(PurgeDeadLetters("age", (1, 2)))
    ledger, later_us = history.ledger, 10**15
    assert ledger.expired_dead_letters(later_us, 9) == [1, 2, 3, 4]
    ledger.apply(ledger.applied_index + 1, 1, later_us, PurgeDeadLetters("age", (1, 2, 3, 4)))
    assert (counts(ledger), ledger.dead_letters.consumer_counters(1).expired) == ({}, 1)


def test_erasure_removes_the_copy_and_its_location(history):
    history.apply(EraseMessages((2,)))
    assert "/oops" not in counts(history.ledger)


def test_only_a_recent_guess_raises_the_alert_which_has_no_location(history):
    ledger = history.ledger
    now_us, consumer = ledger.log_time_us, ledger.consumers[1]
    assert describe_redirects(ledger, consumer, now_us)["new"] == 2
    (alert,) = new_redirect_alerts(ledger, consumer, now_us)
    assert "oops" not in repr(alert)
    assert new_redirect_alerts(ledger, consumer, now_us + round(NEW_FOR_S * 1e6)) == []


def with_copies(labels):
    made, _ = with_messages(len(labels))
    for position, label in enumerate(labels, 1):
        made.apply(CreateDeadLetters(1, (redirected(position, label),)))  # a second apart
    return made.ledger


@pytest.mark.parametrize(("section", "lost"), [("/products/", 1), ("/", 2)])
def test_many_names_do_not_displace_another_location_or_shorten_the_counts(section, lost):
    slugs = [section + "a" * length for length in range(1, 31)]
    original = with_copies(["/start-over"] * lost + slugs)
    for ledger in (original, restored(original)):
        now_us, consumer = ledger.log_time_us, ledger.consumers[1]
        report = describe_redirects(ledger, consumer, now_us)
        listed = [each["location"] for each in report["locations"]]
        assert (listed, report["new"]) == ([*slugs[:-20:-1], "/start-over"], 31)
        (alert,) = new_redirect_alerts(ledger, consumer, now_us)
        assert f" {30 + lost} messages" in alert.why


def test_location_is_as_old_as_its_oldest_remaining_message():
    ledger = with_copies(["/a", "/b", "/c", "/a", "/d"])
    now_us, consumer = ledger.log_time_us, ledger.consumers[1]
    found = [describe_redirects(ledger, consumer, now_us, age_s)["new"] for age_s in range(7)]
    assert found == [0, 1, 1, 2, 3, 4, 4]
    ledger.apply(ledger.applied_index + 1, 1, now_us, PurgeDeadLetters("operator", (1, 3)))
    assert describe_redirects(ledger, consumer, now_us, 3)["new"] == 2


def cancelled_by_erasure(history):
    engine, commands = (
        SimpleNamespace(ledger=history.ledger),
        SimpleNamespace(propose=lambda *_: b"1"),
    )
    send = http_client(admin_site(EraseApi(engine, commands, AUTH)))
    body = json.dumps({"messages": [history.ledger.ids.id_for_position(each) for each in (1, 4)]})
    headers = BEARER, "Content-Type: application/json"
    _, _, response = send("/api/erase", "POST", headers=headers, body=body.encode())
    return [each["waits_for"] for each in json.loads(response)["messages"]]


def test_erasure_of_a_copy_cancels_no_delivery(history):
    assert cancelled_by_erasure(history) == [["d"], ["c", "d"]]


def test_erasure_names_the_recipient_of_a_removed_consumers_letter(history):
    history.settle(2, (1, 4))
    history.apply(RemoveConsumer(1, "drop"))
    history.apply(ReplayDeadLetters(2, (4,)))
    assert cancelled_by_erasure(history) == [[], ["d"]]

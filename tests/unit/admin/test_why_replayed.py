"""`crowd why` for a dead letter that is replayed to another consumer."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.admin.ops.final_outcomes import explain_settlement
from crowd.admin.ops.why import MessageDeliveryExplainer
from crowd.config.loader import from_text
from crowd.delivery.destinations.void import DiscardingSender
from crowd.delivery.scheduling.attempt_history import AttemptHistory, AttemptRecord, count_attempts
from crowd.model.command import (
    NO_FILE_HASH,
    ApplyConfig,
    PauseOrResumeConsumer,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
)
from tests.unit.delivery.rig import stored
from tests.unit.waiting.test_results_table import AUDIT, Site, response


@pytest.fixture
def site():
    return Site("prefer", response(422), consumer=f"retry.max_attempts = 1\n{AUDIT}").post(
        3, waits=False
    )


def explain_after(site, *commands, position=1):
    for each in commands:
        assert site.leader.try_propose(each)
    site.cluster.run(3)
    dispatcher, found = site.dispatchers[site.cluster.leader], []
    explainer = MessageDeliveryExplainer(site.cluster.clock, site.leader, dispatcher, None)
    explainer.explain_delivery_locally(position).addBoth(found.append)
    return next(each for each in found[0]["consumers"] if each["name"] == "api")


def test_delivery_names_the_consumer_that_has_the_message(site):
    replay = ReplayDeadLetters(site.leader.ledger.consumer_id("audit"), (1,))
    found = explain_after(site, replay)
    assert (found["state"], found["why"].startswith("delivered to audit")) == ("settled", True)


@pytest.mark.parametrize(("url", "is_received"), [("void:", False), ("http://api-2", True)])
def test_removed_consumers_dead_letter_is_handed_on_except_to_void(site, url, is_received):
    ledger = site.leader.ledger
    api, table = ledger.consumer_id("api"), f'[[consumer]]\nname = "new"\nurl = "{url}"'
    added = ApplyConfig("a", NO_FILE_HASH, (), from_text(table, "new.toml").consumers)
    explain_after(site, added, RemoveConsumer(api, "refuse"))
    assert site.leader.try_propose(ReplayDeadLetters(ledger.consumer_id("new"), (1,)))
    site.cluster.run(1)
    assert site.leader.try_propose(RemoveDeliveredDeadLetters(ledger.consumer_id("new"), (1,)))
    site.cluster.run(1)
    assert (1 in ledger.dead_letters, ledger.dropped.has(api, 1)) == (False, True)
    assert (ledger.consumer_id("new") in ledger.handovers.recipients_of(1)) == is_received


def test_removed_consumers_message_is_not_dead_during_its_replay(site):
    api, audit = map(site.leader.ledger.consumer_id, ("api", "audit"))
    assert (
        "`crowd dlq replay 1 --to NAME`" in explain_after(site, RemoveConsumer(api, "refuse"))["do"]
    )
    found = explain_after(
        site, PauseOrResumeConsumer(audit, "pause"), ReplayDeadLetters(audit, (1,))
    )
    assert (found["state"], found["why"]) == ("retrying", "audit is paused")


def test_dead_letter_of_a_blocked_key_names_the_first_one(site):
    ledger = site.leader.ledger
    site.cluster.post(site.cluster.leader, stored(b"ink", b"/orders"), ledger.route_id("/orders"))
    api = ledger.consumers[ledger.consumer_id("api")].definition
    blocking = ApplyConfig("a", NO_FILE_HASH, (), (replace(api, order="all", on_dead="hold"),))
    hint = f"begin with the earlier dead letter of message {ledger.ids.id_for_position(1)}"
    assert hint not in explain_after(site, position=2)["do"]
    assert site.leader.try_propose(blocking)
    site.cluster.run(5)  # the new pipeline reads the keys after its delay
    assert hint in explain_after(site, position=2)["do"]
    assert hint not in explain_after(site)["do"]


def test_count_includes_the_attempts_whose_records_were_evicted():
    history = AttemptHistory()
    for number in range(1, 13):
        history.record(1, 1, AttemptRecord(0.0, response(500), is_delivered=number == 12))
        assert count_attempts(history.attempts_for(1)[1]) == number


@pytest.mark.parametrize("state", ["delivered", "settled"])
@pytest.mark.parametrize(
    ("table", "advice"),
    [
        ('url = "http://crm"', "search the logs of crm"),
        ('url = "postgresql://db/shop"\npostgresql.table = "leads"', "in PostgreSQL"),
        ('url = "void:"', "discards every message"),
    ],
)
def test_advice_names_the_place_that_received_the_message(table, advice, state):
    (consumer,) = from_text(f'[[consumer]]\nname = "crm"\n{table}', "f").consumer_settings
    assert advice in explain_settlement("crm", state, (), {"crm": consumer}.get).do


def test_message_that_void_discarded_is_not_called_delivered_after_a_rollback():
    (consumer,) = from_text('[[consumer]]\nname = "crm"\nurl = "http://crm"', "f").consumer_settings
    attempts = []
    DiscardingSender().attempt(None, None).addCallback(
        lambda result: attempts.append(AttemptRecord(0.0, result, is_delivered=True))
    )
    reason = explain_settlement("crm", "delivered", attempts, {"crm": consumer}.get)
    assert reason.why == "discarded, because the `url` of crm was `void:`"
    assert "`crowd replay crm --since ID`" in reason.do
    redirected = [replace(each, replayed_to="crm") for each in attempts]
    reason = explain_settlement("api", "delivered", redirected, {"crm": consumer}.get)
    assert "`crowd replay api --since ID`" in reason.do


def test_delivery_before_a_change_of_the_destination_is_not_attributed_to_the_new_one():
    site = Site("prefer", response(200)).post(3, waits=False)
    assert "`void:`" not in explain_after(site)["do"]
    ledger = site.leader.ledger
    moved = replace(ledger.consumers[ledger.consumer_id("api")].definition, url="http://moved")
    found = explain_after(site, ApplyConfig("a", NO_FILE_HASH, (), (moved,)))
    assert found["state"] == "delivered"
    assert "earlier `url`" in found["do"]
    site.cluster.post(site.cluster.leader, stored(b"ink", b"/orders"), ledger.route_id("/orders"))
    assert "earlier `url`" not in explain_after(site, position=2)["do"]

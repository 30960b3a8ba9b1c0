"""`crowd why` for a message whose consumer or producer was removed, or that a restore lost."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.admin.ops.final_outcomes import explain_filtering
from crowd.admin.ops.why import MessageDeliveryExplainer
from crowd.ledger.message_status import message_status_of
from crowd.model.command import (
    NO_FILE_HASH,
    ApplyConfig,
    EraseMessages,
    PauseOrResumeConsumer,
    RemoveConsumer,
)
from crowd.model.message import MessageIdCodec, PredecessorCluster
from crowd.model.message_view import MessageView
from tests.unit.delivery.test_old_messages import OLD, SHOP_ONLY, Edited, crm, without
from tests.unit.waiting.test_results_table import AUDIT, Site, response


def run(site, *commands):
    for each in commands:
        assert site.leader.try_propose(each)
        site.cluster.run(0.5)


def explain(site, node=None):
    node, cluster, found = node or site.cluster.leader, site.cluster, []
    dispatcher = site.dispatchers[node]
    explainer = MessageDeliveryExplainer(cluster.clock, cluster.engines[node], dispatcher, None)
    explainer.explain_delivery_locally(1).addBoth(found.append)
    return found[0]


def notes(site):
    return explain(site)["notes"]


@pytest.fixture
def site():
    return Site("prefer", response(200), consumer=AUDIT)


def commands_for_audit(site):
    audit = site.leader.ledger.consumers[site.leader.ledger.consumer_id("audit")]
    recreate = ApplyConfig("a", NO_FILE_HASH, (), (audit.definition,))
    return PauseOrResumeConsumer(audit.id, "pause"), RemoveConsumer(audit.id, "drop"), recreate


def test_dropped_backlog_is_named(site):
    pause, remove, recreate = commands_for_audit(site)
    run(site, pause)
    run(site.post(1, waits=False), remove)
    assert "removed consumer audit may lack it" in notes(site)[0]
    assert explain(site)["state"] == "settled"
    run(site, recreate)
    assert "`crowd replay audit --since " in notes(site)[0]


def test_gap_of_a_recreated_consumer_is_named(site):
    _, remove, recreate = commands_for_audit(site)
    run(site, remove)
    assert not notes(site.post(1, waits=False))
    run(site, recreate)
    assert "audit was removed before it arrived" in notes(site)[0]


def test_message_that_a_removed_consumer_received_has_no_note(site):
    _, remove, recreate = commands_for_audit(site)
    run(site.post(1, waits=False), remove, recreate)
    assert not notes(site)


@pytest.mark.parametrize(("producer", "advises_replay"), [("hr", False), ("shop", True)])
def test_no_replay_is_advised_for_a_removed_excluded_producer(producer, advises_replay):
    ledger = Edited(OLD + without("hr"), "delivered").load(SHOP_ONLY + crm()).ledger
    message = MessageView(b"/", (), b"", producer=producer)
    reason = explain_filtering(ledger, ledger.consumer_id("crm"), 1, "filtered", message)
    assert ("--filtered" in reason.do) == advises_replay


def test_client_of_an_erased_write_is_not_advised_to_repeat_it():
    site = Site("upstream", response(503)).post(1)
    run(site, EraseMessages((1,)))
    (answer,) = site.post(1).client.responses
    assert (answer.status, b"an operator erased" in answer.body) == (504, True)


def test_id_that_a_restore_lost_is_not_called_another_clusters():
    old = MessageIdCodec("0123abcd")
    new = replace(old, tag="4567abcd", origins=(PredecessorCluster(7, old.tag, 20),))
    assert "was restored" in new.describe_foreign_id(old.id_for_position(8))
    assert "another cluster" in new.describe_foreign_id("deadbeef-0000000000000008")


@pytest.mark.parametrize("edits", [1, 9])
def test_consumer_that_lost_the_route_is_listed_or_named(site, edits):
    ledger = site.post(1, waits=False).leader.ledger
    audit = ledger.consumers[ledger.consumer_id("audit")].definition
    for number in range(edits):  # the node remembers eight lists
        moved = replace(audit, routes=("/orders",) if number % 2 else ("/other",))
        run(site, ApplyConfig("a", NO_FILE_HASH, (), (moved,)))
    found = explain(site)
    assert ("audit" in [each["name"] for each in found["consumers"]]) == (edits == 1)
    assert ["routes of audit have changed" in x for x in found["notes"]] == [True] * (edits > 1)
    assert found["state"] == message_status_of(ledger, 1).state == "delivered"


def test_consumer_that_lost_the_route_does_not_change_the_state_on_a_follower(site):
    ledger = site.post(1, waits=False).leader.ledger
    audit = ledger.consumers[ledger.consumer_id("audit")].definition
    run(site, ApplyConfig("a", NO_FILE_HASH, (), (replace(audit, routes=("/other",)),)))
    follower = next(each for each in site.dispatchers if each != site.cluster.leader)
    assert explain(site, follower)["state"] == message_status_of(ledger, 1).state == "delivered"


def test_paused_void_gets_no_advice_to_simply_resume(site):
    pause, *_ = commands_for_audit(site)
    void = replace(site.leader.ledger.consumers[pause.consumer].definition, url="void:")
    run(site, pause, ApplyConfig("a", NO_FILE_HASH, (), (void,)))
    found = {each["name"]: each for each in explain(site.post(1, waits=False))["consumers"]}
    assert "discards" in found["audit"]["do"]

"""The cluster overview on each of three in-process members."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.admin.overview import ClusterOverview
from crowd.model.instance_status import InstanceStatus
from crowd.model.warning import ConfigWarning, ReadinessCheck, WarningKind
from crowd.node.alerts import Alert, local_node_alerts
from crowd.node.history import ThroughputHistory
from tests.unit.admin.test_leader_queries import MESSAGE, Member
from tests.unit.replica.cluster import Cluster

CHECKS = [
    ReadinessCheck("damage", True, "none known"),
    ReadinessCheck("certificate", True, "none, as no port does TLS"),
]


@pytest.fixture
def cluster():
    made = Cluster().start()
    made.members = {name: Member(made, name) for name in made.names}
    made.config_warnings = []
    made.parts = dict.fromkeys(made.names, CHECKS)
    made.overviews = {
        name: ClusterOverview(
            made.clock, made.engines[name], member.queries,
            ThroughputHistory(made.clock, lambda: 0, made.engines[name].ledger),
            lambda name=name: made.parts[name], lambda: made.config_warnings, lambda: 3,
        )
        for name, member in made.members.items()
    }  # fmt: skip
    for name, member in made.members.items():
        member.node_report = made.overviews[name].local_node_report
    return made.run(4)


def overview_on(cluster, name, seconds=1.1):
    """Return a node's overview after two refreshes."""
    for _ in range(2):
        cluster.overviews[name].refresh()
        cluster.run(seconds)
    return cluster.overviews[name].to_json()


def alerts(found):
    return [(each["name"], each["who"]) for each in found["alerts"]]


def test_every_node_shows_the_same_overview(cluster):
    described = [overview_on(cluster, name) for name in cluster.names]
    for found in described:
        assert alerts(found) == []
        assert {
            each["name"]: each["said"]["connections"] for each in found["nodes"]
        } == dict.fromkeys(cluster.names, 3)
        assert [each["name"] for each in found["nodes"] if each["leads"]] == [cluster.leader]
        assert all(each["age_s"] < 3 for each in found["nodes"])
    assert len({str(found["consumers"][0]["letters"]) for found in described}) == 1


def test_follower_shows_alerts_for_another_node(cluster):
    one, other = cluster.followers
    text = "expires in 3 days"
    cluster.parts[other] = [
        CHECKS[0],
        ReadinessCheck("certificate", True, text, WarningKind.CERTIFICATE_EXPIRING),
        ReadinessCheck("draining", False, "yes"),
    ]
    found = overview_on(cluster, one)
    assert alerts(found) == [("CrowdNodeNotReady", other), ("CrowdCertificateEnds", other)]
    assert found["alerts"][0]["why"] == "draining: yes"
    assert found["alerts"][1]["why"] == f"certificate: WARNING: {text}"


def test_upstream_outage_on_a_follower_is_shown_and_polled_until_that_node_leaves(cluster):
    one, other = cluster.followers
    status = InstanceStatus("api:80", "down", down_s=90.0, outage_of="http://api", outage_s=90.0)
    cluster.overviews[other].upstream_addresses = lambda: (status,)
    assert alerts(overview_on(cluster, one)) == [("CrowdUpstreamDown", "http://api")]
    leader = cluster.overviews[cluster.leader]
    leader.poll_alerts()
    cluster.run(1)
    assert [(each.name, each.is_urgent) for each in leader.poll_alerts()] == [
        ("CrowdUpstreamDown", True)
    ]
    cluster.crash(other)
    assert alerts(overview_on(cluster, one)) == [("CrowdNodeDown", other)]


def test_node_down_alert_is_replaced_by_no_leader_on_quorum_loss(cluster):
    one, other = cluster.followers
    overview_on(cluster, one)
    cluster.crash(other)
    found = overview_on(cluster, one)
    assert alerts(found) == [("CrowdNodeDown", other)]
    assert not found["alerts"][0]["urgent"]
    cluster.crash(cluster.leader)
    found = overview_on(cluster, one, 5)
    assert alerts(found) == [("CrowdNoLeader", "")], "only the root cause is shown"
    assert found["alerts"][0]["title"] == "Quorum lost: 2 of 3 nodes are unreachable"


@pytest.mark.long
def test_downtime_is_measured_from_the_disconnect(cluster):
    one, other = cluster.followers
    cluster.run(300)
    cluster.crash(other)
    found = overview_on(cluster, one)
    (alert,) = found["alerts"]
    assert alert["name"] == "CrowdNodeDown"
    assert "It has been unreachable for 2 s" in alert["why"]
    away_s = {each["name"]: each["away_s"] for each in found["nodes"]}
    assert away_s == {one: None, cluster.leader: None, other: pytest.approx(2.2, abs=0.2)}


def test_removed_node_shows_only_itself(cluster):
    """The other nodes keep running, but the removed node receives nothing from them."""
    one, other = cluster.followers
    cluster.remove_member(other, cluster.leader).run(3)
    found = overview_on(cluster, other)
    assert [each["name"] for each in found["nodes"]] == [other]
    (alert,) = found["alerts"]
    assert alert["command"] == f"crowd member add {other} HOST:PORT"
    assert alerts(overview_on(cluster, one)) == []


def test_node_on_older_version_is_listed_without_its_status(cluster):
    """The previous version interprets the status query as a query about a message."""
    one, other = cluster.followers
    cluster.members[other].node_report = lambda: {"state": "unknown"}
    found = overview_on(cluster, one)
    assert {each["name"]: each["said"] is None for each in found["nodes"]}[other]
    assert alerts(found) == []


def test_dead_letters_are_counted_by_reason(cluster):
    cluster.fill(3, MESSAGE).make_letters(1, 2, 3)
    found = overview_on(cluster, cluster.followers[0])
    (consumer,) = found["consumers"]
    assert consumer["dead"] == [{"reason": "answer", "count": 3, "answers": {"400": 3}}]
    assert alerts(found) == [("CrowdDeadLetters", "rest-api")]


def test_route_without_consumer_raises_an_alert_with_advice(cluster):
    cluster.config_warnings = [
        ConfigWarning(
            WarningKind.ROUTE_WITHOUT_CONSUMER,
            "Nobody gets them",
            "no consumer takes /a",
            "add a [[consumer]]",
        )
    ]
    (alert,) = overview_on(cluster, cluster.followers[0])["alerts"]
    assert (alert["title"], alert["why"]) == ("Nobody gets them", "no consumer takes /a")
    assert alert["do"] == "add a [[consumer]]"


def test_every_node_reports_the_member_whose_state_hash_differs(cluster):
    odd = cluster.followers[0]
    for name, engine in cluster.engines.items():
        engine.ledger.digests[4096] = bytes([name == odd]) * 32
    leader = cluster.overviews[cluster.leader]
    leader.poll_alerts()
    cluster.run(0.2)
    assert [each.who for each in leader.poll_alerts()] == [odd], "without a dashboard"
    for name in cluster.names:
        found = overview_on(cluster, name)
        assert alerts(found) == [("CrowdStateDiverged", odd)]
        assert not any(each["said"]["alerts"] for each in found["nodes"]), "0.3 would fail on it"


def test_leader_shows_followers_that_cannot_reach_each_other(cluster):
    one, other = sorted(cluster.followers)
    cluster.wires.cut.add(frozenset((one, other)))
    cluster.wires.disconnect(one, other, "firewall")
    assert alerts(overview_on(cluster, cluster.leader)) == [], "they may be reconnecting"
    (alert,) = overview_on(cluster, cluster.leader, 4)["alerts"]
    assert alert["title"] == f"Nodes {one} and {other} cannot reach each other"
    cluster.wires.heal()
    assert alerts(overview_on(cluster, cluster.leader)) == []


@pytest.mark.parametrize("kind", WarningKind)
def test_older_members_get_only_alerts_that_they_know(cluster, kind):
    """Up to 0.5.0, an unknown name in a peer's `alerts` fails the whole overview."""
    one, other = cluster.followers
    cluster.parts[other] = [CHECKS[0], ReadinessCheck("any", True, "detail", kind)]
    sent = cluster.overviews[other].local_node_report().alerts
    assert {each.name for each in sent} <= {"CrowdCertificateEnds", "CrowdMessagesUnclaimed"}
    raised = local_node_alerts(cluster.engines[other], cluster.parts[other])
    assert [each.title for each in sent] == [each.title for each in raised]
    assert alerts(overview_on(cluster, one)) == [(each.name, other) for each in raised]


def test_alert_of_a_later_release_is_shown(cluster):
    one, other = cluster.followers
    report = cluster.overviews[other].local_node_report()
    unknown = Alert("CrowdUnknown", other, "title", "why", "do")
    cluster.members[other].node_report = lambda: replace(report, alerts=(unknown,))
    assert alerts(overview_on(cluster, one)) == [("CrowdUnknown", other)]

"""Route traffic and recent rejections, collected from three in-process members."""

from __future__ import annotations

import json

from twisted.web.test.requesthelper import DummyRequest

from crowd.admin.traffic import RejectedRequestsApi
from crowd.cli.commands.rejected import format_rejections
from crowd.model.traffic import RejectedRequest
from crowd.node.route_alerts import RouteProblem
from crowd.node.traffic_monitor import RouteTraffic
from tests.unit.admin.port import AUTH, BEARER, admin_site, http_client, problem
from tests.unit.admin.test_overview import alerts, cluster, overview_on  # noqa: F401  a fixture

# ruff: noqa: F811  the fixture


def traffic(*, has_accepted=None):
    rejecting = None
    if has_accepted is not None:
        rejecting = RouteProblem("wrong-signature", "Invalid signature", 403, 6, 20.0, has_accepted)
    totals = {"accepted": 1, "rejected": 6}
    return lambda: (RouteTraffic("/hooks", totals, {}, {"wrong-signature": 6}, rejecting),)


def rejected(at_us, route="/hooks", path="/hooks"):
    return RejectedRequest(
        at_us, route, "192.0.2.1", "POST", path, 403, "wrong-signature", "Invalid", "", False
    )


def test_route_that_rejects_on_one_node_is_reported_on_all(cluster):
    odd = cluster.followers[0]
    for name, overview in cluster.overviews.items():
        overview.route_traffic = traffic(has_accepted=True if name == odd else None)
    for name in cluster.names:
        found = overview_on(cluster, name)
        assert alerts(found) == [("CrowdRouteRejecting", "/hooks")]
        assert found["alerts"][0]["urgent"]
        assert f"6 requests on node {odd} " in found["alerts"][0]["why"]
        assert [(each["accepted"], each["problems"]) for each in found["traffic"]] == [
            (3, {"wrong-signature": 18})
        ]
    assert cluster.overviews[odd].local_node_report().alerts == (), "0.3.0 fails on a new name"


def test_route_that_never_worked_is_not_urgent_and_an_older_member_is_named(cluster):
    old = cluster.followers[0]
    report = cluster.overviews[old].local_node_report()
    fields = [name for name in report.__struct_fields__ if name != "traffic"]
    cluster.members[old].node_report = lambda: {name: getattr(report, name) for name in fields}
    cluster.overviews[cluster.leader].route_traffic = traffic(has_accepted=False)
    found = overview_on(cluster, cluster.leader)
    assert [(each["name"], each["urgent"]) for each in found["alerts"]] == [
        ("CrowdRouteNeverAccepted", False)
    ]
    assert found["traffic_missing_nodes"] == [old]


def test_rejections_of_all_members_are_merged_and_a_missing_list_is_named(cluster):
    new, old = cluster.followers
    cluster.members[new].rejected = [rejected(3), rejected(9, "/other")]
    cluster.members[old].rejected = {"state": "unknown"}  # as an older leader replies
    member = cluster.members[cluster.leader]
    own = [rejected(1), rejected(2, path="/\x1b[2J")]
    api = RejectedRequestsApi(
        cluster.engines[cluster.leader], member.queries, lambda: own, tuple, AUTH
    )
    assert problem(http_client(admin_site(api))("/api/rejected"))[:2] == (401, "no-token")
    replies = []
    api.list_rejected_requests(Request(route=b"/hooks", limit=b"2")).addCallback(replies.append)
    cluster.run(1.5)
    found = json.loads(replies[0].body)
    assert [(each["at_us"], each["node"]) for each in found["rejected"]] == [
        (3, new),
        (2, cluster.leader),
    ]
    text = "\n".join(format_rejections(found))
    assert "\x1b[2J" not in text
    assert "and 1 more" in text
    assert f"incomplete: no list from {old}" in text


def test_mistyped_filter_is_an_error_and_a_long_path_is_shortened(cluster):
    own = [rejected(1, "/other", "/" + "x" * 199)]
    engine, queries = cluster.engines[cluster.leader], cluster.members[cluster.leader].queries
    api, replies = RejectedRequestsApi(engine, queries, lambda: own, traffic(), AUTH), []
    for route in (b"/hoks", b"/hooks", b"/other"):
        api.list_rejected_requests(Request(route=route)).addCallback(replies.append)
        cluster.run(1.5)
    assert [each.status for each in replies] == [400, 200, 200]
    assert len(format_rejections(json.loads(replies[2].body))[1]) < 160
    refused = http_client(admin_site(api))(
        "/api/rejected?problem=wrong_signature", headers=[BEARER]
    )
    assert problem(refused)[0] == 400


class Request(DummyRequest):
    def __init__(self, **query):
        super().__init__([])
        self.args = {name.encode(): [value] for name, value in query.items()}
        self.requestHeaders.addRawHeader(*BEARER.split(": "))

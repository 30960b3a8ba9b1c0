"""Filters on three real nodes: delivery, diagnosis, a failover, and correcting a wrong filter."""

from __future__ import annotations

import gzip
import json
from urllib.request import urlopen

from flask import Flask, request

from crowd.cli import main
from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually

CORRECTED = """
[[consumer]]
name = "billing"
url = "{}"
only = {{ "json:/type" = ["invoice.*", "charge.*"] }}
"""


def test_filter_survives_a_failover_and_can_be_corrected(tmp_path, capsys):
    api, received = Flask("billing"), {}

    @api.post("/events")
    def receive():
        received[request.headers["Crowd-Message-Id"]] = (
            dict(request.headers),
            request.get_data(as_text=True),
        )
        return "", 201

    def crowd(*arguments):
        token = tmp_path / "nodes" / follower / "token"
        capsys.readouterr()
        where = ["--admin", nodes.nodes[follower].admin, "--token-file", str(token)]
        assert main([*arguments, *where]) == 0, capsys.readouterr()
        return capsys.readouterr().out

    def post(body, **headers):
        status, response, _ = nodes.post(
            follower, body, "/events", {"Prefer": "wait=30", **headers}
        )
        return status, response["Crowd-State"], response["Crowd-Message-Id"]

    def metrics():
        with urlopen(f"{nodes.nodes[follower].admin}/metrics", timeout=30) as response:
            return response.read().decode()

    with serving(api) as url:
        extra = {
            "limits": {"retention": "1 h", "acknowledge_within": "30 s"},
            "route": [{"path": "/events", "wait": "30 s"}],
            "consumer": [{"name": "billing", "url": url, "only": {"json:/type": "invoice.*"}}],
        }
        nodes = Nodes(tmp_path, extra=extra)
        try:
            leader = nodes.leader()
            follower = next(name for name in nodes.nodes if name != leader)
            invoice = post(
                gzip.compress(b'{"type": "invoice.paid"}'), **{"Content-Encoding": "gzip"}
            )
            charge, xml = post(b'{"type": "charge.failed"}'), post(b"<type/>")
            states = [each[:2] for each in (invoice, charge, xml)]
            assert states == [(201, "delivered"), (200, "filtered"), (502, "dead")]
            assert "cannot evaluate json:/type: the body is not valid JSON" in crowd("why", xml[2])

            crowd("consumer", "pause", "billing")
            nodes.kill(leader)
            eventually("a new leader", lambda: nodes.leader() != leader)
            assert post(b'{"type": "customer.created"}')[:2] == (200, "filtered")
            count = 'crowd_consumer_filtered_total{consumer="billing"} 2'
            eventually("the follower counts both", lambda: count in metrics())
            assert 'crowd_consumer_backlog_messages{consumer="billing"} 0' in metrics()
            why = crowd("why", charge[2])
            assert f"message {charge[2]}: filtered" in why
            assert 'does not match `filter`: "json:/type" = "invoice.*"' in why
            found = crowd("find", "--state", "filtered", "--json")
            assert (charge[2] in found, invoice[2] in found) == (True, False)
            with urlopen(f"{nodes.nodes[follower].http}/.crowd/messages/{charge[2]}") as response:
                assert json.load(response)["state"] == "filtered"

            (tmp_path / "new.toml").write_text(
                f'[[route]]\npath = "/events"{CORRECTED.format(url)}'
            )
            tried = json.loads(
                crowd("test", str(tmp_path / "new.toml"), "--id", charge[2], "--json")
            )
            (preview,) = tried["messages"][0]["consumers"]

            (tmp_path / "billing.toml").write_text(CORRECTED.format(url))
            crowd("consumer", "apply", str(tmp_path / "billing.toml"))
            crowd("consumer", "resume", "billing")
            eventually("the new filter", lambda: "has changed since" in crowd("why", charge[2]))
            crowd("replay", "billing", "--filtered", "--until", xml[2], "--yes")
            eventually("the replay", lambda: charge[2] in received)
            assert set(received) == {invoice[2], charge[2]}
            headers, body = received[charge[2]]
            assert body == preview["body"]
            differing = {name for name, _ in headers.items() ^ dict(preview["headers"]).items()}
            assert differing == {
                "Crowd-Definition",
                "Crowd-Message-Id",
                "Crowd-Position",
                "Crowd-Replay",
                "X-Crowd-Trace",
            }
            eventually("the record", lambda: "a replay has delivered" in crowd("why", charge[2]))
        finally:
            nodes.close()


def test_mistyped_filter_keeps_the_backlog_through_a_failover(tmp_path):
    api, received = Flask("billing"), set()

    @api.post("/leads")
    def receive():
        received.add(request.headers["Crowd-Message-Id"])
        return "", 201

    def crowd(*arguments):
        token = tmp_path / "nodes" / follower / "token"
        assert main([*arguments, "--admin", nodes.nodes[follower].admin, "--token-file", str(token)]) == 0  # fmt: skip

    def apply(definition):
        (tmp_path / "billing.toml").write_text(definition)
        crowd("consumer", "apply", str(tmp_path / "billing.toml"))

    def status():
        with urlopen(f"{nodes.nodes[follower].admin}/api/status", timeout=30) as response:
            return json.load(response)

    with serving(api) as url:
        extra = {
            "limits": {"acknowledge_within": "30 s"},
            "consumer": [{"name": "billing", "url": url, "only": {"json:/type": "invoice.*"}}],
        }
        nodes = Nodes(tmp_path, extra=extra)
        try:
            leader = nodes.leader()
            follower = next(name for name in nodes.nodes if name != leader)
            crowd("consumer", "pause", "billing")
            responses = [nodes.post(follower, b'{"type": "invoice.paid"}') for _ in range(20)]
            apply(CORRECTED.format(url).replace("invoice.*", "invoices.*"))
            nodes.kill(leader)
            eventually("a new leader", lambda: nodes.leader() != leader)
            crowd("consumer", "resume", "billing")
            eventually("the backlog is dead-lettered", lambda: status()["letters"] == 20)
            assert not received

            apply(CORRECTED.format(url))
            crowd("dead", "replay", "--consumer", "billing", "--all")
            sent = {headers["Crowd-Message-Id"] for _, headers, _ in responses}
            eventually("every message arrives", lambda: received == sent)
        finally:
            nodes.close()

"""A route that an edit took keeps its filter across an upgrade from 0.5.0, and a restart."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from flask import Flask, request

from crowd.model.command import FORMAT, REVISIONS_SINCE
from tests.integration.applications import serving
from tests.integration.cluster import eventually
from tests.integration.test_versions import ROOT, Mixed, unpack_or_skip

TABLES = """
[[route]]
path = "/orders"
[[route]]
path = "/leads"
[[consumer]]
name = "partner"
url = "{}"
order = "all"
"""
PUBLIC = 'filter = { "query:kind" = "public" }\n'
ORDERS = 'routes = ["/orders"]\n'


def restart(nodes, name, old="", new=""):
    nodes.term(name)
    config = Path(nodes.nodes[name].config)
    config.write_text(config.read_text("utf-8").replace(old, new))
    nodes.launch(name, ROOT)
    eventually(f"{name} is ready", lambda: nodes.ready(name))


def supported_formats(nodes):
    return {x for node in nodes.status()["nodes"] for x in node["format"]["members"].values()}


def test_partner_gets_no_private_lead_while_a_member_lacks_the_edit(tmp_path):
    released = unpack_or_skip(tmp_path, "0.5.0")
    partner, received = Flask("partner"), []

    @partner.post("/<route>")
    def receive(route):
        received.append((route, request.args["kind"]))
        return ""

    with (
        serving(partner) as address,
        closing(Mixed(tmp_path, upstream="http://127.0.0.1:9")) as nodes,
    ):
        for node in nodes.nodes.values():
            config = Path(node.config)
            config.write_text(config.read_text("utf-8") + TABLES.format(address) + PUBLIC)
        nodes.recreate(c=released)
        restart(nodes, "a", PUBLIC, ORDERS + PUBLIC)
        nodes.same_ledgers()
        assert nodes.log_formats() == {REVISIONS_SINCE}

        restart(nodes, "c")
        eventually("all members are connected", lambda: supported_formats(nodes) == {FORMAT})
        nodes.crowd("a", "format", "raise", "--yes")
        eventually("the format is raised", lambda: nodes.log_formats() == {FORMAT})
        restart(nodes, "a", PUBLIC, "# end\n")
        for name in "bca":
            restart(nodes, name)
        for path in ("/leads?kind=private", "/leads?kind=public", "/orders?kind=private"):
            eventually("it is accepted", lambda path=path: nodes.post("c", path=path)[0] == 200)
        eventually("the order arrives", lambda: ("orders", "private") in received)
        assert set(received) == {("leads", "public"), ("orders", "private")}

        output = nodes.crowd("a", "replay", "partner", "--filtered", "--route", "/leads", "--yes")
        assert "A replay ignores that filter" in output
        eventually("the private lead arrives", lambda: ("leads", "private") in received)

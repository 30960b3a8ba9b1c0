"""An exclusion follows a renamed producer's backlog, in a cluster that is upgraded from 0.5.0."""

from __future__ import annotations

from contextlib import closing
from hashlib import sha256
from pathlib import Path

from flask import Flask, request

from crowd.model.command import FORMAT
from tests.integration.applications import serving
from tests.integration.cluster import eventually
from tests.integration.test_former_filters import restart, supported_formats
from tests.integration.test_versions import Mixed, unpack_or_skip

SENDERS = ("hr", "shop")
TABLES = '\n[[route]]\npath = "/in"\nkey_from = ["query:key"]\n'
for each in (*SENDERS, "test"):
    TABLES += f'[[route.key]]\nname = "{each}"\nsha256 = "{sha256(each.encode()).hexdigest()}"\n'
TABLES += '[[consumer]]\nname = "partner"\nurl = "{}"\norder = "all"\nexclude.producer = "test"\n'


def test_backlog_of_a_renamed_producer_needs_a_forced_replay(tmp_path):
    released = unpack_or_skip(tmp_path, "0.5.0")
    partner, received = Flask("partner"), set()

    @partner.post("/in")
    def receive():
        received.add(request.args["id"])
        return ""

    def post(number):
        for path in (f"/in?key={each}&id={each}{number}" for each in SENDERS):
            eventually("it is accepted", lambda path=path: nodes.post("a", path=path)[0] == 200)

    with (
        serving(partner) as address,
        closing(Mixed(tmp_path, upstream="http://127.0.0.1:9")) as nodes,
    ):
        for node in nodes.nodes.values():
            config = Path(node.config)
            config.write_text(config.read_text("utf-8") + TABLES.format(address))
        nodes.recreate(c=released)
        restart(nodes, "c")
        post(1)
        eventually("both arrive in the old format", lambda: received == {"hr1", "shop1"})
        nodes.crowd("a", "consumer", "pause", "partner")
        post(2)
        eventually("all members are connected", lambda: supported_formats(nodes) == {FORMAT})
        nodes.crowd("a", "format", "raise", "--yes")
        eventually("the format is raised", lambda: nodes.log_formats() == {FORMAT})
        for name in "abc":
            restart(nodes, name, '"hr"', '"people"')
        restart(nodes, "a", 'producer = "test"', 'producer = ["test", "people"]')
        nodes.crowd("a", "consumer", "resume", "partner")
        eventually("one is kept", lambda: "undeliverable" in nodes.crowd("a", "dlq", "list"))
        eventually("the other arrives", lambda: "shop2" in received)
        assert "hr2" not in received
        nodes.crowd("a", "dlq", "replay", "--consumer", "partner", "--all", "--force")
        eventually("the forced one arrives", lambda: "hr2" in received)

"""While a route moves to another API, each node returns the response of the one in its own file."""

from __future__ import annotations

import pytest

from crowd.waiting.registry import WaitingClientRegistry
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import roll_out, start


def file(*apis):
    text = '[[route]]\npath = "/a"\n[[route]]\npath = "/o"\nresponse_from = "upstream"\n'
    for name in ("v1", "v2"):
        routes = ["/a", "/o"] if name in apis else ["/a"]
        text += f'[[consumer]]\nname = "{name}"\nurl = "http://{name}"\nroutes = {routes}\n'
    return text + '[[consumer]]\nname = "audit"\nurl = "http://audit"\n'


def api(cluster, node):
    registry, ledger = (
        WaitingClientRegistry(cluster.clock, cluster.engines[node], None),
        cluster.ledger,
    )
    registry.configure(parse(cluster.files[node], node))
    return ledger.consumers[registry.consumer_to_wait_for(ledger.route_id("/o"))].settings.name


@pytest.mark.parametrize(("old", "new"), [("v1", "v2"), ("v2", "v1")])
def test_each_node_waits_for_its_own_api(old, new):
    cluster = roll_out(start(file(old)), file(new), "a")
    assert [api(cluster, node) for node in "abc"] == [new, old, old]


@pytest.mark.parametrize("apis", [["v1"], ["v1", "v2"]])
def test_command_overrides_the_files(apis):
    assert api(start(file("v2")).apply(file(*apis)), "a") == "v1"


def test_audit_consumer_does_not_replace_an_api_that_lacks_the_route():
    assert api(start(file("v1")).reload("a", file("v2")), "a") == "v1"
    assert api(roll_out(start(file("v1")), file("v2"), "a").apply(file("v2")), "b") == "v2"

"""While a route moves to another API, each node returns the response of the one in its own file."""

from __future__ import annotations

import pytest

from crowd.model.errors import RouteNotReplicatedError
from crowd.model.message import RESPONSE_MARK, encode_message_fields, make_waiting_client_header
from crowd.node.api_warnings import listed_apis, replaced_api_warnings
from crowd.node.config_warnings import ConfigMonitor
from crowd.node.consumer_warnings import ConsumerWarningTracker
from crowd.waiting.registry import WaitingClientRegistry
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import roll_out, start, submit


def file(*apis):
    text = '[[route]]\npath = "/a"\n[[route]]\npath = "/o"\nresponse_from = "upstream"\n'
    for name in ("v1", "v2"):
        routes = ["/a", "/o"] if name in apis else ["/a"]
        text += f'[[consumer]]\nname = "{name}"\nurl = "http://{name}"\nroutes = {routes}\n'
    return text + '[[consumer]]\nname = "audit"\nurl = "http://audit"\n'


def waits(cluster, node):
    registry = WaitingClientRegistry(cluster.clock, cluster.engines[node], None)
    registry.configure(parse(cluster.files[node], node))
    return registry


def api(cluster, node):
    consumer = waits(cluster, node).consumer_to_wait_for(cluster.ledger.route_id("/o"))
    return cluster.ledger.consumers[consumer].settings.name


def write(cluster, node, marks=(RESPONSE_MARK,), meanwhile=lambda: None, key=b""):
    """Return the name of the consumer whose response the client gets, or the error's type."""
    name, results = api(cluster, node), []
    marks = *marks, make_waiting_client_header(cluster.ledger.consumer_id(name))
    stored = encode_message_fields(b"POST", b"/o", marks, b"", 1, b"::1", b"http")
    accepted = cluster.engines[node].proposer.accept_message(
        cluster.ledger.route_id("/o"), stored, key
    )
    accepted.addCallbacks(lambda _: name, lambda failure: failure.type).addCallback(results.append)
    meanwhile()
    cluster.run_until(lambda: results)
    return results[0]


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


@pytest.mark.parametrize("marks", [(RESPONSE_MARK,), ()], ids=["upstream", "prefer"])
def test_write_that_is_admitted_before_the_file_is_logged_is_refused(marks):
    cluster = start(file("v1")).reload("a", file("v2"))
    assert write(cluster, "a", marks) is RouteNotReplicatedError
    assert cluster.ledger.last_position == 0
    assert write(cluster, "a", marks) == "v2"


@pytest.mark.parametrize(
    ("new", "expected"), [(file("v2"), RouteNotReplicatedError), (file("v1", "v2"), "v1")]
)
def test_write_that_overlaps_the_last_reload_needs_the_same_api(new, expected):
    cluster = roll_out(start(file("v1")), new, "ab")
    assert write(cluster, "c", meanwhile=lambda: waits(cluster.reload("c", new), "c")) == expected


def listing(*names):
    tables = (f'[[consumer]]\nname = "{x}"\nurl = "http://{x}"\n' for x in names)
    return '[[route]]\npath = "/o"\nresponse_from = "upstream"\n' + "".join(tables)


def refusals(cluster, node):
    return ConfigMonitor(cluster.engines[node], cluster.proposers[node]).refusals()


@pytest.mark.parametrize("old", [("v1", "audit"), ("v1", "audit", "v2"), ("v1",)])
def test_outdated_node_does_not_guess_the_successor_of_a_removed_api(old):
    cluster = roll_out(start(listing(*old)), listing("v2", "audit"), "ab").remove("v1")
    assert write(cluster, "c") is RouteNotReplicatedError
    assert "503 to waiting clients on /o" in refusals(cluster, "c")[0].why
    without_wait = submit(cluster, "c", "/o")
    cluster.run(1)
    assert without_wait == [1]
    assert write(roll_out(cluster, listing("v2", "audit"), "c"), "c") == "v2"
    assert not refusals(cluster, "c")


@pytest.mark.parametrize("is_upstream", [True, False])
def test_only_a_route_that_returns_responses_needs_an_api(is_upstream):
    text = listing("v1") if is_upstream else listing("v1").replace("response_from", "#")
    loaded = text if is_upstream else text.partition("[[consumer]]")[0]
    cluster = roll_out(start(text), loaded).remove("v1")
    waits(cluster, "a")
    submit(cluster, "a", "/o")
    assert cluster.run(1).ledger.last_position == (0 if is_upstream else 1)
    assert bool(refusals(cluster, "a")) == is_upstream
    assert write(cluster.apply(text), "a") == "v1"


def test_api_that_only_a_command_added_is_not_passed_over():
    cluster = start(listing("v1", "audit")).apply(listing("v2")).remove("v1")
    assert write(cluster, "a") is RouteNotReplicatedError


def test_next_subscriber_takes_over_if_nothing_contradicts_that():
    cluster = start(listing("v1", "v2", "audit"))
    registry = waits(cluster, "a")
    assert registry.consumer_to_wait_for(1) == cluster.ledger.consumer_id("v1")
    cluster.remove("v1")
    assert registry.consumer_to_wait_for(1) == cluster.ledger.consumer_id("v2")
    assert write(cluster, "a") == "v2"


@pytest.mark.parametrize(
    ("new", "count"),
    [(listing("audit"), 1), (listing("audit", "v1"), 1), (listing("v1"), 0), (file("v2"), 0)],
)
def test_api_that_still_receives_the_route_is_replaced_with_a_warning(new, count):
    previous = listed_apis(parse(listing("v1", "audit")))
    assert len(list(replaced_api_warnings(previous, parse(new)))) == count


def test_outdated_node_does_not_advise_removing_the_new_name(tmp_path):
    cluster = roll_out(start(listing("v1")), listing("v1").replace('"v1"', '"v2"'), "a")
    tracker = ConsumerWarningTracker(str(tmp_path), cluster.ledger)
    assert "remove v1" in tracker.current_warnings(parse(listing("v1"), "b"))[0].do

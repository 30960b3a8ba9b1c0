"""No 200 precedes a rejection that drops the write, even while ``response_from`` changes."""

from __future__ import annotations

import pytest

from crowd.model.errors import OutcomeUnknownError
from crowd.model.idempotency import DIGESTS_BYTES, DuplicateOfStoredMessage
from crowd.model.message import RESPONSE_MARK, encode_message_fields, make_waiting_client_header
from crowd.waiting.marks import MarkReader
from crowd.waiting.registry import WaitingClientRegistry
from crowd.waiting.table import WaiterTable
from tests.unit.delivery.front import Front, response
from tests.unit.delivery.rig import consumer
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import start
from tests.unit.replica.test_relocation import started, traffic
from tests.unit.waiting.test_registry import FIRST, start_rejecting, wait

MARKS = RESPONSE_MARK, make_waiting_client_header(FIRST)
DUPLICATE = DuplicateOfStoredMessage(1)


def file(response_from="", names=("api", "audit")):
    tables = "".join(f'[[consumer]]\nname = "{x}"\nurl = "http://{x}"\n' for x in names)
    option = response_from and f'response_from = "{response_from}"'
    return f'[[route]]\npath = "/w"\n{option}\n{tables}'


@pytest.fixture
def cluster():
    made = start(file())
    made.awaited = {name: WaiterTable() for name in made.names}
    made.waits = {
        x: WaitingClientRegistry(made.clock, made.engines[x], made.awaited[x]) for x in made.names
    }
    return made


def post(cluster, name, marks=(), meanwhile=lambda: None):
    stored, results = encode_message_fields(b"POST", b"/w", marks, b"", 1, b"::1", b"http"), []
    accepted = cluster.engines[name].proposer.accept_message(1, stored, b"k" * DIGESTS_BYTES)
    accepted.addErrback(lambda failure: failure.type).addCallback(results.append)
    meanwhile()
    cluster.run_until(lambda: results)
    return results[0]


@pytest.mark.parametrize(
    ("marks", "text", "expected"),
    [
        (MARKS, file(), OutcomeUnknownError),
        (MARKS, file("upstream", ("audit", "api")), OutcomeUnknownError),
        (MARKS, file("upstream"), DUPLICATE),
        ((), file(), DUPLICATE),
        ((), file("upstream"), DUPLICATE),
    ],
)
def test_duplicate_is_refused_unless_it_waits_for_the_same_api(cluster, marks, text, expected):
    cluster.waits["b"].configure(parse(text))
    post(cluster, "a", marks)
    assert post(cluster.run(0.1), "b") == expected
    cluster.settle()
    assert post(cluster, "b") == DUPLICATE


def test_duplicate_that_was_received_before_the_reload_is_refused(cluster):
    post(cluster, "a", MARKS)
    result = post(cluster, "b", (), lambda: cluster.waits["b"].configure(parse(file("upstream"))))
    assert result is OutcomeUnknownError


def test_wait_needs_a_release_after_its_route_has_lost_the_option(cluster):
    name = cluster.followers[0]
    cluster.waits[name].configure(parse(file("upstream")))
    post(cluster, name, MARKS, lambda: cluster.waits[name].configure(parse(file())))
    results = wait(cluster, name, 1, within_s=1.0)
    start_rejecting(cluster.run(0.5))
    cluster.run(1.0)
    assert results == []


def test_relocated_write_is_read_from_its_copy():
    cluster = traffic(started(), 8).converge()
    for engine in cluster.engines.values():
        assert engine.ledger.compactable_position > 2
        assert not engine.ledger.is_settled(FIRST, 2)
        assert MarkReader(engine).possible_rejecters(2) == set()


@pytest.mark.parametrize("edits", [1, 3])
def test_consumer_that_gains_the_route_meanwhile_does_not_prevent_a_rejection(edits):
    without, gained = consumer("next", routes=("/b",)), consumer("next", routes=("/a", "/b"))
    front = Front(lambda _: (response(422), 0.9), consumer("audit"), without, routes=("/a",))
    got = front.post(b"rejected")
    for table in (gained, without, gained)[:edits]:
        front.cluster.define(table)
        front.cluster.accept(b"later", route=2)
        front.pass_s(0.2)
    front.pass_s(2)
    assert got == [("rejected", 422)]
    assert b"rejected" not in front.node.bodies("audit")

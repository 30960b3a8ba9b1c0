"""An edit of a chain drops no delivery, and a producer's key merges no two of them."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.config.settings import StatusRules
from crowd.delivery.health import failure_cause_and_advice
from crowd.delivery.scheduling.outcome import ConsumerResponse, may_have_been_processed
from crowd.ledger.definition_marks import definition_mark
from crowd.model.errors import NoQuorumError
from crowd.model.idempotency import (
    DIGEST_BYTES,
    SENDER_BINDING_SINCE,
    BulkRequestResult,
    may_be_another_event,
)
from crowd.model.message import sender_definition
from crowd.node.engine_adapters import LocalMessageLog
from crowd.producers.chained_deliveries import ChainFacts
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import BOTH, RENAMED, roll_out, start
from tests.unit.producers.access_control import Node
from tests.unit.producers.conftest import Producer

OLD, NEW, FOREIGN = b"0123abcd-00000001", b"0123abcd-00000002", b"99999999-00000001"
STORED = '[[route]]\npath = "/<path:rest>"\n'
PROXIED = STORED + 'store = false\nupstream = "http://upstream.test"\n'
UNSTORED = PROXIED.replace("/<path:rest>", "/stage")
ONLY_PUT = '[[route]]\npath = "/stage"\nmethods = ["PUT"]\n'
VARIABLE = '[[route]]\npath = "/<name>"\n'


@pytest.fixture
def deliver(post):
    def send(node, mark=OLD, *headers, path=b"/leads", position=1):
        own = b"Via: 1.1 crowd", b"Crowd-Message-Id: %b-%016x" % (mark[:8], position)
        trace = b"X-Crowd-Trace: %b/99" % mark[:8], b"Crowd-Definition: " + mark
        producer = Producer(node.server.buildProtocol(None))
        producer.send(post(path, b"[1]", *own, *trace, *headers))
        node.reactor.advance(0)
        return producer

    return send


def node_with(directory, settings="", routes=()):
    node = Node(directory, settings)
    node.log.chain_facts = ChainFacts({OLD: False}, routes)
    node.log.route_id = lambda _: 1
    return node


def as_attempt(producer):
    (response,) = producer.responses
    return ConsumerResponse(response.status, None, response.body)


@pytest.mark.parametrize(
    ("mark", "settings", "is_stored"),
    [(OLD, "", True), (NEW, "", False), (FOREIGN, "", True), (NEW, "allow_loops = true", True)],
)
def test_delivery_under_another_definition_is_refused(tmp_path, deliver, mark, settings, is_stored):
    node = node_with(tmp_path, settings)
    producer = deliver(node, mark)
    node.log.accept_all()
    node.reactor.advance(0)
    assert len(node.log.messages) == is_stored
    assert producer.statuses == [200 if is_stored else 503]


@pytest.mark.parametrize(
    ("mark", "settings", "log_format", "stored"),
    [(OLD, "", 6, OLD), (OLD, "", 5, b""), (FOREIGN, "", 6, b""), (OLD, "allow_loops = true", 6, b"")],
)  # fmt: skip
def test_only_a_copy_is_stored_with_its_mark(tmp_path, deliver, mark, settings, log_format, stored):
    node = node_with(tmp_path, settings)
    node.log.log_format_version = log_format
    deliver(node, mark)
    assert [sender_definition(each) for each in node.log.messages] == [stored]


@pytest.mark.parametrize(
    ("settings", "headers"),
    [("", []), ("bulk = true", [b"Content-Type: application/json"]), ('wait = "5 s"', [b"Prefer: wait=5"])],
    ids=["message", "bulk", "waiting"],
)  # fmt: skip
def test_edit_that_precedes_the_stored_copy_requests_a_retry(tmp_path, deliver, settings, headers):
    node = node_with(tmp_path, settings)
    producer = deliver(node, OLD, *headers)
    node.log.chain_facts = ChainFacts({NEW: False})
    node.log.accept_all()
    if node.log.groups:
        node.log.finish_bulk(0, BulkRequestResult(1, 1))
    node.reactor.advance(0)
    assert producer.statuses == [503]
    assert may_have_been_processed(as_attempt(producer), StatusRules())


@pytest.mark.parametrize("own", [STORED, PROXIED, UNSTORED, VARIABLE, ONLY_PUT + STORED])
def test_delivery_for_a_missing_route_stays_with_its_sender(tmp_path, deliver, own):
    node = node_with(tmp_path, own, (("/stage", ("POST",)),))
    attempt = as_attempt(deliver(node, path=b"/stage?a=1"))
    assert (attempt.status, node.log.messages) == (503, [])
    assert not may_have_been_processed(attempt, StatusRules())
    assert "has not reached every member" in failure_cause_and_advice(attempt, "forward")[1]


@pytest.mark.parametrize(
    "other",
    [("/other", ("POST",)), ("/stage", ("PUT",)), ("/<word>", ("POST",)), ("/<path:x>", ("POST",))],
    ids=["path", "method", "renamed variable", "less specific"],
)
def test_route_that_the_router_would_not_prefer_is_ignored(tmp_path, deliver, other):
    node = node_with(tmp_path, VARIABLE, (other,))
    deliver(node, path=b"/stage")
    assert len(node.log.messages) == 1


def test_stored_routes_follow_the_members_files():
    cluster = start(BOTH)
    log = LocalMessageLog(cluster.engines["c"])
    for names, paths in ("", "ab"), ("a", "abc"), ("bc", "ac"):
        roll_out(cluster, RENAMED, names)
        assert [path for path, _ in log.chain_facts.stored_routes] == [f"/{x}" for x in paths]


@pytest.mark.parametrize(
    ("option", "is_changed"),
    [
        ('path = "/next"', True),
        ('transform = { id = "json:/id" }', True),
        ('headers = { X-Kind = "order" }', True),
        ('timeout = "7 s"', False),
        ("retry.max_attempts = 3", False),
        ('filter = { "json:/id" = 1 }', False),
    ],
)
def test_mark_changes_only_with_what_is_sent(option, is_changed):
    cluster = start(BOTH)
    log = LocalMessageLog(cluster.engines["c"])
    before = log.chain_facts.marks
    roll_out(cluster, BOTH + option, "a")
    assert (len(before), len(log.chain_facts.marks.keys() - before)) == (2, is_changed)


def chain(field="kind", slow="", more="", bulk="false"):
    """Return a file in which `first` writes the field that `last` reads. The consumer `slow` has a rate."""
    text = f'[[route]]\npath = "/in"\n[[route]]\npath = "/stage"\nbulk = {bulk}\n'
    ends = {
        "first": f'routes = ["/in"]\npath = "/stage"\ntransform.{field} = "json:/kind"\n{more}',
        "last": f'routes = ["/stage"]\nfilter."json:/{field}" = "order"\n' * bool(field != "any"),
    }
    for name, options in ends.items():
        text += f'[[consumer]]\nname = "{name}"\nurl = "http://{name}"\n'
        text += 'rate = "9/s"\n' * (name == slow) + (options or 'routes = ["/stage"]\n')
    return text


def accepting(cluster):
    """Return the members that accept the deliveries of `first`."""
    ledger = cluster.run(1).ledger
    first = ledger.consumers[ledger.consumer_id("first")]
    mark = definition_mark(ledger.ids, first.id, first.definition)
    logs = {name: LocalMessageLog(each) for name, each in cluster.engines.items()}
    return "".join(sorted(name for name, log in logs.items() if mark in log.chain_facts.marks))


@pytest.mark.parametrize("slow", ["first", "last"])
def test_chain_waits_while_half_of_an_edit_is_in_force(slow):
    cluster = roll_out(start(chain()), chain(slow=slow), "ab")
    assert accepting(cluster) == "abc"
    renamed = chain("type", slow)
    assert accepting(cluster.restart("c", renamed).sync()) == ""
    assert accepting(roll_out(cluster, renamed, "a")) == "abc"


def test_member_without_bulk_accepts_no_batch():
    batched = chain("any", more='batch.format = "json"\n', bulk="true")
    cluster = roll_out(start(chain("any")), batched, "a")
    assert accepting(cluster) == "a"
    assert accepting(roll_out(cluster, batched, "bc")) == "abc"


@pytest.mark.parametrize("is_deleted", [True, False])
def test_deleted_tables_backlog_reaches_no_catch_all(tmp_path, deliver, is_deleted):
    node = node_with(tmp_path, STORED)
    node.log.chain_facts = ChainFacts({OLD: is_deleted}, (), (("/stage", ("POST",)),))
    assert deliver(node, path=b"/stage").statuses == [503] * is_deleted


def test_only_a_table_that_every_file_has_lost_is_deleted():
    cluster = start(BOTH).apply('[[consumer]]\nname = "applied"\nurl = "http://applied"\n')
    log, without = LocalMessageLog(cluster.engines["a"]), BOTH.rpartition("[[consumer]]")[0]
    for names, count in ("ab", 0), ("c", 1):
        roll_out(cluster, without, names)
        assert (len(log.chain_facts.marks), sum(log.chain_facts.marks.values())) == (3, count)


@pytest.mark.parametrize(("error", "status"), [(None, 200), (NoQuorumError("lost"), 503)])
def test_delivered_form_is_not_redirected(tmp_path, deliver, error, status):
    node = node_with(tmp_path, 'redirect = "/thanks"\nerror_redirect = "/sorry"')
    producer = deliver(node, FOREIGN, b"Sec-Fetch-Mode: navigate")
    node.log.submitted[0][2].errback(error) if error else node.log.accept_all()
    node.reactor.advance(0)
    assert producer.statuses == [status]


def test_refusal_by_a_node_is_not_reported_as_throttling(tmp_path, deliver):
    node = node_with(tmp_path)
    producer = deliver(node)
    node.log.submitted[0][2].errback(NoQuorumError("lost"))
    node.reactor.advance(0)
    assert "see `crowd status`" in failure_cause_and_advice(as_attempt(producer), "forward")[1]


def test_changed_copy_of_an_event_is_another_event(tmp_path, post):
    node = node_with(tmp_path, 'idempotency = "json:/id"')
    node.log.chain_facts = ChainFacts({OLD: False, NEW: False})
    for mark, body in (OLD, b'{"id": 1, "old": 1}'), (NEW, b'{"id": 1, "new": 1}'):
        headers = b"X-Crowd-Trace: 0123abcd/99", b"Crowd-Message-Id: 0123abcd-0000000000000001"
        request = post(b"/leads", body, *headers, b"Crowd-Definition: " + mark)
        Producer(node.server.buildProtocol(None)).send(request)
    assert may_be_another_event(*(each[DIGEST_BYTES:] for each in node.log.digests))


@pytest.mark.parametrize(
    ("settings", "log_format", "count"),
    [
        ("", SENDER_BINDING_SINCE, 3),
        ("bulk = true", SENDER_BINDING_SINCE, 3),
        ("", SENDER_BINDING_SINCE - 1, 1),
        ("compare_users = false", SENDER_BINDING_SINCE, 1),
        ("allow_loops = true", SENDER_BINDING_SINCE, 1),
    ],
)
def test_only_attempts_of_one_delivery_share_a_key(tmp_path, deliver, settings, log_format, count):
    node, headers = (
        node_with(tmp_path, settings),
        (b"Idempotency-Key: k", b"Content-Type: application/json"),
    )
    node.log.log_format_version = log_format
    replay = FOREIGN[:-1] + b"2"
    for mark, position in (FOREIGN, 1), (FOREIGN, 1), (FOREIGN, 2), (replay, 1):
        deliver(node, mark, *headers, position=position)
    digests = node.log.digests or node.log.keys
    assert (len(digests), len({*digests})) == (4, count)
    assert digests[0] == digests[1]


def test_check_names_the_earlier_result_at_an_upgrade(tmp_path, capsys):
    check(tmp_path, BOTH, BOTH, routes={}, restrictions={})
    main(["check", str(tmp_path / "node.toml")])
    assert "even if they have one Idempotency-Key" in capsys.readouterr().err

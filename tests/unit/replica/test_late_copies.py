"""An edit overtakes no copy of a chain, so the next filter reads the form that it is written for."""

from __future__ import annotations

import pytest

from crowd.config.replays import build_replay_consumer
from crowd.ledger.definition_marks import definition_mark
from crowd.model.command import NO_FILE_HASH, ApplyConfig, PauseOrResumeConsumer, ReplayDeadLetters
from crowd.model.errors import RefusedError
from crowd.model.message import (
    DEFINITION_HEADER,
    BulkMessageEncoder,
    BulkMessages,
    decode_message,
)
from tests.unit.delivery.rig import stored
from tests.unit.delivery.test_old_layouts import BULK, PLAIN, Stored
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_revisions import start
from tests.unit.producers.test_chained_deliveries import chain


def copy_from_first(ledger):
    first = ledger.consumers[ledger.consumer_id("first")]
    mark = definition_mark(ledger.ids, first.id, first.definition)
    return stored(b"{}", b"/stage", ((DEFINITION_HEADER, mark),))


def submit(cluster, name, request):
    proposer, route, outcomes = (
        cluster.engines[name].proposer,
        cluster.ledger.route_id("/stage"),
        [],
    )
    accept = proposer.accept_message if isinstance(request, bytes) else proposer.accept_bulk_request
    accept(route, request).addBoth(outcomes.append)
    return outcomes


def small_bulk(copy):
    return [copy, copy]


def large_bulk(copy):
    encoder = BulkMessageEncoder(decode_message(copy))
    return BulkMessages(encoder._prefix, (b"\x411", b"\x412"), encoder._suffix)


@pytest.mark.parametrize("shape", [bytes, small_bulk, large_bulk])
@pytest.mark.parametrize("receiver", ["leader", "editor", "follower"])
@pytest.mark.parametrize("steps", range(8))
def test_copy_precedes_the_edit_or_is_not_stored(shape, receiver, steps):
    cluster = start(chain())
    editor, follower = cluster.followers
    name = {"leader": cluster.leader, "editor": editor, "follower": follower}[receiver]
    copy, positions = shape(copy_from_first(cluster.ledger)), []
    hooks = cluster.engines[cluster.leader].applier.define_hooks
    hooks.append(lambda _: positions.append(cluster.ledger.last_position))

    cluster.reload(editor, chain("type")).run(steps / 100)
    outcomes, plain = submit(cluster, name, copy), submit(cluster, name, stored(b"{}", b"/stage"))
    cluster.run(0.5)  # less than the timeout for a resend

    assert isinstance(plain[0], int)
    if hasattr(outcomes[0], "check"):
        assert outcomes[0].check(RefusedError)
        assert cluster.ledger.last_position == 1
    else:
        assert positions[0] >= cluster.ledger.last_position - 1 > 0
    assert not cluster.fatal


@pytest.mark.parametrize("steps", range(6))
def test_edit_of_the_pace_only_delays_a_copy(steps):
    cluster = start(chain())
    editor, follower = cluster.followers
    copy = copy_from_first(cluster.ledger)
    cluster.reload(editor, chain(slow="first")).run(steps / 100)
    outcomes = submit(cluster, follower, copy)
    cluster.run(0.5)
    assert outcomes == [1]


def test_header_name_in_a_body_is_no_mark():
    cluster = start(chain())
    outcomes = submit(cluster, cluster.followers[0], stored(DEFINITION_HEADER + b": x", b"/stage"))
    cluster.run(0.5)
    assert outcomes == [1]


OLD, NEW = (PLAIN + crm(f'exclude."json:/{each}" = "order"') for each in ("kind", "type"))
ORDER = b'{"kind": "order"}'


@pytest.mark.parametrize(
    ("mark", "outcome"), [("none", "delivered"), ("current", "delivered"), ("old", "filtered")]
)
def test_pending_copy_stays_excluded_after_its_field_is_renamed(mark, outcome):
    stage = Stored(OLD, "delivered")
    ledger = stage.ledger
    current = definition_mark(ledger.ids, 1, ledger.consumers[1].definition)
    headers = ((DEFINITION_HEADER, current if mark == "current" else b"old"),) * (mark != "none")
    stage.cluster.accept(stored(ORDER, b"/in", headers), route=ledger.route_id("/in"))
    stage.load(NEW).cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.node.pass_s(5)
    assert ledger.final_outcome(1, 3) == outcome


@pytest.mark.parametrize("is_deleted", [False, True])
def test_replay_sends_an_excluded_copy_in_an_old_form_only_by_force(is_deleted):
    class Copies(Stored):
        def post(self, *_):
            for body in ORDER, b'{"kind": "lead"}':
                self.accept(stored(body, b"/in", ((DEFINITION_HEADER, b"old"),)), route=self._route)

    Copies(OLD, "delivered").load(PLAIN + crm() if is_deleted else NEW).assert_hr_needs_force()


@pytest.mark.parametrize("has_exclusion", [True, False])
def test_relay_replays_an_old_copy_to_an_exclusion_only_by_force(has_exclusion):
    class Copies(Stored):
        def post(self, *_):
            ledger = self.ledger
            relayed = definition_mark(ledger.ids, 1, ledger.consumers[1].definition)
            for mark, path in (b"old", "/in"), (b"", "/in"), (relayed, "/next"):
                headers = ((DEFINITION_HEADER, mark),) * bool(mark)
                self.accept(stored(ORDER, path.encode(), headers), route=ledger.route_id(path))

    exclusion = 'exclude."json:/type" = "order"' * has_exclusion
    last = crm(f'routes = ["/next"]\n{exclusion}', "last", "last")
    text = PLAIN + PLAIN.replace("/in", "/next") + crm('routes = ["/in"]') + last
    if has_exclusion:
        Copies(text, "delivered").assert_hr_needs_force()
    else:
        assert Copies(text, "delivered").send() == [1, 2]


@pytest.mark.parametrize("has_exclusion", [True, False])
def test_message_from_before_a_routes_edit_reaches_a_later_exclusion_only_by_force(has_exclusion):
    class Relayed(Stored):
        def post(self, *_):
            ledger = self.ledger
            mark = definition_mark(ledger.ids, 1, ledger.consumers[1].definition)
            for path, headers in ("/in", ()), ("/in", ()), ("/next", ((DEFINITION_HEADER, mark),)):
                self.accept(stored(ORDER, path.encode(), headers), route=ledger.route_id(path))

    exclusion = 'exclude."json:/type" = "order"' * has_exclusion
    last = crm(f'routes = ["/next"]\n{exclusion}', "last", "last")
    rest = PLAIN.replace("/in", "/next") + crm('routes = ["/in"]') + last
    assert Relayed(BULK + rest, "delivered").send() == [1, 2]
    assert Relayed(BULK + rest, "delivered").load(PLAIN + rest).send() == [1, 2] * (
        not has_exclusion
    )


class OldCopyAndRequest(Stored):
    def post(self, *_):
        for headers in ((DEFINITION_HEADER, b"old"),), ():
            self.accept(stored(ORDER, b"/in", headers), route=self._route)


@pytest.mark.parametrize("start_at", ["earliest", "latest"])
def test_new_consumer_gets_an_old_copy_only_by_force(start_at):
    added = crm(f'exclude."json:/type" = "order"\nfrom = "{start_at}"', "new", "new")
    stage = OldCopyAndRequest(PLAIN + crm(), "delivered").load(PLAIN + crm() + added)
    if start_at == "latest":
        replay = build_replay_consumer(
            stage.ledger.consumers[2].definition, "again", ("/in",), "100/s", 1, 2
        )
        stage.cluster.append(ApplyConfig("a", NO_FILE_HASH, (), (replay,)))
    stage.node.pass_s(5)
    assert stage.positions("new") + stage.positions("again") == [2]
    assert [stage.ledger.dead_letters[1].position] == [1]


def with_partner(routes):
    partner = crm(f'exclude."json:/type" = "order"\nroutes = {routes}', "partner", "partner")
    return PLAIN + PLAIN.replace("/in", "/other") + crm() + partner


def test_replay_to_a_consumer_that_gained_the_route_restricts_an_old_copy():
    stage = OldCopyAndRequest(with_partner(["/other"]), "delivered")
    table = stage.load(with_partner(["/other", "/in"])).ledger.consumers[2].definition
    replay = build_replay_consumer(table, "again", ("/in",), "100/s", 1, 2)
    stage.cluster.append(ApplyConfig("a", NO_FILE_HASH, (), (replay,)))
    stage.node.pass_s(5)
    assert (stage.positions("again"), stage.ledger.dead_letters[1].position) == ([2], 1)


def test_another_consumers_dead_letter_in_an_old_form_is_restricted():
    stage = OldCopyAndRequest(with_partner(["/other"]), "dead")
    stage.cluster.append(ReplayDeadLetters(2, tuple(stage.ledger.dead_letters)))
    stage.node.pass_s(5)
    assert stage.positions("partner") == [2]

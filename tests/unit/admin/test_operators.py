"""Proposal of operator commands, with a real ledger and a fake node that records proposals."""

from __future__ import annotations

import json
import random
from types import SimpleNamespace

import msgspec
import pytest
from twisted.internet.task import Clock

from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.dead_letter_jobs import BATCH_MAX, JOBS_MAX, DeadLetterJob, DeadLetterJobRunner
from crowd.admin.ops.dead_letters import SCANNED_MAX, WAITING_MAX, DeadLetterAdmin, DeadLetterFilter
from crowd.admin.ops.proposals import PROPOSAL_TIMEOUT_S, OperatorCommandProposer
from crowd.config.loader import read_consumer
from crowd.ledger import Ledger
from crowd.ledger.definitions import max_routes_and_consumers
from crowd.ledger.position_chunk import CHUNK_ROWS
from crowd.model.command import (
    NO_FILE_HASH,
    AcceptMessages,
    ApplyConfig,
    BootstrapCluster,
    CreateDeadLetters,
    DeadLetterPayload,
    Index,
    Member,
    OpenProposalSession,
    PauseOrResumeConsumer,
    PurgeDeadLetters,
    RemoveConsumer,
    ReplayDeadLetters,
    SessionId,
    SkipMessages,
    Term,
    UpgradeLogFormat,
)
from crowd.model.definition import RouteDefinition
from crowd.model.errors import (
    BacklogNotEmptyError,
    ChangeRefusedError,
    ConfigurationError,
    UnknownConsumerError,
    UnknownDeadLetterError,
    UnknownJobError,
)
from crowd.model.message import ConsumerId, Position, RouteId
from crowd.replica.format_version import LogFormatNegotiator

LEADS = RouteDefinition("/leads", ("POST",), "refuse", None)
OTHER = RouteDefinition("/other", ("POST",), "refuse", None)


def definition(name, **keys):
    return read_consumer({"name": name, "url": "http://h", **keys}, "t", None)


class Node:
    """Fake node with a real ledger. `commit` applies its pending proposals in place of Raft."""

    def __init__(self, *consumers, bootstrapped=True):
        self.ledger = Ledger()
        self.ledger.apply_noop(Index(1), Term(0))
        self.formats = LogFormatNegotiator("a", self.ledger)
        self.entries = self.now_us = 0
        self.wanted = {}
        self.applied = []
        self.messages = {}
        self.letters = SimpleNamespace(get_or_load_payload=self.messages.get)
        self.housekeeper = self
        self.letter_hooks = []
        if bootstrapped:
            member = Member("a", "", b"j" * 16)
            self.apply(BootstrapCluster(cluster="c", tag="0123abcd", members=(member,), format=1))
            self.apply(ApplyConfig("a", b"h" * 32, (LEADS,), tuple(map(definition, consumers))))
            self.apply(OpenProposalSession("a", b"n" * 16))

    def apply(self, command, log_time_us=0):
        index = Index(self.ledger.applied_index + 1)
        self.ledger.apply(index, Term(1), log_time_us, command)

    def current_log_timestamp_us(self):
        return self.now_us

    def accept(self, count, route=1):
        self.entries += 1
        self.apply(
            AcceptMessages(
                SessionId(4), self.entries, 1, (RouteId(route),) * count, (b"m",) * count
            )
        )

    def make_letters(
        self, number, consumer=1, state="dead", reason="answer", log_time_us=0, route=1
    ):
        """Accept a message and turn it into a letter, which must get this number."""
        self.accept(1, route)
        letter_payload = DeadLetterPayload(
            self.ledger.last_position, state, reason, 422, "no", 1, 1, 2, b"m"
        )
        self.apply(CreateDeadLetters(ConsumerId(consumer), (letter_payload,)), log_time_us)
        assert max(self.ledger.dead_letters) == number

    def is_proposing(self, name):
        return name in self.wanted

    def propose_until(self, name, done, make, **_):
        self.wanted[name] = (done, make)

    def commit(self):
        """Apply each pending proposal that has not yet taken effect."""
        for name, (done, make) in list(self.wanted.items()):
            if not done(self.ledger):
                once = make()
                self.applied.append(once.command)
                self.apply(once)
            if done(self.ledger):
                del self.wanted[name]


def consumers_of(operator_commands):
    """Return the consumer operations of a node whose configuration file has the route /leads."""
    return ConsumerAdmin(operator_commands, "a", list, lambda: ["/leads"])


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def node():
    return Node("first")


@pytest.fixture
def consumers(node, clock):
    return consumers_of(OperatorCommandProposer(node, clock.seconds, random.Random(1)))


# --- Consumers ------------------------------------------------------------------------------------


def test_adding_a_consumer_leaves_file_hashes_unchanged(node, consumers):
    table = {"name": "second", "url": "http://h", "routes": ["/leads"], "rate": "5/s"}
    assert consumers.propose_definition(table) == {"name": "second", "left_behind": 0}
    node.commit()
    (command,) = node.applied
    assert (command.file_hash, command.routes, len(command.consumers)) == (NO_FILE_HASH, (), 1)
    assert [one["name"] for one in consumers.describe_consumers()] == ["first", "second"]
    assert node.ledger.config_hash_by_node == {"a": b"h" * 32}
    assert node.wanted == {}


def test_several_tables_take_effect_in_one_entry(node, consumers):
    tables = [{"name": name, "url": "http://new"} for name in ("first", "second")]
    for invalid in ([], tables[:1] * 2):
        with pytest.raises(ValueError, match="different names"):
            consumers.propose_definitions(invalid)
    assert [each["name"] for each in consumers.propose_definitions(tables)] == ["first", "second"]
    node.commit()
    assert len(node.applied) == 1
    assert [each["url"] for each in consumers.describe_consumers()] == ["http://new"] * 2


def test_check_raises_the_errors_of_a_proposal_and_proposes_nothing(node, consumers):
    table = {"name": "second", "url": "http://h"}
    consumers.check_definition(table)
    with pytest.raises(ConfigurationError, match="existing routes"):
        consumers.check_definition(table | {"routes": ["/new"]})
    node.formats = SimpleNamespace(rejection_reason=lambda _: "b is older")
    with pytest.raises(ChangeRefusedError, match="b is older"):
        consumers.check_definition(table)
    assert node.wanted == {}


def test_consumer_of_a_route_missing_from_the_file_is_added_with_a_warning(clock):
    node = Node()
    operator_commands = OperatorCommandProposer(node, clock.seconds, random.Random(1))
    consumers = ConsumerAdmin(operator_commands, "a", list, lambda: ["/other"])
    table = {"name": "second", "url": "http://h", "routes": ["/leads"]}
    assert consumers.propose_definition(table)["unserved"] == ["/leads"]
    node.commit()
    assert [one["name"] for one in consumers.describe_consumers()] == ["second"]


def test_new_consumer_reports_earlier_undelivered_messages(clock):
    node = Node()
    consumers = consumers_of(OperatorCommandProposer(node, clock.seconds, random.Random(1)))
    node.accept(3)
    assert consumers.propose_definition({"name": "new", "url": "http://h"})["left_behind"] == 3
    node.commit()
    assert "left_behind" not in consumers.propose_definition({"name": "new", "url": "http://h2"}), (
        "it is known"
    )
    assert consumers.propose_definition({"name": "other", "url": "http://h"})["left_behind"] == 3


def test_restart_with_unchanged_file_keeps_operator_changes(node, consumers):
    consumers.propose_definition({"name": "first", "url": "http://h", "rate": "5/s"})
    node.commit()
    node.apply(ApplyConfig("a", b"h" * 32, (LEADS,), (definition("first"),)))
    (first,) = node.ledger.consumers.values()
    assert first.definition.rate == "5/s"


def test_change_is_proposed_even_if_already_in_effect(node, consumers):
    """Another command may be in flight, and the last one issued must win."""
    consumers.propose_definition({"name": "first", "url": "http://h"})
    node.commit()
    assert (len(node.applied), node.wanted) == (1, {})


def test_duplicate_add_does_not_restore_a_removed_consumer(node, consumers):
    """The add command is proposed twice, and its second copy is applied after the removal."""
    consumers.propose_definition({"name": "second", "url": "http://h"})
    ((added, make),) = node.wanted.values()
    node.apply(make())
    consumers.remove("second", drop=False)
    node.apply(node.wanted["removal of second"][1]())
    node.apply(make())
    assert [one["name"] for one in consumers.describe_consumers()] == ["first"]
    assert added(node.ledger), "it is not proposed again"
    node.commit()
    consumers.propose_definition({"name": "second", "url": "http://h"})
    node.commit()
    assert [one["name"] for one in consumers.describe_consumers()] == ["first", "second"]


def test_duplicate_pause_does_not_override_a_later_resume(node, consumers):
    consumers.pause_or_resume("first", "pause")
    pause = node.wanted["control of first"][1]()
    node.apply(pause)
    consumers.pause_or_resume("first", "resume")
    node.apply(pause)
    node.commit()
    node.apply(pause)
    assert consumers.describe_consumers()[0]["paused"] is False


def test_resume_takes_effect_while_the_pause_is_uncommitted(node, consumers):
    """The ledger does not show the pause yet, which must not count as the resume being done."""
    consumers.pause_or_resume("first", "pause")
    pause = node.wanted["control of first"][1]()
    consumers.pause_or_resume("first", "resume")
    assert not node.wanted["control of first"][0](node.ledger)
    node.apply(pause)
    node.commit()
    assert consumers.describe_consumers()[0]["paused"] is False


@pytest.mark.parametrize(
    ("table", "text"),
    [
        ({}, "name: found nothing"),
        ({"name": "x", "url": "http://h", "routes": ["/gone"]}, "paths of existing routes"),
        ({"name": "x", "url": "http://h", "colour": 1}, "colour: found an unknown key"),
        ({"name": "x", "url": None}, "url: found None; expected a URL"),
        ({"name": "x", "url": "http://h", "retry": []}, "retry: found []; expected a table"),
        ({"name": ["x"], "url": "http://h"}, "name: found"),
    ],
)
def test_invalid_definition_proposes_nothing(node, consumers, table, text):
    with pytest.raises(ConfigurationError, match=text.replace("[", r"\[")):
        consumers.propose_definition(table)
    assert node.wanted == {}


@pytest.mark.parametrize("version", [1, 2])
def test_number_of_consumers_is_limited_by_the_log_format(clock, version):
    """In format 1 the error names the older member that prevents a format upgrade."""
    most = max_routes_and_consumers(version)[1]
    node = Node()
    node.apply(UpgradeLogFormat(version))
    node.formats.record_peer_format("b", version)
    node.apply(ApplyConfig("a", b"i" * 32, (), tuple(definition(f"c{n}") for n in range(most))))
    consumers = consumers_of(OperatorCommandProposer(node, clock.seconds, random.Random(1)))
    with pytest.raises(
        ChangeRefusedError,
        match="b runs an older version of crowd" if version == 1 else f" and {most + 1} consumers",
    ):
        consumers.propose_definition({"name": "one-more", "url": "http://h"})
    consumers.propose_definition({"name": "c7", "url": "http://other"})
    assert len(node.wanted) == 1


def test_a_consumer_is_paused_and_resumed(node, consumers):
    consumers.pause_or_resume("first", "pause")
    node.commit()
    assert consumers.describe_consumers()[0]["paused"] is True
    consumers.pause_or_resume("first", "resume")
    node.commit()
    assert node.applied == [
        PauseOrResumeConsumer(ConsumerId(1), "pause"),
        PauseOrResumeConsumer(ConsumerId(1), "resume"),
    ]
    assert node.wanted == {}


def test_newest_pending_command_for_a_consumer_wins(node, consumers):
    consumers.pause_or_resume("first", "pause")
    consumers.pause_or_resume("first", "resume")
    node.commit()
    assert node.applied == [PauseOrResumeConsumer(ConsumerId(1), "resume")]


def test_skip_is_limited_to_the_last_position(node, consumers):
    with pytest.raises(ChangeRefusedError, match="nothing to skip"):
        consumers.skip_messages("first", None)
    node.accept(9)
    with pytest.raises(
        ChangeRefusedError, match="position 10: the newest message is at position 9"
    ):
        consumers.skip_messages("first", 10)
    assert consumers.skip_messages("first", 4) == 4
    assert consumers.skip_messages("first", None) == 9
    ((done, make),) = node.wanted.values()
    assert make().command == SkipMessages(ConsumerId(1), Position(9))
    assert not done(node.ledger)


def test_removing_a_consumer_with_backlog_requires_drop(node, consumers):
    node.accept(9)
    with pytest.raises(BacklogNotEmptyError, match="would drop 9 pending messages") as refused:
        consumers.remove("first", drop=False)
    assert (refused.value.backlog, node.wanted) == (9, {})
    consumers.remove("first", drop=True)
    ((done, make),) = node.wanted.values()
    assert make().command == RemoveConsumer(ConsumerId(1), "drop")
    assert not done(node.ledger)


def test_removal_without_drop_is_conditional_on_an_empty_backlog(node, consumers):
    consumers.remove("first", drop=False)
    ((_, make),) = node.wanted.values()
    assert make().command == RemoveConsumer(ConsumerId(1), "refuse")


def test_cancelled_removal_is_no_longer_reported_as_pending(node, consumers):
    consumers.remove("first", drop=False)
    assert consumers.describe_consumers()[0]["removing"] is True
    node.accept(1)
    node.commit()
    assert consumers.describe_consumers()[0]["removing"] is False


def test_changes_to_an_unknown_consumer_are_rejected(node, consumers):
    for change in (
        lambda: consumers.pause_or_resume("x" * 999, "pause"),
        lambda: consumers.skip_messages("other", None),
        lambda: consumers.remove("other", drop=True),
    ):
        with pytest.raises(UnknownConsumerError, match="known consumers: first"):
            change()
    assert node.wanted == {}


def test_changes_are_rejected_before_bootstrap(clock):
    node = Node(bootstrapped=False)
    consumers = consumers_of(OperatorCommandProposer(node, clock.seconds, random.Random(1)))
    for change in (
        lambda: consumers.propose_definition({"name": "x", "url": "http://h"}),
        lambda: consumers.pause_or_resume("x", "pause"),
    ):
        with pytest.raises(ChangeRefusedError, match="not been bootstrapped"):
            change()
    assert consumers.describe_consumers() == []


def test_definition_is_shown_with_secret_references_only(node, consumers):
    consumers.propose_definition(
        {"name": "first", "url": "http://h", "secrets": ["env:X"], "retry": {"schedule": ["5 s"]}}
    )
    node.commit()
    described = json.loads(json.dumps(consumers.describe_consumers()))[0]["definition"]
    assert (described["from"], described["secrets"]) == ("now", ["env:X"])
    assert described["retry"]["schedule_us"] == [5_000_000]


def test_proposal_is_abandoned_after_a_minute(node, consumers, clock):
    consumers.pause_or_resume("first", "pause")
    ((done, _),) = node.wanted.values()
    clock.advance(PROPOSAL_TIMEOUT_S - 0.1)
    assert not done(node.ledger)
    clock.advance(0.1)
    assert done(node.ledger)


def test_invalid_command_is_rejected_before_it_is_proposed(node, clock):
    with pytest.raises(ChangeRefusedError, match="invalid command"):
        OperatorCommandProposer(node, clock.seconds, random.Random(1)).propose(
            "x", PurgeDeadLetters("operator", (2, 1))
        )
    assert node.wanted == {}


# --- Letters --------------------------------------------------------------------------------------


OLD = 3
"""ID of the removed consumer `old`."""


class DeadLetterSetup:
    """Test setup with letters of the consumers `first`, `second` and `old`, and letter jobs.

    Each item of `letters` is a consumer ID or a dict of keyword arguments for the letter. `turn`
    applies the pending proposals and advances the clock.
    """

    def __init__(self, clock, *letters):
        self.clock = clock
        self.node = Node("first", "second", "old")
        for number, one in enumerate(letters, 1):
            self.node.make_letters(number, **(one if isinstance(one, dict) else {"consumer": one}))
        self.node.apply(RemoveConsumer(ConsumerId(OLD), "drop"))
        operator_commands = OperatorCommandProposer(self.node, clock.seconds, random.Random(1))
        self.jobs = DeadLetterJobRunner(clock, operator_commands)
        self.letters = DeadLetterAdmin(clock, self.node, self.jobs)
        self.calls = self.node.applied

    def turn(self, seconds=0.1):
        self.node.commit()
        self.clock.advance(seconds)

    def order(self):
        return self.jobs.describe_jobs()[-1]


PARKED = {"state": "parked"}


def test_letters_are_filtered_by_selection(clock):
    setup = DeadLetterSetup(clock, 1, 2, OLD, PARKED, {"reason": "age", "log_time_us": 50})

    def numbers(**filters):
        return [
            one["number"]
            for one in setup.letters.list_dead_letter_page(DeadLetterFilter(**filters), 0, 100)[0]
        ]

    assert numbers() == [1, 2, 3, 4, 5]
    assert numbers(consumer="first") == [1, 4, 5]
    assert numbers(consumer="old") == [3]
    assert numbers(reason="age") == [5]
    assert numbers(state="parked") == [4]
    assert numbers(state="waiting") == [4]
    assert numbers(state="delivered") == []
    assert numbers(first=2, end=4) == [2, 3]
    assert numbers(since_us=50) == [5]
    assert numbers(until_us=50) == [1, 2, 3, 4]
    assert setup.letters.list_dead_letter_page(DeadLetterFilter(), 2, 2)[1] == 4
    assert setup.letters.list_dead_letter_page(DeadLetterFilter(), 4, 100)[1] is None
    with pytest.raises(UnknownConsumerError):
        numbers(consumer="nobody")
    described = setup.letters.describe_dead_letter_by_number(4)
    assert (described["consumer"], described["target"], described["id"]) == (
        "first", "first", "0123abcd-0000000000000004",
    )  # fmt: skip
    assert json.loads(json.dumps(described)) == described
    with pytest.raises(UnknownDeadLetterError):
        setup.letters.describe_dead_letter_by_number(6)


def test_page_scans_a_limited_number_of_letters(clock):
    setup = DeadLetterSetup(clock, *(1 + number // 1_500 for number in range(1, 2_000)))
    found, following = setup.letters.list_dead_letter_page(
        DeadLetterFilter(consumer="second"), 0, 10
    )
    assert (found, following) == ([], 1_000)
    found, following = setup.letters.list_dead_letter_page(
        DeadLetterFilter(consumer="second"), 1_000, 10
    )
    assert (found[0]["number"], following) == (1_500, 1_509)


def test_read_waits_for_a_payload_that_is_missing_locally(clock):
    setup = DeadLetterSetup(clock, 1)
    came = []
    setup.letters.fetch_payload(1).addCallback(came.append)
    (arrived,) = setup.node.letter_hooks
    arrived()
    assert came == []
    setup.node.messages[1] = b"stored"
    arrived()
    assert came == [b"stored"]
    setup.letters.fetch_payload(1).addCallback(came.append)
    setup.letters.fetch_payload(2).addCallback(came.append)
    clock.advance(3.0)
    assert came == [b"stored", b"stored", None]
    waiting = [setup.letters.fetch_payload(2) for _ in range(WAITING_MAX)]
    assert not any(each.called for each in waiting)
    assert setup.letters.fetch_payload(2).called, "requests over the limit do not wait"
    clock.advance(3.0)
    assert clock.getDelayedCalls() == []


def test_letters_of_a_removed_consumer_of_the_same_name_are_not_skipped_silently(clock):
    setup = DeadLetterSetup(clock, OLD)
    old = msgspec.structs.replace(setup.node.ledger.consumers[1].definition, name="old")
    setup.node.apply(ApplyConfig("a", NO_FILE_HASH, (), (old,)))
    setup.letters.start_replay_job(DeadLetterFilter(consumer="old"), to=None, rate=None)
    setup.turn()
    assert "1 more were not replayed because their consumer was removed" in setup.order()["problem"]


def test_a_replay_of_letters_fails_if_the_consumer_is_removed_meanwhile(clock):
    setup = DeadLetterSetup(clock, 1)
    setup.letters.start_replay_job((1,), to="second", rate=None)
    setup.node.apply(RemoveConsumer(ConsumerId(2), "drop"))
    setup.turn()
    assert (setup.order()["done"], setup.order()["problem"]) == (0, "the consumer was removed")


def test_letters_are_replayed_to_their_own_consumers(clock):
    setup = DeadLetterSetup(clock, 1, 2, 1)
    order = setup.letters.start_replay_job((1, 2, 3), to=None, rate=None)
    setup.turn()
    setup.turn()
    assert setup.calls == [
        ReplayDeadLetters(ConsumerId(1), (1, 3)),
        ReplayDeadLetters(ConsumerId(2), (2,)),
    ]
    setup.turn()
    assert setup.order() == {
        "order": order, "kind": "replay", "rate": None, "done": 3, "ended": True, "problem": None,
    }  # fmt: skip


def test_selection_covers_only_dead_letters_present_at_job_start(clock):
    """This guarantees that the job ends even if replayed letters fail again immediately."""
    setup = DeadLetterSetup(clock, 1, PARKED, 1)
    setup.letters.start_replay_job(DeadLetterFilter(consumer="first"), to="second", rate=None)
    setup.node.make_letters(4)
    for _ in range(3):
        setup.turn()
    assert setup.calls == [ReplayDeadLetters(ConsumerId(2), (1, 3))]
    assert setup.order()["ended"]


def test_large_selection_is_proposed_in_batches(clock):
    count = 2 * BATCH_MAX + 1
    setup = DeadLetterSetup(clock, *[1] * count)
    setup.letters.start_purge_job(DeadLetterFilter(consumer="first"), rate=None)
    for _ in range(8):
        setup.turn()
    assert [len(command.letters) for command in setup.calls] == [BATCH_MAX, BATCH_MAX, 1]
    assert (setup.order()["done"], setup.order()["ended"]) == (count, True)


def test_letter_job_respects_its_rate_limit(clock):
    setup = DeadLetterSetup(clock, *[1] * 30)
    setup.letters.start_replay_job(DeadLetterFilter(consumer="first"), to=None, rate=10.0)
    counts = []
    for _ in range(40):
        counts.append(sum(len(command.letters) for command in setup.calls))
        setup.turn(0.1)
    assert all(count <= 10 * (1 + second // 10) for second, count in enumerate(counts))
    assert setup.order()["done"] == 30
    slow = DeadLetterSetup(clock, 1, 1)
    slow.letters.start_purge_job((1, 2), rate=0.01)
    slow.turn(1)
    slow.turn(98)
    assert len(slow.calls) == 1
    slow.turn(2)
    slow.turn(1)
    assert len(slow.calls) == 2


def test_invalid_letter_replay_is_rejected_and_proposes_nothing(clock):
    setup = DeadLetterSetup(clock, 1, PARKED, OLD)
    for letters, to, text in (
        ((1, 2), None, "number 2: it is parked"),
        ((3,), None, "dead letter 3: its consumer, old, was removed"),
        (DeadLetterFilter(consumer="old"), None, "consumer old was removed"),
        ((1,), "nobody", "consumer 'nobody' does not exist"),
        ((1, 4), None, "dead letter 4 does not exist"),
        (DeadLetterFilter(consumer="nobody"), None, "consumer 'nobody' does not exist"),
    ):
        with pytest.raises(ChangeRefusedError, match=text):
            setup.letters.start_replay_job(letters, to=to, rate=None)
    with pytest.raises(UnknownDeadLetterError):
        setup.letters.start_purge_job((4,), rate=None)
    assert setup.jobs.describe_jobs() == []
    assert setup.node.wanted == {}


def test_letters_of_a_removed_consumer_can_be_replayed_to_another(clock):
    setup = DeadLetterSetup(clock, OLD)
    setup.letters.start_replay_job(DeadLetterFilter(consumer="old"), to="first", rate=None)
    setup.turn()
    assert setup.calls == [ReplayDeadLetters(ConsumerId(1), (1,))]


def test_letter_job_fails_if_not_applied_within_60s(clock):
    setup = DeadLetterSetup(clock, 1)
    setup.letters.start_purge_job((1,), rate=None)
    for _ in range(700):
        clock.advance(0.1)
    assert setup.order()["problem"] == "timed out after 60 s; repeat the command to continue"
    ((done, _),) = setup.node.wanted.values()
    assert done(setup.node.ledger)


def test_letter_job_can_be_stopped(clock):
    setup = DeadLetterSetup(clock, *[1] * 30)
    order = setup.letters.start_purge_job(DeadLetterFilter(consumer="first"), rate=10.0)
    setup.turn()
    setup.jobs.stop_job(order)
    setup.jobs.stop_job(order)
    clock.advance(60)
    assert len(setup.calls) == 1
    assert (setup.order()["ended"], setup.order()["problem"]) == (True, "stopped")
    with pytest.raises(UnknownJobError):
        setup.jobs.stop_job(order + 1)
    assert clock.getDelayedCalls() == []


def test_letter_jobs_are_limited_and_old_ones_are_evicted(clock):
    setup = DeadLetterSetup(clock, 1)
    for _ in range(JOBS_MAX):
        setup.letters.start_replay_job((1,), to=None, rate=None)
    with pytest.raises(ChangeRefusedError, match="16 dead-letter jobs are already running"):
        setup.letters.start_purge_job((1,), rate=None)
    setup.jobs.close()
    for _ in range(JOBS_MAX):
        setup.jobs.stop_job(setup.letters.start_purge_job((1,), rate=None))
    assert len(setup.jobs.describe_jobs()) == JOBS_MAX
    assert setup.node.wanted != {}, "the proposals end themselves when next polled"


def test_letter_jobs_run_against_a_real_ledger(clock):
    """Covers listing, replay to another consumer, purge, and letters of a removed consumer."""
    node = Node("first", "second")
    node.accept(9)
    letter_payloads = tuple(
        DeadLetterPayload(Position(n), "dead", "answer", 422, "no", 1, 1, 2, b"m")
        for n in range(1, 6)
    )
    node.apply(CreateDeadLetters(ConsumerId(1), letter_payloads))
    operator_commands = OperatorCommandProposer(node, clock.seconds, random.Random(1))
    jobs = DeadLetterJobRunner(clock, operator_commands)
    letters = DeadLetterAdmin(clock, node, jobs)
    consumers = consumers_of(operator_commands)

    def numbers(**filters):
        return [
            one["number"]
            for one in letters.list_dead_letter_page(DeadLetterFilter(**filters), 0, 100)[0]
        ]

    def work():
        for _ in range(3):
            node.commit()
            clock.advance(0.1)
        assert jobs.describe_jobs()[-1]["ended"]
        assert jobs.describe_jobs()[-1]["problem"] is None

    assert numbers(consumer="first", state="dead") == [1, 2, 3, 4, 5]
    assert consumers.describe_consumers()[0]["letters"]["dead"] == 5
    letters.start_replay_job((1, 2), to="second", rate=None)
    work()
    assert (numbers(state="replay"), letters.describe_dead_letter_by_number(1)["target"]) == (
        [1, 2],
        "second",
    )
    letters.start_purge_job((3,), rate=None)
    work()
    assert consumers.describe_consumers()[0]["letters"]["purged"] == 1
    consumers.skip_messages("second", 5)
    node.commit()
    assert consumers.describe_consumers()[1]["letters"]["skipped"] == 5
    consumers.remove("second", drop=True)
    node.commit()
    assert [one["name"] for one in consumers.describe_consumers()] == ["first"]
    assert numbers(state="dead") == [1, 2, 4, 5]
    consumers.remove("first", drop=True)
    node.commit()
    assert numbers(consumer="first") == [1, 2, 4, 5]
    with pytest.raises(ChangeRefusedError, match="consumer first was removed"):
        letters.start_replay_job(DeadLetterFilter(consumer="first"), to=None, rate=None)
    letters.start_purge_job(DeadLetterFilter(consumer="first"), rate=None)
    work()
    assert numbers() == []


@pytest.mark.parametrize("state", ["parked", "dead"])
@pytest.mark.parametrize("is_old", [False, True])
def test_removal_that_would_delete_an_old_redelivery_requires_drop(clock, state, is_old):
    node = Node("first", "second")
    node.make_letters(1, state=state)
    node.apply(ReplayDeadLetters(2, (1,)))
    node.apply(SkipMessages(2, 1))
    recipient = "first" if state == "parked" else "second"
    # An idle cluster's last entry does not show the time.
    now_us = node.now_us = is_old * node.ledger.consumers[1].settings.dead_letter.max_age_us
    commands = OperatorCommandProposer(node, clock.seconds, random.Random(1))
    consumers = ConsumerAdmin(commands, "a", list, list)
    if is_old:
        with pytest.raises(BacklogNotEmptyError, match=r"number 1\b.*max_age"):
            consumers.remove(recipient, drop=False)
        assert not node.wanted
    consumers.remove(recipient, drop=is_old)
    node.commit()
    assert node.ledger.expired_dead_letters(now_us, 9) == [1] * is_old
    assert node.ledger.consumer_id(recipient) is None


@pytest.mark.parametrize(("recipient", "is_reported"), [(None, False), (1, False), (2, True)])
def test_replay_reports_the_parked_messages_that_it_cannot_move(recipient, is_reported):
    node = Node("first", "second")
    node.make_letters(1, state="parked")
    job = DeadLetterJob("replay", node.ledger, [1], bool, None, recipient)
    job.queue_next_batch()
    assert ("1 parked message" in "".join(job.omissions())) == is_reported


@pytest.mark.parametrize(("log_format", "remains"), [(5, False), (6, True)])
def test_replay_that_overtakes_a_removal_prevents_it(clock, log_format, remains):
    node = Node("first")
    node.apply(UpgradeLogFormat(log_format))
    node.make_letters(1)
    commands = OperatorCommandProposer(node, clock.seconds, random.Random(1))
    consumers_of(commands).remove("first", drop=False)
    node.apply(ReplayDeadLetters(1, (1,)), node.ledger.retention().max_ages_us[1])
    node.commit()
    assert (1 in node.ledger.consumers) == remains


@pytest.mark.parametrize("selection", [(1,), DeadLetterFilter(consumer="first")])
@pytest.mark.parametrize(
    ("options", "warning"),
    [({"routes": ["/other"]}, "not on its routes"), ({"order": "json:/id"}, "after newer ones")],
)
def test_replay_to_a_recreated_consumer_warns_of_what_it_ignores(
    clock, selection, options, warning
):
    node, table = (
        Node("second"),
        ApplyConfig("a", NO_FILE_HASH, (), (definition("first", **options),)),
    )
    node.apply(ApplyConfig("a", b"i" * 32, (LEADS, OTHER), (definition("first"),)))
    node.make_letters(1, consumer=2)
    node.apply(table)
    letters = DeadLetterAdmin(clock, node, None)
    assert not any(letters.job_warnings(selection, to) for to in (None, "first", "second"))
    node.apply(RemoveConsumer(2, "drop"))
    node.apply(table)
    (text,) = letters.job_warnings(selection, "first")
    assert warning in text


@pytest.mark.parametrize("selection", [(1,), DeadLetterFilter(consumer="first")])
@pytest.mark.parametrize(("to", "warns"), [(None, True), ("first", True), ("second", False)])
def test_replay_to_void_says_that_it_discards_the_messages(clock, selection, to, warns):
    node = Node("second")
    node.apply(ApplyConfig("a", NO_FILE_HASH, (), (definition("first", url="void:"),)))
    node.make_letters(1, consumer=2)
    found = DeadLetterAdmin(clock, node, None).discard_warnings(selection, to)
    assert any("first delivers to void:" in each for each in found) == warns


@pytest.mark.parametrize(("removed", "kept"), [(None, []), (True, [2]), (False, [1])])
def test_job_can_separate_a_removed_consumer_from_its_successor(clock, removed, kept):
    node = Node("first")
    node.make_letters(1)
    node.apply(RemoveConsumer(1, "drop"))
    node.apply(ApplyConfig("a", NO_FILE_HASH, (), (definition("first"),)))
    node.make_letters(2, consumer=2)
    commands = OperatorCommandProposer(node, clock.seconds, random.Random(1))
    letters = DeadLetterAdmin(clock, node, DeadLetterJobRunner(clock, commands))
    selection = DeadLetterFilter("first", removed=removed)
    assert [letters.describe_dead_letter_by_number(x)["removed"] for x in (1, 2)] == [True, False]
    assert bool(letters.job_warnings(selection, None)) == (removed is None)
    letters.start_purge_job(selection, rate=None)
    node.commit()
    assert list(node.ledger.dead_letters) == kept


@pytest.mark.parametrize(("removed", "kept"), [(True, [2, 3]), (False, [1])])
def test_removal_during_a_job_does_not_change_its_selection(clock, removed, kept):
    node = Node("first")
    node.make_letters(1)
    node.apply(RemoveConsumer(1, "drop"))
    node.apply(ApplyConfig("a", NO_FILE_HASH, (), (definition("first"),)))
    for number in (2, 3):
        node.make_letters(number, consumer=2)
    commands = OperatorCommandProposer(node, clock.seconds, random.Random(1))
    letters = DeadLetterAdmin(clock, node, DeadLetterJobRunner(clock, commands))
    letters.start_purge_job(DeadLetterFilter("first", removed=removed), rate=1)
    node.apply(RemoveConsumer(2, "drop"))
    for _ in range(9):
        node.commit()
        clock.advance(1)
    assert list(node.ledger.dead_letters) == kept


def test_job_warns_of_several_removed_consumers_of_one_name(clock):
    node, selection = Node("first"), DeadLetterFilter(consumer="first", removed=True)
    letters = DeadLetterAdmin(clock, node, None)
    for consumer in (1, 2):
        assert not letters.job_warnings(selection, None)
        node.make_letters(consumer, consumer=consumer)
        node.apply(RemoveConsumer(consumer, "drop"))
        node.apply(ApplyConfig("a", NO_FILE_HASH, (), (definition("first"),)))
    (text,) = letters.job_warnings(selection, None)
    assert text.startswith("2 removed consumers named first")


@pytest.fixture
def letters_on_two_routes(clock):
    """`first` has dead letter 1 on /leads, and 2 on /other. `leads` subscribes only to /leads."""
    node = Node("first")
    node.apply(
        ApplyConfig("a", b"i" * 32, (LEADS, OTHER), (definition("leads", routes=["/leads"]),))
    )
    node.make_letters(1)
    node.make_letters(2, reason="age", route=2)
    return node, DeadLetterAdmin(clock, node, None)


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize(
    ("selection", "warns"),
    [
        ((1,), False),
        ((1, 2), True),
        (DeadLetterFilter(consumer="first", reason="answer"), False),
        (DeadLetterFilter(consumer="first"), True),
    ],
)
def test_replay_warns_only_of_messages_outside_the_recipients_routes(
    letters_on_two_routes, is_removed, selection, warns
):
    node, letters = letters_on_two_routes
    if is_removed:
        node.apply(RemoveConsumer(1, "drop"))
    assert bool(letters.job_warnings(selection, "leads")) == warns


def test_replay_warns_if_a_route_is_unknown(letters_on_two_routes):
    node, letters = letters_on_two_routes
    for number in range(3, SCANNED_MAX + 3):
        node.make_letters(number)
    assert letters.job_warnings(DeadLetterFilter(consumer="first", reason="answer"), "leads")
    assert not letters.job_warnings((1,), "leads")
    for _ in range(CHUNK_ROWS):  # the index forgets only whole chunks
        node.accept(1)
    node.ledger.position_index.drop_log_entries_below(node.ledger.applied_index)
    assert letters.job_warnings((1,), "leads")

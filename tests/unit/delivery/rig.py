"""Test harness for delivery on the leader: a ledger, in-memory consumers and a fake clock."""

from __future__ import annotations

import contextlib
import random

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from crowd.delivery.dispatcher import Dispatcher
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.http.client.failure import FailureKind
from crowd.ledger import Ledger
from crowd.model.command import (
    AcceptMessages,
    ApplyConfig,
    BootstrapCluster,
    Index,
    MarkMessagesDelivered,
    Member,
    OpenProposalSession,
    ReplayDeadLetters,
    SessionId,
    Term,
    decode_command,
    encode_command,
)
from crowd.model.definition import (
    ConsumerDefinition,
    ResponseStatusRules,
    RetryPolicy,
    RouteDefinition,
)
from crowd.model.disclosure import own_text
from crowd.model.message import Message, RouteId, encode_message
from crowd.waiting.burst_limit import burst_limit
from crowd.waiting.policy import waiting_hooks
from crowd.waiting.table import WaiterTable

OK = ConsumerResponse(200)
DOWN = AttemptFailure(FailureKind.CONNECT, own_text("refused"))
REFUSES = ResponseStatusRules(dead=("400", "409", "410", "413", "415", "422"))
RETRY = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)


def consumer(
    name, *, routes=(), concurrency=4, url="http://127.0.0.1:1", rate=None, order="none",
    retry=RETRY, **more,
):  # fmt: skip
    """Return a consumer definition with extra fields `more`.

    By default, the statuses in `REFUSES` dead-letter a message immediately.
    """
    more.setdefault("answers", REFUSES)
    return ConsumerDefinition(
        name, url, None, routes, concurrency, rate, 1_000_000, order, "beginning", retry, 10**9,
        "refuse", **more,
    )  # fmt: skip


def stored(body, target=b"/leads", headers=()):
    return encode_message(Message(b"POST", target, headers, body, 1, b"192.0.2.1", b"http"))


class Cluster:
    """A leader's log and ledger. To simulate a failover, attach a new dispatcher."""

    def __init__(self, *consumers):
        self.clock = Clock()
        self.ledger = Ledger()
        self.letter_bytes = {}
        self.ledger.apply_noop(Index(1), Term(0))
        self.log = {}
        self.listeners = []
        self.pending = []  # proposals appended but not yet applied
        self.leads = True
        self.quorum = True
        self.held = False
        self._is_batching = False
        self.reads = 0
        self.formats = self.lease = self.reader = self.letters = self
        self.old_members = ""
        self.append(BootstrapCluster("leads", "0123abcd", (Member("a", "", bytes(16)),), 1))
        self.append(OpenProposalSession("a", bytes(16)))
        self.session = SessionId(self.ledger.applied_index)
        self.number = 0
        self.define(*consumers)

    def append(self, command):
        index = Index(self.ledger.applied_index + 1)
        self.log[index] = command
        self.ledger.apply(index, Term(1), self.current_log_timestamp_us(), command)
        added, removed = self.ledger.dead_letters.pop_added_and_removed_payloads()
        self.letter_bytes |= dict(added)
        for number in removed:
            self.letter_bytes.pop(number, None)
        if not self._is_batching:
            self._notify()

    def _notify(self):
        for listener in self.listeners:
            listener.on_entries_applied()

    @contextlib.contextmanager
    def one_turn(self):
        """Notify listeners once for all commands appended in the block, as the engine would."""
        self._is_batching = True
        yield
        self._is_batching = False
        self._notify()

    def define(self, *consumers):
        routes = tuple(RouteDefinition(path, ("POST",), "refuse", None) for path in ("/a", "/b"))
        self.append(
            ApplyConfig("a", random.Random(str(consumers)).randbytes(32), routes, consumers)
        )

    def accept(self, *bodies, route=1):
        """Accept messages, given as bodies or already encoded."""
        self.number += 1
        routes = (RouteId(route),) * len(bodies)
        messages = tuple(body if body[:1] == b"\x88" else stored(body) for body in bodies)
        self.append(AcceptMessages(self.session, self.number, self.number, routes, messages))

    def commit(self):
        """Apply all pending proposals."""
        self.held = False
        while self.pending:
            self.append(self.pending.pop(0))

    def settled(self, name):
        return [
            (first, last)
            for command in self.log.values()
            if isinstance(command, MarkMessagesDelivered)
            and command.consumer == self.ledger.consumer_id(name)
            for first, last in command.ranges
        ]

    # The leadership interface used by the dispatcher.

    def describe_upgrade_blockers(self, version):
        return self.old_members

    def is_valid(self):
        return self.leads and self.quorum

    def read_messages(self, index):
        self.reads += 1
        return self.log[index].messages

    def get_or_load_payload(self, number):
        return self.letter_bytes[number]

    def current_log_timestamp_us(self):
        return 1 + round(self.clock.seconds() * 1e6)

    def last_proposed_log_index(self):
        return Index(self.ledger.applied_index + len(self.pending))

    def undecided_tables(self):
        return ()

    def has_unapplied_replay(self):
        return any(isinstance(each, ReplayDeadLetters) for each in self.pending)

    def try_propose(self, command):
        if not self.leads:
            return False
        self.pending.append(decode_command(encode_command(command)))  # round trip, as in the engine
        if not self.held:
            self.clock.callLater(0.001, self.commit)
        return True


class Node:
    """A dispatcher that records the attempts passed to its senders.

    `respond` returns the consumer's response, or a pair of response and delay in seconds. For a
    batch it receives lists of messages and metadata, and may return a list of responses. `batches`
    records each batch as its consumer's name and the metadata.
    """

    def __init__(
        self, cluster, *, producers_wait=lambda: False, respond=None
    ):  # fmt: skip
        self.cluster = cluster
        self.attempts = []
        self.batches = []
        self.started_s = []
        self.open = []
        self.respond = respond
        self.fatal = []
        self.closed = []
        self.dispatcher = Dispatcher(
            cluster.clock, random.Random(1), cluster.ledger, cluster, self.sender,
            waiting_hooks(WaiterTable(), lambda each: burst_limit(each, -1)), producers_wait, self.fatal.append,
        )  # fmt: skip
        cluster.listeners.append(self.dispatcher)
        self.dispatcher.startService()

    def sender(self, definition):
        return FakeSender(self, definition)

    def pass_s(self, seconds, step=0.01):
        self.cluster.clock.pump([step] * round(seconds / step))

    def end(self, response=OK):
        """Complete every open attempt with `response`."""
        attempts, self.open = self.open, []
        for _, deferred, _ in attempts:
            deferred.callback(response)
        self.pass_s(0.01)

    def bodies(self, name):
        return [message.body for consumer, message, _ in self.attempts if consumer == name]


class FakeSender:
    """An in-memory sender."""

    def __init__(self, node, definition):
        if "nowhere" in definition.url:
            raise ValueError("no address")
        self.node = node
        self.definition = definition

    def attempt(self, message, metadata):
        self.node.attempts.append((self.definition.name, message, metadata))
        self.node.started_s.append(self.node.cluster.clock.seconds())
        deferred = Deferred()
        if self.node.respond is None:
            self.node.open.append((metadata, deferred, self.definition.name))
        else:
            response = self.node.respond(self.definition.name, message, metadata)
            if isinstance(response, tuple):
                response, after_s = response
                self.node.cluster.clock.callLater(after_s, deferred.callback, response)
            else:
                deferred.callback(response)
        return deferred

    def attempt_batch(self, items):
        """Attempt a batch; an open batch is listed under its first message's metadata."""
        items, name = list(items), self.definition.name
        self.node.batches.append((name, [metadata for _, metadata in items]))
        self.node.attempts += [(name, message, metadata) for message, metadata in items]
        self.node.started_s.append(self.node.cluster.clock.seconds())
        deferred = Deferred()
        deferred.addCallback(
            lambda response: response if isinstance(response, list) else [response] * len(items)
        )
        if self.node.respond is None:
            self.node.open.append((items[0][1], deferred, name))
            return deferred
        messages, metadatas = zip(*items, strict=True)
        response = self.node.respond(name, list(messages), list(metadatas))
        if isinstance(response, tuple):
            response, after_s = response
            self.node.cluster.clock.callLater(after_s, deferred.callback, response)
        else:
            deferred.callback(response)
        return deferred

    def close(self):
        self.node.closed.append(("close", self.definition.url))

    def abort(self):
        self.node.closed.append(("abort", self.definition.url))

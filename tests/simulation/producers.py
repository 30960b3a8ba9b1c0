"""Simulated producers: each retries one request at random nodes until it gets a 200.

Requests go through crowd's real router and Klein handler; only the HTTP channel is omitted.

Each attempt has a unique token, because a retry after a lost response may be stored twice and the
checks must tell the copies apart. The token is in the target, or in a header if retries must be
identical (`tests.simulation.keyed_requests`). Keyed requests are also sent to two nodes at once, and
repeated after a response. A refusal for key reuse is final, like a 200.
"""

from __future__ import annotations

import json
import random

import msgspec

from crowd.http.server.headers import classify_headers
from crowd.http.server.request import Request
from crowd.model.message import parse_message_id
from tests.simulation.consumer_settings import KEYS
from tests.simulation.copy_checks import copy_headers
from tests.simulation.filters import unusual_body
from tests.simulation.keyed_requests import ATTEMPT_HEADER, RequestGenerator, RequestSpec
from tests.simulation.plans import FAULTS_S
from tests.simulation.world import START_S

LATENCY_S = 0.0005
ID = b"Crowd-Message-Id: "
REPLAYED = b"Idempotent-Replayed: true"
UNKNOWN = b"/problems/outcome-unknown"
REUSED = b"/problems/idempotency-key-reused"
BACKLOG_FULL = b"/problems/backlog-full"
HOST = (b"Host", b"crowd.example")
AGAIN_S = 0.1
RACED = 0.5
"""Fraction of keyed requests that are posted to two nodes at once."""
LATER_S = (0.0, 0.05, 0.5, 1.5, 4.0)
"""Approximate delays before a producer repeats a keyed request that got a final response."""


class Acknowledgement(msgspec.Struct, frozen=True):
    """A parsed 200 response: each message's position, and the offsets of duplicates.

    `first` and `all_replayed` come from the response headers.
    """

    positions: tuple[int, ...]
    replayed: frozenset[int]
    first: int
    all_replayed: bool


class Attempt:
    """One attempt of a request. Also acts as the connection object for the router.

    `is_retried` is whether a failure is retried.
    """

    client = b"192.0.2.7"
    scheme = b"http"
    date_header = b""
    transport = None

    __slots__ = ("is_retried", "number", "over", "post", "process", "received_s", "token", "tokens")

    def __init__(self, post, number, *, is_retried):
        self.post = post
        self.number = number
        self.is_retried = is_retried
        self.over = False
        self.process = None
        self.received_s = 0.0
        self.token = f"{post.number}.{number}"
        count = len(post.spec.bodies)
        self.tokens = [self.token] if count == 1 else [f"{self.token}/{n}" for n in range(count)]
        """The token by which the checks identify each message."""

    def send_response(self, request, wire):
        """Take the node's response and deliver it to the producer after the latency."""
        del request
        process = self.process
        process.requests.pop(self, None)
        if process.alive:
            world = self.post.producers.world
            self.post.producers.checks.responded(process, self, wire)
            if process.waits is not None and wire[9:12] == b"200":
                process.waits.wait(read_acknowledgement(self, wire).positions, self.post.spec.path)
            world.at(process.clock.monotonic_s() + LATENCY_S, self.post.on_response, self, wire)


def token_of(message):
    """Return the token of the attempt that carried a message."""
    for name, value in message.headers:
        if name == ATTEMPT_HEADER:
            return value.decode()
    return message.target.partition(b"?")[2].decode()


def read_acknowledgement(attempt, wire):
    """Parse a 200 response."""
    head, _, body = wire.partition(b"\r\n\r\n")
    start = head.index(ID) + len(ID)
    first, all_replayed = parse_message_id(head[start : start + 25].decode())[1], REPLAYED in head
    if not attempt.post.spec.is_bulk:
        return Acknowledgement((first,), frozenset(range(all_replayed)), first, all_replayed)
    parsed = json.loads(body)
    positions = tuple(parse_message_id(each)[1] for each in parsed["ids"])
    return Acknowledgement(positions, frozenset(parsed.get("replayed", ())), first, all_replayed)


class Post:
    """One request of one producer."""

    __slots__ = (
        "acknowledged",
        "attempts",
        "is_over",
        "is_throttled",
        "number",
        "producers",
        "spec",
        "started_s",
    )  # fmt: skip

    def __init__(self, producers, number, spec):
        self.producers = producers
        self.number = number
        self.spec = spec
        self.attempts = 0
        self.acknowledged = None
        """The first 200 response."""
        self.is_over = False
        """Whether it got a 200 or a refusal for key reuse."""
        self.is_throttled = False
        """Whether its last response reported a full backlog."""
        self.started_s = 0.0

    def begin(self):
        self.started_s = self.producers.world.now
        self.producers.begun(self)
        self.retry()
        if self.spec.keys and self.producers.keyed_rng.random() < RACED:
            self.retry()

    def retry(self):
        if not self.is_over:
            self._post(is_retried=True)

    def repeat(self):
        """Post again after a final response."""
        if self.producers.world.now < START_S + FAULTS_S:
            self._post(is_retried=False)

    def _post(self, *, is_retried):
        producers, world = self.producers, self.producers.world
        self.attempts += 1
        attempt = Attempt(self, self.attempts, is_retried=is_retried)
        producers.attempts[attempt.token] = attempt
        producers.sent.update(attempt.tokens)
        rng = producers.keyed_rng if self.spec.keys else producers.rng
        node = producers.nodes[rng.choice(producers.names())]
        world.after(LATENCY_S, producers.arrive, attempt, node)
        world.after(producers.timeout_s, self.give_up, attempt)

    def give_up(self, attempt):
        if not attempt.over:
            attempt.over = True
            if attempt.process is not None:
                attempt.process.requests.pop(attempt, None)
            if attempt.is_retried:
                self.retry()

    def refused(self, attempt):
        """Handle a refused or broken connection."""
        if not attempt.over:
            attempt.over = True
            if attempt.is_retried:
                world = self.producers.world
                world.after(AGAIN_S * (0.5 + self.producers.rng.random()), self.retry)

    def on_response(self, attempt, wire):
        """Handle a response, even after the timeout, since it must still be correct."""
        producers = self.producers
        status, self.is_throttled = int(wire[9:12]), BACKLOG_FULL in wire
        if status == 200:
            response = read_acknowledgement(attempt, wire)
            producers.checks.acknowledged(attempt, response)
            producers.acknowledged += 1
            if self.acknowledged is None:
                self.acknowledged = response
        elif UNKNOWN not in wire:
            producers.checks.refused(attempt, status, wire)
        is_end = status == 200 or REUSED in wire
        if is_end and not self.is_over:
            self.is_over = True
            producers.record_final_response(self)
            self._repeat_later()
        if not attempt.over:
            attempt.over = True
            if not is_end and attempt.is_retried:
                wait_s = AGAIN_S * (0.5 + producers.rng.random())
                producers.world.after(wait_s, self.retry)

    def _repeat_later(self):
        """Sometimes repeat a keyed request, like a producer that lost the response."""
        rng, world = self.producers.keyed_rng, self.producers.world
        while self.spec.keys and rng.random() < 0.4:
            world.after(rng.choice(LATER_S) * (0.5 + rng.random()), self.repeat)


class Producers:
    """All simulated producers of a run."""

    def __init__(self, world, nodes, names, checks, rng, *, plan):
        self.world = world
        self.nodes = nodes
        self.names = names
        """Returns the names of the nodes that producers may use."""
        self.checks = checks
        self.rng = rng
        self.timeout_s = plan.timeout_s
        self.keys = plan.keys
        self._relays, self._sends_copies = plan.relays, plan.has_files
        self._has_unusual_bodies = plan.profile == "filters"
        self.keyed_rng = random.Random(f"{plan.seed} keyed load")
        self.posts = []
        self.attempts = {}
        """Every attempt sent, by token."""
        self.sent = set()
        """The tokens of all messages sent."""
        self.acknowledged = 0
        self.waiting = {}
        self.longest_wait_s = 0.0
        self.last_response_s = world.now

    def plan(self, times, routes, body_bytes, *, users=False):
        """Schedule a request at each of these times, in seconds from now."""
        generator = self.keys and RequestGenerator(
            self.keyed_rng,
            self.keys.bulk_share,
            relays=self._relays,
            provider_ids=self.keys.provider_ids,
            users=users,
        )
        for delay_s in times:
            route = routes[self.rng.randrange(len(routes))]
            number = len(self.posts)
            size = self.rng.randrange(body_bytes)
            if self.keys and self.keyed_rng.random() < self.keys.share:
                spec = generator.draw(number, HOST, size)
            else:
                spec = _plain(number, route, size, may_be_unusual=self._has_unusual_bodies)
            post = Post(self, number, spec)
            self.posts.append(post)
            self.world.after(delay_s, post.begin)

    def begun(self, post):
        if not self.waiting:
            self.last_response_s = self.world.now
        self.waiting[post.number] = post

    def record_final_response(self, post):
        """Record a final response, and the longest period in which waiting producers got none."""
        self.waiting.pop(post.number, None)
        self.longest_wait_s = max(self.longest_wait_s, self.world.now - self.last_response_s)
        self.last_response_s = self.world.now

    def arrive(self, attempt, node):
        """Connect to a node. A running host without a process refuses the connection."""
        process = node.process
        if process is None or not process.alive or not process.accepting:
            if not node.is_off:
                self.world.after(LATENCY_S, attempt.post.refused, attempt)
            return
        attempt.process = process
        process.requests[attempt] = None
        self.world.at(self.world.now, self.submit, attempt, owner=process)

    def submit(self, attempt):
        """Pass the request to the router, as an event of the process."""
        if attempt.over:
            attempt.process.requests.pop(attempt, None)
            return
        post, process = attempt.post, attempt.process
        if post.spec.path not in process.stored_paths:  # 404, or passed through: try elsewhere
            process.requests.pop(attempt, None)
            post.refused(attempt)
            return
        attempt.received_s = process.clock.monotonic_s()
        self.checks.request_received(process, attempt)
        spec = post.spec
        uri, headers = spec.target, list(spec.headers)
        if uri:
            headers.append((ATTEMPT_HEADER, attempt.token.encode()))
        else:
            uri = f"{spec.path}?{attempt.token}".encode()
        if process.needs_key:
            key = (process.tenant or "hr") if post.number % 2 else "shop"
            headers.append((b"Authorization", f"Bearer {key}".encode()))
        if self._sends_copies:
            headers += copy_headers(attempt, process.engine.ledger)
        classified = classify_headers(headers)
        process.router.handle(
            Request(attempt, b"POST", uri, headers, classified, spec.body, 0, True)
        )

    def process_died(self, process, *, power):
        """Reset the process's producer connections, unless the power was cut."""
        for attempt in list(process.requests):
            if not power:
                self.world.after(LATENCY_S, attempt.post.refused, attempt)
        process.requests.clear()


def _plain(number, route, size, *, may_be_unusual):
    """Return a request without a key; its tries differ in their targets."""
    # Some bodies are invalid JSON, and some have no ordering key.
    name, text = b"no" if number % 8 == 2 else b"key", b"%d " % number * (1 + size // 4)
    body = b'{"%b": %d, "text": "%b"}' % (name, number % KEYS, text)
    body = (may_be_unusual and unusual_body(number, number % KEYS)) or body[number % 13 == 5 :]
    key = number * number % 11
    headers = (HOST,) if key >= KEYS else (HOST, (b"X-Key", b"%d" % key))
    return RequestSpec(route, b"", headers, body, (body,))

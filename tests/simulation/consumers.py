"""Simulated consumers and their failure modes.

`SimulatedSender` replaces `crowd.delivery.http_sender`: it checks the leader lease just before
sending, applies one deadline to the whole response, and fires once. A sent request arrives even if
the sending process dies.
"""

from __future__ import annotations

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred, succeed

from crowd.delivery.interfaces import GroupSender
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.delivery.scheduling.redirect import Redirect, RedirectMeaning
from crowd.delivery.scheduling.retry_state import dead_letter_number
from crowd.http.client.failure import FailureKind
from tests.simulation.consumer_settings import definition_of, host_of
from tests.simulation.destinations import as_destination_results

LATENCY_S = 0.0005
LONG_TRANSIT_S = (0.05, 1.4)
"""Transit time to a distant consumer. Shorter than a new leader's wait before ordered delivery."""
POISON_STATUSES = (500, 422, 404, 410, 302)
UNIFORM_STATUSES = (302, 400, 401, 404, 409, 422, 451, 500, 503, 599)
RUN_LENGTH = 40
"""Length of each run of rejected or accepted messages in the ``stretches`` mode."""


class Request:
    """A delivery request, with the sender's state when it was sent.

    `items` pairs each message with its delivery metadata. `letter` is the letter's number, or 0 for
    ordinary messages. `breaker_open` is whether the circuit breaker was open, `probe` whether this is its
    probe, and `aged_s` how long the consumer had been receiving attempts.
    """

    __slots__ = (
        "aged_s",
        "breaker_open",
        "bypasses_breaker",
        "consumer",
        "definition",
        "items",
        "letter",
        "pipeline",
        "probe",
        "process",
        "schedule_key",
        "sender",
        "service",
        "started_s",
        "term",
    )  # fmt: skip

    def __init__(self, sender, items):
        self.sender = sender
        self.process = process = sender.process
        self.service = sender.service
        self.items = items
        self.consumer = process.engine.ledger.consumer_id(sender.definition.name)
        self.pipeline = process.dispatcher._pipelines.get(self.consumer)
        self.definition = definition_of(self.pipeline.settings)  # the sender may be older
        self.term = process.term
        plan = self.pipeline.scheduler
        self.schedule_key = list(plan._in_flight)[-1 - sender.later_in_group]
        flight = plan._in_flight[self.schedule_key]
        self.letter = dead_letter_number(self.schedule_key)
        self.started_s = flight.started_s
        self.probe, self.bypasses_breaker = flight.is_probe, flight.bypasses_breaker
        self.breaker_open = plan.breaker.is_open
        self.aged_s = plan.retry_stopwatch.elapsed_s(self.started_s)

    @property
    def position(self):
        return self.items[0][1].position

    @property
    def positions(self):
        return [metadata.position for _, metadata in self.items]


class Consumer:
    """A simulated consumer service, shared by all leaders.

    `mode` selects the failure mode:

    - ``well``: none.
    - ``slow``: many responses miss the deadline.
    - ``failing``: 503, sometimes with Retry-After.
    - ``mute``: processes the request, but the response is lost.
    - ``gone``: refuses connections.
    - ``refusing``: 400 or 422 for some messages.
    - ``barring``: 404, or 401 for crowd's own credentials, for most requests.
    - ``alike``: the same status for every request.
    - ``stretches``: alternating runs of rejected and accepted messages.
    - ``halved``: one of two replicas rejects everything.
    - ``degraded``: one of several instances is down, and responds 502.
    - ``far``: long transit times.

    The service has two hosts. The mode applies to the first; the second is always healthy.
    """

    def __init__(self, world, name, routes, rng):
        self.world = world
        self.name = name
        self.routes = routes
        self.rng = rng
        self.mode = "well"
        self.mode_since_s = world.now
        self.latency_s = 0.001 + 0.02 * rng.random()
        self.done = {}
        """Number of requests processed successfully, by position."""
        self.poison_every = 0
        self.poison_status = 500
        self.uniform_status = 400
        self.attempts = 0

    def set_mode(self, mode):
        self.mode = mode
        self.mode_since_s = self.world.now
        self.uniform_status = self.rng.choice(UNIFORM_STATUSES)

    def poison(self, rng):
        """Reject every n-th position until `clear_faults` is called."""
        self.poison_every = rng.choice((7, 15, 40))
        self.poison_status = rng.choice(POISON_STATUSES)

    def clear_faults(self):
        self.poison_every = 0
        self.set_mode("well")

    @property
    def is_healthy(self):
        return self.mode == "well" and not self.poison_every

    def mode_at(self, definition):
        return "well" if host_of(definition).endswith("-b") else self.mode

    def transit_s(self, definition):
        """Return a request's transit time."""
        if self.mode_at(definition) == "far" and self.rng.random() < 0.3:
            return LONG_TRANSIT_S[0] + (LONG_TRANSIT_S[1] - LONG_TRANSIT_S[0]) * self.rng.random()
        return LATENCY_S

    def serve(self, request, timeout_s):
        """Handle a request; return (a response per message, processing time in seconds)."""
        rng, mode = self.rng, self.mode_at(request.definition)
        count = len(request.items)
        self.attempts += 1
        took_s = self.latency_s * (0.5 + rng.random())
        if mode == "gone":
            return [AttemptFailure(FailureKind.CONNECT, "refused")] * count, LATENCY_S
        if mode == "failing" and rng.random() < 0.7:
            retry_after_s = 0.3 + 2.0 * rng.random() if rng.random() < 0.15 else None
            return [ConsumerResponse(503, retry_after_s)] * count, took_s
        status = self._status_for_all(mode)
        batch = request.definition.batch
        if status:
            is_own = mode == "barring" and status == 401
            response = ConsumerResponse(
                status, is_isolated=mode == "degraded", rejects_own_credentials=is_own
            )
            responses = [response] * count
            if mode == "alike" and batch is not None and batch.form == "bulk":
                responses = [ConsumerResponse(status) for _ in range(count)]  # one for each item
            return responses, took_s
        responses = [self._response_for(position, mode) for position in request.positions]
        if batch is None or batch.form != "bulk":
            worst = next((response for response in responses if response is not OK), OK)
            responses = [worst] * count
        for position, response in zip(request.positions, responses, strict=True):
            if response is OK:
                self.done[position] = self.done.get(position, 0) + 1
        lost = [AttemptFailure(FailureKind.TIMEOUT, "no answer in time")] * count
        if mode == "mute" and rng.random() < 0.7:
            return lost, timeout_s
        if mode == "slow":
            took_s = timeout_s * 1.5 * rng.random()
            if took_s >= timeout_s:
                return lost, timeout_s
        return responses, took_s

    def _status_for_all(self, mode):
        """Return the status to send regardless of the request's content, or 0."""
        if mode == "barring" and self.rng.random() < 0.8:
            return self.rng.choice((401, 404))
        if mode == "degraded" and self.rng.random() < 0.7:
            return 502
        if mode == "halved" and self.rng.random() < 0.5:
            return 422
        return self.uniform_status if mode == "alike" else 0

    def _response_for(self, position, mode):
        if self.poison_every and position % self.poison_every == 3:
            return ConsumerResponse(self.poison_status)
        if mode == "stretches" and position // RUN_LENGTH % 2:
            return ConsumerResponse(self.uniform_status)
        if mode == "refusing" and self.rng.random() < 0.25:
            return ConsumerResponse(self.rng.choice((400, 422)))
        return OK


OK = ConsumerResponse(200)


def _as_redirect(response, rng):
    """Replace some successes with a redirect, from which crowd can only guess the success."""
    if response is not OK or rng.random() < 0.6:
        return response
    label = rng.choice(("/thanks", "/thanks", "/start-over"))
    return ConsumerResponse(302, redirect=Redirect(RedirectMeaning.PROBABLE_SUCCESS, "", label))


def _with_body(response, metadata):
    """Add headers and a body to the response if a client waits for it."""
    is_relayed = isinstance(response, ConsumerResponse) and not response.rejects_own_credentials
    if metadata.awaited and is_relayed:
        return msgspec.structs.replace(response, headers_and_body=((), b""))
    return response


STALL_PROBABILITY = 0.01
STALL_S = 0.006
"""How long a node loses the CPU right after a send, as to the consumer that the request wakes."""


class SimulatedSender(GroupSender):
    """Sender from one process to one simulated consumer."""

    def __init__(self, process, service, settings, checks):
        self.process = process
        self.service = service
        self.definition = definition_of(settings)
        self._timeout_s = settings.timeout_us / 1e6
        self._checks = checks
        self._in_flight = {}
        self.later_in_group = 0
        """How many attempts the scheduler has started after the one that is being sent."""

    def attempt(self, message, metadata):
        if not self.process.engine.lease.is_valid():
            return succeed(AttemptFailure(FailureKind.FENCED, "the leader lease is stale"))
        sent = self._send(((message, metadata),))
        return sent.addCallback(lambda responses: _with_body(responses[0], metadata))

    def attempt_each(self, items):
        """Start a group. The process may stall, and lose its lease, between any two requests."""
        self._checks.group_started(self, items)
        attempts = []
        for number, item in enumerate(items, 1):
            self.later_in_group = len(items) - number
            attempts.append(maybeDeferred(self.attempt, *item))
        return attempts

    def attempt_batch(self, items):
        """Send several messages in one request."""
        if not self.process.engine.lease.is_valid():
            return succeed(
                [AttemptFailure(FailureKind.FENCED, "the leader lease is stale")] * len(items)
            )
        return self._send(tuple(items))

    def _watch_borrowed_successes(self, request):
        """Report when a replay counts a delivery of its consumer."""
        pipeline, scheduler = request.pipeline, request.pipeline.scheduler
        if pipeline.is_replay and "on_destination_succeeded" not in vars(scheduler):
            count = scheduler.on_destination_succeeded

            def checked_count(now_s):
                self._checks.borrowed_success(pipeline)
                count(now_s)

            scheduler.on_destination_succeeded = checked_count

    def _send(self, items):
        request = Request(self, items)
        self._watch_borrowed_successes(request)
        self._checks.attempted(request)
        process, world = self.process, self.process.node.world
        deferred = self._in_flight[request] = Deferred()
        sent_s = process.clock.monotonic_s()
        transit_s = self.service.transit_s(self.definition)
        if transit_s >= self._timeout_s:
            lost = [AttemptFailure(FailureKind.TIMEOUT, "no answer in time")] * len(request.items)
            world.at(sent_s + self._timeout_s, self._respond, request, lost, owner=process)
        world.at(sent_s + transit_s, self._arrive, request, sent_s)
        if process.stall_rng.random() < STALL_PROBABILITY:
            process.stop_for(STALL_S)
        return deferred

    def _arrive(self, request, sent_s):
        world = self.process.node.world
        self._checks.arrived(request)
        responses, took_s = self.service.serve(request, self._timeout_s)
        plan = self.process.node.cluster.plan
        if plan.profile == "destinations":
            mode = self.service.mode_at(self.definition)
            responses = as_destination_results(responses, mode, plan.seed)
        elif plan.profile == "redirects" and request.definition.batch is None:
            responses = [_as_redirect(each, self.service.rng) for each in responses]
        back_s = world.now + took_s + LATENCY_S
        if back_s > sent_s + self._timeout_s:
            back_s = max(world.now, sent_s + self._timeout_s)
            responses = [AttemptFailure(FailureKind.TIMEOUT, "no answer in time")] * len(responses)
        world.at(back_s, self._respond, request, responses, owner=self.process)

    def _respond(self, request, responses):
        deferred = self._in_flight.pop(request, None)
        if deferred is not None:
            self._checks.responding(request, responses)
            deferred.callback(responses)
            self._checks.response_handled(request, responses)

    def close(self):
        """Only report it: attempts in flight finish on their own."""
        self._checks.sender_closed(self, list(self._in_flight))

    def abort(self):
        self.close()
        for request in list(self._in_flight):
            stopped = [AttemptFailure(FailureKind.STOPPED, "ended at once")] * len(request.items)
            self._respond(request, stopped)

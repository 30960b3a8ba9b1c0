"""Retry invariants: backoff, attempt and age limits, and retry state across leaders.

Failures are counted independently from the responses. Only the breaker's state and the time for
which the consumer has been attempted are read from the leader.
"""

from __future__ import annotations

import math
from itertools import pairwise

from crowd.config.codec import decode_consumer
from crowd.config.settings import DEFAULT_MAX_DURATION_US
from crowd.delivery.progress_reporter import SETTLE_PROPOSED_MAX
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.http.client.failure import FailureKind
from crowd.model.command import ProposeDetailedRevision
from crowd.model.copy_marks import sender_of, stored_mark
from crowd.model.message import decode_message, producer_name
from tests.simulation import bugs
from tests.simulation.check import Check
from tests.simulation.consumer_settings import counts_every_response
from tests.simulation.destinations import LOGIN_FAILURES, status_of
from tests.simulation.filters import (
    TENANT,
    exceeds_work_limit_for_key,
    may_exclude_sender,
    verdict,
    without_charset,
)
from tests.simulation.rate_limit_checks import is_dead_letter_status, is_delivered, relays_responses
from tests.simulation.waiting_clients import NOT_IDEMPOTENT

REPLICATED_AFTER_S = 1.2
"""A leader replicates its retry state once a second; the rest is scheduling slack."""
TOLERANCE_S = 0.001
CONTENT_ERRORS = frozenset({400, 409, 410, 413, 415, 422})
AUTH_OR_ROUTING = frozenset({401, 403, 404, 405, 407, 421, *range(300, 400)})
UNAVAILABLE = frozenset({408, 425, 429, 502, 503, 504})
"""Gateway errors and "try later" statuses, which are not a verdict on the message."""
APPENDS_KEPT = 4096


def _attempt_limit(retry):
    """Return the maximum number of attempts, or infinity if there is no limit."""
    limits = [retry.attempts] if retry.attempts else []
    if retry.schedule_us:
        limits.append(len(retry.schedule_us) + 1)
    return min(limits, default=math.inf)


class _Failures:
    """One message's failures at one consumer, reset when it becomes a letter."""

    def __init__(self, began_s):
        self.began_s = began_s
        """Start time of the first failed attempt."""
        self.aged_s = None
        """The pipeline's `aged_s` at that time; None once another pipeline has taken over."""
        self.total = 0
        """Number of failures that may count, whether or not they were replicated."""
        self.delivered = None
        """The pipeline's delivery count at the last failure; None after a takeover."""
        self.others = 0
        """Number of failures with another delivery since the previous one, on any pipeline."""
        self.is_reported = False
        """Whether a waiting producer got the last response, which finishes the message."""
        self.refused = False
        """Whether a response allows dead-lettering, provided that other messages succeed."""
        self.failed = []
        """(term, time) of each failed attempt."""
        self.counted = []
        """The failures that count toward the attempt limit."""
        self.exhausted = None
        """Set once retries are exhausted: (pipeline, (term, time), reason)."""
        self.pipeline = None
        self.last_s = 0.0
        self.is_due_now = False
        self.is_final = False
        """Whether it got a response that needs no other delivery as evidence."""
        self.shared = False
        """Whether it failed in a batch, where another message may be the cause."""


def _is_unbounded(retry):
    """Return whether neither an attempt limit nor an age limit is configured."""
    return _attempt_limit(retry) == math.inf and retry.for_us == DEFAULT_MAX_DURATION_US


class RetriesBounded(Check):
    """A message is dead-lettered when its retry limit is reached, even across leaders.

    A failure counts as replicated if the leader saw it more than `REPLICATED_AFTER_S` before appending an entry
    that was committed. A leader crash may therefore add one attempt for each failure in its last
    second, but never resets the count.

    Under `retry.max_attempts`, every response must count, and no probe may.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._retry_states = {}
        self._cut_off_s = {}
        """Start times of first attempts that were aborted, or of messages whose delivery may not
        have been committed.
        """
        self._failures_before_delivery = {}
        """The count of each such message, which the next leader continues from the log."""
        self._delivered = {}
        """Number of requests that delivered a message, by pipeline."""
        self._began = {}
        """The value of `_delivered` at the start of each request in flight."""
        self._is_awaited = False
        """Whether a producer waits for the response being processed, or left without a 200."""
        self._head_evictions = {}
        """By pipeline: its delivery count when it last dead-lettered a blocking message."""
        self._exempt = set()
        """Consumers for which one failure may be final; `tests.simulation.rejection_checks` covers
        them.
        """
        self._unreachable = set()
        """Pipelines whose last attempt failed to connect. A new message triggers early retries."""
        self._files = []
        """Each logged file, after the last position before it, and with the consumers and paths that
        only it subscribes, to another URL than the one in force.
        """
        self._appends = {}
        self._replicated_until_s = {}
        """By term: the time up to which the leader's observations are replicated."""

    # --- Replicated state -------------------------------------------------------------------------

    def appended(self, process, index, term, command):
        if process.leads and term == process.term:
            self._appends[index, term] = self.world.now
            if len(self._appends) > APPENDS_KEPT:
                del self._appends[next(iter(self._appends))]

    def reached(self, process, index):
        """Record a commit, which implies that the leader's earlier reports are committed."""
        term = self.truth.entries[index][0]
        at_s = self._appends.pop((index, term), None)
        if at_s is not None:
            self._replicated_until_s[term] = at_s - REPLICATED_AFTER_S

    def _is_replicated(self, seen):
        """Return whether an observation, given as (term, time), has been replicated."""
        term, at_s = seen
        return at_s <= self._replicated_until_s.get(term, float("-inf"))

    def letter_created(self, letter, letter_payload, older):
        """Check that dead-lettering was justified, and reset the message's retry state."""
        if older is None:
            key = letter.consumer, 0, letter.position
        else:
            key = older.target, older.number, letter.position
        state = self._retry_states.pop(key, None)
        self._cut_off_s.pop(key, None)
        self._failures_before_delivery.pop(key, None)
        if key[0] in self._exempt or self.cluster.plan.profile == bugs.PROFILE:
            return
        if letter_payload.reason == "operator":  # an unconfirmed delivery, which did not fail
            return
        owner = self.truth.model.consumers[key[0]]
        if letter_payload.reason == "undeliverable" and self._is_blocked(owner, letter, older):
            return
        if "of its chain" in letter_payload.detail and self._is_replay_in_chain(owner, letter):
            return
        due = state is not None and self._is_due(letter_payload.reason, state, owner)
        if due and older is None and letter_payload.reason != "window":
            self._check_others_delivered(letter, state, owner)
        if not due and letter_payload.reason != "window":
            self.fail(
                f"position {letter.position} of {owner.name} is dead-lettered for {letter_payload.reason} after "
                f"{state.total if state else 0} counted attempts"
            )

    def _is_replay_in_chain(self, replay, letter):
        """Return whether a replay's message is a copy, or would become one, in a cluster with a filter."""
        model, stored = self.truth.model, self.truth.positions
        if not replay.replay_of:
            return False
        tables = (x for each in model.consumers.values() for _, x in each.defined)
        if not any(decode_consumer(each).message_filter for each in tables):
            return False
        senders = {sender_of(stored_mark(each[1])) for each in stored.values()}
        # A replay's copies count as its consumer's.
        linked = {
            x.replay_of or x.name for number, x in model.consumers.items() if number in senders
        }
        return bool(stored_mark(stored[letter.position][1])) or replay.replay_of in linked

    def _is_removed_tenant(self, producer):
        files = {file.node: file for _, file, _ in self._files}.values()
        is_removed = any(producer not in dict(each.credentials).values() for each in files)
        return producer.startswith(TENANT) and is_removed

    def _is_blocked(self, consumer, letter, older):
        """Return whether a filter could not read the message, or excluded what it had to keep.

        That is a dead letter, or a message that passed an earlier filter. An ordering key that
        exceeds the work limit has the same result, and so has a route that was lost with its URL.
        """
        if self._is_diverted(consumer, letter.position):
            return True
        message = decode_message(self.truth.positions[letter.position][1])
        if older is not None and self._precedes_keys_and_url(consumer, letter.position):
            return True
        if any(exceeds_work_limit_for_key(each, message) for _, each in consumer.defined):
            return True
        owner = self.truth.model.consumers.get(
            self.truth.model.names.get(consumer.replay_of), consumer
        )
        tables = (each for _, each in (*owner.defined, *owner.replaced))
        if self._is_removed_tenant(producer_name(message)):
            return True
        logged = {name for _, file, _ in self._files for _, name in file.credentials}
        if any(may_exclude_sender(each, message, logged) for each in tables):
            return True
        found = {verdict(definition, message) for _, definition in consumer.defined}
        # The ledger does not record an earlier filter's character set.
        earlier = (each for through, each in consumer.replaced if through >= letter.position)
        found |= {verdict(without_charset(each), message) for each in earlier}
        return "unreadable" in found or (
            "excluded" in found and (older is not None or "passes" in found)
        )

    def _precedes_keys_and_url(self, consumer, position):
        """Return whether a later file introduced or removed the producers, and the URL changed."""
        sender = producer_name(decode_message(self.truth.positions[position][1]))
        urls = {each.url for through, each in consumer.replaced if through >= position}
        later = (file for at, file, _ in self._files if at >= position)
        is_replaced = any(bool(each.credentials) != bool(sender) for each in later)
        return bool(urls - {consumer.definition.url}) and is_replaced

    def command_applied(self, command, ledger):
        if isinstance(command, ProposeDetailedRevision):
            others = {file.node: file for _, file, _ in self._files if file.node in ledger.members}
            stored = {route.path for each in others.values() for route in each.routes}
            added = {each.path for each in command.routes} - stored
            urls = {x.definition.name: x.definition.url for x in ledger.non_replay_consumers()}
            outdated = (x for x in command.consumers if urls.get(x.name, x.url) != x.url)
            diverted = {(x.name, path) for x in outdated for path in added & {*(x.routes or added)}}
            diverted |= self._files[-1][2] if self._files else set()
            in_force = {each.definition for each in ledger.non_replay_consumers()}
            own = [each.path for each in command.routes]
            diverted -= {
                (x.name, y) for x in in_force & {*command.consumers} for y in x.routes or own
            }
            self._files.append((ledger.last_position, command, diverted))

    def _is_diverted(self, consumer, position):
        model = self.truth.model
        path = model.messages[position - 1][0]
        diverted = next((x for at, _, x in reversed(self._files) if at < position), ())
        if (consumer.name, path) in diverted:
            return True
        if consumer.replay_of:
            if len({each.url for _, each in consumer.defined}) == 1:
                return False
            consumer = model.consumers[model.names[consumer.replay_of]]
        history = [*(each for _, each in consumer.replaced), consumer.definition]
        return any(
            old.url != new.url
            and path not in (new.routes or consumer.file_paths.get(number, (path,)))
            for number, (old, new) in enumerate(pairwise(history), 1)
        )

    def _check_others_delivered(self, letter, state, consumer):
        """Check that a response which every message gets does not dead-letter one.

        This does not apply if the status is in `responses.dead` or a retry limit is configured. With
        ordering, one blocking message may be dead-lettered, but no second one before a delivery.
        """
        plain = all(
            _is_unbounded(definition.retry) and not definition.answers.dead
            for _, definition in consumer.defined
        )
        if not plain or state.others or state.is_reported or state.is_final:
            return
        ordered = any(definition.order != "none" for _, definition in consumer.defined)
        delivered = self._delivered.get(state.pipeline, 0)
        if not ordered or self._head_evictions.get(state.pipeline) == delivered:
            self.fail(
                f"position {letter.position} of {consumer.name} is dead-lettered, but no message "
                "was delivered since it first failed"
            )
        self._head_evictions[state.pipeline] = delivered

    def _is_due(self, reason, state, consumer):
        """Return whether any past definition of the consumer justifies this reason."""
        if reason == "attempts":
            limits = [_attempt_limit(definition.retry) for _, definition in consumer.defined]
            return state.total >= min(limits)
        if reason == "age":
            for_us = min(definition.retry.for_us for _, definition in consumer.defined)
            return state.last_s - state.began_s >= for_us / 1e6 - TOLERANCE_S
        return state.refused

    def letter_removed(self, letter):
        if letter.result != "again":
            for key in [key for key in self._retry_states if key[1] == letter.number]:
                del self._retry_states[key]

    # --- Observed attempts ------------------------------------------------------------------------

    def responding(self, request, responses):
        """Record the breaker's state and waiting producers before the response is processed."""
        request.breaker_open = request.pipeline.scheduler.breaker.is_open
        awaited = request.process.dispatcher.awaited
        self._is_awaited = len(request.items) == 1 and (
            awaited.is_waiting(request.consumer, request.position)
            or awaited.is_abandoned(request.consumer, request.position)
        )

    def retried_now(self, pipeline, position):
        """Waive the backoff of the message at `position`, or of all if it is 0, and no other's."""
        for key, state in self._retry_states.items():
            if state.pipeline is pipeline and position in {0, key[2]}:
                state.is_due_now = True

    def borrowed_success(self, pipeline):
        self._delivered[pipeline] = self._delivered.get(pipeline, 0) + 1
        if pipeline.scheduler.breaker.is_open:
            self.retried_now(pipeline, 0)

    def _key(self, request, metadata):
        return request.consumer, request.letter, metadata.position

    def attempted(self, request):
        if relays_responses(request) or NOT_IDEMPOTENT in request.definition.options:
            self._exempt.add(request.consumer)
        if request.consumer in self._exempt:
            return
        self._began[request] = self._delivered.get(request.pipeline, 0)
        for _, metadata in request.items:
            state = self._retry_states.get(self._key(request, metadata))
            if state is not None:
                self._check_attempt_number(request, metadata, state)
                self._check_not_exhausted(request, metadata, state)
                self._check_backoff(request, metadata, state)

    def _check_attempt_number(self, request, metadata, state):
        """Check that the attempt number covers all failures known to the pipeline or log."""
        is_same = state.pipeline is request.pipeline
        known = sum(is_same or self._is_replicated(seen) for seen in state.failed)
        if metadata.attempt <= known and not self._has_changed(request):
            self.fail(
                f"{request.process.name} attempts {metadata.position} of {request.definition.name} "
                f"as attempt {metadata.attempt}, but {known} failures are known"
            )

    def _check_not_exhausted(self, request, metadata, state):
        if (
            state.exhausted is None
            or request.letter
            or metadata.position in request.pipeline.scheduler.overflow.positions
        ):
            return  # messages waiting for dead-letter capacity are still retried
        pipeline, seen, reason = state.exhausted
        if pipeline is not request.pipeline and self._is_dead_letter_delayed(
            pipeline, metadata.position
        ):
            return  # only the previous leader knew that it was dead
        if pipeline is request.pipeline or self._is_replicated(seen):
            self.fail(
                f"{request.process.name} attempts {metadata.position} of {request.definition.name}, "
                f"which is dead: {reason}"
            )

    def _is_dead_letter_delayed(self, pipeline, position):
        """Return whether the letter lacked capacity, was queued, or was proposed but uncommitted.

        A proposed letter comes after all committed entries, so it had been queued behind one of
        them.
        """
        uncommitted = pipeline.scheduler.uncommitted
        waits = any(dead.position == position for dead in uncommitted.dead)
        waits = waits and uncommitted.proposals_in_flight >= SETTLE_PROPOSED_MAX
        return (
            position in pipeline.scheduler.overflow.positions
            or waits
            or uncommitted.is_being_dead_lettered(position)
        )

    def _check_backoff(self, request, metadata, state):
        """Check the backoff delay. A consumer's recovery makes all messages due at once."""
        if (
            request.breaker_open
            or state.pipeline is not request.pipeline
            or state.is_due_now
            or state.shared
        ):
            return
        if request.pipeline in self._unreachable:
            return
        if metadata.position in request.pipeline.scheduler.overflow.positions:
            return  # waiting for dead-letter capacity
        definition = request.definition
        retry, counted = definition.retry, metadata.attempt - 1
        if retry.schedule_us:
            ceiling_us = retry.schedule_us[min(counted, len(retry.schedule_us)) - 1]
        else:
            ceiling_us = min(retry.most_us, retry.first_us * retry.factor ** (counted - 1))
        min_s = ceiling_us * (1 - retry.jitter) / 1e6
        waited_s = request.started_s - state.last_s
        if waited_s < min_s - TOLERANCE_S and not self._has_changed(request):
            self.fail(
                f"{request.process.name} attempts {metadata.position} of {definition.name} "
                f"{waited_s:.3f} s after failure {counted}; expected at least {min_s:g} s"
            )

    def _has_changed(self, request):
        return len(self.truth.model.consumers[request.consumer].defined) > 1

    def response_handled(self, request, responses):
        """Count failures, using the state at the time the pipeline got the response."""
        pipeline = request.pipeline
        began = self._began.pop(request, 0)
        if pipeline._closed or request.consumer in self._exempt:
            return
        now_s, before = self.world.now, self._delivered.get(pipeline, 0)
        if any(map(is_delivered, responses)) or any(
            is_dead_letter_status(request.definition, a) for a in responses
        ):
            self._delivered[pipeline] = before + 1
        for (_, metadata), response in zip(request.items, responses, strict=True):
            key = self._key(request, metadata)
            if is_delivered(response):
                before = self._retry_states.pop(key, None)  # the log may lack this delivery
                if before is not None:
                    self._cut_off_s.setdefault(key, before.began_s)
                    self._failures_before_delivery[key] = before.total
                continue
            if not isinstance(response, ConsumerResponse) and response.kind is FailureKind.FENCED:
                continue
            if not isinstance(response, ConsumerResponse) and response.kind is FailureKind.STOPPED:
                self._cut_off_s.setdefault(key, request.started_s)  # its age starts here
                continue
            state = self._retry_states.get(key)
            if state is None:
                began_s = self._cut_off_s.pop(key, request.started_s)
                state = self._retry_states[key] = _Failures(began_s)
                if metadata.attempt == 1:
                    state.aged_s, state.delivered = request.aged_s, began
                # Otherwise the log has failures from before an uncommitted delivery.
                state.total = min(self._failures_before_delivery.pop(key, 0), metadata.attempt - 1)
            elif state.pipeline is not pipeline:
                state.aged_s = None
                # A leader without replicated retry state treats this as the first attempt.
                state.delivered = began if metadata.attempt == 1 else None
                # Failures that were not replicated before this pipeline started are lost.
                state.failed = list(filter(self._is_replicated, state.failed))
                state.counted = list(filter(self._is_replicated, state.counted))
            state.pipeline, state.last_s, state.is_due_now = pipeline, now_s, False
            state.shared = state.shared or len(request.items) > 1
            seen = request.term, now_s
            state.failed.append(seen)
            state.is_reported = self._is_awaited
            self._count(request, state, response, seen)
        is_unreachable = getattr(responses[0], "kind", None) in {
            FailureKind.CONNECT,
            *LOGIN_FAILURES,
        }
        if is_unreachable:
            self._unreachable.add(pipeline)
        elif pipeline in self._unreachable or (
            request.breaker_open and not pipeline.scheduler.breaker.is_open
        ):
            self._unreachable.discard(pipeline)
            for state in self._retry_states.values():
                if state.pipeline is pipeline:
                    state.is_due_now = True

    def _count(self, request, state, response, seen):
        """Count a failure toward both permitted and required dead-lettering."""
        status = status_of(response)
        delivered = self._delivered.get(request.pipeline, 0)
        is_first = state.delivered is None
        is_own = bool(request.letter) or delivered > (state.delivered or 0)
        state.delivered = delivered
        state.others += is_own
        is_responding = bool(status) and status not in UNAVAILABLE
        state.refused = state.refused or is_responding
        if is_dead_letter_status(request.definition, response):
            state.is_final = True
            state.total += 1  # the message is retried while its dead letter lacks capacity
            if not state.shared:
                state.exhausted = request.pipeline, seen, f"status {status}"
            return
        if counts_every_response(request.definition):
            state.total += (bool(status) or is_own) and not request.probe
            counts = bool(status) and not request.probe
        elif status in AUTH_OR_ROUTING or getattr(response, "kind", None) in LOGIN_FAILURES:
            return
        else:
            state.total += is_responding or bool(status) or is_own
            counts = is_own and bool(status)
            counts = counts or (is_responding and not request.breaker_open and not is_first)
        if not counts or _is_unbounded(request.definition.retry):
            return
        state.counted.append(seen)
        if state.shared:
            return
        retry = request.definition.retry
        if len(state.counted) >= _attempt_limit(retry):
            state.exhausted = request.pipeline, seen, f"{len(state.counted)} attempts"
        elif state.aged_s is not None:
            age_s = request.pipeline.scheduler.retry_stopwatch.elapsed_s(seen[1]) - state.aged_s
            if age_s >= retry.for_us / 1e6:
                state.exhausted = request.pipeline, seen, f"{age_s:.3f} s old"

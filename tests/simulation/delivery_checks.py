"""Delivery invariants: I3, I4, I9, fairness and ordering.

Deliveries are taken from the consumers' responses, and final results from the log entries
(`tests.simulation.reference_model`).
"""

from __future__ import annotations

import json

from crowd.ledger.definition_marks import definition_mark
from crowd.model.message import RESPONSE_MARK, decode_message, encode_message, message_id
from tests.simulation.check import Check
from tests.simulation.filters import is_expensive, verdict

STARVES_S = 4.0
"""Longer than any simulated wait: a breaker, a Retry-After, or a new leader's ordering delay."""
FULL_LATE_S = 1.5
"""Allowed delay until admission sees a full backlog; the limits are polled every half second."""


def is_success(request, metadata, response):
    """Return whether a response completes a write: a 2xx, or a redirect that a waiting client follows."""
    status = getattr(response, "status", 0)
    return status // 100 == 2 or (status == 302 and metadata.awaited)


def _has_unfiltered_message(ledger, pipeline):
    """A filtered message needs no attempt, but stays pending for as long as a slow disk delays that entry."""
    scanner, after = pipeline.loader.scanner, pipeline.scheduler.queue.cursor
    while pending := ledger.pending_positions(pipeline.consumer, after, 1):
        if scanner is None or not scanner.has_excluded(after := pending[0]):
            return True
    return False


def _awaits_rejection(truth, pipeline):
    """Return whether a client still waits for the response to the pipeline's next message."""
    around = pipeline._deps
    if pipeline.consumer not in around.ledger.consumers:
        return False
    pending = around.ledger.pending_positions(pipeline.consumer, pipeline.scheduler.queue.cursor, 1)
    if not (pending and pipeline.waiting._waiters.has_waiter_for(pending[0])):
        return False
    return RESPONSE_MARK in decode_message(truth.positions[pending[0]][1]).headers


class KeptUntilSettled(Check):
    """I3: no log drops a message before it is settled for every consumer."""

    def __init__(self, checks):
        super().__init__(checks)
        self._settled = 0
        self._relocated = False  # from then on `PendingMessagesStayReadable` checks this

    def entry_applied(self, ledger):
        """Update the settled watermark from the first ledger that applies an entry."""
        self._settled = max(self._settled, ledger.lowest_delivery_watermark)
        self._relocated = self._relocated or bool(ledger.relocations.started_index)

    def polled(self, process):
        """Check that the log still has the first unsettled message.

        Uses the committed watermark, since a ledger just restored from a checkpoint may be behind.
        """
        needed = self.truth.positions.get(self._settled + 1)
        if needed is not None and needed[0] < process.journal.first_index and not self._relocated:
            self.fail(
                f"{process.name}'s log begins at {process.journal.first_index}; position "
                f"{self._settled + 1} in entry {needed[0]} is not settled"
            )


class EveryMessageSettles(Check):
    """I3: every message has a final result for each consumer, and the result is true.

    A message settled as delivered got a 2xx. At the end of the run, every message was delivered,
    became a letter, or was skipped by an operator or because the backlog was full.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._responded = set()

    def responding(self, request, responses):
        for (_, metadata), response in zip(request.items, responses, strict=True):
            if is_success(request, metadata, response):
                self._responded.add((request.service.name, metadata.position))

    def settled(self, consumer, position):
        if (consumer.name, position) not in self._responded:
            self.fail(
                f"position {position} is settled for {consumer.name}, which never returned a 2xx"
            )

    def run_finished(self, processes):
        for consumer in self.truth.model.current_consumers():
            for position in self.truth.model.own(consumer):
                if position not in consumer.results:
                    self.fail(f"position {position} of {consumer.name} has no final result")
                    return


class ModelAgrees(Check):
    """I5: the ledger's consumers and letters match the reference model."""

    def entry_applied(self, ledger):
        model = self.truth.model
        letters = ledger.dead_letters
        if len(letters) != len(model.letters) or letters.last != model.last_letter:
            self.fail(
                f"there are {len(letters)} letters up to {letters.last}; the reference model has "
                f"{len(model.letters)} up to {model.last_letter}"
            )
        if list(ledger.consumers) != list(model.names.values()):
            self.fail(f"consumers are {list(ledger.consumers)}; expected {model.names}")
            return
        for number, known in ledger.consumers.items():
            consumer = model.consumers[number]
            if known.backlog_bytes != consumer.backlog_bytes:
                self.fail(
                    f"{consumer.name} has {known.backlog_bytes} bytes pending; the reference model "
                    f"has {consumer.backlog_bytes}"
                )
            ended = len(consumer.results)
            found = known.total_count, known.settled_count, known.skipped, known.paused
            if found != (consumer.own, ended, consumer.skipped, consumer.paused):
                self.fail(
                    f"{consumer.name} has {found} as (total, settled, skipped, paused); the reference model has "
                    f"{(consumer.own, ended, consumer.skipped, consumer.paused)}"
                )

    def polled(self, process):
        """Compare each letter's state on a node that has applied every entry."""
        ledger, model = process.engine.ledger, self.truth.model
        if ledger.applied_index != max(self.truth.entries, default=0):
            return
        for number, letter in ledger.dead_letters.items():
            consumer = model.letters.get(number)
            if (letter.state == "unconfirmed") != (
                letter.reason == "operator" and not letter.target
            ):
                self.fail(
                    f"{process.name} has letter {number} as {letter.state} for {letter.reason}"
                )
            state = "dead" if letter.state == "unconfirmed" else letter.state  # as the log has it
            found = letter.consumer, letter.position, state, letter.target, letter.sha256
            if consumer is None or found != (
                consumer.consumer, consumer.position, consumer.state, consumer.target, consumer.sha256
            ):  # fmt: skip
                self.fail(f"{process.name} has letter {number} as {found[:4]}")


class AtLeastOnce(Check):
    """I4: ids are stable, traces name the route, settled messages are not sent, and only one node delivers."""

    def __init__(self, checks):
        super().__init__(checks)
        self._tag = None

    def attempted(self, request):
        process, ledger = request.process, request.process.engine.ledger
        self._tag = self._tag or ledger.tag
        for _, metadata in request.items:
            if metadata.id != message_id(self._tag, metadata.position):
                self.fail(f"position {metadata.position} has the wrong id {metadata.id}")
            route = ledger.route_id(self.truth.model.messages[metadata.position - 1][0])
            if not metadata.trace.decode().startswith(f"{self._tag}/{route}, {self._tag}/c"):
                self.fail(f"position {metadata.position} has the wrong trace {metadata.trace}")
            definition = ledger.consumers[request.consumer].definition
            if metadata.definition != definition_mark(ledger.ids, request.consumer, definition):
                self.fail(f"position {metadata.position} is sent under an outdated definition")
            if not request.letter and ledger.is_settled(request.consumer, metadata.position):
                self.fail(f"{process.name} attempts {metadata.position}, which it knows is settled")
        for other in self.cluster.processes():
            if other is not request.process and other.engine.lease.is_valid():
                self.fail(f"{request.process.name} and {other.name} may both deliver")


class OnlyWhatWasSent(Check):
    """I9: consumers get only messages that producers sent, unchanged and at their position."""

    def group_started(self, sender, items):
        for message, metadata in items:
            if metadata.stored and metadata.stored != encode_message(message):
                self.fail(f"{sender.process.name} pairs {metadata.position} with another message")

    def attempted(self, request):
        for message, metadata in request.items:
            known = self.truth.positions.get(metadata.position)
            if known is None:
                self.fail(f"position {metadata.position} is delivered, but was never assigned")
            elif known[1] != encode_message(message):
                self.fail(f"position {metadata.position} is delivered with different content")
            elif known[2] not in self.cluster.producers.sent:
                self.fail(f"{known[2]} is delivered, but no producer sent it")
            elif not request.letter:
                route = message.target.partition(b"?")[0].decode()
                routes = request.service.routes
                if routes and route not in routes:
                    self.fail(f"{request.service.name} gets a message of {route}")


class CommandsTakeEffect(Check):
    """Operator commands take effect as soon as the leader applies them.

    A paused or removed consumer gets no attempts, and a redefined one uses its new definition.
    """

    def attempted(self, request):
        process, ledger = request.process, request.process.engine.ledger
        known = ledger.consumers.get(request.consumer)
        if known is None:
            self.fail(f"{process.name} attempts {request.definition.name}, which was removed")
        elif known.paused:
            self.fail(f"{process.name} attempts {request.definition.name}, which is paused")
        elif known.settings != request.pipeline.settings:
            self.fail(f"{process.name} attempts {request.definition.name} with a stale definition")
        elif _transport_of(known.definition) != _transport_of(request.sender.definition):
            self.fail(f"{process.name} attempts {request.definition.name} with a stale sender")


def _transport_of(definition):
    """Return the simulated settings that a real sender takes from its definition."""
    batch_format = definition.batch and definition.batch.form
    return definition.url, definition.timeout_us, definition.concurrency, batch_format


class AttemptsSurviveRedefinition(Check):
    """No change of a definition aborts or abandons an attempt, and senders live as long as needed.

    Only a change of leader, a failed pipeline or the removal of a consumer closes a busy sender. A
    replaced sender gets no attempts, and is closed once it has drained.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._senders = {}
        """The open senders that have made an attempt, oldest first, by process and consumer."""

    def attempted(self, request):
        senders = self._senders.setdefault((request.process, request.consumer), [])
        if request.sender not in senders:
            senders.append(request.sender)
        name = request.definition.name
        if request.sender is not senders[-1]:
            self.fail(f"{request.process.name} attempts {name} through a replaced sender")
        # A result that is held for a waiting client is still in flight for the scheduler.
        if len(senders) > request.pipeline.scheduler.in_flight_count:
            self.fail(f"{request.process.name} keeps a drained sender of {name} open")

    def responding(self, request, responses):
        del responses
        old, current = request.pipeline, request.process.dispatcher.pipeline(request.consumer)
        # After a failure or an election, the new pipeline does not inherit the senders.
        if current not in {None, old} and current.senders is old.senders:
            name = request.definition.name
            self.fail(f"the pipeline of {name} was replaced with an attempt in flight")

    def sender_closed(self, sender, in_flight):
        process, name = sender.process, sender.definition.name
        for senders in self._senders.values():
            if sender in senders:
                senders.remove(sender)
        dispatcher = process.dispatcher
        pipeline = dispatcher.pipeline(process.engine.ledger.consumer_id(name))
        is_leaving = process.is_handing_over or dispatcher._draining or not dispatcher._is_leader
        if is_leaving or pipeline is None:
            return
        if any(each.consumer == pipeline.consumer for each in in_flight):
            self.fail(f"{process.name} closes a sender of {name} with an attempt in flight")


class OrderKept(Check):
    """Ordered delivery: a message is not sent until the previous one with its key is done.

    Done means delivered (known to this leader or the log) or committed as a dead letter. With
    ``on_dead = "hold"`` that letter must also be gone. Keys are extracted independently of crowd.
    An old leader's requests must arrive before a new leader's.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._queues = {}
        self._terms = {}
        self._delivered = {}
        """Positions that got a final response, by pipeline."""

    def attempted(self, request):
        order = request.definition.order
        if order == "none":
            return
        for position in request.positions:
            (self._check_letter if request.letter else self._check_position)(
                request, order, position
            )

    def _check_letter(self, request, order, position):
        """With ``hold``, a replayed letter overtakes no letter of its key that has failed after it."""
        letters = request.process.engine.ledger.dead_letters
        letter = letters[request.letter]
        is_own = letter.consumer == request.consumer and letter.state == "replay"
        key = key_of(order, decode_message(self.truth.positions[position][1]))
        if request.definition.on_dead != "hold" or not is_own or key is None:
            return
        for each in letters.values():
            is_earlier = each.consumer == letter.consumer and each.position < position
            has_failed = is_earlier and each.number > letter.number and each.state == "dead"
            stored = self.truth.positions[each.position][1]
            if has_failed and key_of(order, decode_message(stored)) == key:
                self.fail(f"letter {letter.number} overtakes letter {each.number} of its key")

    def _check_position(self, request, order, position):
        consumer = self.truth.model.consumers[request.consumer]
        blocks_key = request.definition.on_dead == "hold"
        queue = self._queue(consumer, order, blocks_key=blocks_key)
        key = queue.key_of(self.truth, position)
        if key is None:
            return
        ledger, process = request.process.engine.ledger, request.process
        delivered = self._delivered.get(request.pipeline, ())
        queue = queue.of(key)
        for earlier in list(queue):
            if earlier >= position:
                break
            is_blocking = blocks_key and ledger.dead_letters.has_undelivered(consumer.id, earlier)
            if ledger.is_settled(consumer.id, earlier) and not is_blocking:
                queue.remove(earlier)  # almost always the first element
            elif is_blocking or not (earlier in delivered or self._is_excluded(request, earlier)):
                description = "a blocking dead letter" if is_blocking else "not done"
                self.fail(
                    f"{process.name} attempts {position} of {consumer.name}, and {earlier} of its key "
                    f"is {description}"
                )
                return

    def _is_excluded(self, request, position):
        message = decode_message(self.truth.positions[position][1])
        return verdict(request.definition, message) == "excluded"

    def _queue(self, consumer, order, *, blocks_key):
        """Return the per-key queues, rebuilt for ``hold`` since earlier letters then block."""
        queues = _KeyQueues(self.truth.model, consumer, order)
        return self._queues.setdefault((consumer.id, order, blocks_key), queues)

    def responding(self, request, responses):
        """Record the positions that this pipeline knows to be delivered."""
        if request.definition.order == "none" or request.letter:
            return
        delivered = self._delivered.setdefault(request.pipeline, set())
        for (_, metadata), response in zip(request.items, responses, strict=True):
            status = getattr(response, "status", 0)
            if status // 100 == 2 or (
                metadata.awaited and 300 <= status <= 499
            ):  # a final response
                delivered.add(metadata.position)

    def arrived(self, request):
        if request.definition.order == "none":
            return
        name = request.definition.name
        newest = self._terms.get(name, 0)
        if request.term < newest:
            self.fail(
                f"{request.process.name}'s request to {name} from term {request.term} arrives after "
                f"one from term {newest}"
            )
        self._terms[name] = max(newest, request.term)


class RenamesWait(Check):
    """A consumer's first attempt under a new name overtakes none of its earlier messages, and ends no pause."""

    def __init__(self, checks):
        super().__init__(checks)
        self._has_been_resumed = {}  # by new name: whether the old one was ever seen running since

    def entry_applied(self, ledger):
        for name, number in self.cluster.former_names.items():
            if ledger.consumer_id(name) is not None and not self._has_been_resumed.get(name):
                is_paused = number in ledger.consumers and self.truth.model.consumers[number].paused
                self._has_been_resumed[name] = not is_paused

    def attempted(self, request):
        name, ledger = request.definition.name, request.process.engine.ledger
        number, model = self.cluster.former_names.get(name), self.truth.model
        if number not in ledger.consumers or number not in model.names.values():
            return
        old = model.consumers[number]
        if not self._has_been_resumed[name]:
            self.fail(f"{name} is attempted, although it replaces the paused {old.name}")
        start = ledger.consumers[request.consumer].from_position
        pending = (x for x in model.own(old) if x <= start and x not in old.results)
        if request.definition.order != "none" and (earlier := next(pending, None)):
            self.fail(f"{name} is attempted before position {earlier} of {old.name}")
        # A later replay does not stop a consumer that has started.
        replays = (x for x in ledger.replays_of(old.name) if x.backlog and x.id < request.consumer)
        if request.definition.order != "none" and (replay := next(replays, None)):
            self.fail(f"{name} is attempted before {replay.definition.name} has finished")


class OneInFlightPerKey(Check):
    """Ordered delivery: a pipeline has at most one message or letter per key in flight."""

    def __init__(self, checks):
        super().__init__(checks)
        self._in_flight = {}
        """The ordering keys of each request in flight, by pipeline."""

    def attempted(self, request):
        order = request.definition.order
        if order == "none":
            return
        keys = {key_of(order, message) for message, _ in request.items} - {None}
        in_flight = self._in_flight.setdefault(request.pipeline, {})
        if any(keys & others for others in in_flight.values()):
            self.fail(
                f"{request.process.name} attempts {request.positions} of {request.definition.name}, and "
                "another message with the same key is in flight"
            )
        in_flight[request] = keys

    def responding(self, request, responses):
        del responses
        self._in_flight.get(request.pipeline, {}).pop(request, None)


class _KeyQueues:
    """One consumer's messages, queued by ordering key."""

    def __init__(self, model, consumer, order):
        self._model = model
        self._consumer = consumer
        self._order = order
        self._read = consumer.after
        self._queues = {}
        self._keys = {}

    def key_of(self, truth, position):
        """Queue all messages up to `position` and return its ordering key."""
        while self._read < position:
            self._read += 1
            is_own = self._consumer.includes(self._read, self._model.messages[self._read - 1][0])
            if is_own and self._model.matches_filter(self._consumer, self._read):
                key = key_of(self._order, decode_message(truth.positions[self._read][1]))
                self._keys[self._read] = key
                if key is not None:
                    self._queues.setdefault(key, []).append(self._read)
        return self._keys.get(position)  # None if a replay's filter excludes it

    def of(self, key):
        """Return the mutable, ascending list of a key's positions not known to be done."""
        return self._queues[key]


def key_of(order, message):
    """Return a message's ordering key, or None."""
    if order == "all":
        return "all"
    if order == "path":
        return message.target.partition(b"?")[0]
    if order.startswith("header:"):
        values = [value for name, value in message.headers if name == b"X-Key"]
        return values[0] if values else None
    try:
        return None if is_expensive(message) else json.loads(message.body).get("key")
    except AttributeError, ValueError:  # an array, or not JSON in UTF-8
        return None


class NoConsumerStarves(Check):
    """A healthy consumer gets attempts regardless of the state of other consumers."""

    def __init__(self, checks):
        super().__init__(checks)
        self._leads_s = {}  # since when each process was seen leading and not paused
        self._seen_s = {}
        self._free_s = {}
        self._backlogs = {}
        self._last_undeliverable = 0

    def _record_undeliverable(self, ledger):
        """An attempt of a message that may not be sent makes a dead letter, and no request."""
        last = self._last_undeliverable
        for letter in ledger.dead_letters.values():
            if letter.number > last and letter.reason == "undeliverable":
                self._seen_s[letter.consumer] = self.world.now
                self._last_undeliverable = max(self._last_undeliverable, letter.number)

    def attempted(self, request):
        self._seen_s[request.consumer] = self.world.now

    def polled(self, process):
        if not process.leads or process.stopped_until_s > self.world.now:
            self._leads_s.pop(process, None)
            return
        now_s, engine = self.world.now, process.engine
        leads_s = self._leads_s.setdefault(process, now_s)
        self._record_undeliverable(engine.ledger)
        for number, known in engine.ledger.consumers.items():
            pipeline = process.dispatcher._pipelines.get(number)
            if (
                pipeline is None
                or not engine.lease.is_valid()
                or self._may_be_idle(pipeline, known)
            ):
                self._free_s[number] = now_s
                continue
            # Messages that await only space for their copies need no attempt, but must advance.
            awaiting_space = len(pipeline.scheduler.overflow.positions)
            if awaiting_space >= known.backlog and known.backlog < self._backlogs.get(number, 0):
                self._free_s[number] = now_s
            self._backlogs[number] = known.backlog
            free_s = self._free_s.setdefault(number, now_s)  # starts the clock for a new consumer
            since_s = max(leads_s, self._seen_s.get(number, 0.0), free_s)
            if now_s - since_s > STARVES_S:
                self.fail(
                    f"{process.name} has not attempted {known.definition.name} for "
                    f"{now_s - since_s:.1f} s, although it is healthy and has {known.backlog} pending"
                )

    def _may_be_idle(self, pipeline, known):
        service = self.cluster.consumers[known.definition.name]
        return (
            not known.backlog
            or known.paused
            or not service.is_healthy
            or service.mode_since_s > self.world.now - STARVES_S
            or pipeline.scheduler.suspension_reason_and_end_s(self.world.now)[
                0
            ]  # full, Retry-After, or an open breaker
            or known.definition.on_dead == "hold"
            or (
                pipeline.loader.scanner and pipeline.scheduler.overflow.positions
            )  # unreadable, never sent
            or _awaits_rejection(self.truth, pipeline)
            or pipeline.scheduler.queue.replay_blocked  # behind a replay
            or pipeline.scheduler.uncommitted.proposals_in_flight  # the remaining results are being committed
        )


class StallsAreNotCharged(Check):
    """Delivery's time budget is not charged for time in which the process did not run."""

    def charged(self, process, seconds):
        used_s = process.clock.cpu_seconds() - process.event_started_cpu_s
        if seconds > used_s + 1e-9:
            self.fail(
                f"{process.name} charges {seconds:.6f} s in an event that used {used_s:.6f} s"
            )


class PoisonBlocksNothing(Check):
    """Without ordering, messages that keep failing do not block new ones."""

    def __init__(self, checks):
        super().__init__(checks)
        self._leads_s = {}
        self._new_s = {}
        self._polled_through = {}

    def attempted(self, request):
        if not request.letter and any(metadata.attempt == 1 for _, metadata in request.items):
            self._new_s[request.consumer] = self.world.now

    def polled(self, process):
        if not process.leads or process.stopped_until_s > self.world.now:
            self._leads_s.pop(process, None)
            return
        now_s, engine = self.world.now, process.engine
        leads_s = self._leads_s.setdefault(process, now_s)
        for number, known in engine.ledger.consumers.items():
            pipeline = process.dispatcher._pipelines.get(number)
            # A filter can settle every message without an attempt.
            has_caught_up = known.watermark >= self._polled_through.get(number, 0)
            self._polled_through[number] = engine.ledger.last_position
            if (
                pipeline is None
                or has_caught_up
                or not engine.lease.is_valid()
                or not self._has_new(engine, pipeline, known)
            ):
                self._new_s[number] = now_s
                continue
            since_s = max(leads_s, self._new_s.setdefault(number, now_s))
            if now_s - since_s > STARVES_S:
                self.fail(
                    f"{process.name} has attempted no new message of {known.definition.name} for "
                    f"{now_s - since_s:.1f} s"
                )

    def _has_new(self, engine, pipeline, known):
        definition = known.definition
        service = self.cluster.consumers[definition.name]
        return (
            definition.order == "none"
            and not known.paused
            and service.mode == "well"
            and not pipeline.scheduler.suspension_reason_and_end_s(self.world.now)[0]
            and _has_unfiltered_message(engine.ledger, pipeline)
            and not _awaits_rejection(self.truth, pipeline)
        )


class BacklogsAreBounded(Check):
    """I7: a full backlog refuses or skips new messages, according to `when_full`."""

    def __init__(self, checks):
        super().__init__(checks)
        self._full_since_s = {}
        self._took_s = {}
        self._started_s = 0.0

    def opened(self, process, journal):
        """Note a start: a node queues requests before it has the log that shows a full backlog."""
        self._started_s = self.world.now

    def backlog_grew(self, consumer, before_bytes, now_s, is_skipped):
        definition = consumer.definition
        limit = definition.backlog_bytes
        if definition.when_full == "skip":
            if is_skipped != (before_bytes >= limit):
                description = "skips" if is_skipped else "does not skip"
                self.fail(
                    f"{consumer.name} {description} with {before_bytes} bytes pending; the limit is {limit}"
                )
            return
        if is_skipped:
            self.fail(f"{consumer.name} skips messages, but when_full is refuse")
        before_s, self._took_s[consumer.id] = self._took_s.get(consumer.id, now_s), now_s
        # After a leaderless period, proposals admitted before the backlog filled still commit.
        if before_bytes < limit or now_s - before_s > FULL_LATE_S:
            self._full_since_s.pop(consumer.id, None)
            return
        since_s = self._full_since_s.setdefault(consumer.id, now_s)
        late_s = FULL_LATE_S + self.cluster.plan.within_s
        stopped_s = max(
            (process.stopped_until_s for process in self.cluster.processes()), default=0.0
        )
        if now_s - max(since_s, stopped_s, self._started_s) > late_s:
            self.fail(
                f"{consumer.name} has had {before_bytes} bytes for {now_s - since_s:.1f} s, but its "
                "messages are still accepted"
            )

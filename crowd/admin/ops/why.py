"""Explanation of one message's delivery state, for `crowd why` and ``/api/why``.

``crowd.delivery.wait_reasons`` determines why a message is pending, and
``crowd.admin.leader_queries`` forwards the query to the leader. Only the leader has the full
explanation. If it does not reply, a node reports what its own ledger contains, and why that is
incomplete.

Invariant: private text (``crowd.model.disclosure``) appears only in ``accepted`` and in each
attempt's ``said``, which ``crowd.admin.api.why`` withholds from clients without the token.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, succeed

from crowd.admin.ops.final_outcomes import (
    DETAIL_LENGTH_MAX,
    explain_filtering,
    explain_letter,
    explain_settlement,
)
from crowd.admin.ops.former_recipients import former_recipient_notes
from crowd.config.destinations import is_void
from crowd.delivery.scheduling.attempt_history import (
    DELIVERED_MAX,
    FAILED_MAX,
    PER_MESSAGE_MAX,
    count_attempts,
)
from crowd.delivery.scheduling.outcome import (
    ConsumerResponse,
    Outcome,
    dead_letter_error_text,
    describe_result,
    describe_stored_failure,
    outcome_of,
    to_printable_line,
)
from crowd.delivery.scheduling.retry_state import dead_letter_pseudo_position
from crowd.delivery.wait_reasons import MessageWithAttempts, WaitReason, explain_why_pending
from crowd.ledger.message_status import (
    WORST_FIRST,
    PerConsumerStatus,
    consumer_status_of,
    has_status,
    overall_state,
)
from crowd.model.errors import CorruptEntryError, MalformedMessageError
from crowd.model.message import Position, decode_message
from crowd.model.message_view import MessageView
from crowd.model.redirect_location import format_detail

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.admin.leader_queries import StatusQueryClient
    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.dispatcher import Dispatcher
    from crowd.delivery.scheduling.attempt_history import AttemptRecord
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId
    from crowd.replica.engine import RaftEngine

CONSUMERS_MAX: Final = 100
"""Maximum consumers per response, which limits it to 2 MiB. Those that already have the message are
omitted first.
"""

TIME_SLICE_S: Final = 0.005
"""Time after which to yield to the reactor, as in delivery. The last consumer may overrun it by
about 10 ms.
"""

TARGET_MAX: Final = 2_000
"""Maximum characters shown of a request target: as many as most browsers show."""

_ID_HINT: Final = (
    "Copy the full ID from the `Crowd-Message-Id` header of the response to the producer. "
    "If the producer did not receive that header, there is no ID to look up"
)


@dataclass(frozen=True)
class MessageDeliveryExplainer:
    """Builder of the explanation of a message's delivery state. Reactor thread only.

    It queries the leader if possible, and otherwise uses this node's state.
    """

    clock: Clock
    engine: RaftEngine
    dispatcher: Dispatcher
    queries: StatusQueryClient

    def explain(self, message_id: str) -> Deferred[dict[str, Any]]:
        """Fire with a JSON-ready explanation of a message's delivery state.

        ``state`` is ``unknown`` if there is no such message, and ``gone`` if it is no longer
        stored.
        """
        try:
            position = self.engine.ledger.ids.position_for_id(message_id)
        except ValueError:
            detail = "invalid message ID; expected 8 hex digits, a hyphen and 16 hex digits"
            return succeed(_not_found_explanation("unknown", detail, _ID_HINT))
        if self.engine.ledger.tag is None:
            detail = f"{self.engine.member.node} has not received the cluster's log yet"
            do = "Query another node, or retry in a few seconds"
            return succeed(_not_found_explanation("unknown", detail, do))
        if position is None:
            detail = self.engine.ledger.ids.describe_foreign_id(message_id)
            return succeed(_not_found_explanation("unknown", detail, _ID_HINT))
        return Deferred.fromCoroutine(self._fetch_explanation_from_leader(position))

    async def _fetch_explanation_from_leader(self, position: Position) -> dict[str, Any]:
        is_leader = self.engine.raft.is_leader
        explanation = None if is_leader else await self.queries.fetch_delivery_explanation(position)
        return explanation or await self._build_explanation(position)

    def explain_delivery_locally(self, position: Position) -> Deferred[dict[str, Any]]:
        return Deferred.fromCoroutine(self._build_explanation(position))

    async def _build_explanation(self, position: Position) -> dict[str, Any]:
        engine, ledger = self.engine, self.engine.ledger
        if not 0 < position <= ledger.last_position:
            detail = f"this message does not exist: the newest message on {engine.member.node} is at position {ledger.last_position}"
            return _not_found_explanation("unknown", detail, _ID_HINT)
        if ledger.erasures.is_erased(position):
            detail = "an operator erased this message"
            do = "To confirm that every node has finished, run `crowd erase` with its ID. To see who erased it, search the nodes' logs for `POST /api/erase`"
            return _not_found_explanation("gone", detail, do)
        try:
            route_id = ledger.locate_message(position).route
        except LookupError:  # compacted, but its dead letters may remain
            route_id = None
        route = None if route_id is None else ledger.route_path(route_id)
        message = None if route is None else self._read_message_for_filter_check(position, route)
        by_consumer = await self._explain_for_all_consumers(position, message)
        states = {consumer: each["state"] for consumer, each in by_consumer.items()}
        per_consumer = sorted(by_consumer.values(), key=lambda x: WORST_FIRST.index(x["state"]))
        if route is None and not per_consumer:
            detail = "this message is no longer pending for any consumer, and has been removed from the log"
            do = "Search the consumers' logs for the message ID, which crowd sends in the `Crowd-Message-Id` header"
            return _not_found_explanation("gone", detail, do)
        listed = {each["name"] for each in per_consumer}
        explanation: dict[str, Any] = {
            "id": ledger.ids.id_for_position(position),
            "position": position,
            "state": overall_state(ledger, position, route_id, states),
            "route": route,
            "accepted": self._describe_message_arrival(position, per_consumer),
            "leader": engine.raft.leader,
            "told_by": engine.member.node,
            "consumers": per_consumer[:CONSUMERS_MAX],
            "consumers_left_out": len(per_consumer[CONSUMERS_MAX:]),
            "attempts_kept": self._describe_attempt_retention(),
            "notes": former_recipient_notes(ledger, position, route_id, listed),
        }
        if not per_consumer:
            explanation |= {
                "reason": "no_consumer",
                "why": f"no current consumer is known to have been subscribed to route {route} when it arrived; an earlier one may have received, filtered or dropped it",
                "do": f"Deliver it to an existing consumer with `crowd replay CONSUMER --route {shlex.quote(route or '')}`, or add "
                "a consumer with `crowd consumer apply FILE` and set its `from` to include earlier messages",
            }
        return explanation

    def _read_message_for_filter_check(self, position: Position, route: str) -> MessageView | None:
        """Read a message to test consumers' filters on it; None if unreadable or unneeded."""
        engine = self.engine
        if any(each.filtered.count for each in engine.ledger.consumers.values()):
            with suppress(CorruptEntryError, LookupError, MalformedMessageError):
                run = engine.ledger.log_span_containing(position)
                stored = engine.reader.read_message(run.index, run.offset + position - run.first)
                return MessageView.from_message(decode_message(stored), route)
        return None

    async def _explain_for_all_consumers(
        self, position: Position, message: MessageView | None
    ) -> dict[ConsumerId, dict[str, Any]]:
        """Explain a message for each consumer, yielding to the reactor every `TIME_SLICE_S`."""
        ledger, clock = self.engine.ledger, self.clock
        attempts, found = self.dispatcher.attempts.attempts_for(position), {}
        until_s = clock.seconds() + TIME_SLICE_S
        for consumer in (*ledger.consumers, *ledger.removed_consumers):
            if clock.seconds() > until_s:
                pause: Deferred[None] = Deferred()
                clock.callLater(0, pause.callback, None)
                await pause
                until_s = clock.seconds() + TIME_SLICE_S
            if has_status(ledger, consumer, position):
                status = consumer_status_of(ledger, consumer, position)
                own = attempts.get(consumer, ())
                found[consumer] = self._explain_for_consumer(
                    consumer, position, status, own, message
                )
        return found

    def _settings_of(self, name: str) -> ConsumerSettings | None:
        ledger = self.engine.ledger
        found = ledger.consumer_id(name)
        return None if found is None else ledger.consumers[found].settings

    def _explain_for_consumer(
        self,
        consumer: ConsumerId,
        position: Position,
        status: PerConsumerStatus,
        attempts: Sequence[AttemptRecord],
        message: MessageView | None,
    ) -> dict[str, Any]:
        ledger, now_s = self.engine.ledger, self.clock.seconds()
        log_us = self.engine.current_log_timestamp_us()
        number = ledger.dead_letters.find_dead_letter_number(consumer, position)
        letter = None if number is None else ledger.dead_letters[number]
        state = "delivered" if _was_delivered(attempts, status.state) else status.state
        if letter is not None and (
            letter.state == "unconfirmed" or letter.state == state == "dead"
        ):
            reason: WaitReason | None = self._explain_letter(status.name, letter, attempts)
        else:
            reason = explain_filtering(ledger, consumer, position, state, message)
            owner = ledger.consumers.get(consumer)
            is_older = owner is not None and position <= owner.destination.moved_position
            reason = reason or explain_settlement(
                status.name, state, attempts, self._settings_of, precedes_table=is_older
            )
        if reason is None:
            queried = MessageWithAttempts(position, position, attempts)
            if letter is not None:
                queried = queried._replace(
                    queue_position=dead_letter_pseudo_position(letter.number)
                )
            reason = self._explain_why_pending(
                consumer if letter is None else letter.target, queried
            )
        last = [
            _attempt_to_json(
                each, log_us - round((now_s - each.at_s) * 1e6), is_last=each is attempts[-1]
            )
            for each in attempts
        ]
        is_redirected = attempts and attempts[-1].replayed_to
        return {
            "name": status.name,
            "state": status.state if is_redirected else state,
            "reason": reason.kind,
            "why": reason.why,
            "do": reason.do,
            "attempts": max(status.attempts, count_attempts(attempts)),
            "next_us": None if reason.next_s is None else log_us + round(reason.next_s * 1e6),
            "letter": number,
            "last": last or ([] if letter is None else [_describe_last_attempt(letter)]),
        }

    def _explain_letter(
        self, name: str, letter: DeadLetterEntry, attempts: Sequence[AttemptRecord]
    ) -> WaitReason:
        ledger, pipeline = self.engine.ledger, self.dispatcher.pipeline(letter.consumer)
        reason = explain_letter(ledger, name, letter, attempts)
        queues = None if pipeline is None else pipeline.scheduler.queue.key_queues
        if queues is None or (first := queues.first_head_with(letter.position)) == letter.position:
            return reason
        earlier = f"To keep the order of its key, begin with the earlier dead letter of message {ledger.ids.id_for_position(first)}"
        return WaitReason(reason.kind, reason.why, f"{reason.do}. {earlier}")

    def _explain_why_pending(
        self, consumer: ConsumerId, queried: MessageWithAttempts
    ) -> WaitReason:
        engine, ledger = self.engine, self.engine.ledger
        known = ledger.consumers[consumer]
        if known.paused:
            return _explain_pause(known.settings)
        if not engine.raft.is_leader:
            unavailable = self.queries.leader_unavailable_reason
            return WaitReason(unavailable.kind, unavailable.why, unavailable.do)
        pipeline = self.dispatcher.pipeline(consumer)
        if pipeline is None and (failure := self.dispatcher.failures.get(consumer)) is not None:
            why = f"the circuit breaker of {known.settings.name} is open ({failure.reason})"
            return WaitReason("held", why, failure.advice)
        if reason := self.dispatcher.delay_reason:
            why = f"delivery to {known.settings.name} is suspended: {reason}"
            return WaitReason(
                "backlog", why, "If this persists, follow the advice of `crowd status`"
            )
        if pipeline is None or not engine.lease.is_valid():
            detail = f"{engine.member.node} is the leader, but cannot confirm that it has a quorum, so delivery is suspended"
            do = "Retry in a few seconds. If this persists, run `crowd status` to find the unreachable nodes"
            return WaitReason("no_majority", detail, do)
        return explain_why_pending(pipeline, known, queried, ledger.ids, self.clock.seconds())

    def _describe_message_arrival(
        self, position: Position, consumer_explanations: Sequence[dict[str, Any]]
    ) -> dict[str, Any] | None:
        """Return a message's arrival time, node and client; None if it is not readable here."""
        engine = self.engine
        stored, node = None, None
        try:
            run = engine.ledger.log_span_containing(position)
            offset = run.offset + position - run.first
            if position in engine.ledger.relocations:  # a relocated copy has no session
                stored = engine.reader.read_message(run.index, offset)
            else:
                accepted = engine.reader.read_accept_command(run.index)
                stored = accepted.stored_messages[offset]
                node = engine.ledger.sessions.node_name(accepted.session)
        except CorruptEntryError as error:
            engine.repairs.on_corrupt_entry(error)
        except LookupError:  # the entry was compacted
            letters = (
                each["letter"] for each in consumer_explanations if each["letter"] is not None
            )
            stored = next(filter(None, map(engine.letters.get_or_load_payload, letters)), None)
        if stored is None:
            return None
        try:
            message = decode_message(stored)
        except MalformedMessageError:
            return None
        return {
            "at_us": message.received_us,
            "by": node,
            "method": to_printable_line(message.method.decode("latin-1")),
            "target": _format_request_target(message.target),
            "client": to_printable_line(message.client.decode("latin-1")),
            "body_bytes": len(message.body),
        }

    def _describe_attempt_retention(self) -> str:
        if not self.engine.raft.is_leader:
            return "none: only the leader keeps the history of delivery attempts"
        since_s = self.clock.seconds() - self.dispatcher.since_s
        return (
            f"the last {PER_MESSAGE_MAX} failed attempts for each of the last {FAILED_MAX:,} failing messages, and the last "
            f"{DELIVERED_MAX:,} deliveries, since {self.engine.member.node} became leader {since_s:,.0f} s ago"
        )


def _explain_pause(settings: ConsumerSettings) -> WaitReason:
    name = settings.name
    if is_void(settings):  # a restore may have paused it
        do = f"Resuming {name} discards this message, because its `url` is `void:`. If it needs a destination, apply that first"
        return WaitReason("paused", f"{name} is paused", do)
    do = f"Resume delivery with `crowd consumer resume {name}`"
    return WaitReason("paused", f"{name} is paused", do)


def _was_delivered(attempts: Sequence[AttemptRecord], logged_state: str) -> bool:
    if not (attempts and attempts[-1].is_delivered):
        return False
    # A rejection that a client received also settles its message, and is recorded as a delivery.
    return logged_state != "rejected" or outcome_of(attempts[-1].result) is Outcome.DELIVERED


def _not_found_explanation(state: str, reason: str, remedy: str) -> dict[str, Any]:
    return {"state": state, "why": reason, "do": remedy}


def _format_request_target(target: bytes) -> str:
    """Return a request target, truncated, with unprintable characters percent-encoded."""
    return "".join(
        character if character.isprintable() else f"%{ord(character):02X}"
        for character in target[:TARGET_MAX].decode("latin-1")
    )


def _attempt_to_json(attempt: AttemptRecord, time_us: int, *, is_last: bool) -> dict[str, Any]:
    result = attempt.result
    status, said = None, dead_letter_error_text(result)
    if isinstance(result, ConsumerResponse):
        status = result.status
        if result.redirect is not None and result.redirect.url:  # more exact than its label
            said = said.replace(
                format_detail(result.redirect.label, ""), format_detail(result.redirect.url, ""), 1
            )
    return {
        "at_us": time_us,
        "status": status,
        "answer": describe_result(result),
        # The last error of a queue or table is not shortened: its cause is often at the end.
        "said": said if is_last and status is None else said[:DETAIL_LENGTH_MAX],
    }


def _describe_last_attempt(letter: DeadLetterEntry) -> dict[str, Any]:
    """Return the last attempt as recorded in a dead letter."""
    return {
        "at_us": letter.last_us,
        "status": letter.status or None,
        "answer": f"answered {letter.status}"
        if letter.status
        else describe_stored_failure(letter.detail),
        "said": letter.detail[:DETAIL_LENGTH_MAX] if letter.status else letter.detail,
    }

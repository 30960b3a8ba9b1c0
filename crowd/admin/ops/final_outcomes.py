"""Explains how the delivery of a message to one consumer ended, for `crowd.admin.ops.why`. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.destinations import VOID, destination_of
from crowd.delivery.restricted_letters import is_restricted
from crowd.delivery.scheduling.outcome import (
    DISCARDED,
    ConsumerResponse,
    dead_letter_error_text,
    describe_result,
    describe_stored_failure,
)
from crowd.delivery.wait_reasons import WaitReason
from crowd.ledger.resends import position_of_resend
from crowd.model.message import Position
from crowd.model.selector import UnreadableBodyError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.scheduling.attempt_history import AttemptRecord
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.message import ConsumerId
    from crowd.model.message_view import MessageView

DETAIL_LENGTH_MAX: Final = 200
"""Maximum characters shown of a consumer's response."""


def explain_settlement(
    consumer_name: str,
    state: str,
    attempts: Sequence[AttemptRecord],
    settings_of: Callable[[str], ConsumerSettings | None],
    *,
    precedes_table: bool = False,
) -> WaitReason | None:
    """Return None if the message is still pending.

    `precedes_table` means that the consumer may have got its destination after the message was accepted.
    """
    name = _other_recipient(attempts, None) or consumer_name
    advice = _search_advice(name, settings_of(name))
    if precedes_table and name == consumer_name:
        advice += f". It is older than the current table of {name}, so it may have gone to an earlier `url`"
        advice += "" if attempts else ", or been discarded if that was `void:`"
    if state == "delivered" and attempts and attempts[-1].result is DISCARDED:
        do = f"If {name} needs this message, correct its `url`, then run `crowd replay {name} --since ID` while it is in the log"
        if name != consumer_name:  # a replay covers only the recipient's own routes
            do = f"If {consumer_name} needs this message, run `crowd replay {consumer_name} --since ID` while it is in the log"
        return WaitReason("delivered", f"discarded, because the `url` of {name} was `void:`", do)
    if state == "delivered":
        answer = f": {describe_result(attempts[-1].result)[:DETAIL_LENGTH_MAX]}" if attempts else ""
        return WaitReason("delivered", f"delivered to {name}" + answer, advice)
    if state == "rejected":
        why = "the upstream rejected the request and the client received that response, so the request will not be retried or replayed"
        do = "No action is needed. The client can resend the request with the same idempotency key"
        return WaitReason("rejected", why, do)
    if state == "settled":
        detail = f"no longer pending for {name}: it was delivered, skipped, purged or filtered, or replayed to another consumer (crowd does not record which)"
        return WaitReason("settled", detail, advice)
    return None


def _search_advice(name: str, settings: ConsumerSettings | None) -> str:
    destination = settings and destination_of(settings.url)
    if destination is VOID:
        return f"The `url` of {name} is now `void:`, which discards every message"
    if destination:
        return f"If the message seems to be missing, look for its ID in {destination.name}; every record includes it"
    return f"If the message seems to be missing, search the logs of {name} for the message ID, which every delivery includes"


def explain_filtering(
    ledger: Ledger,
    consumer: ConsumerId,
    position: Position,
    state: str,
    message: MessageView | None,
) -> WaitReason | None:
    """Return None unless a filter seems to have excluded the message."""
    if state not in {"filtered", "settled"}:
        return None
    copied = _explain_later_copy(ledger, consumer, position) if state == "filtered" else None
    owner, names = ledger.consumers[consumer], ledger.producer_names
    producer = message.producer if message is not None and state == "filtered" else ""
    if producer not in names.defined and names.has_kept_exclusion(owner, producer):
        why = f"the filter of {owner.settings.name} excluded it, and its producer has been removed since"
        do = "No action is needed, unless this consumer may receive that producer's messages. A replay turns them into restricted dead letters"
        return copied or WaitReason("filtered", why, do)
    return copied or _explain_filtered_message(owner, position, state, message)


def explain_letter(
    ledger: Ledger, consumer_name: str, letter: DeadLetterEntry, attempts: Sequence[AttemptRecord]
) -> WaitReason:
    """Explain a dead or unconfirmed message."""
    other = _other_recipient(attempts, letter)
    name, replay = other or consumer_name, _replay_command(ledger, letter, other)
    if letter.state == "unconfirmed":
        return _explain_unconfirmed(name, letter, replay)
    recipient = ledger.consumers.get(ledger.consumer_id(other) or letter.consumer)
    may_be_processed = letter.status >= 500 or (letter.reason == "attempts" and not letter.status)
    if may_be_processed and recipient is not None and not recipient.settings.idempotent:
        return _explain_retry_was_unsafe(recipient.settings.name, letter, attempts, replay)
    return _explain_dead_letter(name, letter, attempts, replay)


def _other_recipient(attempts: Sequence[AttemptRecord], letter: DeadLetterEntry | None) -> str:
    """Return the consumer of ``dlq replay --to``, if its response decided the outcome."""
    if not attempts:
        return ""
    last = attempts[-1]
    status = last.result.status if isinstance(last.result, ConsumerResponse) else 0
    is_final = last.is_delivered or (
        letter
        and letter.status == status
        and letter.detail.startswith(dead_letter_error_text(last.result))
    )
    return last.replayed_to if is_final else ""


def _replay_command(ledger: Ledger, letter: DeadLetterEntry, other_recipient: str) -> str:
    flags = "" if letter.consumer in ledger.consumers else " --to NAME"
    if ledger.consumer_id(other_recipient) is not None:
        flags = f" --to {other_recipient}"
    force = (
        " (with --force, but only if the consumer may receive it)" if is_restricted(letter) else ""
    )
    return f"`crowd dlq replay {letter.number}{flags}`{force}"


def _explain_unconfirmed(consumer_name: str, letter: DeadLetterEntry, replay: str) -> WaitReason:
    why = (
        f"{consumer_name} answered {letter.status}, and crowd only guessed that this means success"
    )
    show = f"`crowd dlq show {letter.number}`"
    do = f"Run {show} to see the location. If it means failure, run {replay}"
    if letter.status == 200:
        do = (
            f"The response may have been a login or error page. If {consumer_name} lacks the write in "
            f"{show}, run {replay}, or enter it by hand"
        )
    return WaitReason("delivered", why, do)


def _explain_later_copy(
    ledger: Ledger, consumer_id: ConsumerId, position: Position
) -> WaitReason | None:
    """Return why a filtered message needs no replay; None if it may need one."""
    consumer = ledger.consumers[consumer_id]
    why = f"the filter of {consumer.settings.name} excluded it"
    if position in consumer.filtered.replayed:
        return WaitReason("filtered", f"{why}, but a replay has delivered it since", "")
    if resend := position_of_resend(ledger, position):
        resend_id = ledger.ids.id_for_position(Position(resend))
        why += f", and the provider sent the event again as {resend_id}"
        return WaitReason("filtered", why, f"Run `crowd why {resend_id}`")
    return None


def _explain_filtered_message(
    consumer: Consumer, position: Position, state: str, message: MessageView | None
) -> WaitReason | None:
    """Return why a consumer's filter excluded a message; None if nothing shows that it did.

    `state` is ``filtered``, or ``settled`` if the outcome is no longer recorded. The log does not
    record the failed condition, so the current filter is evaluated again.
    """
    if state != "filtered" and position > consumer.filtered.horizon:
        return None
    name, message_filter = consumer.settings.name, consumer.settings.message_filter
    condition = ""
    if message is not None and message_filter is not None:
        try:
            condition = message_filter.describe_exclusion(
                message.for_consumer(
                    consumer.settings.default_charset, consumer.settings.work_limit_us
                )
            )
        except UnreadableBodyError as error:  # an earlier filter or version decided otherwise
            condition = f"the current filter {error}" if state == "filtered" else ""
    # Only the positions that are still recorded as filtered can be selected.
    selection = "--filtered" if state == "filtered" and not consumer.replay_of else "--since TIME"
    replay = f"`crowd replay {consumer.replay_of or name} {selection}`"
    do = f"If {name} needs this message, correct its filter, then run {replay}"
    if state != "filtered":
        why = f"no longer pending for {name}, and probably filtered: {condition}"
        return WaitReason("settled", why, do) if condition else None
    if message is not None and not condition:
        why = f"an earlier filter of {name} excluded it; the filter has changed since"
        if consumer.former_filters:
            replay += ", with --route if an edit took its route from the consumer"
        return WaitReason("filtered", why, f"To deliver it, run {replay}")
    why = f"the filter of {name} excluded it" + (condition and f": {condition}")
    return WaitReason("filtered", why, do)


def _describe_letter_failure(letter: DeadLetterEntry, attempts: Sequence[AttemptRecord]) -> str:
    """Return the public description of a dead letter's failure."""
    if letter.status:
        return f"HTTP {letter.status}"
    # Only the leader's history has the error code. The dead letter stores the full text.
    if attempts and dead_letter_error_text(attempts[-1].result) == letter.detail:
        return describe_result(attempts[-1].result)
    return describe_stored_failure(letter.detail)


def _explain_retry_was_unsafe(
    consumer_name: str, letter: DeadLetterEntry, attempts: Sequence[AttemptRecord], replay: str
) -> WaitReason:
    failure = _describe_letter_failure(letter, attempts)
    why = (
        f"{consumer_name} may have processed the message ({failure}) and has `idempotent = false`, so the message is not "
        f"retried. It is dead letter {letter.number}"
    )
    do = f"Check whether {consumer_name} processed the message. If so, run `crowd dlq purge {letter.number}`; if not, {replay}"
    return WaitReason("dead", why, do)


def _explain_dead_letter(
    consumer_name: str, letter: DeadLetterEntry, attempts: Sequence[AttemptRecord], replay: str
) -> WaitReason:
    answer = _describe_letter_failure(letter, attempts)
    why = {
        "undeliverable": f"the message cannot be delivered to {consumer_name}: {answer}",
        "operator": "an operator moved the message to the dead-letter queue",
        "attempts": f"delivery to {consumer_name} failed on every attempt that `retry` allows; last error: {answer}",
        "age": f"delivery to {consumer_name} did not succeed within the time that `retry` allows; last error: {answer}",
    }.get(letter.reason, f"{consumer_name} rejected it: {answer}")
    if letter.reason == "answer" and letter.status in {302, 303}:
        why = f"{consumer_name} {answer}, a redirect that is not known to mean success. Check whether it processed the message"
    evidence = "response" if letter.status else "error"
    do = f"Inspect the message and the {evidence} with `crowd dlq show {letter.number}`, fix the cause, then run {replay}"
    return WaitReason("dead", f"{why}. It is dead letter {letter.number}", do)

"""Explains why a pending message is waiting, with advice for the operator.

If several reasons apply, the one that must be resolved first is reported.
``crowd.delivery.trouble`` covers a consumer's overall health, and `crowd.admin.why` covers finished
messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from crowd.delivery.planning.outcome import Answered, in_words, is_misplaced
from crowd.http.client.failure import FailureKind

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.lane import Lane
    from crowd.delivery.planning.attempts import Tried
    from crowd.delivery.planning.outcome import Answer
    from crowd.delivery.ports import ConsumerView
    from crowd.model.message import MessageIds, Position

NOTHING: Final = "Nothing"


class WaitReason(msgspec.Struct, frozen=True):
    """Why a message waits.

    ``kind`` is for programs; ``why`` and ``do`` (advice) are for people. ``next_s`` is the time
    until the next attempt.
    """

    kind: str
    why: str
    do: str
    next_s: float | None = None


class SoughtMessage(NamedTuple):
    """The message to explain.

    ``place`` equals ``position``, or is the pseudo-position of the message's letter. ``tried`` has
    its recent attempts.
    """

    place: Position
    position: Position
    tried: Sequence[Tried]


def cause_of(answer: Answer, name: str) -> tuple[str, str]:
    """Classify a failed attempt for consumer `name`; return the category and advice."""
    if not isinstance(answer, Answered):
        found = _OF_FAILURES.get(answer.kind, _FAILS)
    elif answer.status == 508:
        found = _LOOP
    elif answer.status in {401, 403, 407}:
        found = _CREDENTIALS
    elif is_misplaced(answer):
        found = _MISPLACED
    elif answer.status == 429 or answer.retry_after_s is not None:
        found = _ASKED
    elif 400 <= answer.status <= 499 and answer.status not in {408, 425}:
        found = _REFUSED
    else:
        found = _FAILS
    return found[0], found[1].format(name=name)


_BACK: Final = ": what waits is then tried by itself"
_CREDENTIALS: Final = (
    "credentials",
    "See that `auth` and `headers` of {name} are what it asks for" + _BACK,
)
_MISPLACED: Final = (
    "misplaced",
    "See that `url` and `path` of {name} lead to who takes it" + _BACK,
)
_LOOP: Final = (
    "misplaced",
    "See that `url` of {name} does not lead back to crowd, from where the same message comes again"
    + _BACK,
)
_ASKED: Final = (
    "asked_to_wait",
    "Nothing, unless {name} asks for that all the time: then it needs more room, or a lower `rate`",
)
_REFUSED: Final = (
    "refused",
    "See what {name} says of the message. If it goes on refusing it, it becomes a dead letter, which can be replayed",
)
_FAILS: Final = ("fails", "Look into the log of {name} for that time" + _BACK)
_OF_FAILURES: Final = {
    FailureKind.CONNECT: (
        "unreachable",
        "See that {name} runs, and that its `url` is right" + _BACK,
    ),
    FailureKind.TLS: (
        "certificate",
        "See that the certificate of {name} is good for its `url`, and `tls` is right" + _BACK,
    ),
    FailureKind.UNSIGNED: (
        "credentials",
        "See that the node that leads can read the secrets that {name} names" + _BACK,
    ),
    FailureKind.MISPLACED: (
        "misplaced",
        "See that `url`, the login and what else {name} names lead to where crowd may write"
        + _BACK,
    ),
    FailureKind.BUSY: _ASKED,
}


def reason_of(
    lane: Lane, known: ConsumerView, sought: SoughtMessage, ids: MessageIds, now_s: float
) -> WaitReason:
    """Return why a pending message waits for a consumer that is not paused.

    `ids` formats the ids of other messages. Takes about ten milliseconds for the longest queues.
    """
    return _of_consumer(lane, sought, now_s) or _of_message(lane, known, sought, ids, now_s)


def _of_consumer(lane: Lane, sought: SoughtMessage, now_s: float) -> WaitReason | None:
    """Return a reason if the whole consumer is blocked or the message is in flight, else None."""
    plan, name = lane.plan, lane.definition.name
    if lane.is_broken:
        return WaitReason(
            "definition", f"{name} {lane.last_problem}", f"Correct the table of {name}"
        )
    if plan.is_under_way(sought.place):
        why = f"{name} has it at this moment, and has not answered yet"
        return WaitReason("under_way", why, NOTHING, 0.0)
    return _of_hold(lane, now_s) if plan.hold.held else None


def _of_message(
    lane: Lane, known: ConsumerView, sought: SoughtMessage, ids: MessageIds, now_s: float
) -> WaitReason:
    """Return why this message waits while others are attempted."""
    plan, name, position = lane.plan, lane.definition.name, sought.position
    if position in plan.aside:
        why = f"{name} did not accept it, and there is no room for its dead letter: {lane.no_room}"
        return WaitReason("no_room", why, "Replay or purge dead letters, or raise `dead.bytes`")
    if sought.place in plan.blocked:
        why = f"a replay for {name} still has to send earlier messages with the same `order` key"
        return WaitReason("key", why, "Wait for the replay, or cancel it: see `crowd replay list`")
    trial = plan.trial_of(sought.place)
    if trial is not None and trial.attempts:
        return _of_trial(name, sought, max(0.0, trial.due_s - now_s))
    if sought.place < 0:
        return WaitReason(
            "letter", f"it is to be delivered again by {name}, and has its turn soon", NOTHING
        )
    head = lane.head_before(position)
    if head is not None:
        return _of_line(lane, head, ids.of(head))
    return _of_backlog(lane, known, position, now_s)


def _of_hold(lane: Lane, now_s: float) -> WaitReason:
    why, next_s = _held(lane, now_s)
    name, since_s = lane.definition.name, now_s - lane.plan.hold.since_s
    kind, do = "held", f"See that {name} runs, and that its `url` is right"
    if lane.lately.last is not None:
        cause, do = cause_of(lane.lately.last.answer, name)
        kind = cause if cause in {"credentials", "asked_to_wait"} else "held"
    words = f"{name} is held, as it has taken nothing for {since_s:.0f} s: {why}"
    return WaitReason(kind, words, do, next_s)


def _of_trial(name: str, sought: SoughtMessage, next_s: float) -> WaitReason:
    if not sought.tried:
        why = f"{name} did not take it, which an earlier leader heard"
        return WaitReason("fails", why, _FAILS[1].format(name=name), next_s)
    answer = sought.tried[-1].answer
    kind, do = cause_of(answer, name)
    words = in_words(answer)
    if isinstance(answer, Answered) and answer.retry_after_s is not None:
        words += f", and asked for {answer.retry_after_s:g} s"
    return WaitReason(kind, f"{name} did not take it: {words}", do, next_s)


def _of_line(lane: Lane, head: Position, first: str) -> WaitReason:
    name, order = lane.definition.name, lane.definition.order
    why = f"it waits behind message {first}, by the `order` of {name}, {order}"
    if head in lane.plan.backlog.holding:
        why += ": that one is a dead letter"
    return WaitReason("key", why, f"See `crowd why {first}`: once that one is done, this one goes")


def _held(lane: Lane, now_s: float) -> tuple[str, float | None]:
    """Return why no attempt can start (or ""), and the remaining seconds if known."""
    held, until_s = lane.plan.held(now_s)
    return held, None if until_s is None else max(0.0, until_s - now_s)


def _of_backlog(lane: Lane, known: ConsumerView, position: Position, now_s: float) -> WaitReason:
    name, watermark = lane.definition.name, lane.plan.backlog.watermark
    held, next_s = _held(lane, now_s)
    if held:
        do = f"See `crowd consumer show {name}`" if lane.plan.is_stuck else NOTHING
        return WaitReason("backlog", f"{name} {held}", do, next_s)
    ahead = max(0, min(known.backlog, position - watermark) - 1)
    if not ahead:
        return WaitReason("next", f"it is the next one for {name}", NOTHING, 0.0)
    why = f"it waits for its turn at {name}, with up to {ahead} before it"
    if per_s := lane.lately.per_s(now_s, lane.counts.delivered):
        why += f", and it takes {per_s:g} a second"
    do = f"Wait, or have {name} take more at once (`concurrency`)"
    if lane.plan.rate is not None:
        do = f"Wait, or raise `rate` of {name}, which is {lane.definition.rate}"
    return WaitReason("backlog", why, do)

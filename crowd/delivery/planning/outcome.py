"""What an attempt came to, and what that means.

Decides which answers deliver a message, how long one is tried that is refused, and which failures
any message would have met. Pure. Leaves whether a failure is about its message or about the consumer
to ``hold``, when to try again to ``backoff`` and ``plan``, and how an answer is got to ``crowd/delivery/courier``.

Status codes are read as RFC 9110, section 15, means them; Retry-After as its section 10.2.3.
The table stands in docs/deliver.md.
"""

from __future__ import annotations

from email.utils import mktime_tz, parsedate_tz
from enum import Enum
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from crowd.config import options
from crowd.delivery.planning.redirect import is_login_page
from crowd.http.client.failure import FailureKind
from crowd.model.command import WORDS_MAX
from crowd.model.definition import Answers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.definition import ConsumerDefinition

RETRY_AFTER_DIGITS_MAX: Final = 9
"""A Retry-After of ten digits asks for more than thirty years; it is not taken seriously."""


class Outcome(Enum):
    """What an attempt means for its message.

    UNKNOWN is not failed: the consumer may have done its work. It is tried again, as RETRY
    is, because a message is delivered at least once (I4); it is counted apart, as it may be
    had twice. HOLD is tried again too, and holds the consumer at once. DEAD is not tried again:
    somebody said so of this status, or no request can be made of the message.
    """

    DELIVERED = "delivered"
    RETRY = "retry"
    HOLD = "hold"
    DEAD = "dead"
    UNKNOWN = "unknown"


class Answered(msgspec.Struct, frozen=True, gc=False):
    """A whole answer. ``retry_after_s`` is what it asked for, in seconds, if anything.

    ``piece`` is the beginning of its body, 1 024 bytes at most, and none after a 2xx. ``whole`` is
    all of it, headers and body, where a producer waits for it and it is not too large.
    ``leads_to`` is where a redirect leads, for people. ``is_done`` says of a 302 or 303 that the
    consumer did its work and shows a page of its own (Post/Redirect/Get). ``takes_none`` says that it
    refuses a bulk request as a whole: then no message was taken, whatever the status means of one.
    ``dropped`` says why a waiting client cannot get the response.
    """

    status: int
    retry_after_s: float | None = None
    piece: bytes = b""
    whole: tuple[tuple[tuple[bytes, bytes], ...], bytes] | None = None
    leads_to: str = ""
    is_done: bool = False
    takes_none: bool = False
    dropped: str = ""


class Failed(msgspec.Struct, frozen=True, gc=False):
    """No answer, and why, for a person too."""

    kind: FailureKind
    words: str


Answer: TypeAlias = Answered | Failed

CONFIRMED: Final = Answered(200)
"""What a queue or a table says of a message that it has, in place of an answer."""

_MAY_HAVE_ARRIVED: Final = frozenset(
    {FailureKind.TIMEOUT, FailureKind.BROKEN, FailureKind.MALFORMED, FailureKind.STOPPED}
)
_OURS: Final = frozenset({FailureKind.FENCED, FailureKind.STOPPED, FailureKind.UNDELIVERABLE})
_FOR_ANY: Final = frozenset(
    {FailureKind.CONNECT, FailureKind.TLS, FailureKind.UNSIGNED, FailureKind.MISPLACED}
)
_ENDS: Final = frozenset({FailureKind.UNDELIVERABLE, FailureKind.REFUSED})
_HOLDS: Final = frozenset({FailureKind.UNSIGNED, FailureKind.MISPLACED})
_NOT_NOW: Final = frozenset({408, 425, 429})  # Request Timeout, Too Early, Too Many Requests
_AFTER_A_WRITE: Final = frozenset({302, 303})
_TOO_MUCH: Final = frozenset({429, 503})
_NOT_THERE: Final = _NOT_NOW | {502, 503, 504}  # and what a proxy says of who is gone

REFUSED: Final = frozenset({400, 409, 410, 413, 415, 422})
"""Statuses that are mostly about what the message says. One of several replicas may be wrong."""

MISPLACED: Final = frozenset({401, 403, 404, 405, 407, 421})
"""Statuses that are about who asks, or where: true of one message, or of all while something is deployed.
So are redirects."""

REFUSED_S: Final = 60.0
MISPLACED_S: Final = 3_600.0
"""How long a message is tried at least that is refused so."""

REFUSALS: Final = 8
"""And how often it is refused at least, while others are delivered. If one of two replicas refuses all, so
many in a row are chance for one message in 256."""


class Meanings(Answers, frozen=True):
    """What somebody said that statuses mean at a consumer: `Answers`, and which have the message done."""

    done: tuple[str, ...] = ()

    @classmethod
    def of(cls, definition: ConsumerDefinition) -> Meanings:
        """Return what a definition says."""
        said = definition.answers
        return cls(said.retry, said.hold, said.dead, options.DONE.of(definition))


_BY_TABLE: Final = Meanings()


def outcome_of(answer: Answer, answers: Meanings = _BY_TABLE) -> Outcome:
    """Return what an answer means for the message.

    `answers` are the consumer's own rules, which go before the table; none is about a 2xx, which delivers it.
    """
    if isinstance(answer, Answered):
        if 200 <= answer.status <= 299:
            return Outcome.DELIVERED
        named = _named(answer.status, answers)
        if named is Outcome.DELIVERED and answer.takes_none:
            return Outcome.RETRY
        return named or (Outcome.DELIVERED if answer.is_done else Outcome.RETRY)
    if answer.kind in _ENDS:
        return Outcome.DEAD
    if answer.kind in _HOLDS:
        return Outcome.HOLD  # what is wrong is so with every message alike
    return Outcome.UNKNOWN if answer.kind in _MAY_HAVE_ARRIVED else Outcome.RETRY


def _named(status: int, answers: Meanings) -> Outcome | None:
    """Return what a consumer's own rules say of a status: the exact one before its class."""
    if answers is _BY_TABLE:
        return None
    exact = str(status)
    for text in (exact, exact[0] + "xx"):
        if text in answers.done:
            return Outcome.DELIVERED
        if text in answers.retry:
            return Outcome.RETRY
        if text in answers.hold:
            return Outcome.HOLD
        if text in answers.dead:
            return Outcome.DEAD
    return None


def refused_for_s(answer: Answer, answers: Meanings, *, letter: bool) -> float | None:
    """Return for how long a message must have been refused to be dead; None: `retry.for` decides.

    A `letter` was dead already, and whoever had it delivered again wants to know soon whether it was in
    vain: once it is refused for what it says, and after a minute for who asks or where.
    """
    if not isinstance(answer, Answered) or _named(answer.status, answers) is Outcome.RETRY:
        return None
    if answer.status in REFUSED:
        return 0.0 if letter else REFUSED_S
    if is_misplaced(answer):
        return REFUSED_S if letter else MISPLACED_S
    return None


def is_final(answer: Answer, answers: Meanings) -> bool:
    """Return whether a producer that waits is given this answer though it delivers nothing.

    All but those that say "not now" or that something broke, or for which somebody said what follows.
    """
    return (
        isinstance(answer, Answered)
        and 300 <= answer.status <= 499
        and answer.status not in _NOT_NOW
        and _named(answer.status, answers) is None
    )


def is_rejection(answer: Answer, answers: Meanings) -> bool:
    """Return whether a response tells its client that the write was not done.

    A 302 or 303 usually follows a successful write, unless it leads to a login page.
    """
    if not isinstance(answer, Answered) or outcome_of(answer, answers) is Outcome.DELIVERED:
        return False
    if answer.status in _AFTER_A_WRITE:
        return is_login_page(answer.leads_to)
    return 300 <= answer.status <= 499


def may_have_been_processed(answer: Answer, answers: Meanings) -> bool:
    """Return whether the consumer may have done the work of a failed attempt (RFC 9110, 9.2.2).

    A status that `answers` names has the meaning that the operator gave it.
    """
    if not isinstance(answer, Answered):
        return answer.kind in _MAY_HAVE_ARRIVED
    if _named(answer.status, answers) is not None:
        return False
    if answer.status in _AFTER_A_WRITE:
        return not is_login_page(answer.leads_to)
    return answer.status >= 500 and answer.status not in {502, 503}


def is_for_any(answer: Answer) -> bool:
    """Return whether any message would have met this failure: nothing reached the consumer."""
    return isinstance(answer, Failed) and answer.kind in _FOR_ANY


def is_ours(answer: Answer) -> bool:
    """Return whether a failure says nothing of the consumer."""
    return isinstance(answer, Failed) and answer.kind in _OURS


def is_overload(answer: Answer) -> bool:
    """Return whether the consumer says, or shows, that it has too much to do."""
    if isinstance(answer, Answered):
        return answer.status in _TOO_MUCH
    return answer.kind in {FailureKind.TIMEOUT, FailureKind.BUSY}


def asks_for_less(answer: Answer) -> bool:
    """Return whether it says so for its own part: 429, or a 503 with the time to come back.

    A 503 without, or no answer in time, may have other reasons.
    """
    return isinstance(answer, Answered) and (
        answer.status == 429 or (answer.status == 503 and answer.retry_after_s is not None)
    )


def is_there(answer: Answer) -> bool:
    """Return whether the consumer itself answered, and neither a proxy for it nor "not now"."""
    if isinstance(answer, Answered):
        return answer.status not in _NOT_THERE
    return answer.kind is FailureKind.REFUSED


def is_of_message(answer: Answer, answers: Meanings) -> bool:
    """Return whether an answer is mostly about what the request says: others would have another one."""
    return is_final(answer, answers) and not is_misplaced(answer)


def is_of_content(answer: Answer) -> bool:
    """Return whether a request of many messages may have failed for one of them.

    Not after an answer that says "not now", or who asks or where is wrong, and not if nothing arrived:
    those are for all alike.
    """
    if isinstance(answer, Answered):
        return answer.status not in _NOT_NOW | _TOO_MUCH and not is_misplaced(answer)
    return answer.kind in _MAY_HAVE_ARRIVED or answer.kind is FailureKind.REFUSED


def is_misplaced(answer: Answer) -> bool:
    """Return whether an answer is about who asks, or where: so it may be while something is deployed."""
    return isinstance(answer, Answered) and (
        answer.status in MISPLACED or 300 <= answer.status <= 399
    )


def in_words(answer: Answer) -> str:
    """Return what came of an attempt for people: one short line."""
    if answer is CONFIRMED:
        return "confirmed"
    if isinstance(answer, Answered):
        if not answer.leads_to:
            return f"answered {answer.status}"
        return printable(f"answered {answer.status}, which leads to {answer.leads_to}")
    return printable(f"{answer.kind}: {answer.words}")


def last_words(answer: Answer) -> str:
    """Return what a dead letter says of its last answer, beside the status: printable text.

    A piece of its body, or why there was none; at most `WORDS_MAX` characters.
    """
    if isinstance(answer, Answered):
        return printable(answer.piece.decode("utf-8", "replace"))
    return in_words(answer)


def printable(text: str) -> str:
    """Return `text` on one line, without what a terminal or a page could take for more than text.

    Each run of white space and of characters that do not print becomes one space; at most
    `WORDS_MAX` characters are left.
    """
    shown = "".join(character if character.isprintable() else " " for character in text)
    return " ".join(shown.split())[:WORDS_MAX]


def retry_after_s(value: bytes | None, date: bytes | None) -> float | None:
    """Return the seconds that a Retry-After asks for; None if it is absent or makes no sense.

    An HTTP date is measured against the same answer's own Date, so that no clock of ours,
    and no difference between two clocks, comes into it.
    """
    if value is None:
        return None
    value = value.strip()
    if value.isdigit():
        return float(value) if len(value) <= RETRY_AFTER_DIGITS_MAX else None
    if date is None:
        return None
    try:
        # A date without a zone, as asctime's, is taken for UTC (RFC 9110, 5.6.7).
        then, now = (parsedate_tz(each.decode("ascii")) for each in (value, date))
        return None if then is None or now is None else max(0.0, mktime_tz(then) - mktime_tz(now))
    except (ValueError, TypeError, OverflowError):
        return None


def is_shared(answers: Sequence[Answer]) -> bool:
    """Return whether a batch's messages, more than one, have the request's answer in common.

    Such an answer may be about one of them only: none is to be given up before it was
    attempted alone.
    """
    return len(answers) > 1 and all(answer is answers[0] for answer in answers)

"""Classification of delivery attempt results.

Defines which responses deliver a message, how long a rejected message is retried, and which
failures are independent of the message. Status codes follow RFC 9110, section 15, and Retry-After
follows section 10.2.3. The rules are in docs/reference/delivery-rules.md.

Queues and tables have no rules of their own. An error in response to a message may concern that
message or all of them, so it is treated as an HTTP status (`http_status_or_equivalent`), and the
results of other messages decide. The exception is a `FinalRejection`.
"""

from __future__ import annotations

from email.utils import mktime_tz, parsedate_tz
from enum import Enum
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.settings import StatusRules
from crowd.delivery.scheduling.redirect import Redirect, RedirectMeaning
from crowd.http.client.failure import FailureKind
from crowd.http.server.problems import OUTCOME_UNKNOWN
from crowd.model.command import DETAIL_LENGTH_MAX
from crowd.model.disclosure import public_form
from crowd.model.redirect_location import format_detail

if TYPE_CHECKING:
    from collections.abc import Sequence

RETRY_AFTER_DIGITS_MAX: Final = 9
"""A Retry-After of ten digits is more than thirty years, and is ignored."""

DETAILS_WITHHELD: Final = "for details, run `crowd status` or `crowd why` with the admin token"
_MAY_BE_PROCESSED: Final = "; the write may have been processed, so check before you replay it"


class Outcome(Enum):
    """The effect of a delivery attempt on its message."""

    DELIVERED = "delivered"
    RETRY = "retry"
    HOLD = "hold"
    """Retried, and the circuit breaker opens at once."""
    DEAD = "dead"
    """Dead-lettered: configured for this status, or the message can never be delivered."""
    UNKNOWN = "unknown"
    """Possibly processed. Retried, as delivery is at least once (I4), but counted separately."""


class ClientErrorAction(Enum):
    """What a client error (`is_failure_returned_to_client`) does to its message."""

    RETRY = "retry"
    """No client receives the error, so it is a failure like any other."""
    DEAD_LETTER = "dead letter"
    """A waiting client receives it and may act on it, so the message must not be sent again."""
    SETTLE = "settle"
    """The client receives it as the API's own response. It does not affect the circuit breaker."""


class ConsumerResponse(msgspec.Struct, frozen=True, gc=False):
    """A consumer's response to a delivery attempt.

    - `body_excerpt`: up to 1,024 bytes of the body; empty for a 2xx.
    - `headers_and_body`: the full response, kept only for a client that waits for it.
    - `redirect`: a redirect's meaning and location. Like the body, the location is private.
    - `is_bulk_rejected`: a bulk API stored none of a batch, even if the status would count as
      delivered for one message.
    - `unavailable_reason`: why the full response could not be kept for a waiting client.
    - `is_isolated`: the instance that responded is down, while another is healthy.
    - `has_untried_url`: another of the consumer's URLs has had no request yet.
    - `token_error`: why the access token that the consumer rejected could not be replaced. Private.
    - `rejects_own_credentials`: a 401 for crowd's credentials, which says nothing of the client's write.
    """

    status: int
    retry_after_s: float | None = None
    body_excerpt: bytes = b""
    headers_and_body: tuple[tuple[tuple[bytes, bytes], ...], bytes] | None = None
    redirect: Redirect | None = None
    is_bulk_rejected: bool = False
    unavailable_reason: str = ""
    is_isolated: bool = False
    token_error: str = ""
    has_untried_url: bool = False
    rejects_own_credentials: bool = False


class AttemptFailure(msgspec.Struct, frozen=True, gc=False):
    """An attempt that got no response, with a human-readable reason.

    The reason is private, unless it is an `ErrorText` with a public form. `is_isolated` is as in
    `ConsumerResponse`.
    """

    kind: FailureKind
    reason: str
    is_isolated: bool = False


class FinalRejection(AttemptFailure, frozen=True, gc=False):
    """A `REFUSED` failure because a message is too large or too deep, or does not fit its column.

    Unlike other rejections it cannot depend on the server or the moment, so it is final. Unlike
    `UNDELIVERABLE`, it reaches a waiting client as a rejection of its request.
    """


type AttemptResult = ConsumerResponse | AttemptFailure

CONFIRMED: Final = ConsumerResponse(200)
"""The response that stands for an acknowledgement by a queue or a database table."""

DISCARDED: Final = ConsumerResponse(200)
"""The acknowledgement by ``void:``. The attempt history outlives a change of the destination."""

_MAY_HAVE_ARRIVED: Final = frozenset(
    {FailureKind.TIMEOUT, FailureKind.BROKEN, FailureKind.MALFORMED, FailureKind.STOPPED,
     FailureKind.INTERNAL}
)  # fmt: skip
_LOCAL_FAILURES: Final = frozenset(
    {FailureKind.FENCED, FailureKind.STOPPED, FailureKind.UNDELIVERABLE}
)
_EQUIVALENT_STATUS: Final = {FailureKind.REFUSED: 422, FailureKind.DENIED: 403}
_OPENS_BREAKER: Final = frozenset({FailureKind.UNSIGNED, FailureKind.TOKEN, FailureKind.MISPLACED})
_CONSUMER_WIDE: Final = _OPENS_BREAKER | {FailureKind.CONNECT, FailureKind.TLS}
_TRY_LATER: Final = frozenset({408, 425, 429})  # Request Timeout, Too Early, Too Many Requests
_AFTER_A_WRITE: Final = frozenset({302, 303})
_REDIRECT_OUTCOMES: Final = {
    RedirectMeaning.SUCCESS: Outcome.DELIVERED,
    RedirectMeaning.PROBABLE_SUCCESS: Outcome.DELIVERED,
    RedirectMeaning.UNLISTED: Outcome.DEAD,
    RedirectMeaning.LOGIN_AFTER_FORM: Outcome.DEAD,
}
_GUESSES: Final = frozenset(
    {RedirectMeaning.PROBABLE_SUCCESS, RedirectMeaning.PROBABLE_FAILURE, RedirectMeaning.LOGIN,
     RedirectMeaning.LOGIN_AFTER_FORM}
)  # fmt: skip
_REJECTING_REDIRECTS: Final = frozenset({RedirectMeaning.FAILURE, RedirectMeaning.LOGIN})
"""After any other 302 or 303 the write may have been processed, so it keeps its idempotency key."""
_OVERLOAD: Final = frozenset({429, 503})
_UNAVAILABLE: Final = _TRY_LATER | {502, 503, 504}  # plus gateway errors

CONTENT_ERRORS: Final = frozenset({400, 409, 410, 413, 415, 422})
"""Statuses that usually concern the message's content, though one replica may be at fault."""

AUTH_OR_ROUTING_ERRORS: Final = frozenset({401, 403, 404, 405, 407, 421})
"""Authentication and routing errors. Like redirects, they may affect one message, or all messages
during a deployment.
"""

CONTENT_ERROR_RETRY_S: Final = 60.0
AUTH_OR_ROUTING_RETRY_S: Final = 3_600.0
"""Minimum retry time for a message rejected with such a status."""

REJECTIONS_MIN: Final = 8
"""Minimum rejections, while other messages are delivered, before dead-lettering. If one of two
replicas rejects everything, one message in 256 reaches this by chance.
"""

_NO_OVERRIDES: Final = StatusRules()
_OUTCOMES_BY_LIST: Final = {
    "success": Outcome.DELIVERED,
    "retry": Outcome.RETRY,
    "open_breaker": Outcome.HOLD,
    "dead_letter": Outcome.DEAD,
}


def http_status_or_equivalent(result: AttemptResult) -> int:
    """Return the HTTP status of a response or of a destination's rejection, or 0 for neither."""
    if isinstance(result, ConsumerResponse):
        return result.status
    return _EQUIVALENT_STATUS.get(result.kind, 0)


def outcome_of(result: AttemptResult, overrides: StatusRules = _NO_OVERRIDES) -> Outcome:
    """Return an attempt's effect on its message: delivered, retried or dead-lettered.

    `overrides` take precedence over the defaults, but a 2xx always delivers.
    """
    if isinstance(result, ConsumerResponse):
        if 200 <= result.status <= 299:
            return Outcome.DELIVERED
        override = _outcome_override_for_status(result.status, overrides)
        if override is Outcome.DELIVERED and result.is_bulk_rejected:
            return Outcome.RETRY
        if override is None and result.redirect is not None:
            override = _REDIRECT_OUTCOMES.get(result.redirect.meaning)
        return override or Outcome.RETRY
    if result.kind is FailureKind.UNDELIVERABLE or isinstance(result, FinalRejection):
        return Outcome.DEAD
    if result.kind in _OPENS_BREAKER:
        return Outcome.HOLD  # affects every message alike
    return Outcome.UNKNOWN if result.kind in _MAY_HAVE_ARRIVED else Outcome.RETRY


def _outcome_override_for_status(status: int, overrides: StatusRules) -> Outcome | None:
    name = None if overrides is _NO_OVERRIDES else overrides.list_with(status)
    return None if name is None else _OUTCOMES_BY_LIST[name]


def redirect_meaning(result: AttemptResult) -> RedirectMeaning | None:
    redirect = result.redirect if isinstance(result, ConsumerResponse) else None
    return None if redirect is None else redirect.meaning


def is_unconfirmed_delivery(result: AttemptResult, overrides: StatusRules) -> bool:
    """Return whether only a guess about a redirect makes this result a delivery."""
    return (
        redirect_meaning(result) is RedirectMeaning.PROBABLE_SUCCESS
        and _outcome_override_for_status(http_status_or_equivalent(result), overrides) is None
    )


def is_guessed_redirect(result: AttemptResult) -> bool:
    """Return whether a redirect's meaning is inferred, and not given by ``on_redirect``."""
    return redirect_meaning(result) in _GUESSES


def is_unrepeatable_redirect(result: AttemptResult, overrides: StatusRules) -> bool:
    """Return whether a redirect makes a dead letter that is not retried even if it does not fit."""
    return (
        redirect_meaning(result) in {RedirectMeaning.UNLISTED, RedirectMeaning.LOGIN_AFTER_FORM}
        and _outcome_override_for_status(http_status_or_equivalent(result), overrides) is None
    )


def retry_time_before_dead_letter_s(
    result: AttemptResult, overrides: StatusRules, *, is_dead_letter: bool
) -> float | None:
    """Return how long a message that gets this error is retried before it is dead-lettered.

    None leaves that to `retry.max_duration`. A redelivered dead letter has failed before, and the operator
    wants a quick result: it fails at once on a content error, and after a minute on an
    authentication or routing error.
    """
    status = http_status_or_equivalent(result)
    if _outcome_override_for_status(status, overrides) is Outcome.RETRY:
        return None
    if status in CONTENT_ERRORS:
        return 0.0 if is_dead_letter else CONTENT_ERROR_RETRY_S
    if is_auth_or_routing_error(result):
        return CONTENT_ERROR_RETRY_S if is_dead_letter else AUTH_OR_ROUTING_RETRY_S
    return None


def is_failure_returned_to_client(result: AttemptResult, overrides: StatusRules) -> bool:
    """Return whether a failure is passed on to a waiting client instead of being retried.

    True for 3xx and 4xx, except "try later" statuses and those with an override. A destination's
    permission errors concern crowd's login, which the client cannot change.
    """
    if not isinstance(result, ConsumerResponse):
        return result.kind is FailureKind.REFUSED
    return (
        300 <= result.status <= 499
        and result.status not in _TRY_LATER
        and not result.rejects_own_credentials
        and _outcome_override_for_status(result.status, overrides) is None
    )


def is_write_rejected_by_consumer(result: AttemptResult, overrides: StatusRules) -> bool:
    """Return whether a response tells its client that the write was not done.

    A 302 or 303 usually follows a successful write, unless its `RedirectMeaning` says otherwise.
    """
    if (
        not isinstance(result, ConsumerResponse)
        or result.rejects_own_credentials
        or outcome_of(result, overrides) is Outcome.DELIVERED
    ):
        return False
    if result.status in _AFTER_A_WRITE:
        return redirect_meaning(result) in _REJECTING_REDIRECTS
    return 300 <= result.status <= 499


def may_have_been_processed(result: AttemptResult, overrides: StatusRules) -> bool:
    """Return whether the consumer may have done the work of a failed attempt (RFC 9110, 9.2.2).

    A status that `overrides` names has the meaning that the operator gave it.
    """
    if not isinstance(result, ConsumerResponse):
        return result.kind in _MAY_HAVE_ARRIVED
    if _outcome_override_for_status(result.status, overrides) is not None:
        return False
    if result.status in _AFTER_A_WRITE:
        return redirect_meaning(result) not in _REJECTING_REDIRECTS
    if OUTCOME_UNKNOWN.describes(result.status, result.body_excerpt):
        return True
    # A gateway responds 502 both if it could not connect and if the application died mid-request.
    return result.status >= 500 and result.status != 503


def is_consumer_wide_failure(result: AttemptResult) -> bool:
    """Return whether any message would have failed this way: nothing reached the consumer."""
    return isinstance(result, AttemptFailure) and result.kind in _CONSUMER_WIDE


def is_sender_side_failure(result: AttemptResult) -> bool:
    """Return whether a failure is crowd's own, and so says nothing of the consumer's health."""
    return isinstance(result, AttemptFailure) and result.kind in _LOCAL_FAILURES


def is_overload(result: AttemptResult) -> bool:
    if isinstance(result, ConsumerResponse):
        return result.status in _OVERLOAD
    return result.kind in {FailureKind.TIMEOUT, FailureKind.BUSY}


def is_throttling(result: AttemptResult) -> bool:
    """Return whether a response explicitly requests less load; a plain 503 may not mean that."""
    return isinstance(result, ConsumerResponse) and (
        result.status == 429 or (result.status == 503 and result.retry_after_s is not None)
    )


def is_response_from_consumer_itself(result: AttemptResult) -> bool:
    """Return whether the consumer itself responded, with no gateway error or "try later"."""
    status = http_status_or_equivalent(result)
    return status > 0 and status not in _UNAVAILABLE


def is_caused_by_message(result: AttemptResult, overrides: StatusRules) -> bool:
    """Return whether a response is probably specific to the request's content."""
    if not isinstance(result, ConsumerResponse):  # tables apply permissions to each row
        return result.kind in _EQUIVALENT_STATUS
    return is_failure_returned_to_client(result, overrides) and not is_auth_or_routing_error(result)


def is_rejected_as_too_large(result: AttemptResult, overrides: StatusRules) -> bool:
    """Return whether a response is a 413 to which the operator has given no other meaning."""
    status = http_status_or_equivalent(result)
    return status == 413 and _outcome_override_for_status(status, overrides) is None


def may_be_caused_by_one_message(result: AttemptResult) -> bool:
    """Return whether a batch may have failed because of one of its messages.

    False for "try later", authentication and routing errors, and requests that never arrived.
    """
    if isinstance(result, ConsumerResponse):
        return result.status not in _TRY_LATER | _OVERLOAD and not is_auth_or_routing_error(result)
    return result.kind in _MAY_HAVE_ARRIVED or result.kind in _EQUIVALENT_STATUS


def is_auth_or_routing_error(result: AttemptResult) -> bool:
    """Return whether a response is a redirect, or an authentication or routing error."""
    status = http_status_or_equivalent(result)
    return status in AUTH_OR_ROUTING_ERRORS or 300 <= status <= 399


def is_confirmation(result: AttemptResult) -> bool:
    """Return whether `result` only stands for a response, because the destination has no statuses."""
    return result is CONFIRMED or result is DISCARDED


def describe_result(result: AttemptResult) -> str:
    """Return a result's public description, for the log and for clients without the admin token.

    Members with release 0.4 or older parse its ``answered NNN`` or ``KIND:`` prefix.
    """
    if is_confirmation(result):
        return "confirmed"
    if isinstance(result, ConsumerResponse):
        cause = ", and crowd cannot get an access token" if result.token_error else ""
        return f"answered {result.status}{cause}"
    public = public_form(result.reason)
    if public != result.reason:
        public = f"{public}; {DETAILS_WITHHELD}" if public else DETAILS_WITHHELD
    return to_printable_line(f"{result.kind}: {public}")


def describe_result_in_full(result: AttemptResult) -> str:
    """Return a result's description for the holder of the admin token. It may quote a message."""
    if not isinstance(result, ConsumerResponse):
        return to_printable_line(f"{result.kind}: {result.reason}")
    if result.token_error:
        return to_printable_line(f"answered {result.status}, and crowd {result.token_error}")
    if result.redirect is None or not result.redirect.url:
        return describe_result(result)
    return to_printable_line(f"answered {result.status}, redirect to {result.redirect.url}")


def describe_stored_failure(error_text: str) -> str:
    """Return the public description of a dead letter's error text: only the failure's kind."""
    kind = next((each for each in FailureKind if error_text.startswith(f"{each}: ")), None)
    return error_text and (f"{kind}: {DETAILS_WITHHELD}" if kind else DETAILS_WITHHELD)


def dead_letter_error_text(result: AttemptResult, *, may_repeat: bool = True) -> str:
    """Return the start of the response body or the failure reason, to store with a dead letter."""
    if isinstance(result, ConsumerResponse):
        text = to_printable_line(result.body_excerpt.decode("utf-8", "replace"))
        if result.redirect is None:
            return text
        return format_detail(result.redirect.label, text)[:DETAIL_LENGTH_MAX]
    warning = "" if may_repeat else _MAY_BE_PROCESSED
    return describe_result_in_full(result)[: DETAIL_LENGTH_MAX - len(warning)] + warning


def to_printable_line(text: str) -> str:
    """Return `text` as one line without control characters, truncated to `DETAIL_LENGTH_MAX`."""
    visible = "".join(character if character.isprintable() else " " for character in text)
    return " ".join(visible.split())[:DETAIL_LENGTH_MAX]


def parse_retry_after_s(value: bytes | None, date: bytes | None) -> float | None:
    """Return a Retry-After header's delay in seconds; None if it is absent or invalid.

    An HTTP date is measured against the response's own Date header, so clock skew has no effect.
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
    except ValueError, TypeError, OverflowError:
        return None


def has_one_response_for_whole_batch(results: Sequence[AttemptResult]) -> bool:
    """Return whether the messages of a batch of two or more share one response.

    Such a response may concern only one of them, so none may be dead-lettered before it has been
    attempted alone.
    """
    return len(results) > 1 and all(result is results[0] for result in results)

"""The `route` decorator for admin API handlers, and their JSON and error (RFC 9457) responses."""

from __future__ import annotations

import json
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, cast

from crowd.http.server import problems
from crowd.http.server.problems import Problem, problem_reply
from crowd.http.server.response import Reply, make_reply
from crowd.model import errors

if TYPE_CHECKING:
    from collections.abc import Callable


NO_STORE: Final = (b"Cache-Control", b"no-store")
JSON_HEADERS: Final = ((b"Content-Type", b"application/json;charset=UTF-8"), NO_STORE)

_QUOTED_MAX: Final = 80
"""Maximum characters of untrusted input echoed in a response, so that it fits on one line."""

_PROBLEM_BY_ERROR: Final = (  # the first matching class wins
    (errors.UnknownMemberError, problems.UNKNOWN_MEMBER),
    (errors.UnknownConsumerError, problems.UNKNOWN_CONSUMER),
    (errors.UnknownDeadLetterError, problems.UNKNOWN_LETTER),
    (errors.UnknownJobError, problems.UNKNOWN_ORDER),
    (errors.ChangeRefusedError, problems.CHANGE_REFUSED),
)


class AdminRequestError(Exception):
    """Error that an admin handler raises to send an HTTP error with an RFC 9457 JSON body."""

    def __init__(self, problem: Problem, detail: str) -> None:
        super().__init__(detail)
        self.problem = problem


def route[Handler: Callable[..., Any]](
    method: str, path: str, invalid: Problem | None = None
) -> Callable[[Handler], Handler]:
    """Mark a method as an endpoint's handler, and turn the errors it raises into responses.

    `invalid` is the problem type for ValueError and ConfigurationError; without it they are
    internal errors. A handler returns a response, or a Deferred of one. It may instead stream the
    response, and then fire the Deferred with None.
    """

    def decorate(handler: Handler) -> Handler:
        @wraps(handler)
        def wrapper(*arguments: Any, **path_values: Any) -> Any:
            try:
                return handler(*arguments, **path_values)
            except (AdminRequestError, errors.ChangeRefusedError) as error:
                return error_response(error)
            except (errors.ConfigurationError, ValueError) as error:
                if invalid is None:
                    raise
                return problem_reply(invalid, "; ".join(getattr(error, "problems", [str(error)])))

        wrapper.endpoint = method, path  # type: ignore[attr-defined]  # read by the site
        return cast("Handler", wrapper)

    return decorate


def error_response(error: AdminRequestError | errors.ChangeRefusedError) -> Reply:
    if isinstance(error, AdminRequestError):
        return problem_reply(error.problem, str(error))
    if isinstance(error, errors.BacklogNotEmptyError):
        return problem_reply(
            problems.BACKLOG_LEFT, str(error), extension_members=(("backlog", error.backlog),)
        )
    problem = next(problem for kind, problem in _PROBLEM_BY_ERROR if isinstance(error, kind))
    return problem_reply(problem, str(error))


def json_response(status: int, value: Any) -> Reply:
    return make_reply(status, JSON_HEADERS, json.dumps(value).encode("ascii") + b"\n")


def quote_untrusted_input(value: str | bytes) -> str:
    """Quote, escape and truncate untrusted input for use in a one-line message."""
    text = value.decode("utf-8", "replace") if isinstance(value, bytes) else value
    return ascii(text if len(text) <= _QUOTED_MAX else text[:_QUOTED_MAX] + "…")

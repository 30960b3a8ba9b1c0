"""Handler for ``POST /api/retry``, which makes a consumer's retries due now.

Retry times are the leader's own state, so this needs no log entry: a follower forwards the request
and relays the result. The leader replicates the new times with its next report of retry state.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.admin.api.routing import AdminRequestError, json_response, route
from crowd.admin.ops.consumers import get_consumer_id_or_raise
from crowd.http.server.problems import BAD_CHANGE, CHANGE_REFUSED, UNKNOWN_MESSAGE, problem_reply
from crowd.model.message import Position

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from crowd.admin.auth import AdminAuth
    from crowd.admin.ops.retry import RetryAdmin, RetryResult
    from crowd.http.server.response import Reply
    from crowd.ledger import Ledger

_EXAMPLE: Final = '{"consumer": "audit"}'


class RetryRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    consumer: str
    id: str | None = None


@dataclass(frozen=True)
class RetryApi:
    ledger: Ledger
    retries: RetryAdmin
    auth: AdminAuth

    @route("POST", "/api/retry", BAD_CHANGE)
    def retry_now(self, request: Any) -> Deferred[Reply]:
        body = self.auth.read_json_body(request, RetryRequest, _EXAMPLE)
        consumer = get_consumer_id_or_raise(self.ledger, body.consumer)
        position = Position(0) if body.id is None else self.ledger.ids.position_for_id(body.id)
        if position is None or (body.id is not None and position < 1):
            raise AdminRequestError(UNKNOWN_MESSAGE, "this ID does not belong to this cluster")

        def render(result: RetryResult) -> Reply:
            if result.refusal:
                return problem_reply(CHANGE_REFUSED, result.refusal)
            return json_response(
                200, {"consumer": body.consumer, "due": result.due, "probing": result.probing}
            )

        return self.retries.retry_now(consumer, position).addCallback(render)

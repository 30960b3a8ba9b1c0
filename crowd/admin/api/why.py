"""Handler for ``GET /api/why/ID``, which explains a message's delivery state.

The producer's request and the consumers' responses and error texts are shown only with the token.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from crowd.admin.api.dead_letters import stored_message_to_json
from crowd.admin.api.routing import json_response, route
from crowd.delivery.scheduling.outcome import DETAILS_WITHHELD
from crowd.http.server.problems import MESSAGE_GONE, UNKNOWN_MESSAGE, problem_reply
from crowd.model.echoed_credentials import EchoMask, mask_attempts
from crowd.model.errors import MalformedMessageError
from crowd.model.tombstone import is_tombstone

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from crowd.admin.auth import AdminAuth
    from crowd.admin.ops.search_manager import FetchedMessage, SearchManager
    from crowd.admin.ops.why import MessageDeliveryExplainer
    from crowd.http.server.response import Reply
    from crowd.model.credential_mask import CredentialMask

_PROBLEM_BY_STATE: Final = {"unknown": UNKNOWN_MESSAGE, "gone": MESSAGE_GONE}


@dataclass(frozen=True)
class MessageExplanationApi:
    explanations: MessageDeliveryExplainer
    auth: AdminAuth
    mask: CredentialMask
    searches: SearchManager

    @route("GET", "/api/why/<name>")
    def explain_message(self, request: Any, name: str) -> Deferred[Reply]:
        def render(explanation: dict[str, Any]) -> Reply | Deferred[Reply]:
            if (problem := _PROBLEM_BY_STATE.get(explanation["state"])) is not None:
                return problem_reply(problem, f"{explanation['why']}. {explanation['do']}")
            if not self.auth.is_authenticated(request):
                return json_response(200, _redact_request_and_responses(explanation))
            consumers = [_with_full_error_texts(each) for each in explanation["consumers"]]
            if accepted := explanation["accepted"]:
                accepted = accepted | {"masked_target": self.mask.mask_url(accepted["target"])}
            full = explanation | {"accepted": accepted, "consumers": consumers}
            if request.args.get(b"masked") != [b"true"]:
                return json_response(200, full)
            fetched = self.searches.fetch_message(explanation["position"])
            return fetched.addCallback(self._render_masked, full)

        return self.explanations.explain(name).addCallback(render)

    def _render_masked(self, found: FetchedMessage | None, explanation: dict[str, Any]) -> Reply:
        message = None
        if found is not None:
            _, stored = found
            with suppress(MalformedMessageError):
                message = (
                    None if is_tombstone(stored) else stored_message_to_json(stored, self.mask)
                )
        echoes = EchoMask(message)
        for consumer in explanation["consumers"]:
            mask_attempts(consumer, echoes.mask_error)
        return json_response(200, explanation)


def _with_full_error_texts(consumer: dict[str, Any]) -> dict[str, Any]:
    """Replace the public form of each failure that got no response with its full text."""
    why = consumer["why"]
    attempts: list[dict[str, Any]] = []
    for attempt in reversed(consumer["last"]):
        is_failure = attempt["status"] is None and attempt["said"]
        if is_failure and not attempts:  # `why` cites only the last attempt
            why = why.replace(attempt["answer"], attempt["said"])
        attempts.append(
            attempt | {"answer": attempt["said"], "said": ""} if is_failure else dict(attempt)
        )
    # An open circuit breaker may cite the failure of another message.
    why = why.replace(DETAILS_WITHHELD, "`crowd status` shows the full error")
    return consumer | {"why": why, "last": attempts[::-1]}


def _redact_request_and_responses(explanation: dict[str, Any]) -> dict[str, Any]:
    """Redact the producer's request and the consumers' responses and error texts."""
    accepted = explanation["accepted"]
    return explanation | {
        "accepted": accepted and {key: accepted[key] for key in ("at_us", "by")},
        "consumers": [
            each | {"last": [attempt | {"said": ""} for attempt in each["last"]]}
            for each in explanation["consumers"]
        ],
    }

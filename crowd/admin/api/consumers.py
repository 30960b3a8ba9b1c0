"""Handlers for ``/api/consumers``. A 202 response means proposed, not yet committed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec

from crowd.admin.api.query_string import QueryParams
from crowd.admin.api.routing import AdminRequestError, json_response, route
from crowd.admin.auth import AdminAuth, EmptyRequest
from crowd.config.codec import decode_consumer
from crowd.config.consumer_table import format_table
from crowd.config.definition_json import definition_from_json, with_valid_placeholders
from crowd.http.server.problems import BAD_CHANGE, NOT_FOUND
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.internet.defer import Deferred

    from crowd.admin.ops.consumers import ConsumerAdmin
    from crowd.http.server.response import Reply

_EXAMPLE: Final = '{"name": "audit", "url": "http://127.0.0.1:8080"}'


class SkipMessagesRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    through: Annotated[int, msgspec.Meta(ge=1, le=INTEGER_MAX)] | None = None


class RemoveConsumerRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    backlog: Literal["drop", "drop_if_safe"] | None = None


@dataclass(frozen=True)
class ConsumerApi:
    """HTTP handlers that list and change consumers."""

    consumers: ConsumerAdmin
    auth: AdminAuth
    refresh_delivery_progress: Callable[[], Deferred[None]]

    @route("GET", "/api/consumers")
    def list_consumers(self, request: Any) -> Deferred[Reply]:
        def render(_: None) -> Reply:
            report = {
                "consumers": self.consumers.describe_consumers(),
                "removals": self.consumers.describe_removals(),
                "last_position": self.consumers.last_position,
            }
            return json_response(200, self.auth.redact_consumer_secrets(request, report))

        return self.refresh_delivery_progress().addCallback(render)

    @route("GET", "/api/consumers/<name>")
    def show_table(self, request: Any, name: str) -> Reply:
        report = {"consumers": [self.consumers.describe_definition(name)]}
        (consumer,) = self.auth.redact_consumer_secrets(request, report)["consumers"]
        fields, is_redacted = consumer["definition"], consumer.get("redacted", False)
        if is_redacted:
            fields = with_valid_placeholders(fields)
        lines = format_table(decode_consumer(definition_from_json(fields)))
        table = {"toml": "\n".join(lines), "redacted": is_redacted}
        return json_response(200, table | {"dependents": self.consumers.describe_dependents(name)})

    @route("POST", "/api/consumers", BAD_CHANGE)
    def create_or_update(self, request: Any) -> Reply:
        table = self.auth.read_json_body(request, dict[str, Any], _EXAMPLE)
        return self._proposed(self.consumers.propose_definition(table))

    @route("POST", "/api/apply/consumers", BAD_CHANGE)
    def apply_together(self, request: Any) -> Reply:
        tables = self.auth.read_json_body(request, list[dict[str, Any]], f"[{_EXAMPLE}]")
        query = QueryParams(request.args)
        force = query.get_choice("force", ("true", "false")) == "true"
        query.reject_unknown_keys()
        return self._proposed(
            {"consumers": self.consumers.propose_definitions(tables, force=force)}
        )

    def _proposed(self, fields: dict[str, Any]) -> Reply:
        return json_response(
            202, {"asked": "apply", **fields, "request": self.consumers.last_request()}
        )

    @route("POST", "/api/check/consumer", BAD_CHANGE)
    def check_table(self, request: Any) -> Reply:
        # Not a parameter of `create_or_update`: an older node would ignore it, and apply the table.
        table = self.auth.read_json_body(request, dict[str, Any], _EXAMPLE)
        return json_response(200, msgspec.to_builtins(self.consumers.check_definition(table)))

    @route("POST", "/api/consumers/<name>/<action>", BAD_CHANGE)
    def pause_resume_skip_or_remove(self, request: Any, name: str, action: str) -> Reply:
        result: dict[str, Any] = {"asked": action, "name": name}
        match action:
            case "pause" | "resume":
                self.auth.read_json_body(request, EmptyRequest)
                self.consumers.pause_or_resume(name, action)
            case "skip":
                through = self.auth.read_json_body(request, SkipMessagesRequest).through
                result["through"] = self.consumers.skip_messages(name, through)
            case "remove":
                backlog = self.auth.read_json_body(request, RemoveConsumerRequest).backlog
                if backlog == "drop_if_safe":
                    self.consumers.remove_if_safe_to_drop(name)
                else:
                    self.consumers.remove(name, drop=backlog == "drop")
                if backlog is not None:
                    result["backlog"] = backlog
            case _:
                detail = "unknown action; expected one of pause, resume, skip, remove"
                raise AdminRequestError(NOT_FOUND, detail)
        return json_response(202, result)

"""Handlers for ``/api/replays``, which redeliver past messages from the log to one consumer.

A 202 response means that the change was proposed to Raft, and may not be committed yet.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.logger import Logger

from crowd.admin.api.routing import AdminRequestError, json_response, route
from crowd.admin.auth import REDACTED, AdminAuth, EmptyRequest
from crowd.admin.ops.replays import ReplayAdmin, ReplayRequest
from crowd.http.server.problems import BAD_CHANGE, NOT_FOUND

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.internet.defer import Deferred

    from crowd.http.server.response import Reply

_EXAMPLE: Final = '{"consumer": "crm", "since": "2026-11-24T10:00:00Z"}'


@dataclass(frozen=True)
class ReplayApi:
    """HTTP handlers that list, start and control replays."""

    _log = Logger()

    replays: ReplayAdmin
    auth: AdminAuth
    refresh_delivery_progress: Callable[[], Deferred[None]]

    @route("GET", "/api/replays")
    def list_replays(self, request: Any) -> Deferred[Reply]:
        def render(_: None) -> Reply:
            report = self.replays.describe_replays()
            if not self.auth.is_authenticated(request):
                for replay in report["replays"]:
                    replay["text"] = replay["text"] and REDACTED
            return json_response(200, report)

        return self.refresh_delivery_progress().addCallback(render)

    @route("POST", "/api/replays/count", BAD_CHANGE)
    def preview_replay(self, request: Any) -> Deferred[Reply]:
        body = self.auth.read_json_body(request, ReplayRequest, _EXAMPLE)
        preview = self.replays.dry_run(body)
        return preview.addCallback(partial(json_response, 200))

    @route("POST", "/api/replays", BAD_CHANGE)
    def start_replay(self, request: Any) -> Reply:
        started = self.replays.start(self.auth.read_json_body(request, ReplayRequest, _EXAMPLE))
        loggable = {name: value for name, value in started.items() if name != "text"}
        self._log.info("operator requested a replay: {begun}", begun=loggable)
        return json_response(202, {"asked": "replay", **started})

    @route("POST", "/api/replays/<name>/<action>", BAD_CHANGE)
    def pause_resume_or_cancel(self, request: Any, name: str, action: str) -> Reply:
        self.auth.read_json_body(request, EmptyRequest)
        result: dict[str, Any] = {"asked": action, "name": name}
        match action:
            case "cancel":
                result |= self.replays.cancel(name)
            case "pause" | "resume":
                self.replays.pause_or_resume(name, action)
            case _:
                detail = "unknown action; expected one of pause, resume, cancel"
                raise AdminRequestError(NOT_FOUND, detail)
        self._log.info("operator requested to {change} {name}", change=action, name=name)
        return json_response(202, result)

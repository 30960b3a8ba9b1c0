"""Handlers for ``/api/replays``: preview, start, list, pause, resume and cancel replays."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.logger import Logger

from crowd.admin.auth import REDACTED, answered, told, wrong
from crowd.admin.consumer_api import EmptyRequest
from crowd.admin.replays import ReplayRequest
from crowd.http.server.problems import NOT_FOUND

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from crowd.admin.auth import AdminAuth
    from crowd.admin.replays import ReplayAdmin
    from crowd.http.server.response import Reply

_EXAMPLE: Final = '{"consumer": "crm", "since": "2026-11-24T10:00:00Z"}'


class ReplayApi:
    """Handlers for ``/api/replays``."""

    _log = Logger()

    def __init__(self, replays: ReplayAdmin, access_check: AdminAuth) -> None:
        self._replays = replays
        self._access_check = access_check

    def show(self, request: Any) -> Reply:
        """Handle ``GET /api/replays``. Search texts are shown only with the token."""
        found = self._replays.describe()
        if not self._access_check.knows(request):
            for replay in found["replays"]:
                replay["text"] = replay["text"] and REDACTED
        return told(200, found)

    def count(self, request: Any) -> Reply | Deferred[Reply]:
        """Handle ``POST /api/replays/count``, a dry run that takes at most a few seconds."""
        counting: list[Deferred[dict[str, Any]]] = []

        def ask() -> Reply:
            counting.append(self._replays.counted(self._wanted(request)))
            return told(200, None)

        reply = answered(ask)
        return counting[0].addCallback(partial(told, 200)) if counting else reply

    def begin(self, request: Any) -> Reply:
        """Handle ``POST /api/replays``."""

        def ask() -> Reply:
            started = self._replays.begin(self._wanted(request))
            public = {name: value for name, value in started.items() if name != "text"}
            self._log.info("an operator asks: replay {begun}", begun=public)
            return told(202, {"asked": "replay", **started})

        return answered(ask)

    def change(self, request: Any, name: str, change: str) -> Reply:
        """Handle ``POST /api/replays/NAME/CHANGE``."""

        def ask() -> Reply:
            self._access_check.words(request, EmptyRequest)
            found: dict[str, Any] = {}
            if change == "cancel":
                found = self._replays.cancel(name)
            elif change in {"pause", "resume"}:
                self._replays.control(name, change)  # type: ignore[arg-type]  # one of both
            else:
                raise wrong(
                    NOT_FOUND, "found no such change; expected one of pause, resume, cancel"
                )
            self._log.info("an operator asks: {change} {name}", change=change, name=name)
            return told(202, {"asked": change, "name": name, **found})

        return answered(ask)

    def _wanted(self, request: Any) -> ReplayRequest:
        return self._access_check.body(request, ReplayRequest, _EXAMPLE)

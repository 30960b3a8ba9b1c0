"""Detection of consumers that stay paused while their backlog grows.

The log does not record when a pause began, so each node measures from when it first saw it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from crowd.config.destinations import is_void
from crowd.model.units import format_count, format_duration
from crowd.node.alerts import CONSUMER_PAUSED, Alert

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger.consumers import Consumer
    from crowd.model.message import ConsumerId

LONG_PAUSE_S: Final = 900.0
"""Longer than a deploy or a migration, and equal to the backlog age that alerts without a pause."""

GROWTH_WINDOW_S: Final = 3600.0
"""A backlog counts as growing for this long, so that a trickle is one problem."""


@dataclass
class _Pause:
    name: str
    since_s: float
    backlog: int
    discards: bool = False
    grew_s: float = -math.inf


class PauseTracker:
    """The duration and backlog of each current pause. Pure."""

    def __init__(self) -> None:
        self._pauses: dict[ConsumerId, _Pause] = {}
        self._now_s = 0.0

    def observe(self, consumers: Iterable[Consumer], now_s: float) -> None:
        before, self._pauses, self._now_s = self._pauses, {}, now_s
        for each in consumers:
            if each.paused:
                pause = before.get(each.id) or _Pause(each.definition.name, now_s, each.backlog)
                if each.backlog > pause.backlog:
                    pause.grew_s = now_s
                pause.backlog, pause.discards = each.backlog, is_void(each.settings)
                self._pauses[each.id] = pause

    def alerts(self) -> list[Alert]:
        return [
            _alert(pause, self._now_s - pause.since_s)
            for pause in self._pauses.values()
            if self._now_s - pause.since_s >= LONG_PAUSE_S
            and self._now_s - pause.grew_s < GROWTH_WINDOW_S
            and pause.backlog
        ]


def _alert(pause: _Pause, paused_s: float) -> Alert:
    title = f"{pause.name} is still paused, and its backlog is growing"
    why = (
        f"It has been paused for at least {format_duration(paused_s, coarse=True)}, and has "
        f"{format_count(pause.backlog, 'pending message')}. Once its backlog is full, producers get 503"
    )
    do = "Resume delivery, or remove the consumer if it is no longer needed"
    if pause.discards:
        do += ". Its `url` is `void:`, so resuming discards the backlog"
    return Alert(CONSUMER_PAUSED, pause.name, title, why, do, f"crowd consumer resume {pause.name}")

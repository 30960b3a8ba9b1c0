"""Consumer health conditions, each described with its duration and advice for the operator.

The descriptions appear in ``/readyz``, the CLI and the dashboard. The log gets one line when a
condition starts and one when it clears.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.delivery.reason import cause_of

if TYPE_CHECKING:
    from twisted.logger import Logger

    from crowd.delivery.lane import Lane

KINDS: Final = {
    "held": "is back",
    "refuses": "refuses few messages again",
    "no_room": "has room for its dead letters again",
    "stuck": "takes new messages again",
}
"""Each condition, with the text logged when it clears. In order: the circuit breaker is open, there
is a burst of dead letters, dead letters are at their limit, and the queue is too full for new
messages.
"""


def kinds_of(lane: Lane) -> frozenset[str]:
    """Return the active conditions from `KINDS`. Called every turn, and takes a microsecond.

    A replay's open breaker is omitted: its consumer reports the condition if new messages fail too.
    """
    plan = lane.plan
    if not (plan.hold.held or plan.aside or lane.flood.count or plan.is_stuck):
        return _NONE
    is_held = plan.hold.held and not lane.is_replay
    there = (is_held, bool(lane.flood.count), bool(plan.aside), plan.is_stuck)
    return frozenset(kind for kind, is_there in zip(KINDS, there, strict=True) if is_there)


_NONE: Final[frozenset[str]] = frozenset()


def sentence(kind: str, lane: Lane, now_s: float) -> str:
    """Describe one active condition."""
    plan, name = lane.plan, lane.definition.name
    if kind == "held":
        why, next_s = plan.held(now_s)
        return (
            f"held for {now_s - plan.hold.since_s:.0f} s: {why}, and nothing was delivered meanwhile; the "
            f"next try is in {max(0.0, (next_s or now_s) - now_s):.0f} s. {cause_of_hold(lane)[1]}"
        )
    if kind == "refuses":
        return (
            f"{lane.flood.count} messages became dead letters in {now_s - lane.flood.since_s:.0f} s: "
            f"{lane.flood.why}. See `crowd dead list --consumer {name}`"
        )
    if kind == "no_room":
        return (
            f"{len(plan.aside)} refused messages wait, as {lane.no_room}. Replay or purge some, or raise "
            "dead.bytes if that is the bound"
        )
    return (
        f"takes nothing new, as it has {plan.backlog.full_of}. The first has to be taken, or given up with "
        f"`crowd consumer skip {name}`"
    )


def cause_of_hold(lane: Lane) -> tuple[str, str]:
    """Return a keyword for why the circuit breaker is open, based on the last result, and advice."""
    last = lane.lately.last
    if last is None:  # it opened under an earlier leader
        return "held", "See that it runs, and that its url, certificate and passwords are right"
    return cause_of(last.answer, lane.definition.name)


def troubles_of(lane: Lane, now_s: float) -> dict[str, str]:
    """Return a description of each active condition, by kind."""
    there = kinds_of(lane)
    return {kind: sentence(kind, lane, now_s) for kind in KINDS if kind in there}


HELD_TOLD_S: Final = 2.0
"""An open breaker is logged only after this long. A rate-limited API opens and closes it every
second.
"""


class Herald:
    """Logs each health condition once when it starts and once when it clears."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._told: dict[str, float] = {}  # start time of each logged condition

    def look(self, lane: Lane, now_s: float) -> None:
        """Log the conditions that changed. Call it every turn."""
        there = kinds_of(lane)
        if (
            "held" in there
            and "held" not in self._told
            and now_s - lane.plan.hold.since_s < HELD_TOLD_S
        ):
            there -= {"held"}
        if there == self._told.keys():
            return
        name = lane.definition.name
        for kind in KINDS:
            if kind in there and kind not in self._told:
                self._told[kind] = now_s
                words = sentence(kind, lane, now_s)
                self._log.warn("consumer {consumer}: {words}", consumer=name, words=words)
            elif kind not in there and kind in self._told:
                since_s = now_s - self._told.pop(kind)
                words = f"{KINDS[kind]}, after {since_s:.0f} s"
                self._log.info("consumer {consumer} {words}", consumer=name, words=words)

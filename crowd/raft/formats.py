"""Formats of the log: which the members understand, and what may enter the log by that.

Decides whether the log's format allows a command, and who stands in the way of a later format. Leaves what
each format brought to docs/internals/log-format.md, and the raising to the log's own `RaiseFormat`.

Each node's hello says the newest format that it understands. What needs a later one than the log's is
not offered: in its place the node asks for the format to be raised, and that only while every member is
connected and understands it. The leader looks again before it appends. So the way back to an older crowd
stays open until something is used that it lacks, and what it lacks is in no log that it reads.

In the reactor only.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.logger import Logger

from crowd.config import options
from crowd.model.command import (
    ERASE_SINCE,
    FORMAT,
    REJECT_SINCE,
    RELOCATE_SINCE,
    Define,
    Erase,
    Once,
    RaiseFormat,
    Reject,
    Relocate,
)
from crowd.model.definition import CONSUMERS_MAX, FIRST_FORMAT_MAX, ROUTES_MAX
from crowd.model.idempotency import OWNERS_SINCE

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger import Ledger
    from crowd.model.command import Command


def needs(command: Command) -> tuple[int, str]:
    """Return the format that the log must have to hold `command`, and what of it needs that, in words."""
    if isinstance(command, Once):
        command = command.command
    if isinstance(command, RaiseFormat):
        return command.version, f"format {command.version} of the log"
    if isinstance(command, Erase):
        return ERASE_SINCE, "that messages are to be erased"
    if isinstance(command, Reject):
        return REJECT_SINCE, "a rejected write"
    if isinstance(command, Relocate):
        return RELOCATE_SINCE, "that pending messages are to be relocated"
    needed = 0, ""  # any log may hold it, one before its birth too
    if isinstance(command, Define):
        if len(command.routes) > FIRST_FORMAT_MAX[0]:
            needed = 2, f"{len(command.routes)} routes in one file"
        for route in command.routes:
            for name, since in options.ROUTE.since(route).items():
                needed = max(needed, (since, f"option {name} of route {route.path}"))
        for consumer in command.consumers:
            if not consumer.url.startswith(("http://", "https://")):
                needed = max(needed, (2, f"the url of consumer {consumer.name}"))
            for name, since in options.CONSUMER.since(consumer).items():
                needed = max(needed, (since, f"option {name} of consumer {consumer.name}"))
    return needed


class Formats:
    """What this node knows of the members' formats."""

    _log = Logger()

    def __init__(self, node: str, ledger: Ledger) -> None:
        self._node = node
        self._ledger = ledger
        self._heard: dict[str, int] = {}
        self.newest = FORMAT
        """The newest format that this node understands, as its hello says."""
        self.waiting = ""
        """Why something that this node wants of the log has to wait, in words; else empty."""

    def heard(self, name: str, newest: int) -> None:
        """Take what a peer's hello says."""
        self._heard[name] = newest

    def left(self, name: str) -> None:
        """Forget a peer whose link is gone: it may come back as another version."""
        self._heard.pop(name, None)

    def knows(self, name: str, version: int) -> bool:
        """Tell whether a peer that is connected understands a format, and what came with it."""
        return self._heard.get(name, 0) >= version

    def understood(self) -> dict[str, int | None]:
        """Return the newest format that each member understands; None for one that is not connected."""
        names = sorted({*self._ledger.members, *self._heard} - {self._node})
        return {self._node: self.newest, **{name: self._heard.get(name) for name in names}}

    def obstacle(self, version: int) -> str:
        """Return which members keep the log from having this format, in words; empty if none does."""
        found = []
        for name, newest in self.understood().items():
            if newest is None:
                found.append(f"{name} is not connected, and may run an older crowd")
            elif newest < version:
                found.append(f"{name} runs an older crowd: upgrade it first")
        return "; ".join(found)

    def objection(self, command: Command) -> str:
        """Return why the log cannot hold `command`, nor be made to, in words; empty if it can."""
        if objection := self._crowd(command):
            return objection
        version, what = self._needs(command)
        if version <= self._ledger.format:
            return ""
        obstacle = self.obstacle(version)
        return obstacle and f"found {what}; expected every member to know it, but {obstacle}"

    def fit(self, wanted: Iterable[Command]) -> list[Command]:
        """Return what to offer of what this node wants, now that the log's format is what it is.

        In place of what needs a later one it is to raise the format, or nothing; `waiting` says so.
        """
        offers: list[Command] = []
        later, waiting, tell = 0, "", self._log.info
        if self._keys_are_many():
            obstacle = self.obstacle(OWNERS_SINCE)
            later = 0 if obstacle else OWNERS_SINCE
            asked = obstacle or f"the leader is asked for format {OWNERS_SINCE}"
            waiting = f"a third of the idempotency keys are in use, so each producer is to have its share; {asked}"
        for command in wanted:
            version, what = self._needs(command)
            if objection := self.objection(command):
                waiting, tell = objection, self._log.warn
            elif version <= self._ledger.format:
                offers.append(command)
            else:
                later = max(later, version)
                waiting = waiting or f"the leader is asked for format {version}, for {what}"
        if waiting and waiting != self.waiting:
            tell("waits for the log's format: {why}", why=waiting)
        self.waiting = waiting
        return [*offers, RaiseFormat(later)] if later else offers

    def _keys_are_many(self) -> bool:
        """Tell whether it is time to tell producers' keys apart.

        It is before any of them go early, and while those from before, which become one share, are fewer
        than the other shares can be.
        """
        ledger = self._ledger
        are_many = ledger.keys_held * 3 > ledger.key_bounds.count_max > 0
        return are_many and ledger.format < OWNERS_SINCE

    def admits(self, command: Command) -> bool:
        """Tell whether a leader may append `command` now; if not, it is offered again."""
        if isinstance(command, RaiseFormat):
            return not self.obstacle(command.version)
        return self._needs(command)[0] <= self._ledger.format and not self._crowd(command)

    def _needs(self, command: Command) -> tuple[int, str]:
        """Return what `needs` does, for a file with all that the ledger has beside it."""
        version, what = needs(command)
        routes, consumers = self._together(command)
        if version < 2 and (routes > FIRST_FORMAT_MAX[0] or consumers > FIRST_FORMAT_MAX[1]):
            return 2, f"{routes} routes and {consumers} consumers in the cluster"
        return version, what

    def _crowd(self, command: Command) -> str:
        """Return in words why there is no room for a file in any format; empty if there is."""
        routes, consumers = self._together(command)
        if routes <= ROUTES_MAX and consumers <= CONSUMERS_MAX:
            return ""
        return (
            f"found {routes} routes and {consumers} consumers with those that the cluster has; "
            f"expected at most {ROUTES_MAX} and {CONSUMERS_MAX}"
        )

    def _together(self, command: Command) -> tuple[int, int]:
        if isinstance(command, Once):
            command = command.command
        return self._ledger.together(command) if isinstance(command, Define) else (0, 0)

"""Audit log of changes to consumers, routes and idempotency limits.

Every node logs a change when it applies it. Each line has the entry's index and log time, because
a node that is catching up applies it late. A restart applies entries again, but does not log them
again, unless a crash lost `ConfigRecord.logged_index`.

Replays are not logged here: they are temporary, and their search text is private.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from twisted.logger import Logger

from crowd.config import options
from crowd.config.codec import decode_consumer
from crowd.config.table_reader import format_url_redacted
from crowd.ledger.route_coverage import unconsumed_routes
from crowd.model.command import NO_FILE_HASH, ApplyConfig
from crowd.model.message import Position
from crowd.model.units import format_count, format_utc_time
from crowd.node.config_edits import consumers_in_force
from crowd.node.definition_diff import changed_options
from crowd.node.discarding_edits import discarding_edit_warnings

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.schema import TableSchema
    from crowd.ledger import Ledger
    from crowd.model.command import RemoveConsumer
    from crowd.model.definition import ConsumerDefinition, IdempotencyKeyLimits, RouteDefinition
    from crowd.node.config_record import ConfigRecord

ROUTES_PER_LINE: Final = 100
"""Added and removed routes share lines, because one file can have thousands."""


class _Definitions(NamedTuple):
    routes: dict[str, RouteDefinition]
    consumers: dict[str, ConsumerDefinition]
    limits: IdempotencyKeyLimits
    unconsumed: list[str]
    """The routes that a member stores, and that no consumer receives."""


class DefinitionChangeLogger:
    """Compares the ledger's definitions with their previous state after each command or snapshot."""

    _log = Logger()

    def __init__(self, ledger: Ledger, record: ConfigRecord, last_log_index: int) -> None:
        self._ledger, self._record = ledger, record
        self._previous = self._read_definitions()
        if record.logged_index > last_log_index:  # the log was replaced, but the record was not
            record.set_logged_index(last_log_index)

    def on_command_applied(self, command: ApplyConfig | RemoveConsumer) -> None:
        if not isinstance(command, ApplyConfig):
            self._log_changes("an operator's command")
        elif command.file_hash == NO_FILE_HASH:
            self._log_changes(f"an operator's command on node {command.node}")
        else:
            self._log_changes(f"the configuration file of node {command.node}")

    def on_snapshot_installed(self) -> None:
        self._log_changes("earlier entries that this node received as a snapshot")

    def _read_definitions(self) -> _Definitions:
        ledger = self._ledger
        routes = {path: route.definition for path, route in ledger.routes.items()}
        return _Definitions(
            routes, consumers_in_force(ledger), ledger.idempotency.limits, unconsumed_routes(ledger)
        )

    def _log_changes(self, source: str) -> None:
        old, self._previous = self._previous, self._read_definitions()
        index = self._ledger.applied_index
        if index <= self._record.logged_index or old == self._previous:
            return
        time = format_utc_time(self._ledger.log_time_us // 1_000_000 * 1_000_000)
        for change, detail in _describe_changes(old, self._previous):
            self._log.info(
                "{change} by {origin} (entry {index}, {at}){detail}",
                change=change, origin=source, index=index, at=time, detail=detail and f": {detail}",
            )  # fmt: skip
        for each in discarding_edit_warnings(
            old.consumers.values(), self._previous.consumers.values()
        ):
            self._log.warn("{warning}", warning=each)
        self._warn_of_earlier_messages(old)
        self._record.set_logged_index(index)

    def _warn_of_earlier_messages(self, old: _Definitions) -> None:
        """Name the messages that a route's first consumer does not get, while they can be replayed."""
        ledger = self._ledger
        for path in old.unconsumed:
            mask = ledger.route_bitmask_for_paths([path])
            if not ledger.accepted_on_route(path) or not (
                subscribers := [x for x in ledger.non_replay_consumers() if x.route_mask & mask]
            ):
                continue
            last = min(
                ledger.last_position
                if each.definition.name in old.consumers
                else each.from_position
                for each in subscribers
            )
            if count := ledger.count_stored_messages_up_to(last, mask):
                self._log.warn(
                    "route {path} had no consumer, and {name} does not get its {earlier}; "
                    "to deliver them, run `crowd replay {name} --route {quoted} --until {until}` before they leave the log",
                    path=path, name=subscribers[0].definition.name, quoted=shlex.quote(path),
                    earlier=format_count(count, "earlier message"),
                    until=ledger.ids.id_for_position(Position(last + 1)),
                )  # fmt: skip


def _describe_changes(old: _Definitions, new: _Definitions) -> Iterator[tuple[str, str]]:
    """Yield a summary and the details of each change."""
    for verb, before, after in (("removed", new, old), ("added", old, new)):
        paths = [path for path in after.routes if path not in before.routes]
        for start in range(0, len(paths), ROUTES_PER_LINE):
            yield f"routes {verb}", ", ".join(paths[start : start + ROUTES_PER_LINE])
        for name, consumer in after.consumers.items():
            if name not in before.consumers:
                urls = ", ".join(map(format_url_redacted, decode_consumer(consumer).urls))
                yield f"consumer {name} {verb}", f"url {urls}"
    yield from _describe_edits("route", options.ROUTE, old.routes, new.routes)
    yield from _describe_edits("consumer", options.CONSUMER, old.consumers, new.consumers)
    if changes := changed_options(options.IDEMPOTENCY_LIMITS, old.limits, new.limits):
        yield "limits changed", "; ".join(map(str, changes))


def _describe_edits(
    noun: str, schema: TableSchema, old: dict[str, Any], new: dict[str, Any]
) -> Iterator[tuple[str, str]]:
    for name, definition in new.items():
        if old.get(name, definition) != definition:
            changes = changed_options(schema, old[name], definition)
            yield f"{noun} {name} changed", "; ".join(map(str, changes))

"""Decides on which routes this node may accept messages, in every log format.

From format 5 on, the ledger knows (`crowd.node.revision_proposer`). Older formats record no
promises, so there a file is logged only if the cluster then keeps them all. Until it is, the
promises that are not kept yet delay messages, or cause 503s if the file must wait for a member.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.ledger.conflicts import drops_promised_messages
from crowd.ledger.revisions import consumer_label

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from crowd.config.loader import Configuration
    from crowd.model.command import Command
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import RouteId
    from crowd.node.revision_proposer import RevisionProposer
    from crowd.replica.engine import RaftEngine


def routes_with_broken_promises(
    config: Configuration,
    definitions: Mapping[str, ConsumerDefinition],
    overridden: Container[str] = (),
) -> set[str]:
    """Return the paths on which the file promises a consumer more than `definitions` deliver.

    `overridden` are the labels of the tables that promise nothing.
    """
    stored, broken = {each.path for each in config.routes}, set[str]()
    for table in config.consumers:
        if consumer_label(table.name) not in overridden:
            promised = stored.intersection(table.routes or stored)
            if not drops_promised_messages(table, definitions.get(table.name)):
                promised.difference_update(definitions[table.name].routes or stored)
            broken |= promised
    return broken


class PendingFile(NamedTuple):
    """A file that is not logged yet below format 5: its next command, and its broken promises."""

    command: Command
    broken_paths: set[str]


class FileRouteGate:
    """The proposer's `RouteGate`."""

    def __init__(
        self,
        engine: RaftEngine,
        revisions: RevisionProposer,
        pending_file: Callable[[], PendingFile | None],
    ) -> None:
        self._engine, self._revisions, self._pending_file = engine, revisions, pending_file

    @property
    def is_open(self) -> bool:
        file = self._pending_file()
        if file is None or not file.broken_paths:
            return self._revisions.is_open
        return bool(self._engine.formats.rejection_reason(file.command))

    def served_routes(self) -> Container[RouteId] | None:
        file = self._pending_file()
        if file is None or not file.broken_paths:
            return self._revisions.served_routes()
        routes = self._engine.ledger.routes
        return {each.id for path, each in routes.items() if path not in file.broken_paths}

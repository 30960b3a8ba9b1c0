"""Decides on which routes this node may accept messages, in every log format.

From format 5 on, the ledger knows (`crowd.node.revision_proposer`). Older formats record no
promises, so there a file is logged only if the cluster then keeps them all. Until it is, the
promises that are not kept yet delay messages, or cause 503s if the file must wait for a member.
In any format, they also cause 503s while the file exceeds the cluster's limits, or is withheld.
A new consumer causes no 503 while it waits: see `crowd.config.placeholders`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.ledger.conflicts import undelivered_paths
from crowd.ledger.revisions import consumer_label
from crowd.model.command import REVISIONS_SINCE

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.command import Command
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import RouteId
    from crowd.node.revision_proposer import RevisionProposer
    from crowd.replica.engine import RaftEngine


def is_file_applied(local_config: Configuration, ledger: Ledger) -> bool:
    return ledger.config_hash_by_node.get(local_config.node.name) == local_config.file_hash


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
            broken |= undelivered_paths(table, definitions.get(table.name), stored)
    return broken


def routes_with_unlogged_promises(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the paths on which a file promises a subscription that the member's logged one lacks.

    Another member's edit could end that while a batch is in flight.
    """
    node, stored = config.node.name, {each.path for each in config.routes}
    logged = ledger.promises.files.get(node)
    if logged is None and (ledger.format < REVISIONS_SINCE or node in ledger.config_hash_by_node):
        return set()  # no file ends a subscription until this member has a revision
    masks = logged.by_consumer if logged else {}
    return {
        path
        for table in config.consumers
        for path in table.subscribed_among(stored)
        if not masks.get(table.name, 0) & ledger.route_bitmask_for_paths([path])
    }


def routes_left_without_consumer(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the ledger's paths that the file gives a consumer, but that none receives, as after a command."""
    received = ledger.received_routes()
    unreceived = {path for path, route in ledger.routes.items() if not received >> route.id & 1}
    return unreceived & routes_with_broken_promises(config, {})


class BrokenPromises(NamedTuple):
    """The paths on which messages would be dropped, although the ledger does not refuse them."""

    paths: set[str]
    command: Command | None
    """The next command that logging the file takes; None if it is logged."""


class FileRouteGate:
    """The proposer's `RouteGate`."""

    def __init__(
        self,
        engine: RaftEngine,
        revisions: RevisionProposer,
        broken_promises: Callable[[], BrokenPromises | None],
        configuration: Callable[[], Configuration],
    ) -> None:
        self._configuration = configuration
        self._engine, self._revisions, self._broken_promises = engine, revisions, broken_promises

    @property
    def is_open(self) -> bool:
        if self._engine.ledger.format >= REVISIONS_SINCE:
            return self._revisions.is_open
        broken = self._broken_promises()
        if broken is None or broken.command is None or self._revisions.is_withheld():
            return True
        return bool(self._engine.formats.rejection_reason(broken.command))

    def served_routes(self) -> Container[RouteId] | None:
        served, broken = self._revisions.served_routes(), self._broken_promises()
        closed = self._revisions.revoked_access.closed_paths()
        if broken is None and not closed:
            return served
        refused = closed.union(broken.paths if broken else ())
        kept = {each.id for path, each in self._engine.ledger.routes.items() if path not in refused}
        return {each for each in kept if served is None or each in served}

    def refused_paths(self) -> set[str]:
        served, ledger = self.served_routes(), self._engine.ledger
        if served is None:
            return set()
        paths = {each.path for each in self._configuration().routes}
        return paths - {path for path, each in ledger.routes.items() if each.id in served}

    def undecided_tables(self) -> Sequence[ConsumerSettings]:
        own = self._configuration()
        if not is_file_applied(own, self._engine.ledger):
            return own.consumer_settings
        if not (refused := self.refused_paths()):
            return ()
        return [each for each in own.consumer_settings if each.subscribed_among(refused)]

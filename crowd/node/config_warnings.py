"""Warnings about a running node's configuration, above all about drift.

The nodes' files can differ from each other, and a file from the cluster's definitions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from msgspec.structs import replace

from crowd.config.options import CONSUMER, IDEMPOTENCY_LIMITS
from crowd.ledger.table_changes import discarding_options
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.config_edits import consumers_in_force
from crowd.node.consumer_warnings import ConsumerWarningTracker
from crowd.node.definition_diff import changed_options
from crowd.node.foreign_selections import routes_with_foreign_selections
from crowd.node.key_warnings import cluster_key_warnings
from crowd.node.lost_edits import is_lost_edit, lost_edit_cause, lost_edit_remedy, unsafe_rollbacks
from crowd.node.producer_warnings import ProducerWarnings
from crowd.node.recreated_consumers import recreated_consumer_warnings
from crowd.node.removed_tables import removed_table_warnings
from crowd.node.restored_node import awaited_node_warning
from crowd.node.route_edits import route_shapes
from crowd.node.route_gate import is_file_applied
from crowd.node.route_warnings import (
    abbreviate_names,
    disputed_api_warnings,
    kept_subscription_warnings,
    refusal_warnings,
    route_warnings,
)
from crowd.node.unset_variables import describe_differing_variables
from crowd.node.withheld_file import withheld_file_warning
from crowd.waiting.api_choice import paths_without_api

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_sync import ConfigFileProposer, LostVariables
    from crowd.replica.engine import RaftEngine


class ConfigMonitor:
    """Compares this node's file with the ledger, whenever it is queried."""

    def __init__(self, engine: RaftEngine, file: ConfigFileProposer) -> None:
        self._engine = engine
        self._file = file
        self._producers = ProducerWarnings()

    def start(self) -> None:
        """Start tracking which consumers a configuration file has defined.

        A consumer keeps running when it is deleted from the files, so that gets a warning. The data
        directory must be open.
        """
        directory = self._file.configuration.node.directory
        self._consumers = ConsumerWarningTracker(directory, self._engine.ledger)
        self._engine.applier.define_hooks.append(self._consumers.on_definitions_applied)

    def warnings(self) -> list[ConfigWarning]:
        """Return warnings about routes without consumers, leftover consumers and overridden tables."""
        own, ledger = self._file.configuration, self._engine.ledger
        refusals = [*self.refusals(), *self.reasons_not_ready()]
        kept = kept_subscription_warnings(ledger)
        if not is_file_applied(own, ledger):
            return [*refusals, *kept]
        about_consumers = self._consumers.current_warnings(own)
        overridden = overridden_table_warnings(own, ledger, self._file.lost_variables)
        about_routes = [*route_warnings(ledger, own.routes), *recreated_consumer_warnings(ledger)]
        about_routes += self._producer_warnings()
        keys = cluster_key_warnings(own, (x.settings for x in ledger.non_replay_consumers()))
        return [*refusals, *kept, *about_routes, *keys, *about_consumers, *overridden]

    def safe_to_drop(self) -> set[str]:
        """Return the consumers whose backlog no file has promised them, and other consumers get."""
        engine = self._engine
        # An absent member's file may have changed since it was logged.
        if not all(map(engine.membership.is_connected, engine.ledger.members)):
            return set()
        return self._consumers.safe_to_drop(self._file.configuration)

    def _producer_warnings(self) -> Sequence[ConfigWarning]:
        unlisted = self._consumers.missing_from(self._file.configuration)
        return self._producers.current(self._engine.ledger, self._file.route_shapes, unlisted)

    def warnings_for_other_members(self) -> list[ConfigWarning]:
        """Return the warnings of lost or refused messages that need this node's file."""
        found = self._producer_warnings() if self._file.is_file_applied() else ()
        dropped = (x for x in found if x.kind is WarningKind.PRODUCER_WITHOUT_CONSUMER)
        return [*self.refusals(), *dropped]

    def refusals_of_members_with(self, previous: Configuration) -> Iterator[ConfigWarning]:
        """Predict the 503s of the members that still have the file which this node has replaced."""
        ledger, own = self._engine.ledger, self._file.configuration
        files = ledger.revisions.files.items() if previous.file_hash != own.file_hash else ()
        nodes = sorted(x for x, file in files if file.file_hash == previous.file_hash)
        shapes = route_shapes(previous) if nodes else {}
        for node in nodes:
            theirs = replace(previous, node=replace(previous.node, name=node))
            refused = routes_with_foreign_selections(theirs, shapes, ledger)
            served = {*(ledger.served_routes(node) or ())} - {*map(ledger.route_id, refused)}
            for each in refusal_warnings(ledger, node, theirs.routes, served):
                is_up = self._engine.membership.is_connected(node)
                do = (
                    "reload it with this file"
                    if is_up
                    else "it is unreachable now, so give it this file before it returns"
                )
                yield each._replace(kind=WarningKind.ROUTE_REFUSED_ELSEWHERE, do=do)

    def refusals(self) -> list[ConfigWarning]:
        """Warn of what this node refuses to accept or deliver. Other members cannot find it all in the ledger."""
        awaited = self._file.awaited_members() if self._engine.raft.is_leader else []
        return [
            *map(awaited_node_warning, awaited),
            *self._file.revoked_access.warnings(),
            *self._undelivered_routes(),
        ]

    def _undelivered_routes(self) -> list[ConfigWarning]:
        own, gate = self._file.configuration, self._file.route_gate
        is_settled = self._engine.proposer.has_open_session and gate.is_open
        served = gate.served_routes() if is_settled else None
        closed = self._file.revoked_access.closed_paths()
        routes = [each for each in own.routes if each.path not in closed]
        found = refusal_warnings(self._engine.ledger, own.node.name, routes, served)
        objections = self._file.objections()
        if objections:
            return [each._replace(do=objections[0].remedy) for each in found]
        disputed = (
            paths_without_api(own, self._engine.ledger) if self._file.is_file_applied() else []
        )
        return [*found, *disputed_api_warnings(own.node.name, disputed)]

    def reasons_not_ready(self) -> list[ConfigWarning]:
        node = self._file.configuration.node.name
        if objections := self._file.objections():
            return [withheld_file_warning(node, objections[0])]
        mismatch = self._file.new_disk_mismatch()
        if mismatch is None or not self._undelivered_routes():
            return []
        return [_new_disk_warning(node, mismatch)]

    def warnings_including_drift(self) -> list[ConfigWarning]:
        """Return the warnings of all members, and first one if their configurations differ."""
        membership = self._engine.membership
        down = [name for name in sorted(membership.followers) if not membership.is_connected(name)]
        drift = config_mismatch_warnings(self._file.configuration, self._engine.ledger, down)
        others = other_member_warnings(self._engine.ledger, self._file.configuration)
        # The others may withhold the same file, so the ledger cannot show whether theirs differ.
        return [*(() if self._file.objections() else drift), *self.warnings(), *others]

    def describe_drift(self) -> str:
        file, ledger = self._file, self._engine.ledger
        if objections := file.objections():
            return f"this node withholds its file: {objections[0]}"
        return describe_config_drift(file.configuration, ledger, file.lost_variables)


def other_member_warnings(ledger: Ledger, local_config: Configuration) -> Iterator[ConfigWarning]:
    """Warn of the other members' refused routes and differing tables, as their revisions show them."""
    for node, file in sorted(ledger.revisions.files.items()):
        if node == local_config.node.name:
            continue
        stored = ledger.promises.files[node].stored
        routes = [each.definition for each in ledger.routes.values() if stored >> each.id & 1]
        yield from refusal_warnings(ledger, node, routes, ledger.served_routes(node))
        if file.file_hash == local_config.file_hash:
            continue  # this node's own warnings name the tables
        if names := ledger.revisions.differing_tables(node, consumers_in_force(ledger).values()):
            yield _overridden_warning(names, names[0], node)


def describe_config_drift(
    local_config: Configuration, ledger: Ledger, lost: LostVariables | None = None
) -> str:
    """Describe whether the other members and the cluster match this node's configuration."""
    for found in config_mismatch_warnings(local_config, ledger):
        return f"{found.why}. {found.do}"
    detail = "all nodes have the same configuration"
    if overridden := describe_overridden_consumers(local_config, ledger, lost):
        detail += f", but {overridden}"
    named = {each.name for each in local_config.consumers}
    not_in_file = [
        each.definition.name
        for each in ledger.consumers.values()
        if each.definition.name not in named and each.replay_of is None
    ]
    if not_in_file:
        detail += f"; the cluster also delivers to {abbreviate_names(not_in_file)}, which this file does not define (remove with `crowd consumer remove`)"
    if unknown := ledger.members.keys() - {*ledger.config_hash_by_node, local_config.node.name}:
        detail += f"; the configuration of {abbreviate_names(sorted(unknown))} is not committed yet"
    return detail


def config_mismatch_warnings(
    local_config: Configuration, ledger: Ledger, unreachable: Collection[str] = ()
) -> list[ConfigWarning]:
    """Return a warning that groups the members by configuration, or [] if all agree."""
    own_hash = local_config.hash_in_log(ledger.format)
    loaded = {
        x: ledger.withheld_file_of(x) or each for x, each in ledger.config_hash_by_node.items()
    }
    hashes = {**loaded, local_config.node.name: own_hash}
    alike: dict[bytes, list[str]] = {}
    for name, file in sorted(hashes.items()):
        alike.setdefault(file, []).append(name)
    if len(alike) == 1:
        return []
    groups = " / ".join(", ".join(names) for names in alike.values())
    why = f"the configuration differs between these groups of nodes: {groups}"
    if variables := describe_differing_variables(ledger):
        why += f"; {variables}"
    do = (
        "Give all nodes the same routes and consumers, then send each node SIGHUP to reload its file. "
        "If the files are the same, an environment variable in them differs: correct it and restart that node"
    )
    different = sorted(name for name, file in hashes.items() if file != own_hash)
    if all(name in unreachable for name in different):
        do = f"The reachable nodes agree. Give {', '.join(different)} the current file before the next start, or remove a lost member with `crowd member remove`"
    return [
        ConfigWarning(
            WarningKind.FILES_DIFFER, "The nodes have different configuration files", why, do
        )
    ]


def describe_overridden_consumers(
    local_config: Configuration, ledger: Ledger, lost: LostVariables | None = None
) -> str:
    """Describe the tables of this node's applied file that are not in force; "" if there are none."""
    if not is_file_applied(local_config, ledger):
        return ""
    warnings = overridden_table_warnings(local_config, ledger, lost)
    return "; ".join(each.one_line_text for each in warnings)


def overridden_table_warnings(
    local_config: Configuration, ledger: Ledger, lost: LostVariables | None = None
) -> Iterator[ConfigWarning]:
    """Warn of the tables in this node's applied file that differ from the cluster's definitions.

    The warnings name options but not values, because they are shown without the admin token. Routes
    are never overridden: each node serves them as its own file defines them.
    """
    file, in_force = f"node {local_config.node.name}'s file", consumers_in_force(ledger)
    differing = [each for each in local_config.consumers if in_force.get(each.name, each) != each]
    lost = lost or {}
    if defaulted := [each.name for each in differing if f"consumer {each.name}" in lost]:
        variables = sorted({each for name in defaulted for each in lost[f"consumer {name}"]})
        yield ConfigWarning(
            WarningKind.LOST_VARIABLE,
            "An environment variable of a consumer is no longer set",
            f"node {local_config.node.name} was restarted without {abbreviate_names(variables)}, so "
            f"its table of {abbreviate_names(defaulted)} is not applied and the cluster's definition stays in force",
            "set the variable and restart the node; to use the default instead, "
            "write it in place of the variable and reload",
        )
    orphaned = (x for x in differing if is_lost_edit(x, in_force[x.name], ledger))
    if stuck := unsafe_rollbacks(orphaned, ledger):
        yield ConfigWarning(
            WarningKind.CONSUMER_OVERRIDDEN,
            "A consumer has the filter of a lost member",
            f"on node {local_config.node.name}, {lost_edit_cause(abbreviate_names(stuck))}",
            lost_edit_remedy(stuck[0]),
        )
    if differing := [each for each in differing if each.name not in {*defaulted, *stuck}]:
        first = differing[0]
        changes = changed_options(CONSUMER, first, in_force[first.name])
        names = [f"{first.name} ({', '.join(each.name for each in changes)})"]
        names += [each.name for each in differing[1:]]
        discarding = [x.name for x in differing if discarding_options(x, in_force[x.name])]
        yield _overridden_warning(names, first.name, local_config.node.name, discarding)
    yield from removed_table_warnings(local_config, ledger)
    limits = ledger.idempotency.limits
    if changes := changed_options(IDEMPOTENCY_LIMITS, local_config.idempotency, limits):
        values = " and ".join(f"limits.{each.name} = {each.new}" for each in changes)
        yield ConfigWarning(
            WarningKind.LIMITS_OVERRIDDEN,
            "The idempotency limits differ from the configuration file",
            f"the cluster uses {values}, unlike {file}",
            "to keep that, copy it to the file and reload; to use the file's limits instead, "
            "copy it and reload, then undo that edit and reload again",
        )


def _new_disk_warning(node: str, mismatch: Literal["edited", "outdated"]) -> ConfigWarning:
    remedy = "reload the same file on another member, run `crowd consumer apply` with it, or give this node the previous one"
    if mismatch == "outdated":
        remedy = "give this node the current file, and reload. To roll back instead, reload this file on a member that has the current one, or run `crowd consumer apply` with it"
    return ConfigWarning(
        WarningKind.EDIT_ON_NEW_DISK,
        f"A node started with an {mismatch} file on a new disk",
        f"node {node} is not ready, because a file on a new disk changes no existing consumer",
        remedy,
    )


def _overridden_warning(
    descriptions: Sequence[str], first_name: str, node: str, discarding: Sequence[str] = ()
) -> ConfigWarning:
    loss = f". The definition of {abbreviate_names(discarding)} can discard messages or fields that the file would keep"
    return ConfigWarning(
        WarningKind.CONSUMER_OVERRIDDEN,
        "A consumer differs from its table in the configuration file",
        f"the cluster's definition of {abbreviate_names(descriptions)} is in force and differs from node {node}'s file"
        + (loss if discarding else ""),
        f"if the file is outdated, load the current one. Otherwise, to keep the definition, edit the table to match `crowd consumer show {first_name}`, "
        "and undo any edit of the routes that it depends on; "
        "to use the table instead, run `crowd consumer apply` with it",
    )

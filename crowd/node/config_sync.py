"""Keeps the replicated routes and consumers in sync with this node's configuration file.

Also reports drift between the nodes' files, and between a file and the cluster's definitions.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from crowd.config.options import KEY_FORMAT
from crowd.ledger.route_warnings import ConfigWarning, abbreviate_names, config_warnings
from crowd.model.command import ApplyConfig
from crowd.model.errors import ConfigurationError
from crowd.node.consumer_warnings import ConsumerWarningTracker

if TYPE_CHECKING:
    from crowd.config.loader import Configuration
    from crowd.delivery.dispatcher import Dispatcher
    from crowd.ledger import Ledger
    from crowd.model.clock import Clock
    from crowd.replica.engine import RaftEngine

CONFIG_SYNC_TIMEOUT_S: Final = 2.0
"""How long a new leader delays delivery until its configuration, proposed twice a second, commits."""

_RELOAD_FAILED: Final = (
    "the configuration file is invalid or was refused, so the node keeps its previous configuration "
    "and may fail to restart: the node's log has the reason"
)


class ConfigFileProposer:
    """Proposes the routes and consumers in this node's file until they are in the Raft log.

    A leader starts delivery only after that.
    """

    def __init__(
        self, clock: Clock, engine: RaftEngine, dispatcher: Dispatcher, configuration: Configuration
    ) -> None:
        self.configuration = configuration
        self._clock = clock
        self._engine = engine
        self._dispatcher = dispatcher
        self._is_leader = False
        engine.applied_hooks.append(self._on_entries_applied)
        engine.leading_hooks.append(self._on_leadership_changed)
        self._propose_routes_and_consumers()

    def watch_for_orphaned_consumers(self) -> None:
        """Start tracking which consumers a configuration file has defined.

        A consumer keeps running when it is deleted from the files, so that gets a warning. The data
        directory must be open.
        """
        directory = self.configuration.node.directory
        self._consumer_warnings = ConsumerWarningTracker(directory, self._engine.ledger)
        self._engine.applier.define_hooks.append(self._consumer_warnings.on_definitions_applied)

    def require_log_format_supports_config(self, configuration: Configuration) -> None:
        """Raise ConfigurationError if `configuration` needs a newer Raft log format than the cluster's.

        Unchanged definitions always pass, so that secrets can be reloaded before the upgrade.
        """
        if configuration.file_hash == self.configuration.file_hash:
            return
        if reason := self._engine.formats.rejection_reason(_to_log_command(configuration)):
            raise ConfigurationError((reason,))

    def replace_configuration(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self._propose_routes_and_consumers()

    def route_paths_in_file(self) -> list[str]:
        """Return the paths of the routes in this node's configuration file."""
        return [route.path for route in self.configuration.routes]

    def warnings(self) -> list[ConfigWarning]:
        """Return warnings about routes without consumers, and leftover or duplicate consumers."""
        own, ledger = self.configuration, self._engine.ledger
        if not _is_configuration_committed(own, ledger):
            return []
        about_consumers = self._consumer_warnings.current_warnings(own)
        return [*config_warnings(ledger, own.routes), *about_consumers]

    def warnings_including_config_drift(self) -> list[ConfigWarning]:
        """Return route and consumer warnings, and first one if the nodes' configurations differ."""
        return config_mismatch_warnings(self.configuration, self._engine.ledger) + self.warnings()

    def describe_config_file_drift(self, *, has_failed_reload: bool) -> str:
        """Describe how this node's file differs from the other nodes' and from the replicated state."""
        detail = describe_config_drift(self.configuration, self._engine.ledger)
        return f"WARNING: {_RELOAD_FAILED}; {detail}" if has_failed_reload else detail

    def _propose_routes_and_consumers(self) -> None:
        own = self.configuration
        self._engine.housekeeper.propose_until(
            "configuration",
            partial(_is_configuration_committed, own),
            lambda: _to_log_command(own),
        )

    def _on_entries_applied(self) -> None:
        """Propose this node's configuration again if it is not committed; otherwise allow delivery.

        The ledger drops it when the member is removed, and the member may be added again. An older
        version can also be applied after a newer one, if the file changed twice in quick
        succession.
        """
        own = self.configuration
        if self._engine.ledger.config_hash_by_node.get(own.node.name) == own.file_hash:
            self._start_delivery_if_leader()
        else:
            self._propose_routes_and_consumers()

    def _on_leadership_changed(self, is_leader: bool) -> None:  # noqa: FBT001  the engine's hook
        """Stop delivery on losing leadership; on gaining it, start once the configuration is applied.

        A new leader first waits until the consumers in its configuration file are in the log,
        because an address may have changed while the cluster was down. It waits at most
        `CONFIG_SYNC_TIMEOUT_S`, because the log may be full or a member too old for those settings.
        """
        self._is_leader = is_leader
        if is_leader:
            self._clock.callLater(CONFIG_SYNC_TIMEOUT_S, self._start_delivery_if_leader)
            self._on_entries_applied()
        else:
            self._dispatcher.stop_delivering()

    def _start_delivery_if_leader(self) -> None:
        if self._is_leader:
            self._dispatcher.start_delivering()


def _is_configuration_committed(local_config: Configuration, ledger: Ledger) -> bool:
    return ledger.config_hash_by_node.get(local_config.node.name) == local_config.file_hash


def _to_log_command(config: Configuration) -> ApplyConfig:
    name, file_hash = config.node.name, config.file_hash
    return ApplyConfig(name, file_hash, config.routes, config.consumers, config.idempotency)


def describe_config_drift(local_config: Configuration, ledger: Ledger) -> str:
    """Describe whether the other members and the cluster match this node's configuration."""
    for found in config_mismatch_warnings(local_config, ledger):
        return f"{found.why}. {found.do}"
    detail = "all nodes have the same configuration"
    if overridden := describe_overridden_consumers(local_config, ledger):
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


def config_mismatch_warnings(local_config: Configuration, ledger: Ledger) -> list[ConfigWarning]:
    """Return a warning that groups the members by configuration, or [] if all agree."""
    own_hash = local_config.file_hash
    if local_config.legacy_file_hash and ledger.format < KEY_FORMAT.since_format:
        own_hash = local_config.legacy_file_hash  # during an upgrade, the log has only such hashes
    hashes = {**ledger.config_hash_by_node, local_config.node.name: own_hash}
    alike: dict[bytes, list[str]] = {}
    for name, file in sorted(hashes.items()):
        alike.setdefault(file, []).append(name)
    if len(alike) == 1:
        return []
    groups = " / ".join(", ".join(names) for names in alike.values())
    return [
        ConfigWarning(
            "The nodes have different configuration files",
            f"the configuration differs between these groups of nodes: {groups}",
            "Give all nodes the same routes and consumers, then send each node SIGHUP to reload its file",
        )
    ]


def describe_overridden_consumers(local_config: Configuration, ledger: Ledger) -> str:
    """Describe this node's consumers that were changed or removed since its file was applied.

    An operator or another node's file made the change. Reloading an unchanged file does not undo
    it. Returns "" if there are none.
    """
    if not _is_configuration_committed(local_config, ledger):
        return ""
    replicated = {
        consumer.definition.name: consumer.definition for consumer in ledger.consumers.values()
    }
    names = [each.name for each in local_config.consumers if replicated.get(each.name) != each]
    if not names:
        return ""
    return (
        f"the cluster's definition of {abbreviate_names(names)} was changed or removed after this file was applied; "
        "to restore it, run `crowd consumer apply` with this file"
    )

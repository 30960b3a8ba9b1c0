"""Negotiation of the log format version, and gating of commands that need a newer one.

Each node announces the newest format it supports in its handshake. A new log starts at the newest
format that its first members support, so the rest of this module matters only after an upgrade.

A command that needs a newer format than the log's is not proposed. The node proposes
`UpgradeLogFormat` instead, and only while every member is connected and supports that format. The
leader checks again before appending.

So a downgrade stays possible until a newer feature is first used, and an older node never reads an
entry that it cannot decode. docs/internals/log-format.md lists the formats.

Reactor thread only.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.config.codec import features_by_log_format, route_features_by_log_format
from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.model.command import (
    END_MARKERS_SINCE,
    ERASE_SINCE,
    FILTER_HISTORY_SINCE,
    FORMAT,
    PREVIOUS_FORMAT,
    PRODUCER_NAMES_SINCE,
    REJECT_SINCE,
    RELOCATE_SINCE,
    REPLAY_HANDOVER_SINCE,
    REVISIONS_SINCE,
    WITHHELD_FILES_SINCE,
    AnnounceWithheldFile,
    ApplyConfig,
    EraseMessages,
    IdempotentOperatorCommand,
    LeavePendingToConsumer,
    ProposeDetailedRevision,
    ProposeRevision,
    RecordConsumerRejections,
    RecordEndMarker,
    RelocateMessages,
    UpgradeLogFormat,
)
from crowd.model.definition import CONSUMERS_MAX, FORMAT_1_LIMITS, ROUTES_MAX
from crowd.model.idempotency import PRODUCER_TAGS_SINCE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.ledger import Consumer, Ledger
    from crowd.model.command import Command

FormatRequirement = tuple[int, str]
"""A minimum log format version, and a description of the feature that needs it."""


_REQUIREMENTS: Final[dict[type[Command], FormatRequirement]] = {
    EraseMessages: (ERASE_SINCE, "message erasure"),
    RecordConsumerRejections: (REJECT_SINCE, "recording a rejected write"),
    RelocateMessages: (RELOCATE_SINCE, "relocation of pending messages"),
    ProposeRevision: (REVISIONS_SINCE, "a configuration revision"),
    ProposeDetailedRevision: (PRODUCER_NAMES_SINCE, "a configuration revision"),
    AnnounceWithheldFile: (WITHHELD_FILES_SINCE, "announcing a withheld file"),
    RecordEndMarker: (END_MARKERS_SINCE, "recording the last line of a file"),
    LeavePendingToConsumer: (REPLAY_HANDOVER_SINCE, "leaving pending messages out of a replay"),
}


def required_log_format(command: Command) -> FormatRequirement:
    """Return the oldest log format that can hold `command`, and the feature that needs it."""
    if isinstance(command, IdempotentOperatorCommand):
        command = command.command
    if isinstance(command, UpgradeLogFormat):
        return command.version, f"log format {command.version}"
    if type(command) in _REQUIREMENTS:
        return _REQUIREMENTS[type(command)]
    features = (
        _features_needing_log_format_above_1(command) if isinstance(command, ApplyConfig) else ()
    )
    return max(features, default=(0, ""))  # 0 is allowed in any log, even before bootstrap


def _features_needing_log_format_above_1(command: ApplyConfig) -> Iterator[FormatRequirement]:
    if len(command.routes) > FORMAT_1_LIMITS[0]:
        yield 2, f"a configuration file with {len(command.routes)} routes"
    for route in command.routes:
        for since, feature in route_features_by_log_format(route):
            yield since, f"{feature} of route {route.path}"
    for consumer in command.consumers:
        for since, feature in features_by_log_format(consumer):
            yield since, f"{feature} of consumer {consumer.name}"


class LogFormatNegotiator:
    """Version gate that withholds commands until every member supports their log format."""

    _log = Logger()

    def __init__(self, node: str, ledger: Ledger) -> None:
        self._node = node
        self._ledger = ledger
        self._peer_formats: dict[str, int] = {}
        self._last_peer_formats: dict[str, int] = {}  # includes disconnected peers
        self.newest = FORMAT
        """The newest format that this node supports, as announced in its handshake."""
        self.waiting = ""
        """Why a proposal of this node is waiting for a newer format, or empty if none is."""

    def record_peer_format(self, peer: str, newest: int) -> None:
        self._peer_formats[peer] = self._last_peer_formats[peer] = newest

    def forget_peer(self, peer: str) -> None:
        """Forget the log format of a disconnected peer, which may return with another version."""
        self._peer_formats.pop(peer, None)

    def peer_supports_format(self, peer: str, version: int) -> bool:
        """Return whether a peer is connected and supports format `version`."""
        return self._peer_formats.get(peer, 0) >= version

    def bootstrap_format(self) -> int:
        """Return the format for a new log: the newest that this node and its peers support.

        The first members are all connected when the first Raft configuration is created, but one
        may be down by now. Its last handshake then counts. If this process never received one, and
        the member turns out to be older, it stops at `BootstrapCluster` and asks to be upgraded.
        """
        return min((self.newest, *self._last_peer_formats.values()))

    def supported_formats(self) -> dict[str, int | None]:
        """Return the newest format that each member supports, or None if it is disconnected."""
        names = sorted({*self._ledger.members, *self._peer_formats} - {self._node})
        return {self._node: self.newest, **{name: self._peer_formats.get(name) for name in names}}

    def describe_upgrade_blockers(self, format_version: int) -> str:
        """Describe the members that prevent an upgrade to `format_version`; empty if none do."""
        found = []
        for name, newest in self.supported_formats().items():
            if newest is None:
                found.append(f"{name} is unreachable and may be running an older version of crowd")
            elif newest < format_version:
                found.append(f"{name} runs an older version of crowd; upgrade it first")
        return "; ".join(found)

    def rejection_reason(self, command: Command) -> str:
        """Return why `command` cannot be appended, or "" if it can.

        It may define too many routes or consumers, or need a log format that a member lacks.
        """
        if reason := self._route_or_consumer_limit_error(command):
            return reason
        version, feature = self._log_format_needed_to_propose(command)
        if version <= self._ledger.format:
            return ""
        blockers = self.describe_upgrade_blockers(version)
        return blockers and f"{feature} requires support from every member, but {blockers}"

    def exceeds_limits(self, command: Command) -> bool:
        """Return whether `command` defines more routes or consumers than any log format allows."""
        return bool(self._route_or_consumer_limit_error(command))

    def prevents_downgrade(self, command: Command) -> bool:
        """Return whether proposing `command` would raise the format beyond the previous release's."""
        version, _ = self._log_format_needed_to_propose(command)
        is_raised = self._ledger.format <= PREVIOUS_FORMAT < version
        return is_raised and not self.describe_upgrade_blockers(version)

    def filter_by_supported_log_format(self, commands: Iterable[Command]) -> list[Command]:
        """Return the commands to propose now, given the log's current format.

        Commands that need a newer format are withheld, and `waiting` gives the reason. If the
        format can be raised, an `UpgradeLogFormat` is proposed in their place.
        """
        proposable: list[Command] = []
        upgrade_to, waiting, log = 0, "", self._log.info
        if self._needs_idempotency_quota_upgrade():
            blockers = self.describe_upgrade_blockers(PRODUCER_TAGS_SINCE)
            upgrade_to = 0 if blockers else PRODUCER_TAGS_SINCE
            progress = blockers or f"requesting log format {PRODUCER_TAGS_SINCE}"
            waiting = f"a third of the capacity for idempotency keys is in use, so the keys will be partitioned by producer; {progress}"
        for command in commands:
            version, feature = self._log_format_needed_to_propose(command)
            if reason := self.rejection_reason(command):
                waiting, log = reason, self._log.warn
            elif version <= self._ledger.format:
                proposable.append(command)
            else:
                upgrade_to = max(upgrade_to, version)
                waiting = waiting or f"requesting log format {version} for {feature}"
        if waiting and waiting != self.waiting:
            log("waiting for a log format upgrade: {why}", why=waiting)
            if upgrade_to > PREVIOUS_FORMAT:
                self._log.warn("log format {version} rules out a downgrade", version=upgrade_to)
        self.waiting = waiting
        return [*proposable, UpgradeLogFormat(upgrade_to)] if upgrade_to else proposable

    def _needs_idempotency_quota_upgrade(self) -> bool:
        """Return whether to upgrade the log format so that each producer gets its own key quota.

        In the old format, one busy producer can evict the idempotency keys of all others. The
        upgrade starts when the table is a third full: before any eviction, and while the existing
        keys, which then share one quota, leave room for the others.
        """
        ledger = self._ledger
        is_filling = ledger.idempotency.key_count * 3 > ledger.idempotency.limits.count_max > 0
        return is_filling and ledger.format < PRODUCER_TAGS_SINCE

    def can_append(self, command: Command) -> bool:
        """Return whether the leader may append `command` now. If not, its proposer retries."""
        if isinstance(command, UpgradeLogFormat):
            return not self.describe_upgrade_blockers(command.version)
        version, _ = self._log_format_needed_to_append(command)
        return version <= self._ledger.format and not self._route_or_consumer_limit_error(command)

    def _log_format_needed_to_propose(self, command: Command) -> FormatRequirement:
        """Like `_log_format_needed_to_append`, but also protects backlogs from a changed filter.

        Without the filter history in the log, a restarted or older leader would drop the pending
        messages that the new filter excludes. So the filter of a backlog cannot change until the
        format can be raised. Removing a filter excludes nothing, and is always allowed.
        """
        needed = self._log_format_needed_to_append(command)
        can_upgrade = not self.describe_upgrade_blockers(FILTER_HISTORY_SINCE)
        for consumer in self._consumers_with_changed_filter(command):
            if can_upgrade or consumer.backlog:
                feature = f"changing the filter of consumer {consumer.definition.name}"
                suffix = "" if can_upgrade else " while it has pending messages"
                return max(needed, (FILTER_HISTORY_SINCE, feature + suffix))
        return needed

    def _consumers_with_changed_filter(self, command: Command) -> list[Consumer]:
        """Return the existing consumers, and their replays, that `command` gives another filter."""
        if isinstance(command, IdempotentOperatorCommand):
            command = command.command
        if not isinstance(command, ApplyConfig):
            return []
        filters = {each.name: FilterText.of(each) for each in command.consumers}
        return [
            consumer
            for consumer in self._ledger.consumers.values()
            if filters.get(consumer.replay_of or consumer.definition.name, NO_FILTER)
            not in {NO_FILTER, FilterText.of(consumer.definition)}
        ]

    def _log_format_needed_to_append(self, command: Command) -> FormatRequirement:
        """Return the oldest log format that allows `command`, and the feature that needs it.

        The routes and consumers that already exist count, too: format 1 allows fewer of them.
        """
        version, feature = required_log_format(command)
        routes, consumers = self._route_and_consumer_counts_after(command)
        if version < 2 and (routes > FORMAT_1_LIMITS[0] or consumers > FORMAT_1_LIMITS[1]):
            return 2, f"a cluster with {routes} routes and {consumers} consumers"
        return version, feature

    def _route_or_consumer_limit_error(self, command: Command) -> str:
        """Return an error if `command` exceeds the route or consumer limit; otherwise ""."""
        routes, consumers = self._route_and_consumer_counts_after(command)
        if routes <= ROUTES_MAX and consumers <= CONSUMERS_MAX:
            return ""
        return (
            f"found {routes} routes and {consumers} consumers, including those already in the cluster; "
            f"expected at most {ROUTES_MAX} and {CONSUMERS_MAX}"
        )

    def _route_and_consumer_counts_after(self, command: Command) -> tuple[int, int]:
        if isinstance(command, IdempotentOperatorCommand):
            command = command.command
        if isinstance(command, ApplyConfig):
            return self._ledger.route_and_consumer_counts_with(command)
        return 0, 0

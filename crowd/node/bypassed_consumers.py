"""Decides what happens to a file whose routes bypass a consumer (`crowd.node.route_edits`). No I/O.

If the file has the consumer's selection, it says what the consumer gets, so that is only a warning.
Invariant: a selection that only a command made is never bypassed. Its file is *withheld*: a reload
fails, and a node that started with it does not log it, and responds 503 on those routes.

The remedy is to put the table in the files, whose promises then protect the rollout.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.conflicts import undelivered_paths
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.revisions import consumer_label, route_label
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.config_edits import digest_options
from crowd.node.config_record import FileDigests, MessageShape, RouteShape
from crowd.node.route_edits import RouteEdit, overlapping_routes, route_shapes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.route_edits import Bypass

_REMEDY: Final = (
    "copy the table from `crowd consumer show {name}` into the previous file, reload every member "
    "with that, and then edit the table together with the routes"
)


def bypass_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn of the file's own consumers that its edit of the routes leaves behind."""
    edit = RouteEdit(previous.routes, route_shapes(config))
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        if consumer_label(table.name) not in previous.tables:
            continue
        for bypass in edit.bypasses(settings):
            if not (bypass.filtered_value and _edits_filter(previous, table)):
                yield f"{bypass}; unless that is intended, edit its table too"
                break


def unconfirmed_bypasses(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> list[Bypass]:
    """Return the reasons to withhold a file. The ledger must have caught up with the cluster."""
    previous = None if _is_accepted(config, ledger) else _previous_file(config, ledger, recorded)
    if previous is None:
        return []
    shapes, revisions = route_shapes(config), ledger.revisions
    edit = RouteEdit(previous.routes or _estimated_shapes(previous, config, ledger), shapes)
    tables = {each.name: each for each in config.consumers}

    def is_confirmed(bypass: Bypass, current: ConsumerDefinition) -> bool:
        table, was_listed = (
            tables.get(current.name),
            consumer_label(current.name) in previous.tables,
        )
        if table is None:
            return was_listed  # the first step of removing a consumer
        keeps_filter = was_listed and not _edits_filter(previous, table)
        if bypass.filtered_value and keeps_filter and changes_filter(current, table):
            return False  # the command's filter stays in force
        members = ledger.members.keys() - (set() if was_listed else {config.node.name})
        return not undelivered_paths(current, table, {bypass.old_path}) or _is_promised(
            bypass, members, ledger, if_unknown=was_listed
        )

    return [
        bypass
        for each in ledger.non_replay_consumers()
        if consumer_label(each.definition.name) not in revisions.applied_labels
        or revisions.is_from_command(each.definition)
        for bypass in edit.bypasses(each.settings)
        if not is_confirmed(bypass, each.definition)
    ]


def describe_bypasses(bypasses: Iterable[Bypass]) -> Iterator[str]:
    """Yield the cause and the remedy, once for each consumer."""
    for name, each in {each.consumer: each for each in bypasses}.items():
        yield f"{each}. Its definition is not in every member's file, so {_REMEDY.format(name=name)}"


def withheld_file_warning(node: str, bypasses: Sequence[Bypass]) -> ConfigWarning:
    paths = abbreviate_names(sorted({each.path for each in bypasses}))
    return ConfigWarning(
        WarningKind.FILE_WITHHELD,
        "A node's file would take messages from a consumer",
        f"node {node} withholds its file, and responds 503 on {paths}: {bypasses[0]}",
        _REMEDY.format(name=bypasses[0].consumer),
    )


def _edits_filter(previous: FileDigests, table: ConsumerDefinition) -> bool:
    before, after = previous.options.get(consumer_label(table.name), {}), digest_options(table)
    return any(before.get(key) != after.get(key) for key in ("filter", "exclude"))


def _is_promised(
    bypass: Bypass, members: Iterable[str], ledger: Ledger, *, if_unknown: bool
) -> bool:
    """Return whether each member that stores the old route promises it to the consumer."""
    route = ledger.route_bitmask_for_paths([bypass.old_path])
    return all(
        not route & file.stored & ~file.by_consumer.get(bypass.consumer, 0) if file else if_unknown
        for file in map(ledger.promises.files.get, members)
    )


def _is_accepted(config: Configuration, ledger: Ledger) -> bool:
    """Return whether this node has logged the file, or only follows the member that did."""
    hashes, in_force = ledger.config_hash_by_node, ledger.revisions.in_force
    accepted = {hashes.get(config.node.name), in_force.file_hash} if in_force else hashes.values()
    return config.file_hash in accepted or config.legacy_file_hash in accepted


def _previous_file(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> FileDigests | None:
    """Return the file that this node last logged. A new member continues the newest one."""
    node, revisions = config.node.name, ledger.revisions
    for each in recorded:
        if each.file_hash == ledger.config_hash_by_node.get(node):
            return each
    files = sorted(revisions.files.values(), key=lambda x: revisions.history[x.file_hash].number)
    if not files:
        return None
    file = revisions.files.get(node, files[-1])
    return FileDigests(file.file_hash, dict(file.tables), message_shape=file.message_shape)


def _estimated_shapes(
    previous: FileDigests, config: Configuration, ledger: Ledger
) -> dict[str, RouteShape]:
    """Return the routes of a file of which only digests are left, as on a new disk."""
    own, is_new_member = route_shapes(config), config.node.name not in ledger.config_hash_by_node
    shapes = {path: each for path, each in own.items() if not each.is_stored}
    for path, route in ledger.routes.items():
        if route_label(path) not in previous.tables:
            continue
        if is_new_member and path not in own and not overlapping_routes(path, own):
            continue  # members may serve different routes
        message = None if previous.message_shape else MessageShape()
        if previous.message_shape == config.message_shape:
            message = own[path].message if path in own else MessageShape()
        shapes[path] = RouteShape(route.definition.methods, message)
    return shapes

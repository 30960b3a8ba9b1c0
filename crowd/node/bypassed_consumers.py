"""Decides what happens to a file whose routes bypass a consumer (`crowd.node.route_edits`). No I/O.

If the file has the consumer's selection, it says what the consumer gets, so that is only a warning.
If it bypasses any other selection, the file is *withheld*: a reload fails, and a node
that started with it does not log it, and responds 503 on those routes. The exceptions are an edit
that deletes a consumer's table with its route, and one that replaces the table with another.
A restored or recovered cluster has no previous file to compare with, so it withholds nothing.

The remedy is to put the table in the files, whose promises then protect the rollout.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.codec import decode_consumer
from crowd.ledger.conflicts import undelivered_paths
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.revisions import consumer_label, route_label
from crowd.model.route_overlap import OverlapIndex
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.config_edits import consumers_in_force, digest_options
from crowd.node.config_record import FileDigests, MessageShape, RouteShape
from crowd.node.route_edits import Bypass, RouteEdit, passes_no_producer, route_shapes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition

_REMEDY: Final = (
    "if this file is outdated, load the current one. Otherwise first give every member its previous "
    "file with the table from `crowd consumer show {name}`, and then edit that table together with the "
    "routes. If the consumer is obsolete, run `crowd consumer remove {name}` instead"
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
    previous = _logged_file(config.node.name, ledger, recorded)
    if previous is None or previous.file_hash in {config.file_hash, config.legacy_file_hash}:
        return []
    before = _shapes_of(previous, config, ledger)
    edit, tables = RouteEdit(before, route_shapes(config)), {x.name: x for x in config.consumers}
    added = [each for each in config.consumers if consumer_label(each.name) not in previous.tables]

    def is_confirmed(bypass: Bypass, current: ConsumerDefinition) -> bool:
        was_listed = consumer_label(current.name) in previous.tables
        if (table := tables.get(current.name)) is None:
            is_retired = bypass.path in before and not bypass.filtered_value
            is_renamed = any(bypass.path in (each.routes or [bypass.path]) for each in added)
            return was_listed and (is_retired or is_renamed)
        keeps_filter = was_listed and not _edits_filter(previous, table)
        if bypass.filtered_value and keeps_filter and changes_filter(current, table):
            return False  # the command's filter stays in force
        members = ledger.members.keys() - (set() if was_listed else {config.node.name})
        return not undelivered_paths(current, table, {bypass.old_path}) or _is_promised(
            bypass, members, ledger, if_unknown=was_listed
        )

    own = [
        bypass
        for each in ledger.non_replay_consumers()
        if each.definition.name not in tables or _may_be_from_command(each.definition, ledger)
        for bypass in edit.bypasses(each.settings)
        if not is_confirmed(bypass, each.definition)
    ]
    if _is_accepted(config, ledger):
        # The member that came first may have had another version of a table that this file deletes.
        deleted = previous.tables.keys() - map(consumer_label, tables)
        return [each for each in own if consumer_label(each.consumer) in deleted]
    return [*_bypasses_on_members(config, ledger, recorded), *own, *_ended_rollouts(config, ledger)]


def _ended_rollouts(config: Configuration, ledger: Ledger) -> Iterator[Bypass]:
    """Yield what only an outdated table protects, if this file deletes that table."""
    node, stored = config.node.name, {each.path for each in config.routes}
    file, in_force = ledger.promises.files.get(node), consumers_in_force(ledger)
    promised = file.by_consumer if file else {}
    for name in sorted(in_force.keys() & promised.keys() - {x.name for x in config.consumers}):
        routes = {*in_force[name].routes}
        paths = stored - routes if routes - stored else set()
        is_foreign = ledger.conflicts.has_foreign_filter(node, in_force[name], config.message_shape)
        if is_foreign or ledger.revisions.rollouts.awaits(name, node):
            paths = stored
        for path in sorted(paths):
            if promised[name] & ledger.route_bitmask_for_paths([path]):
                yield Bypass(name, path, path, member=node)


def _may_be_from_command(current: ConsumerDefinition, ledger: Ledger) -> bool:
    is_from_file = consumer_label(current.name) in ledger.revisions.applied_labels
    return not is_from_file or ledger.revisions.is_from_command(current)


def _bypasses_on_members(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Bypass]:
    """Yield what an edited table would lose on a member that has other routes, and no such table."""
    in_force, revisions = consumers_in_force(ledger), ledger.revisions
    own = revisions.files.get(config.node.name)
    changed = [each for each in config.consumers if in_force.get(each.name, each) != each]
    edited = [each for each in changed if own not in revisions.files_with(each)]
    for member in sorted(revisions.files.keys() - {config.node.name}):
        unknown = [x for x in edited if x.name not in ledger.promises.files[member].by_consumer]
        if not unknown or (file := _logged_file(member, ledger, recorded)) is None:
            continue
        edit = RouteEdit(route_shapes(config), _shapes_of(file, config, ledger))
        for table in unknown:
            for each in edit.bypasses(decode_consumer(table)):
                if undelivered_paths(in_force[table.name], table, {each.path}):
                    yield Bypass(table.name, each.path, each.old_path, member=member)


def describe_bypasses(bypasses: Sequence[Bypass]) -> Iterator[str]:
    """Yield the first cause and the remedy for each consumer."""
    for name, each in {each.consumer: each for each in reversed(bypasses)}.items():
        yield f"{each}; {_REMEDY.format(name=name)}"


def withheld_file_warning(node: str, bypasses: Sequence[Bypass]) -> ConfigWarning:
    paths = abbreviate_names(sorted({each.path for each in bypasses}))
    return ConfigWarning(
        WarningKind.FILE_WITHHELD,
        "A node's file would take messages from a consumer",
        f"node {node} withholds its file, and responds 503 on {paths}: {bypasses[0]}",
        _REMEDY.format(name=bypasses[0].consumer),
    )


def undefined_producer_warnings(
    ledger: Ledger, routes: Mapping[str, RouteShape]
) -> Iterator[ConfigWarning]:
    """Warn of a filter whose producer is gone. No edit is refused for that: it may revoke a key."""
    consumers = (each.settings for each in ledger.non_replay_consumers())
    if names := [each.name for each in consumers if passes_no_producer(each, routes)]:
        yield ConfigWarning(
            WarningKind.UNDEFINED_PRODUCER,
            "A filter selects only undefined producers",
            f"the filter of {abbreviate_names(names)} matches no producer that this node's file has on its routes",
            "if the file is outdated, load the current one; otherwise correct the filter, and run "
            f"`crowd replay {names[0]} --filtered`",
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
    """Return whether this node only follows a member that has put the file in force."""
    hashes, in_force = ledger.config_hash_by_node, ledger.revisions.in_force
    accepted = {in_force.file_hash} if in_force else hashes.values()
    return config.file_hash in accepted or config.legacy_file_hash in accepted


def _logged_file(node: str, ledger: Ledger, recorded: Sequence[FileDigests]) -> FileDigests | None:
    """Return the file that a member last logged. A new member continues the newest one."""
    revisions = ledger.revisions
    for each in recorded:
        if each.file_hash == ledger.config_hash_by_node.get(node):
            return each
    files = sorted(revisions.files.values(), key=lambda x: revisions.history[x.file_hash].number)
    if not files:
        return None
    file = revisions.files.get(node, files[-1])
    return FileDigests(file.file_hash, dict(file.tables), message_shape=file.message_shape)


def _shapes_of(
    previous: FileDigests, config: Configuration, ledger: Ledger
) -> dict[str, RouteShape]:
    """Return the routes of a file. Estimate them if only digests are left, as on a new disk."""
    if previous.routes:
        return previous.routes
    own, is_new_member = route_shapes(config), config.node.name not in ledger.config_hash_by_node
    shapes = {path: each for path, each in own.items() if not each.is_stored}
    index = OverlapIndex(own)
    for path, route in ledger.routes.items():
        if route_label(path) not in previous.tables:
            continue
        if is_new_member and not index.overlapping(path):
            continue  # members may serve different routes
        message = None if previous.message_shape else MessageShape()
        if previous.message_shape == config.message_shape:
            message = own[path].message if path in own else MessageShape()
        shapes[path] = RouteShape(route.definition.methods, message)
    return shapes

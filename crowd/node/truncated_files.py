"""Refusal of a file that may be cut off inside a route or consumer.

Most options only limit something, so the rest is still valid: without its last lines, a route admits
everyone, and a consumer gets every route. `crowd.node.startup_refusals` covers the loss of all routes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.config.consumer_table import non_default_keys
from crowd.config.outline import CLUSTER_MARKER, END_MARKER, INNER_MARKER
from crowd.config.policy import ANY_METHOD
from crowd.config.stored_values import has_producers, layouts_of
from crowd.ledger.revisions import consumer_label, digest_consumer, digest_routes, route_label
from crowd.ledger.table_changes import sets_pace, unsafe_among
from crowd.model.errors import ConfigurationError
from crowd.node.config_edits import consumers_in_force
from crowd.node.config_record import RouteShape, read_recorded_files, read_written_keys
from crowd.node.previous_file import is_accepted_file, replaced_member, replaces_or_joins
from crowd.node.relaxing_edits import merged_routes
from crowd.node.route_edits import route_shapes
from crowd.node.route_moves import route_moves
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.loader import CheckedConfiguration
    from crowd.config.outline import WrittenKeys
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests
    from crowd.storage.journal.interfaces import FileSystem


def require_complete_file(
    checked: CheckedConfiguration, previous: WrittenKeys, recorded: Sequence[FileDigests]
) -> None:
    """Raise ConfigurationError if the file may have lost its end. Only the marker distinguishes that from a rollback."""
    outline, config = checked.outline, checked.configuration
    if END_MARKER in previous and INNER_MARKER in outline.keys.keys() - previous:
        raise ConfigurationError(
            (
                f"found `{END_MARKER}` before the last line too, which would hide a cut there; expected it only as the last line",
            )
        )
    is_known = any(each.file_hash == config.file_hash for each in recorded)
    lost_marker = END_MARKER in previous and not config.has_end_marker
    lost = _unsafe_lost_keys(checked, previous)
    if recorded and (tables := outline.lost_tables(previous)):
        merged = {
            route_label(x) for x, _ in merged_routes(recorded[-1].routes, route_shapes(config))
        }
        absorbed = _absorbed_routes(recorded[-1].routes, config)
        merged |= {route_label(x) for x in absorbed if recorded[-1].required_auth.get(x)}
        lost += (each for each in tables if each in merged)
    if lost and (lost_marker or not is_known):
        found = f"{outline.last_table} at the end of the file, without the {abbreviate_names(lost)} that followed"
    elif lost_marker and (not is_known or outline.changes_marked_settings(previous)):
        found = f"no final `{END_MARKER}`, which the previous file had"
    else:
        return
    raise ConfigurationError((_describe_cut(found),))


def removed_marker_warnings(previous: WrittenKeys, config: Configuration) -> Iterator[str]:
    """Warn, because a longer file that is cut where the previous one had the marker looks the same."""
    if END_MARKER in previous and not config.has_end_marker:
        yield f"the file no longer ends with `{END_MARKER}`, so the node no longer requires that line. Unless you removed it, the file is truncated: load the complete one"


def table_order_notes(checked: CheckedConfiguration) -> Iterator[str]:
    """Advise even if the file has the last line, because a node without its data does not require that."""
    if table := checked.outline.late_table:
        marker = (
            f", or begin the file with the line `{CLUSTER_MARKER}`" if table == "cluster" else ""
        )
        yield f"move [{table}] above the routes and consumers{marker}: a file that is cut before that table can start a separate cluster"


def _describe_cut(found: str) -> str:
    return (
        f"found {found}, so the file may be truncated; expected the complete file. "
        f"If it is complete, confirm that by ending it with the line `{END_MARKER}`, which must not also come earlier"
    )


def cuts_on_new_disk(config: Configuration, ledger: Ledger) -> Iterator[str]:
    """Yield the signs of a cut that the ledger shows."""
    node, hashes, in_force = config.node.name, ledger.config_hash_by_node, ledger.revisions.in_force
    if config.has_end_marker or in_force is None or not replaces_or_joins(node, ledger):
        return
    member, marked = replaced_member(node, ledger), ledger.end_markers.members
    # Even with the same hash, which omits most of the node's own settings.
    if node in marked or (marked and node not in hashes):
        owner = node if node in marked else min(marked)
        yield _describe_cut(f"no final `{END_MARKER}`, which the last file of member {owner} had")
    elif config.last_table and config.file_hash not in {
        *hashes.values(),
        hashes.get(node, in_force.file_hash),
    }:
        yield from _cut_routes(config, member, ledger)
        yield from _cut_consumer(config, member, ledger)


def _cut_routes(config: Configuration, member: str, ledger: Ledger) -> Iterator[str]:
    # After a restore, the ledger no longer knows which member had which file.
    may_be_own = config.node.name not in ledger.revisions.files and is_accepted_file(config, ledger)
    if _may_have_lost_options(config, member, ledger, may_be_own=may_be_own):
        yield _describe_cut(
            f"{config.last_table} at the end of a file that differs from the last one of member {member}"
        )
    had = (*ledger.route_layouts.of_member(member), *ledger.unstored_routes.of_member(member))
    paths = _absorbed_routes([path for path, _ in had], config)
    if paths and not may_be_own:
        yield _describe_cut(f"no route {abbreviate_names(paths)}, which member {member} last had")


def _may_have_lost_options(
    config: Configuration, member: str, ledger: Ledger, *, may_be_own: bool
) -> bool:
    label = config.last_table
    layouts = ledger.route_layouts.of_member(member), layouts_of(config)
    old, new = (
        next((x for path, x in each if route_label(path) == label), None) for each in layouts
    )
    if may_be_own:
        return bool(old and new and has_producers(old) and not has_producers(new))
    if old is None or new is None:
        # The ledger has no options of a route that is not stored.
        return any(route_label(x) == label for x, _ in ledger.unstored_routes.of_member(member))
    digest = digest_routes(config.routes)[label]
    return old != new or ledger.revisions.digests_of(member).get(label, digest) != digest


def _cut_consumer(config: Configuration, member: str, ledger: Ledger) -> Iterator[str]:
    """Such a table does not apply at once, but it would once more members have it."""
    logged, tables = ledger.revisions.digests_of(member).get(config.last_table), config.consumers
    current = consumers_in_force(ledger).get(tables[-1].name) if tables else None
    if current is None or logged != digest_consumer(current) or is_accepted_file(config, ledger):
        return
    table = decode_consumer(tables[-1])
    lost = non_default_keys(decode_consumer(current)) - non_default_keys(table)
    if keys := unsafe_among(lost, table):
        yield _describe_cut(
            f"{config.last_table} at the end of the file, without its {abbreviate_names(keys)}"
        )


def _absorbed_routes(old_paths: Iterable[str], config: Configuration) -> list[str]:
    """Return those whose requests another existing route now takes, whether or not it stores them."""
    new, unknown = route_shapes(config), RouteShape((ANY_METHOD,), is_stored=False)
    removed = dict.fromkeys(old_paths, unknown)
    old = {path: each for path, each in new.items() if removed.pop(path, None)}
    return sorted({each.old_path for each in route_moves(old | removed, new).given_up()})


def _unsafe_lost_keys(checked: CheckedConfiguration, previous: WrittenKeys) -> list[str]:
    lost = checked.outline.lost_keys(previous)
    tables = checked.configuration.consumer_settings if lost else ()
    for each in tables:
        if consumer_label(each.name) == checked.outline.last_table:
            return unsafe_among(lost, each)
    return [each for each in lost if not sets_pace(each)]


def require_complete_since_last_load(checked: CheckedConfiguration, filesystem: FileSystem) -> None:
    record = filesystem, checked.configuration.node.directory
    require_complete_file(checked, read_written_keys(*record), read_recorded_files(*record))

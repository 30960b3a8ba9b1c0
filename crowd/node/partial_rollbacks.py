"""Detects a rollback of a route's checks that leaves a later table in force. No I/O.

    1. An edit gives /orders a schema that forbids ``ssn``.
    2. A command adds the consumer `crm`.
    3. The first file is restored. It cannot remove `crm`, which would then get that field.

`crowd.node.withheld_file` refuses the file, unless it has the table. This needs log format 6.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from crowd.config.restrictions import AUTHENTICATION, added_restrictions
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.route_checks import RouteChecks
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import current_member, edited_consumers, logged_file
from crowd.node.restricted_routes import (
    may_restrict_content,
    possibly_restricted_routes,
    relaxed_routes,
)
from crowd.node.restricting_edits import omits_fields, options_relied_on

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.command import Layout
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

OUTSIDE_TABLE_REMEDY: Final = (
    "copy its table from `crowd consumer show` into the file, if it fits those requests. If it does not, "
    "make it fit both files with `crowd consumer apply` and then copy it, or run `crowd consumer remove`"
)


def partial_rollback_notes(recorded: Sequence[FileDigests], config: Configuration) -> Iterator[str]:
    own = digest_tables(config)
    paths = [each.path for each in relaxed_routes(recorded[-1], own)]
    if recorded[-1].restrictions.keys() - own.restrictions.keys():
        paths += sorted(own.restrictions.keys() - recorded[-1].restrictions.keys())
    if path := next((x for x in paths if _restored_files(x, recorded[-1], own, recorded)), ""):
        yield (
            f"this file restores earlier checks on {path}. A node refuses that if a consumer has "
            f"a later table which the file does not replace; {OUTSIDE_TABLE_REMEDY}"
        )


def find_partial_rollbacks(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, str]]:
    """Yield each consumer and path whose table in force may rely on the checks that `config` undoes."""
    node, tables = config.node.name, {each.name: each for each in config.consumers}
    member = _member_to_compare(config, ledger)
    previous = logged_file(member, ledger, recorded) if member else None
    if previous is None or previous.file_hash == config.file_hash:
        return
    own, checks = digest_tables(config), RouteChecks.of_file(config)
    current = RouteChecks.of_member(member, ledger)
    estimated = possibly_restricted_routes(checks, current.under_paths_of(checks))
    routes = relaxed_routes(previous, own) + [
        x for x in estimated if x.path not in previous.restrictions
    ]
    edited = edited_consumers(config, ledger) if member == node else set()
    for route in (each for each in routes if each.options or each.revoked):
        path = route.path
        hashes = {config.file_hash, *_restored_files(path, previous, own, recorded)}
        replaced_at = min(
            _layout_replaced_at(path, checks.layouts.get(path), node, ledger),
            _files_replaced_at(hashes, member, ledger),
        )
        for each in ledger.non_replay_consumers() if replaced_at < math.inf else ():
            name, options = each.definition.name, route.options_for(each.settings)
            table = tables.get(name)
            # A command may also prepare a `transform` for the next schema.
            is_later = each.redefined_at >= replaced_at or (
                table and may_restrict_content(options) and omits_fields(table, each.definition)
            )
            if (
                is_later
                and name not in edited
                and may_rely_on(options, path, table, each.definition)
            ):
                yield name, path


def _member_to_compare(config: Configuration, ledger: Ledger) -> str:
    """Return the member whose file `config` replaces, or "". A new member may share any member's file."""
    if config.node.name in ledger.revisions.files:
        return config.node.name
    return "" if config.file_hash in ledger.config_hash_by_node.values() else current_member(ledger)


def _restored_files(
    path: str, previous: FileDigests, own: FileDigests, recorded: Sequence[FileDigests]
) -> list[bytes]:
    """Return the files that have the checks of `own`, a credential that it adds, or a check that it relaxes."""
    added = _credentials(own, path) - _credentials(previous, path)
    return [
        x.file_hash
        for x in recorded
        if x.checks_of(path) == own.checks_of(path)
        or added & _credentials(x, path)
        or _undoes_option(path, x, previous, own)
    ]


def _undoes_option(
    path: str, earlier: FileDigests, previous: FileDigests, own: FileDigests
) -> bool:
    """Return whether `own` resets or removes a check that was tightened since `earlier`."""
    if path not in earlier.restrictions:
        return False
    old, new = earlier.restrictions[path], own.restrictions[path]
    current = previous.restrictions.get(path, {})
    undone = {x: each for x, each in current.items() if new.get(x) in {None, old.get(x)}}
    return bool(added_restrictions(old, undone))


def _credentials(file: FileDigests, path: str) -> set[str]:
    shape = file.routes.get(path)
    return {*shape.message.producers} if shape and shape.message else set()


def _layout_replaced_at(path: str, layout: Layout | None, node: str, ledger: Ledger) -> float:
    """Return the log index of the next layout; infinity unless `node` has a later one."""
    uses = [each for each in ledger.route_layouts.uses if each.path == path]
    since = next((each.since for each in uses if each.layout == layout), math.inf)
    later = [each for each in uses if each.since > since]
    return min(x.since for x in later) if any(node in x.members for x in later) else math.inf


def _files_replaced_at(hashes: set[bytes], node: str, ledger: Ledger) -> float:
    """Return the log index at which those files were replaced. Unlike layouts, they cover credentials."""
    history, retired = ledger.revisions.history, ledger.retired_files.by_hash
    number = history[ledger.revisions.files[node].file_hash].number
    earlier = (x for x in hashes if x in retired and x in history and history[x].number < number)
    return max((retired[each].replaced_at for each in earlier), default=math.inf)


def may_rely_on(
    options: set[str], path: str, table: ConsumerDefinition | None, later: ConsumerDefinition
) -> bool:
    """Return whether `later`, including its filter, may need the checks in `options`."""
    if table and options:
        is_narrower = bool(options - {AUTHENTICATION}) and may_exclude_more(table, later)
        if is_narrower or may_exclude_more(later, table):
            return True
    return bool(options_relied_on(options, path, table, later))

"""Detects a new route that would reach a consumer whose table was deleted. No I/O.

Deleting a table removes no consumer. It receives a route of its own that returns, or any new one if it has no
``routes``, so it would get messages that no file ever sent to it. So would one that an outdated file recreates.
`crowd.node.withheld_file` refuses such a file, and `crowd.node.relaxing_edits` covers a route that admits more.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.destinations import is_void
from crowd.ledger.renames import Fingerprint
from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import edited_tables
from crowd.node.previous_file import replaced_paths

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.node.config_record import FileDigests


def deleted_consumers(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> list[Consumer]:
    """Return those that deliver by a table which this node's files, or all members' files, have lost."""
    revisions, listed = ledger.revisions, {each.name for each in config.consumers}
    in_files = {label for node in revisions.files for label in revisions.digests_of(node)}
    had = {label for file in recorded for label in file.tables}
    return [
        each
        for each in ledger.non_replay_consumers()
        if each.definition.name not in listed
        and ((label := consumer_label(each.definition.name)) in had or label not in in_files)
        and not (revisions.is_from_command(each.definition) or is_void(each.settings))
    ]


def find_routes_for_deleted_tables(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each such consumer with the new routes. A rollback, which cannot wait, has none."""
    paths = {each.path for each in config.routes} - replaced_paths(config, ledger)
    if not paths or config.file_hash in ledger.revisions.history:
        return
    deleted = deleted_consumers(config, ledger, recorded)
    # A destination is meant to get the routes of a table that may be its new name.
    meant = _new_routes_by_address(config, paths) if deleted else {}
    for each in deleted:
        own = Fingerprint.of(each.settings)
        found = (x for address, x in meant.items() if own.has_address_of(address))
        if exposed := sorted(each.definition.subscribed_among(paths).difference(*found)):
            yield each.definition.name, exposed


def _new_routes_by_address(config: Configuration, paths: set[str]) -> dict[Fingerprint, set[str]]:
    found: dict[Fingerprint, set[str]] = {}
    for table in config.consumer_settings:
        if routes := table.subscribed_among(paths):
            found.setdefault(Fingerprint.of(table), set()).update(routes)
    return found


def find_recreated_for_all_routes(
    config: Configuration, ledger: Ledger, since_logged: Sequence[FileDigests]
) -> list[str]:
    """Return the removed consumers that an edit brings back without ``routes``."""
    removed = {each.name for each in ledger.removed_consumers.values()}
    returning = (x.name for x in config.consumers if x.name in removed and not x.routes)
    edited = edited_tables(since_logged)
    return [x for x in returning if consumer_label(x) in edited and ledger.consumer_id(x) is None]


def routes_of_other_members(config: Configuration, ledger: Ledger) -> list[str]:
    """Return the routes that `config` lacks, and another member stores. One that runs it too stores none."""
    others = 0
    for node, file in ledger.promises.files.items():
        if node != config.node.name and ledger.withheld_file_of(node) != config.file_hash:
            others |= file.stored
    own = {each.path for each in config.routes}
    return sorted(
        x for x, route in ledger.routes.items() if others >> route.id & 1 and x not in own
    )

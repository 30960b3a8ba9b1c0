"""Detects a revoked key that returns under a name which a filter treats differently. No I/O.

    1. `partner` excludes the producer probe. An edit revokes that key.
    2. A later edit adds the same key as tester. This is a rename in two steps.

The ledger keeps a fingerprint of each lost credential from log format 6 on (`crowd.ledger.producer_names`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.selector_uses import consumer_selectors
from crowd.node.chain_forms import Change
from crowd.node.chain_routes import ChainRoutes
from crowd.node.chain_ways import TracedReader
from crowd.node.proposed_tables import Misreading
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.node.config_record import FileDigests, RouteShape
    from crowd.node.proposed_tables import ProposedTables

_REMEDY: Final = "list both names there, or use a new key. If the old name is obsolete, remove it in an earlier edit"


def find_returned_keys(proposal: ProposedTables) -> Iterator[Misreading]:
    if not (returned := _returned_names(proposal)):
        return
    kept, ways = dict(proposal.before.credentials), proposal.ways
    for table in (*ways.tables, *(Change(each, each) for each in proposal.added)):
        own, gained = (
            table.new.subscribed_among(proposal.names_by_route),
            proposal.gained_routes(table),
        )
        renames = sorted(
            (path, name, renamed)
            for path in own
            for key, renamed in proposal.names_by_route[path].items()
            if key not in kept or path in gained
            for name in returned.get(key, ())
        )
        later = (new for _, new in ways.readers_after(table))
        for reader in (TracedReader((), table.new), *later) if renames else ():
            for path, name, renamed in renames:
                if reader.matches(name) and not reader.treats_alike(name, renamed):
                    yield Misreading(
                        f"a key of producer {name} returns as {renamed} on {path}, and the filter of consumer {reader.table.name} treats the two differently",
                        _REMEDY,
                        paths=frozenset({path}),
                    )
                    break


def _returned_names(proposal: ProposedTables) -> dict[str, list[str]]:
    """Return the former names of the file's credentials, unless the file still has such a producer."""
    credentials, found = dict(proposal.after.credentials), dict[str, list[str]]()
    defined = {name for _, name in proposal.after.credentials}
    for name, former in proposal.ledger.producer_names.former.items():
        for each in credentials.keys() & former.fingerprints if name not in defined else ():
            found.setdefault(each, []).append(name)
    return found


def returned_key_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Yield a note for any new key that a filter may miss, because the node's record may lack the revoked one."""
    if not previous.routes or _credentials(route_shapes(config)) <= _credentials(previous.routes):
        return
    tables = config.consumer_settings
    is_passed_on = bool(ChainRoutes({each.path for each in config.routes}, tables).targets)
    if any(
        key in {"filter", "exclude"} and (is_passed_on or selector.reads_producer)
        for each in tables
        for key, selector in consumer_selectors(each)
    ):
        yield f"a node refuses a key that was revoked under another name, if a filter still has only that one; {_REMEDY}"


def _credentials(routes: Mapping[str, RouteShape]) -> set[str]:
    return {x for each in routes.values() if each.message for x in each.message.producers}

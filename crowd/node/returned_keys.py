"""Detects a revoked key that returns under a name which a filter treats differently. No I/O.

    1. `partner` excludes the producer probe. An edit revokes that key.
    2. A later edit adds the same key as tester. This is a rename in two steps.

The ledger keeps a fingerprint of each lost credential from log format 6 on (`crowd.ledger.producer_names`).
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.selector_uses import consumer_selectors
from crowd.node.chain_forms import Change
from crowd.node.chain_routes import ChainRoutes
from crowd.node.chain_ways import TracedReader
from crowd.node.previous_file import replaced_layouts
from crowd.node.proposed_tables import Misreading
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.node.config_record import FileDigests, RouteShape
    from crowd.node.proposed_tables import ProposedTables

_REMEDY: Final = "list both names there. If it is another sender, give it a new key, or remove the old name in an earlier edit"


class _Return(NamedTuple):
    path: str
    name: str
    renamed: str
    is_new_on_route: bool


def find_returned_keys(proposal: ProposedTables) -> Iterator[Misreading]:
    if not (returns := sorted(_returns(proposal))):
        return
    for table in (*proposal.affected_tables, *(Change(each, each) for each in proposal.added)):
        gained = proposal.gained_routes(table)
        own = [x for x in returns if table.new.subscribes_to(x.path)]
        own = [x for x in own if x.is_new_on_route or x.path in gained]
        later = (new for _, new in proposal.ways.readers_after(table))
        for reader, each in product((TracedReader((), table.new), *later), own) if own else ():
            # A `filter` cannot lose a key that it did not get.
            if reader.misses_rename(each.name, each.renamed, only_exclude=not each.is_new_on_route):
                yield Misreading(
                    f"a key of producer {each.name} returns as {each.renamed} on {each.path}, and the filter of consumer {reader.table.name} treats the two differently",
                    _REMEDY,
                    paths=frozenset({each.path}),
                )
                break


def _returns(proposal: ProposedTables) -> Iterator[_Return]:
    """Yield each on its stored routes. Only the node's record shows which of those had the key."""
    if not (former := _returned_names(proposal)):
        return
    kept = dict(proposal.before.credentials)
    _, shapes = replaced_layouts(proposal.config, proposal.ledger, proposal.recorded)
    for path in proposal.after.layouts.keys() & proposal.names_by_route:
        old = shapes[path].message if path in shapes else None
        for key, renamed in proposal.names_by_route[path].items():
            is_new = key not in kept or (old is not None and renamed not in old.producers.values())
            yield from (_Return(path, name, renamed, is_new) for name in former.get(key, ()))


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

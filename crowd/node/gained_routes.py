"""Detects a consumer that gains a route on which its unedited ``exclude`` misses a value. No I/O.

    1. `partner` receives /shops/<shop>, and excludes ``path:shop = "secret"``.
    2. It gains /eu/<store>. That shop's messages would pass there.

A claim under another header is the same, and so is a key with another name. A route without any
variable or token has no such value to miss. A chain's later consumers count too. This needs log format 6.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache, cached_property
from itertools import islice, product
from typing import TYPE_CHECKING, Final

from crowd.config.credentials import producers_by_credential
from crowd.config.stored_values import settings_by_value
from crowd.ledger.revisions import consumer_label
from crowd.model.route_pattern import parse_route_pattern, route_with_variable
from crowd.node.chain_forms import REQUEST_PATH, Change
from crowd.node.chain_ways import TracedReader
from crowd.node.config_edits import digest_options
from crowd.node.previous_file import is_accepted_file
from crowd.node.proposed_tables import Misreading

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from crowd.config.configuration import Configuration
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests
    from crowd.node.proposed_tables import ProposedTables

_REMEDY: Final = (
    "use the same names on all its routes, or extend `exclude` in the same edit. If it needs no change, confirm that by "
    "adding an unused value. If the file has no table for it, first load the previous file with the one from `crowd consumer show`"
)


def find_exclusion_gaps(proposal: ProposedTables) -> Iterator[Misreading]:
    config, ledger = proposal.config, proposal.ledger
    is_rollback = not proposal.is_command and is_accepted_file(config, ledger)
    routes = _SuppliedValues(config, ledger.routes)
    for table in proposal.affected_tables if proposal.before.layouts else ():
        if not (gained := proposal.gained_routes(table)):
            continue
        own = table.new.subscribed_among(routes.paths)
        direct = TracedReader((), table.old), TracedReader((), table.new)
        for old, new in direct, *proposal.ways.readers_after(table):
            is_restored = is_rollback and new.table in config.consumer_settings
            if not (is_restored or proposal.is_edited(Change(old.table, new.table), "exclude")):
                for path, cause in routes.gaps(new, own, gained):
                    yield Misreading(cause, _REMEDY, paths=frozenset({path}))


def exclusion_gap_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name one gap of each consumer. Digests do not show which route an edit of ``routes`` has added."""
    routes = _SuppliedValues(config, previous.routes)
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        before, after = previous.options.get(consumer_label(table.name), {}), digest_options(table)
        if settings.exclude and before.get("exclude") == after.get("exclude"):
            kept = previous.routes if before.get("routes") == after.get("routes") else ()
            own, reader = settings.subscribed_among(routes.paths), TracedReader((), settings)
            for _, cause in islice(routes.gaps(reader, own, own.difference(kept)), 1):
                yield f"{cause}. If this edit gives it that route, a node refuses it; {_REMEDY}"


class _SuppliedValues:
    """The stored routes of a file. Delivery also finds a variable under its name on an `earlier` route."""

    def __init__(self, config: Configuration, earlier: Iterable[str]) -> None:
        self.paths = {each.path for each in config.routes}
        self._known = (*earlier, *sorted(self.paths))
        self._policies = {each.path: each for each in config.policies if each.path in self.paths}
        self._lacks = cache(self._find_lack)

    def gaps(
        self, reader: TracedReader, own: set[str], gained: Collection[str]
    ) -> Iterator[tuple[str, str]]:
        """Yield each gained route that differs from another of the `own` ones, and how."""
        table, read = reader.table, {*reader.inputs("exclude").values()} - {REQUEST_PATH}
        for kind in "path", "header":
            for path, lost in self._lost_values({x for x in read if x.source == kind}, own, gained):
                yield path, f"route {path} lacks {lost}, which the `exclude` of {table.name} reads on another route"  # fmt: skip
        for names in self._keys_with_several_names if read else ():
            for path, other in product(sorted(names.keys() & gained), sorted(names.keys() & own)):
                if reader.misses_rename(names[other], names[path], only_exclude=True):
                    yield path, f"producer {names[other]} is {names[path]} on {path}, a name that the `exclude` of {table.name} passes"  # fmt: skip
                    break

    def _lost_values(
        self, read: set[MessageFieldSelector], own: Collection[str], gained: Collection[str]
    ) -> Iterator[tuple[str, str]]:
        """Ignore a route that has another of the values instead."""
        supplied = {x: frozenset(y for y in read if self._lacks(x, y) is False) for x in own}
        variants = {*supplied.values()}
        for path in sorted(gained):
            elsewhere = (x for each in variants if each > supplied[path] for x in each)
            if lost := [str(each) for each in elsewhere if self._lacks(path, each)]:
                yield path, min(lost)

    def _find_lack(self, path: str, selector: MessageFieldSelector) -> bool | None:
        """Return None if the route has no value of that kind."""
        if selector.source == "path":
            names = parse_route_pattern(route_with_variable(path, selector.name, self._known)).names
            return selector.name not in names if names else None
        is_claim = selector.reads_sender and not selector.reads_producer
        if is_claim and (policy := self._policies.get(path)) and policy.jwt:
            return str(selector) not in settings_by_value(policy)
        return None

    @cached_property
    def _keys_with_several_names(self) -> list[dict[str, str]]:
        """Each one's names, by route."""
        found = defaultdict[str, dict[str, str]](dict)
        for path, policy in self._policies.items():
            for key, name in producers_by_credential(policy, path).items():
                found[key][path] = name
        return [each for each in found.values() if len({*each.values()}) > 1]

"""Detects a consumer that gains a route on which its unedited ``exclude`` misses a value. No I/O.

    1. `partner` receives /shops/<shop>, and excludes ``path:shop = "secret"``.
    2. It gains /eu/<store>. That shop's messages would pass there.

A claim under another header is the same, and so is a key with another name. A route without any
variable or token has no such value to miss. This needs log format 6.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import settings_by_value
from crowd.ledger.revisions import consumer_label
from crowd.model.route_pattern import parse_route_pattern, route_with_variable
from crowd.node.config_edits import digest_options
from crowd.node.producer_filters import unexcluded_second_name
from crowd.node.proposed_tables import Misreading

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests
    from crowd.node.proposed_tables import ProposedTables

_REMEDY: Final = (
    "use the same names on all its routes, or extend `exclude` in the same edit. "
    "If it needs no change, confirm that by adding an unused value"
)


def find_exclusion_gaps(proposal: ProposedTables) -> Iterator[Misreading]:
    for table in proposal.ways.tables if proposal.before.layouts else ():
        gained = proposal.gained_routes(table) if table.new.exclude else ()
        if gained and not proposal.is_edited(table, "exclude"):
            for path, cause in _gaps(table.new, gained, proposal.config, proposal.ledger.routes):
                yield Misreading(cause, _REMEDY, paths=frozenset({path}))


def exclusion_gap_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Digests do not show the earlier ``routes``, so an edit of those may have added any."""
    stored = {each.path for each in config.routes}
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        before, after = previous.options.get(consumer_label(table.name), {}), digest_options(table)
        if settings.exclude and before.get("exclude") == after.get("exclude"):
            own = settings.subscribed_among(stored)
            gained = (
                own - previous.routes.keys() if before.get("routes") == after.get("routes") else own
            )
            for _, cause in _gaps(settings, gained, config, previous.routes):
                yield f"{cause}. A node refuses to give it that route; {_REMEDY}"


def _gaps(
    table: ConsumerSettings, gained: Collection[str], config: Configuration, known: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield each gained route that differs from another of the consumer's, and how."""
    stored = [each.path for each in config.routes]
    own, policies = sorted(table.subscribed_among(stored)), {x.path: x for x in config.policies}
    read = {each for key, each in consumer_selectors(table) if key == "exclude"}

    def lacks(path: str, selector: MessageFieldSelector) -> bool | None:
        """Return None if the route has no value of that kind."""
        if selector.source == "path":
            route = route_with_variable(path, selector.name, (*known, *stored))
            names = parse_route_pattern(route).names
            return selector.name not in names if names else None
        is_claim = selector.reads_sender and not selector.reads_producer
        if is_claim and (policy := policies.get(path)) and policy.jwt:
            return str(selector) not in settings_by_value(policy)
        return None

    supplied = {path: {x for x in read if lacks(path, x) is False} for path in own}
    for path in sorted(gained):
        missing = {each for each in read if lacks(path, each)}
        richer = (each for each in supplied.values() if each > supplied[path])
        if lost := min((str(x) for each in richer for x in each & missing), default=""):
            yield path, f"route {path} lacks {lost}, which the `exclude` of {table.name} reads on another route"  # fmt: skip
        elif names := _second_name(table, path, own, config):
            yield path, f"route {path} names producer {' '.join(names)}, which the `exclude` of {table.name} passes"  # fmt: skip


def _second_name(
    table: ConsumerSettings, path: str, own: Collection[str], config: Configuration
) -> tuple[str, str] | None:
    others = replace(table, routes=tuple(each for each in own if each != path))
    found = unexcluded_second_name(table, config.policies)
    return (
        found
        if others.routes and found != unexcluded_second_name(others, config.policies)
        else None
    )

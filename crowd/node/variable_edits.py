"""Detects an edit after which a ``path:`` selector misreads a route that its consumer still gets. No I/O.

    1. `crm` filters and orders /shops/<shop> by ``path:shop``.
    2. An edit adds /stores/<store>, and changes the selectors to ``path:store``.
    3. The old route has no such value, so its messages would be dropped, or lose their order.

A name that the old route uses for another segment would give the wrong value.
`crowd.node.withheld_file` refuses such a file, unless the messages become dead letters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.revisions import consumer_label
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import PLACEHOLDER, parse_route_pattern, route_with_variable
from crowd.model.selector import MessageFieldSelector
from crowd.node.config_edits import digest_options, edited_tables
from crowd.node.exposed_routes import backlog_ends, changes_nothing, promised_by_others

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.config.value_types import BodyTemplate
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests


class MisreadRoute(NamedTuple):
    consumer: str
    option: str
    variable: str
    path: str
    awaited: Mapping[str, int]
    """The `backlog_ends`, if only a backlog still has the route."""


def find_misread_routes(
    config: Configuration,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
    since_logged: Sequence[FileDigests],
) -> Iterator[MisreadRoute]:
    node, edited = config.node.name, edited_tables(since_logged)
    stored = [each.path for each in config.routes]
    known = dict.fromkeys((*ledger.routes, *stored))
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        consumer_id = ledger.consumer_id(table.name)
        if consumer_id is None or consumer_label(table.name) not in edited:
            continue
        consumer, subscribed = ledger.consumers[consumer_id], table.subscribed_paths(stored)
        if not _variables_by_use(settings) or changes_nothing(table, consumer, node, ledger):
            continue
        live = promised_by_others(consumer, node, ledger, recorded)
        live |= consumer.route_mask & ledger.route_bitmask_for_paths(subscribed)
        for option, variable, path in _misreadings(consumer.settings, settings, subscribed, known):
            mask = ledger.route_bitmask_for_paths([path])
            awaited = {} if mask & live else backlog_ends(consumer, mask, ledger)
            if mask & live or awaited:
                yield MisreadRoute(table.name, option, variable, path, awaited)
                break


def _misreadings(
    old: ConsumerSettings,
    new: ConsumerSettings,
    subscribed: Collection[str],
    known: Collection[str],
) -> Iterator[tuple[str, str, str]]:
    """Yield the option, a new variable and the route, wherever that replaces a value of the route."""
    before = _variables_by_use(old)
    for use, names in _variables_by_use(new).items():
        replaced, added = before.get(use, set()) - names, names - before.get(use, set())
        for path in known if replaced and added else ():
            now = _indexes(path, added, known)
            if _indexes(path, replaced, known) <= now:
                continue
            if path in subscribed:
                # The file chooses another variable of this route, or filters one that takes its requests.
                overlapping = (
                    OverlapIndex(subscribed).overlapping(path) if use[0] == "filter" else ()
                )
                is_safe = bool(now) or any(_indexes(each, added, known) for each in overlapping)
            else:
                is_safe = not now and use[0] in {"filter", "transform"}  # those keep the message
            if not is_safe:
                yield use[0], min(added), path


def _variables_by_use(consumer: ConsumerSettings) -> dict[tuple[str, ...], set[str]]:
    """Return the path variables of each option, and of each field of a ``transform``."""
    uses = (
        dict(_fields(consumer.transform, ("transform",)))
        if isinstance(consumer.transform, dict)
        else {}
    )
    for key, selector in consumer_selectors(consumer):
        if selector.source == "path" and key != "transform":
            uses.setdefault((key,), set()).add(selector.name)
    return uses


def _fields(
    template: BodyTemplate, parent: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], set[str]]]:
    for key, value in template.items():
        if not isinstance(value, MessageFieldSelector):
            yield from _fields(value, (*parent, key))
        elif value.source == "path":
            yield (*parent, key), {value.name}


def _indexes(path: str, names: set[str], known: Collection[str]) -> set[int]:
    """Return which of the route's variables delivery reads for `names`."""
    found = set()
    for name in names:
        variables = [
            each[3] for each in PLACEHOLDER.finditer(route_with_variable(path, name, known))
        ]
        found |= {variables.index(name)} if name in variables else set()
    return found


def missing_variable_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Warn if an edit gives a consumer a route or selector whose variables do not match."""
    known = [*previous.routes, *(stored := [each.path for each in config.routes])]
    index = OverlapIndex(stored)
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        before, after = previous.options.get(consumer_label(table.name)), digest_options(table)
        for (option, *_), names in _variables_by_use(settings).items() if before else ():
            is_edited = any((before or {}).get(key) != after.get(key) for key in (option, "routes"))
            for path in table.subscribed_paths(stored):
                is_new = is_edited or path not in previous.routes
                # `changed_selector_warnings` reports a new route without variables.
                is_late = option == "order" and path in previous.routes
                needs_variable = parse_route_pattern(path).names or (
                    is_late and any(_indexes(x, names, known) for x in index.overlapping(path))
                )
                if is_new and needs_variable and not _indexes(path, names, known):
                    yield (
                        f"the `{option}` of consumer {table.name} reads path:{min(names)}, which its route "
                        f"{path} lacks; unless that is intended, give the variable one name in all its routes"
                    )
                    break

"""Detects an edit that leaves messages to a table which is not in force. No I/O.

    1. `crm` and `billing` both select the producer `acme`, an event type or a route.
    2. One operator takes it from `crm`.
    3. Another takes it from `billing`, while looking at a file that missed the first edit.

Both files deliver those messages. But only edited tables apply, so together they would deliver none.
`crowd.node.withheld_file` refuses the second file, and `crowd.admin.ops.consumers` such a command.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.config.codec import decode_consumer
from crowd.config.destinations import is_void
from crowd.config.loader import read_consumer
from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.model.message_filter import MessageFilter
from crowd.node.config_edits import edited_tables
from crowd.node.filter_coverage import describe_lost, possible_senders
from crowd.node.producer_filters import defined_producers
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests


class OutdatedSelection(NamedTuple):
    node: str
    consumer: str
    """The one that may select `messages` only in the file of `node`."""
    messages: str
    is_certain: bool = True

    def cause(self, file: str) -> str:
        selects = "selects" if self.is_certain else "may select"
        return (
            f"would leave {self.messages} without a consumer, "
            f"because the table of {self.consumer} in {file}, which {selects} them, is not in force"
        )


def selection_outdated_by_file(
    config: Configuration, ledger: Ledger, since_logged: Sequence[FileDigests]
) -> OutdatedSelection | None:
    # The ledger takes a table for unedited if only a file that was never logged had another one.
    labels = edited_tables([since_logged[0], since_logged[-1]])
    # If the record has lost the logged file, every table looks edited, but the ledger knows better.
    labels &= ledger.revisions.labels_changed_since_logged(config.node.name, config.consumers)
    edited = [x for x in config.consumer_settings if consumer_label(x.name) in labels]
    return find_outdated_selection(config, _in_force(ledger), edited, config.consumer_settings)


def selection_outdated_by_command(
    config: Configuration, ledger: Ledger, tables: Sequence[ConsumerSettings]
) -> OutdatedSelection | None:
    """Also consider the other members' files, because the operator may have read any of them.

    A route that only such a file keeps for a consumer does not count as in force: it ends with that file.
    """
    in_force = {each.settings.name: each.settings for each in ledger.non_replay_consumers()}
    if found := find_outdated_selection(config, in_force, tables, config.consumer_settings):
        return found
    for node, unknown in _unknown_tables(config, ledger):
        if found := find_outdated_selection(config, in_force, tables, unknown):
            return found._replace(node=node, is_certain=False)
    return None


def _unknown_tables(
    config: Configuration, ledger: Ledger
) -> Iterator[tuple[str, list[ConsumerSettings]]]:
    """Yield each member's tables of which the ledger has only a digest and routes. They may have no filter."""
    definitions = (each.definition for each in ledger.non_replay_consumers())
    known = set(map(digest_consumer, (*config.consumers, *definitions)))
    for node, file in sorted(ledger.promises.files.items()):
        digests = ledger.revisions.digests_of(node)
        unknown = {
            x: m
            for x, m in file.by_consumer.items()
            if m and digests[consumer_label(x)] not in known
        }
        if unknown:
            yield node, [_unfiltered(name, _paths(ledger, mask)) for name, mask in unknown.items()]


def _unfiltered(name: str, paths: tuple[str, ...]) -> ConsumerSettings:
    table = {"name": name, "url": "http://unknown"}
    return replace(decode_consumer(read_consumer(table, "", None)), routes=paths)


def _paths(ledger: Ledger, route_mask: int) -> tuple[str, ...]:
    return tuple(x for x, route in ledger.routes.items() if route_mask >> route.id & 1)


def find_outdated_selection(
    config: Configuration,
    before: dict[str, ConsumerSettings],
    edited: Sequence[ConsumerSettings],
    in_file: Sequence[ConsumerSettings],
) -> OutdatedSelection | None:
    """Find messages of `config` that have a consumer `before`, and one `in_file`, but none once `edited` applies."""
    new = {x.name: x for x in edited}
    replaced = [before[x.name] for x in edited if before.get(x.name, x) != x]
    outdated = [x for x in in_file if x.name not in new and before.get(x.name) != x]
    shapes = route_shapes(config) if replaced and outdated else {}
    for path in (x for x, shape in shapes.items() if shape.is_stored):
        after = _filters_on(path, (before | new).values())
        given_up, expected = (_beyond(after, _filters_on(path, x)) for x in (replaced, outdated))
        producers = defined_producers([shapes[path]]) if given_up and expected else set()
        senders = {x: possible_senders(f, producers) for x, f in (given_up | expected).items()}
        for name, old in product(expected, given_up):
            common = senders[name] & senders[old]
            if producers and not common:
                continue
            pair = {old: given_up[old], name: expected[name]}
            if messages := describe_lost(pair, after, common):
                return OutdatedSelection(config.node.name, name, f"{messages} on {path}")
    return None


def _in_force(ledger: Ledger) -> dict[str, ConsumerSettings]:
    """Return the definitions, with the routes that a member's file keeps for them."""
    found = {}
    for consumer in ledger.non_replay_consumers():
        table = consumer.settings
        kept = consumer.route_mask & ~ledger.route_bitmask_for_paths(table.routes)
        paths = _paths(ledger, kept) if kept else ()
        found[table.name] = replace(table, routes=(*table.routes, *paths)) if paths else table
    return found


def _filters_on(path: str, consumers: Iterable[ConsumerSettings]) -> dict[str, MessageFilter]:
    receiving = (x for x in consumers if x.subscribes_to(path) and not is_void(x))
    return {x.name: x.message_filter or MessageFilter() for x in receiving}


def _beyond(
    after: Mapping[str, MessageFilter], filters: Mapping[str, MessageFilter]
) -> dict[str, MessageFilter]:
    return {x: f for x, f in filters.items() if not (x in after and after[x].passes_all_of(f))}

"""Detects an edit that leaves messages to a table which is not in force. No I/O.

    1. `crm` and `billing` both select the producer `acme`, an event type or a route.
    2. One operator takes it from `crm`.
    3. Another takes it from `billing`, while looking at a file that missed the first edit.

Both files deliver those messages. But only edited tables apply, so together they would deliver none.
`crowd.node.withheld_file` refuses the second file, and `crowd.admin.ops.consumers` such a command.

A lost message has a value for each selector. So the edit is safe if one selector has no value for which
the edited consumer gives up messages, the outdated table selects them, and no other consumer takes over.
Messages that several other consumers only share between them may count as lost.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from crowd.config.destinations import is_void
from crowd.ledger.revisions import consumer_label
from crowd.model.message_filter import MessageFilter
from crowd.model.selector import MessageFieldSelector
from crowd.node.config_edits import edited_tables
from crowd.node.producer_filters import defined_producers
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.message_filter import AnyOfConditionSets, FilterCondition
    from crowd.node.config_record import FileDigests

_PRODUCER: Final = MessageFieldSelector("producer")
_OTHER: Final = "\0"
"""Stands for a text that no filter lists."""


class _Value(NamedTuple):
    selector: MessageFieldSelector
    text: str


class OutdatedSelection(NamedTuple):
    consumer: str
    """The one that selects `messages` only in the file."""
    messages: str

    def cause(self, file: str) -> str:
        return (
            f"would leave {self.messages} without a consumer, "
            f"because the table of {self.consumer} in {file}, which selects them, is not in force"
        )


def selection_outdated_by_file(
    config: Configuration, ledger: Ledger, since_logged: Sequence[FileDigests]
) -> OutdatedSelection | None:
    # The ledger takes a table for unedited if only a file that was never logged had another one.
    labels = edited_tables([since_logged[0], since_logged[-1]])
    edited = [x for x in config.consumer_settings if consumer_label(x.name) in labels]
    return find_outdated_selection(config, ledger, edited)


def find_outdated_selection(
    config: Configuration,
    ledger: Ledger,
    edited: Sequence[ConsumerSettings],
    unapplied: Iterable[ConsumerSettings] = (),
) -> OutdatedSelection | None:
    """Find messages that have a consumer now, and one in `config`, but none once `edited` applies.

    `unapplied` are the tables of commands that will apply first.
    """
    before = _in_force(ledger) | {x.name: x for x in unapplied}
    new = {x.name: x for x in edited}
    replaced = [before[x.name] for x in edited if before.get(x.name, x) != x]
    outdated = [
        x for x in config.consumer_settings if x.name not in new and before.get(x.name) != x
    ]
    shapes = route_shapes(config) if replaced and outdated else {}
    for path in (x for x, shape in shapes.items() if shape.is_stored):
        after = _filters_on(path, (before | new).values())
        given_up, expected = (_beyond(after, _filters_on(path, x)) for x in (replaced, outdated))
        producers = defined_producers([shapes[path]]) if given_up and expected else set()
        senders = {x: _possible_senders(f, producers) for x, f in (given_up | expected).items()}
        for name, old in product(expected, given_up):
            common = senders[name] & senders[old]
            if producers and not common:
                continue
            if messages := _describe_lost(
                {old: given_up[old], name: expected[name]}, after, common
            ):
                return OutdatedSelection(name, f"{messages} on {path}")
    return None


def _in_force(ledger: Ledger) -> dict[str, ConsumerSettings]:
    """Return the definitions, with the routes that a member's file keeps for them."""
    found = {}
    for consumer in ledger.non_replay_consumers():
        table = consumer.settings
        kept = consumer.route_mask & ~ledger.route_bitmask_for_paths(table.routes)
        paths = [x for x, route in ledger.routes.items() if kept >> route.id & 1] if kept else ()
        found[table.name] = replace(table, routes=(*table.routes, *paths)) if paths else table
    return found


def _filters_on(path: str, consumers: Iterable[ConsumerSettings]) -> dict[str, MessageFilter]:
    receiving = (x for x in consumers if path in (x.routes or [path]) and not is_void(x))
    return {x.name: x.message_filter or MessageFilter() for x in receiving}


def _beyond(
    after: Mapping[str, MessageFilter], filters: Mapping[str, MessageFilter]
) -> dict[str, MessageFilter]:
    return {x: f for x, f in filters.items() if not (x in after and after[x].passes_all_of(f))}


def _possible_senders(message_filter: MessageFilter, producers: set[str]) -> set[str]:
    """Rule out what a list of names does, so that one consumer per tenant stays cheap."""
    lists = [[x.exact for x in t if x.reads_producer and not x.globs] for t in message_filter.only]
    if not (lists and all(lists)):
        return producers
    return {name for each in lists for name in each[0] if name in producers}


def _describe_lost(
    pair: Mapping[str, MessageFilter], after: Mapping[str, MessageFilter], producers: set[str]
) -> str:
    """Describe the messages that pass both filters in `pair`, and none in `after`; "" if there are none."""
    own = [after[name] for name in pair if name in after]
    filters, candidates = [*pair.values(), *own], [*own, *after.values()]  # the likeliest first
    by_selector: dict[MessageFieldSelector, list[FilterCondition]] = {}
    for condition in (x for each in filters for table in (*each.only, *each.unless) for x in table):
        by_selector.setdefault(_selector_of(condition), []).append(condition)
    # The filters of the other consumers may divide the producers between them.
    by_selector.setdefault(_PRODUCER, [])
    lost = []
    for selector, conditions in by_selector.items():
        values = (_Value(selector, x) for x in _texts(selector, conditions, producers))
        value = next((x for x in values if _is_lost(x, pair.values(), candidates)), None)
        if value is None:
            return ""
        if _OTHER not in value.text and (conditions or producers):
            lost.append(f'{selector} = "{value.text}"')
    return f"messages such as those with {' and '.join(lost)}" if lost else "messages"


def _selector_of(condition: FilterCondition) -> MessageFieldSelector:
    return _PRODUCER if condition.reads_producer else condition.selector


def _texts(
    selector: MessageFieldSelector, conditions: Sequence[FilterCondition], producers: set[str]
) -> Iterator[str]:
    """Yield a text for each listed value or pattern, and for all others."""
    if selector == _PRODUCER and producers:
        yield from sorted(producers)
        return
    yield from sorted({text for each in conditions for text in each.exact})
    yield from (_OTHER.join(parts) for each in conditions for parts in each.globs)
    yield _OTHER


def _is_lost(value: _Value, pair: Iterable[MessageFilter], after: Sequence[MessageFilter]) -> bool:
    passing = [_given(value, each) for each in pair]
    if None in passing:
        return False
    remaining = filter(None, (_given(value, each) for each in after))
    return not any(x.passes_all_of(each) for x in remaining for each in filter(None, passing))


def _given(value: _Value, message_filter: MessageFilter) -> MessageFilter | None:
    """Return what a filter still requires of a message with that value; None if it passes none."""

    def other_conditions(tables: AnyOfConditionSets) -> AnyOfConditionSets:
        return tuple(
            tuple(x for x in table if _selector_of(x) != value.selector)
            for table in tables
            if all(x.matches([value.text]) for x in table if _selector_of(x) == value.selector)
        )

    only = other_conditions(message_filter.only or ((),))
    unless = other_conditions(message_filter.unless)
    return MessageFilter(only, unless) if only and () not in unless else None

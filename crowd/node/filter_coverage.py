"""Decides whether some filters pass every message that two others have in common. No I/O.

A lost message has a value for each selector. So none is lost if one selector has no value with which a
message can pass both filters, while no single other filter is certain to pass it. The result errs on the
safe side: messages that several filters only share between them may count as lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.model.message_filter import ANY_VALUE, MessageFilter
from crowd.model.selector import MessageFieldSelector

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from crowd.model.message_filter import AnyOfConditionSets, FilterCondition

    _Glob = tuple[str, ...]

_PATTERNS_MAX: Final = 256
"""Limits the work for one selector, since n patterns can have 2**n combinations."""

_PRODUCER: Final = MessageFieldSelector("producer")
_OTHER: Final = "\0"
"""Stands for a text that no filter lists."""


class _Value(NamedTuple):
    selector: MessageFieldSelector
    text: str


def possible_senders(message_filter: MessageFilter, producers: set[str]) -> set[str]:
    """Return the `producers` that a filter may pass. This shortcut keeps one consumer per tenant cheap."""
    lists = [[x.exact for x in t if x.reads_producer and not x.globs] for t in message_filter.only]
    if not (lists and all(lists)):
        return producers
    return {name for each in lists for name in each[0] if name in producers}


def describe_lost(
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
    for condition in (x for each in after.values() for table in each.unless for x in table):
        by_selector.get(_selector_of(condition), []).append(condition)
    lost = []
    for selector, conditions in by_selector.items():
        texts = sorted(producers) if selector == _PRODUCER and producers else _texts(conditions)
        if texts is None:
            continue  # too many patterns to rule anything out
        values = (_Value(selector, each) for each in texts)
        value = next((x for x in values if _is_lost(x, pair.values(), candidates)), None)
        if value is None:
            return ""
        if _OTHER not in value.text and (conditions or producers):
            lost.append(f'{selector} = "{value.text}"')
    return f"messages such as those with {' and '.join(lost)}" if lost else "messages"


def _selector_of(condition: FilterCondition) -> MessageFieldSelector:
    return _PRODUCER if condition.reads_producer else condition.selector


def _texts(conditions: Sequence[FilterCondition]) -> list[str] | None:
    """Return each listed value, and a text for each combination of patterns; None if those are too many."""
    globs: set[_Glob] = {ANY_VALUE}
    for glob in sorted({each for condition in conditions for each in condition.globs}):
        globs |= {both for each in globs if (both := _intersect(each, glob))}
        if len(globs) > _PATTERNS_MAX:
            return None
    exact = sorted({text for each in conditions for text in each.exact})
    return [*exact, *map(_OTHER.join, sorted(globs))]


def _intersect(one: _Glob, other: _Glob) -> _Glob | None:
    """Return a glob whose texts match both, as ``order.*.paid`` for ``order.*`` and ``*.paid``."""
    start, end = (max(one[i], other[i], key=len) for i in (0, -1))
    if all(start.startswith(each[0]) and end.endswith(each[-1]) for each in (one, other)):
        return start, *one[1:-1], *other[1:-1], end
    return None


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

"""A consumer's ``filter`` and ``exclude`` filters: parsing and matching. No I/O.

A *condition* holds if any value of its selector matches any of its patterns. A *table* matches if
all its conditions hold. A message passes if it matches a table of ``filter``, or there is none, and
matches no table of ``exclude``.

A selector that cannot be applied makes its condition unknown, as in three-valued logic. That is an
error only if the other conditions leave the result open.

One consumer may receive several providers' messages, and exclude some of one provider's. So a
condition of ``exclude`` is false, not unknown, if the body is readable and lacks the selector's key
altogether. For ``filter`` it stays unknown, because there a false condition drops the message.

A batch that ``bulk`` did not split lacks the values of its events. So ``filter`` is also unknown if
a message lacks a value, and an array's items meet its failed conditions: ``json:/type`` = "paid"
does not drop ``{"events": [{"type": "paid"}]}``.

A form that is sent with GET has its fields in the query. So a table with ``form:NAME`` is unknown if
a message has no form, and would match with its query as the form. Another table of the same option
with ``query:NAME`` removes the doubt, whatever its patterns are.

Text in another character set may contain UTF-8, as when a script adds a field to an old page's form.
In Windows-1252, ``name=M%FCller&town=K%C3%B6ln`` has the town "KÃ¶ln", but "Köln" may be meant. A
condition is unknown if its result depends on that choice.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from crowd.model.selector import MessageFieldSelector, UnreadableBodyError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from crowd.model.message_view import MessageView
    from crowd.model.work_budget import WorkBudget

PATTERN_LENGTH_MAX: Final = 256
"""Maximum characters of a pattern, which limits the constant in the linear cost of matching."""

ANY_VALUE: Final = ("", "")
"""The glob ``*``, as the literal parts around its wildcard. It is the only one for an object."""

_FEW_TEXTS: Final = 16
"""With more values than this, a substring search first finds those that may match a glob."""

_SHORT_TEXT_MAX: Final = 1_024
"""A few values up to this length match for free, so a header can decide after a body could not."""

_LOOKUP_WORK: Final = 50
_GLOB_PART_WORK: Final = 350

_MIXED_CHARSETS: Final = (
    "the message seems to mix UTF-8 with another character set, and the result depends on which "
    "is meant; make its sender use only one"
)

_UNSPLIT_BATCH: Final = (
    "a value is absent, but the body may be a batch with matching events; split it with the "
    "route's `bulk`, or add a * step to select from its items"
)

_WILDCARD: Final = re.compile(r"(?<!\\)\*")


class FilterCondition(msgspec.Struct, frozen=True):
    """A filter condition: a value in a message must equal an ``exact`` text or match a glob."""

    selector: MessageFieldSelector
    exact: frozenset[str]
    globs: tuple[tuple[str, ...], ...]
    text: str

    @classmethod
    def parse(cls, selector: str, value: Any) -> FilterCondition:
        """Parse one TOML entry of a filter, such as ``"json:/type" = "order.*"``.

        `value` is a pattern or a list of them. Integers and booleans match their JSON text. Raises
        ValueError.
        """
        items = value if type(value) is list else [value]
        if not items or not {*map(type, items)} <= {str, int, bool}:
            raise ValueError("a condition needs strings, integers or booleans")
        patterns = [item if type(item) is str else str(item).lower() for item in items]
        if max(map(len, patterns)) > PATTERN_LENGTH_MAX:
            raise ValueError("a pattern is too long")
        split = [
            tuple(part.replace("\\*", "*") for part in _WILDCARD.split(each)) for each in patterns
        ]
        return cls(
            MessageFieldSelector.parse(selector),
            frozenset(parts[0] for parts in split if len(parts) == 1),
            tuple(parts for parts in split if len(parts) > 1),
            f"{msgspec.json.encode(selector).decode()} = {msgspec.json.encode(value).decode()}",
        )

    @property
    def reads_producer(self) -> bool:
        return self.selector.reads_producer

    def patterns_matching_none(self, texts: Collection[str]) -> set[str]:
        """Return the exact texts and globs that match none of `texts`."""
        globs = (x for x in self.globs if not any(_matches_glob(text, x) for text in texts))
        return {*(x for x in self.exact if x not in texts), *map("*".join, globs)}

    def matches(self, texts: Sequence[str]) -> bool:
        for text in texts:
            if text in self.exact:
                return True
            for parts in self.globs:
                if _matches_glob(text, parts):
                    return True
        return False

    def matches_within(self, texts: Sequence[str], budget: WorkBudget) -> bool:
        """Like `matches`, for values of any number and size. Raises WorkLimitError."""
        length, are_few = sum(map(len, texts)), len(texts) <= _FEW_TEXTS
        if are_few and length <= _SHORT_TEXT_MAX:
            return self.matches(texts)
        budget.charge(_LOOKUP_WORK * len(texts) + length)
        if not self.exact.isdisjoint(texts):
            return True
        for parts in self.globs:
            candidates = texts if are_few else _texts_with_all_parts(texts, length, parts, budget)
            for text in candidates:
                # Only the parts between two wildcards are searched for.
                budget.charge(_GLOB_PART_WORK * len(parts) + (len(text) if len(parts) > 2 else 0))
                if _matches_glob(text, parts):
                    return True
        return False


AnyOfConditionSets = tuple[tuple[FilterCondition, ...], ...]


def parse_filter_conditions(value: Any) -> AnyOfConditionSets:
    """Parse a TOML table of conditions, or an array of such tables. Raises ValueError."""
    tables = value if type(value) is list else [value]
    if not tables or not all(type(table) is dict and table for table in tables):
        raise ValueError("a filter needs at least one condition")
    parsed = ([FilterCondition.parse(*entry) for entry in table.items()] for table in tables)
    # Conditions on the body go last: they cost more, and only they are likely to be unreadable.
    return tuple(
        tuple(sorted(table, key=lambda each: (each.selector.reads_body, each.text)))
        for table in parsed
    )


def conditions_for_producer(tables: AnyOfConditionSets, name: str | None) -> AnyOfConditionSets:
    """Return the other conditions of each table that this producer can match. None may be any."""
    return tuple(
        tuple(each for each in table if not each.reads_producer)
        for table in tables
        if name is None or all(x.matches([name] if name else []) for x in table if x.reads_producer)
    )


def conditions_imply(
    conditions: Sequence[FilterCondition], other: Sequence[FilterCondition]
) -> bool:
    """Return True if meeting all `conditions` means meeting all of `other`; False if unsure."""
    return all(
        any(
            own.selector == needed.selector
            and set(own.globs) <= set(needed.globs)
            and all(needed.matches([text]) for text in own.exact)
            for own in conditions
        )
        for needed in other
    )


def _each_implies_any(tables: AnyOfConditionSets, others: AnyOfConditionSets) -> bool:
    return all(any(conditions_imply(table, other) for other in others) for table in tables)


class MessageFilter(msgspec.Struct, frozen=True):
    only: AnyOfConditionSets = ()
    unless: AnyOfConditionSets = ()

    def excluding_conditions(
        self, view: MessageView
    ) -> tuple[Literal["only", "unless"], Sequence[FilterCondition]] | None:
        """Return ("only" or "unless", the conditions) that exclude a message; None if it passes.

        Raises UnreadableBodyError if the result depends on a value that cannot be read.
        """
        view.cache.start_evaluation()
        unknown = None
        failed = []
        for table in self.only:
            try:
                condition = _first_failed_condition(table, view)
            except UnreadableBodyError as error:
                unknown = str(error)
                continue
            if condition is None:
                unknown = None
                break
            failed.append(condition)
        else:
            if failed and unknown is None:
                # Only now, so that the search uses no budget of a message that passes.
                unknown = _unsplit_batch_error(self.only, failed, view)
                unknown = unknown or _form_in_query_error(self.only, view)
                if unknown is None:
                    return "only", failed
        for table in self.unless:
            try:
                if _first_failed_condition(table, view, is_exclusion=True) is None:
                    return "unless", table
            except UnreadableBodyError as error:
                unknown = str(error)
        if self.unless and unknown is None:
            unknown = _form_in_query_error(self.unless, view, is_exclusion=True)
        if unknown is not None:
            raise UnreadableBodyError(unknown)
        return None

    def passes_all_of(self, other: MessageFilter) -> bool:
        """Return True if this excludes no message that passes `other`; False if unsure.

        The ledger records the result, so another result for the same filters needs a log format.
        """
        is_wider = not self.only or _each_implies_any(other.only or ((),), self.only)
        return is_wider and _each_implies_any(self.unless, other.unless)

    def describe_exclusion(self, view: MessageView) -> str:
        """Return a sentence on why the filter excludes a message, or "" if the message passes."""
        option, conditions = self.excluding_conditions(view) or ("", ())
        if option == "only":
            failures = " or ".join(_describe_failure(each, view) for each in conditions)
            return f"it does not match `filter`: {failures}"
        texts = [condition.text for condition in conditions]
        return option and f"it matches `exclude`: {' and '.join(texts)}"


def _describe_failure(condition: FilterCondition, view: MessageView) -> str:
    """Describe a failed condition without quoting the message, because the text is public."""
    is_present = view.select_values_as_text(condition.selector)
    return f"{condition.text} (the value is {'different' if is_present else 'absent'})"


def _first_failed_condition(
    conditions: Sequence[FilterCondition], view: MessageView, *, is_exclusion: bool = False
) -> FilterCondition | None:
    unknown = None
    for condition in conditions:
        try:
            holds, texts = _evaluate(condition, view, is_exclusion=is_exclusion)
            mixed = _view_to_compare(condition, view, texts, holds=holds)
            if mixed and _evaluate(condition, mixed, is_exclusion=is_exclusion)[0] != holds:
                unknown = f"cannot evaluate {condition.selector}: {_MIXED_CHARSETS}"
            elif not holds:
                return condition
        except UnreadableBodyError as error:
            unknown = f"cannot evaluate {condition.selector}: {error}"
    if unknown is not None:
        raise UnreadableBodyError(unknown)
    return None


def _unsplit_batch_error(
    tables: AnyOfConditionSets, failed: Sequence[FilterCondition], view: MessageView
) -> str | None:
    """Return the reason to keep a message although each table has a `failed` condition, if any."""
    for table, condition in zip(tables, failed, strict=True):
        if not condition.selector.reads_json:
            continue
        try:
            # A message with all of the values is an event itself. An envelope may have some of them:
            # Alertmanager's `status` is "firing" even if some of its alerts are "resolved".
            others = [each for each in table if each is not condition]
            is_different = bool(view.select_values_as_text(condition.selector))
            if is_different and not any(_is_absent(each, view) for each in others):
                continue
            if _holds_in_array(condition, view) and all(
                _evaluate(each, view, is_exclusion=False)[0] or _holds_in_array(each, view)
                for each in others
            ):
                return f"cannot evaluate {condition.selector}: {_UNSPLIT_BATCH}"
        except UnreadableBodyError as error:
            return f"cannot evaluate {condition.selector}: {_UNSPLIT_BATCH} ({error})"
    return None


def form_only_fields(tables: AnyOfConditionSets) -> list[str]:
    """Return the sorted NAMEs of ``form:NAME`` for which no table has ``query:NAME`` instead."""
    names = {name for table in tables for name in _field_names(table, "form")}
    for table in tables if names else ():
        names -= _field_names(table, "query") - _field_names(table, "form")
    return sorted(names)


def _field_names(table: Sequence[FilterCondition], source: str) -> set[str]:
    return {each.selector.name for each in table if each.selector.source == source}


def _form_in_query_error(
    tables: AnyOfConditionSets, view: MessageView, *, is_exclusion: bool = False
) -> str | None:
    """Return the reason to keep a message that matches none of `tables`, if its query would."""
    if b"?" not in view.target:
        return None
    form_only = form_only_fields(tables)
    for table in tables if form_only else ():
        names = _field_names(table, "form").intersection(form_only)
        if names and _may_match_in_query(table, view, is_exclusion=is_exclusion):
            return (
                f"cannot evaluate form:{min(names)}: the message has no form, but its query has "
                f"that field; add a table with query:{min(names)}"
            )
    return None


def _may_match_in_query(
    table: Sequence[FilterCondition], view: MessageView, *, is_exclusion: bool
) -> bool:
    in_query = [
        msgspec.structs.replace(each, selector=MessageFieldSelector("query", each.selector.name))
        if each.selector.source == "form"
        else each
        for each in table
    ]
    with suppress(UnreadableBodyError):  # an unreadable value may match
        if _first_failed_condition(in_query, view, is_exclusion=is_exclusion):
            return False
    try:
        return not (view.is_form and view.body())
    except UnreadableBodyError:
        return True


def _is_absent(condition: FilterCondition, view: MessageView) -> bool:
    try:
        return condition.selector.reads_json and not view.select_values_as_text(condition.selector)
    except UnreadableBodyError:
        return False


def _holds_in_array(condition: FilterCondition, view: MessageView) -> bool:
    if not condition.selector.reads_json:
        return False
    texts, error, _ = view.select_in_arrays(condition.selector)
    if error:  # on its own, that item would not be dropped either
        return True
    return condition.matches_within(texts, view.cache.budget)


def _evaluate(
    condition: FilterCondition, view: MessageView, *, is_exclusion: bool
) -> tuple[bool, Sequence[str]]:
    """Return whether a condition holds, and the values that decide it. Raises UnreadableBodyError."""
    try:
        texts = view.select_values_as_text(condition.selector)
        return condition.matches_within(texts, view.cache.budget), texts
    except UnreadableBodyError:
        if (items := _readable_items_if_matching(condition, view)) is not None:
            return True, items
        if is_exclusion and not view.may_have_value(condition.selector):
            return False, ()
        raise


def _view_to_compare(
    condition: FilterCondition, view: MessageView, texts: Sequence[str], *, holds: bool
) -> MessageView | None:
    """Return the message as mixed text, if a result for the values `texts` must also hold there."""
    # A short word can be valid UTF-8 by chance, so a match stands if the sender named the character
    # set, or if a whole value confirms it.
    if holds and not (view.default_charset and condition.exact.isdisjoint(texts)):
        return None
    if condition.selector.name.isascii() and all(map(str.isascii, texts)):
        return None
    return view.as_mixed_text(condition.selector)


def _readable_items_if_matching(
    condition: FilterCondition, view: MessageView
) -> Sequence[str] | None:
    """Return the readable JSON values if one meets a condition, whatever the unreadable ones are."""
    if not condition.selector.reads_json:
        return None
    try:
        texts, _, has_container = view.select_readable_items(condition.selector)
        if has_container and ANY_VALUE in condition.globs:
            return texts
        return texts if condition.matches_within(texts, view.cache.budget) else None
    except UnreadableBodyError:
        return None


def _texts_with_all_parts(
    texts: Sequence[str], length: int, parts: tuple[str, ...], budget: WorkBudget
) -> Sequence[str]:
    """Return the `texts`, of total `length`, that contain each literal part of a glob."""
    for part in sorted(filter(None, parts), key=len, reverse=True):
        if texts:
            budget.charge(_LOOKUP_WORK * len(texts) + length)
            texts = [text for text in texts if part in text]
    return texts


def _matches_glob(text: str, parts: tuple[str, ...]) -> bool:
    """Return whether `text` matches a glob, given as the literal `parts` between its ``*``."""
    start, end = len(parts[0]), len(text) - len(parts[-1])
    if start > end or not (text.startswith(parts[0]) and text.endswith(parts[-1])):
        return False
    for part in parts[1:-1]:
        start = text.find(part, start, end)
        if start < 0:
            return False
        start += len(part)
    return True

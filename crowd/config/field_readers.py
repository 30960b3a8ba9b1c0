"""The options that read a JSON body, and whether a schema declares their fields and values. No I/O."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from crowd.config.schema_fields import SchemaFields, with_any_index
from crowd.config.selector_uses import consumer_selectors, route_selectors
from crowd.model.message_filter import FilterCondition

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from crowd.config.settings import ConsumerSettings
    from crowd.model.definition import RouteDefinition
    from crowd.model.selector import MessageFieldSelector


class Pattern(NamedTuple):
    """One accepted value of a condition."""

    pointer: str
    condition: FilterCondition

    def __str__(self) -> str:
        return f"{self.pointer} = {self.condition.text!r}"

    def fits(self, schema: SchemaFields) -> bool:
        return schema.values_of(self.pointer).may_match(self.condition)


def _patterns(conditions: Iterable[FilterCondition]) -> Iterator[Pattern]:
    for each in (x for x in conditions if x.selector.source == "json"):
        split = [FilterCondition(each.selector, frozenset({x}), (), x) for x in each.exact]
        split += (
            FilterCondition(each.selector, frozenset(), (x,), "*".join(x)) for x in each.globs
        )
        yield from (Pattern(with_any_index(each.selector.name), x) for x in split)


class FieldReader(NamedTuple):
    """One option. A *group* has the pointers that are only useful together, as in one table of a filter."""

    groups: tuple[frozenset[str], ...] = ()
    patterns: frozenset[Pattern] = frozenset()

    @classmethod
    def of(
        cls,
        groups: Iterable[Iterable[MessageFieldSelector]],
        conditions: Iterable[FilterCondition] = (),
    ) -> FieldReader:
        pointers = ({with_any_index(x.name) for x in each if x.source == "json"} for each in groups)
        return cls(
            tuple(frozenset(each) for each in pointers if each), frozenset(_patterns(conditions))
        )

    @property
    def pointers(self) -> set[str]:
        return {x for each in self.groups for x in each}

    def undeclared(self, fields: Collection[str]) -> set[str]:
        """Return the pointers that a schema lacks. A field without declared members may have any."""
        parents = {each.rpartition("/")[0] for each in fields}

        def is_missing(pointer: str) -> bool:
            if not pointer or pointer in fields:
                return False
            parent = pointer.rpartition("/")[0]
            return parent in parents or is_missing(parent)

        return {*filter(is_missing, self.pointers)}

    def fitting(self, fields: Collection[str]) -> FieldReader:
        missing = self.undeclared(fields)
        return FieldReader(tuple(each for each in self.groups if not each & missing))

    def finds_nothing(self, fields: Collection[str]) -> bool:
        return bool(self.groups) and not self.fitting(fields).groups

    def fits_worse_than(
        self, old: FieldReader, fields: Collection[str], *, is_foreign: bool
    ) -> bool:
        """Return whether this gives up a fitting group of `old`, and has a new misfit or nothing else.

        If it `is_foreign`, it may be written for another schema, so a misfit need not be new.
        """
        if self == old or len(self.fitting(fields).groups) >= len(old.fitting(fields).groups):
            return False
        tolerated = set() if is_foreign else old.pointers
        return self.finds_nothing(fields) or bool(self.undeclared(fields) - tolerated)

    def impossible_patterns(self, schema: SchemaFields) -> set[Pattern]:
        return {each for each in self.patterns if not each.fits(schema)}

    def patterns_without_alternative(self, schema: SchemaFields) -> set[Pattern]:
        """Return those of the fields in which this option matches no admitted value."""
        matched = {each.pointer for each in self.patterns if each.fits(schema)}
        return {each for each in self.patterns if each.pointer not in matched}

    def impossible_replacements(
        self, old: FieldReader, schema: SchemaFields, *, is_foreign: bool
    ) -> set[Pattern]:
        """Do for values what `fits_worse_than` does for fields."""
        removed, impossible = old.patterns - self.patterns, self.impossible_patterns(schema)
        edited, narrowed = (
            {x.pointer for x in removed},
            {x.pointer for x in removed if x.fits(schema)},
        )
        left = impossible if is_foreign else self.patterns_without_alternative(schema)
        new = {each for each in impossible - old.patterns if each.pointer in edited}
        return new | {each for each in left if each.pointer in narrowed}


def field_readers(
    route: RouteDefinition, consumers: Iterable[ConsumerSettings]
) -> dict[str, FieldReader]:
    """Return the options that read the messages of a route, by their description."""
    readers = {"the route's `idempotency`": FieldReader.of([route_selectors(route)])}
    for each in (x for x in consumers if x.subscribes_to(route.path)):
        uses = list(consumer_selectors(each))
        own = {
            key: FieldReader.of([x] for use, x in uses if use == key)
            for key in ("order", "transform")
        }
        for key, tables in (("filter", each.filter or ()), ("exclude", each.exclude or ())):
            own[key] = FieldReader.of(
                ([x.selector for x in table] for table in tables), chain(*tables)
            )
        readers |= {f"the `{key}` of consumer {each.name}": own[key] for key in own}
    return {name: each for name, each in readers.items() if each.groups}

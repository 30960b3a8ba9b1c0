"""The options that read a JSON body, and whether a schema declares their fields. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.schema_fields import with_any_index
from crowd.config.selector_uses import consumer_selectors, route_selectors

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from crowd.config.settings import ConsumerSettings
    from crowd.model.definition import RouteDefinition
    from crowd.model.selector import MessageFieldSelector


class FieldReader(NamedTuple):
    """One option. A *group* has the pointers that are only useful together, as in one table of a filter."""

    groups: tuple[frozenset[str], ...] = ()

    @classmethod
    def of(cls, groups: Iterable[Iterable[MessageFieldSelector]]) -> FieldReader:
        pointers = ({with_any_index(x.name) for x in each if x.source == "json"} for each in groups)
        return cls(tuple(frozenset(each) for each in pointers if each))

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

    def fits_worse_than(self, old: FieldReader, fields: Collection[str]) -> bool:
        """Return whether this gives up a fitting group of `old`, and has a new misfit or nothing else."""
        if self == old or len(self.fitting(fields).groups) >= len(old.fitting(fields).groups):
            return False
        return self.finds_nothing(fields) or bool(self.undeclared(fields) - old.pointers)


def field_readers(
    route: RouteDefinition, consumers: Iterable[ConsumerSettings]
) -> dict[str, FieldReader]:
    """Return the options that read the messages of a route, by their description."""
    readers = {"the route's `idempotency`": FieldReader.of([route_selectors(route)])}
    for each in (x for x in consumers if route.path in (x.routes or [route.path])):
        uses = list(consumer_selectors(each))
        groups = {key: [[x] for own, x in uses if own == key] for key in ("order", "transform")}
        for key, tables in (("filter", each.filter), ("exclude", each.exclude)):
            groups[key] = [[x.selector for x in table] for table in tables or ()]
        readers |= {f"the `{x}` of consumer {each.name}": FieldReader.of(groups[x]) for x in groups}
    return {name: each for name, each in readers.items() if each.groups}

"""Detects a schema that gives a filtered value another text, as from `true` to "yes". No I/O."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.field_readers import FieldReader, Pattern
    from crowd.config.schema_fields import SchemaFields


def renamed_values(
    reader: FieldReader, history: Sequence[SchemaFields], schema: SchemaFields
) -> Iterator[tuple[list[Pattern], list[str]]]:
    """Yield, by field, the patterns that lose a value, and the new values that `reader` misses.

    `schema` replaces the last of `history`. An earlier edit may have added the new value.
    """
    unmatched = {each.pointer for each in reader.patterns_without_alternative(schema)}
    for pointer in sorted({each.pointer for each in reader.patterns}):
        patterns = [each for each in reader.patterns if each.pointer == pointer]
        old, new = history[-1].values_of(pointer), schema.values_of(pointer)
        removed = {*old.listed} - {*new.listed}
        gained = {*(Counter(new.listed) - Counter(old.listed))}
        if gained:  # it may be renamed in only one alternative
            removed.update(Counter(old.listed) - Counter(new.listed))
        removed = _matched(removed, patterns)
        earlier = ({*each.values_of(pointer).listed} for each in reversed(history))
        added = gained or next(
            ({*new.listed} - x for x in earlier if x & removed and {*new.listed} - x), set()
        )
        found = _matched(added, patterns)
        if len(found) < min(len(removed), len(added)):
            yield [x for x in patterns if x.condition.matches([*removed])], sorted(added - found)
            continue
        # If one of the schemas has no list, it is unknown whether a value is new.
        is_open = old.admits_numbers or new.admits_numbers
        stale = [each for each in patterns if each.fits(history[-1])]
        if is_open and stale and pointer in unmatched:
            yield stale, sorted(new.listed)


def _matched(values: set[str], patterns: Sequence[Pattern]) -> set[str]:
    return {x for x in values if any(each.condition.matches([x]) for each in patterns)}

"""Who may use each route, as the log, a checkpoint and a peer message record it (log format 6)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from crowd.model.struct import TEXT_LENGTH_MAX, Amount, CborStruct, Name, Text

if TYPE_CHECKING:
    from collections.abc import Iterable

ACCESS_RULES_MAX: Final = 131_072
"""Maximum rules of one file: about 1 MiB."""

ACCESS_CHANGES_MAX: Final = 2_048

type AccessRule = tuple[str, str, bytes]
"""A route's path, an option, and a value that it allows (`crowd.config.access_rules`)."""

CREDENTIAL: Final = "credential"
"""The option that lists a route's keys, certificates, signing secrets and token issuer."""

_LIMIT: Final = Meta(max_length=ACCESS_RULES_MAX)
_Values = Annotated[tuple[Annotated[bytes, Meta(max_length=8 * TEXT_LENGTH_MAX)], ...], _LIMIT]
_Options = Annotated[tuple[tuple[Name, _Values], ...], _LIMIT]
AccessRules = Annotated[tuple[tuple[Text, _Options], ...], _LIMIT]
"""Rules, grouped by path and then by option."""

_Mask = Annotated[bytes, Meta(max_length=ACCESS_CHANGES_MAX // 8)]


class AccessChange(CborStruct, frozen=True):
    """A member's file with other rules than its previous one, or the member's removal."""

    node: Name
    baseline: Amount = 0
    """`RevisionTable.baseline_number` before the file was logged."""
    revision: Amount = 0
    is_superseded: bool = False
    is_joining: bool = False
    """Whether it is the first file of an added or restored member."""
    is_only_file: bool = False
    is_outdated: bool = False
    """Whether the member's previous file had access that is denied to it, or this one on a new disk."""
    is_removal: bool = False

    @property
    def may_be_old_image(self) -> bool:
        return self.is_superseded and not self.baseline


AccessChanges = Annotated[tuple[AccessChange, ...], Meta(max_length=ACCESS_CHANGES_MAX)]
RulesByMask = Annotated[
    tuple[tuple[_Mask, AccessRules], ...], Meta(max_length=8 * ACCESS_RULES_MAX)
]
"""Bit n of a little-endian mask is set if the file of the nth change has those rules."""


def group_rules(rules: Iterable[AccessRule]) -> AccessRules:
    routes: dict[str, dict[str, list[bytes]]] = {}
    for path, option, value in rules:
        routes.setdefault(path, {}).setdefault(option, []).append(value)
    return tuple(
        (path, tuple((option, tuple(sorted(values))) for option, values in sorted(each.items())))
        for path, each in sorted(routes.items())
    )


def ungroup_rules(rules: AccessRules) -> set[AccessRule]:
    return {(path, option, x) for path, each in rules for option, values in each for x in values}

"""The row type of the mutation tables."""

from __future__ import annotations

import msgspec


class Mutation(msgspec.Struct, frozen=True):
    """Removal of one safeguard: `old` is replaced by `new` in `file`.

    At most `seeds` runs try to detect it. If the situation is too rare for that, `test` is the node
    id of a unit test that must fail. `also` lists further (file, old, new) replacements that remove
    backup safeguards.
    """

    name: str
    guard: str
    file: str
    old: str
    new: str
    profile: str | None = None
    size: int | None = None
    seeds: int = 200
    test: str = ""
    alone: str = ""
    also: tuple[tuple[str, str, str], ...] = ()

"""The order in which a file's options are written, which shows whether it has lost its end. No I/O."""

from __future__ import annotations

import json
import re
from hashlib import sha256
from itertools import dropwhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

type WrittenKeys = dict[str, tuple[str, ...]]
"""By route or consumer, its dotted keys in the order of the file. `END_MARKER` has an entry if it ends the file."""

END_MARKER: Final = "# end"
INNER_MARKER: Final = f"inner {END_MARKER}"
"""The entry of a file that ends with the marker, and also has it on an earlier line."""

CLUSTER_MARKER: Final = "# needs [cluster]"
"""A first line that makes a file invalid without that table. With only its routes, it would start another cluster."""

_SETTINGS: Final = "settings"
"""The first entry of a file that ends with the marker, which has `Outline.settings`."""

_NAME_KEYS: Final = {"route": "path", "consumer": "name"}
_DOTTED_KEY: Final = r"""(?:[\w.\- \t]|"[^"\n]*"|'[^'\n]*')++"""
_TEXT: Final = (
    r'"{3}(?:[^"\\]|\\[\s\S]|"(?!""))*+"{3,5}|"(?:[^"\\\n]|\\.)*+"'
    r"|'{3}[\s\S]*?'{3,5}|'[^'\n]*+'|#.*"
)
"""A string or comment, whose lines are no statements."""
_STATEMENT: Final = re.compile(
    rf"^[ \t]*+(?:(\[\[?)({_DOTTED_KEY})\]|({_DOTTED_KEY})=)|{_TEXT}", re.MULTILINE
)
"""A table's header or a key. tomllib reports no positions, and groups dotted keys by their table."""


class Outline(NamedTuple):
    keys: WrittenKeys
    last_table: str = ""
    """What the file ends in: a route, a consumer or `END_MARKER`. Empty for any other table."""
    settings: str = ""
    """A digest of the tables other than routes and consumers, most of which the file's hash omits."""
    late_table: str = ""
    """``cluster``, or without that ``node``, if it follows a route or consumer, and no marker requires it."""

    def changes_marked_settings(self, previous: WrittenKeys) -> bool:
        return any(each != self.settings for each in previous.get(_SETTINGS, ()))

    def lost_keys(self, previous: WrittenKeys) -> list[str]:
        """Return the keys that the last table has lost, if a cut can explain that."""
        old, new = previous.get(self.last_table, ()), self.keys.get(self.last_table, ())
        kept = max((x for x, each in enumerate(old, 1) if each in new), default=0)
        tail = old[len(new) :] if old[: len(new)] == new else old[kept:]
        replaced = {each.partition(".")[0] for each in {*new} - {*old}}
        return [each for each in dict.fromkeys(tail) if each.partition(".")[0] not in replaced]

    def lost_tables(self, previous: WrittenKeys) -> list[str]:
        """Return the tables that followed the last one, if they are all missing."""
        later = list(dropwhile(lambda each: each != self.last_table, previous))[1:]
        return later if self.keys.keys().isdisjoint(later) else []


def split_end_marker(text: str) -> tuple[str, str]:
    """Return a file without its last line, and that line, if it is `END_MARKER`; otherwise the file and ""."""
    body, newline, last = text.rstrip().rpartition("\n")
    return (body + newline, f"{END_MARKER}\n") if last.strip() == END_MARKER else (text, "")


def needs_cluster(text: str) -> bool:
    return text.lstrip().startswith(CLUSTER_MARKER)


def outline_of(text: str, content: dict[str, Any]) -> Outline:
    """`content` is the parsed `text`, and must be a valid configuration."""
    keys: dict[str, list[str]] = {}
    label = ""
    for label, key in _statements(text, content):
        listed = keys.setdefault(label, [])
        if not (label.startswith("route ") and key in listed):
            listed.append(key)
    others = {name: table for name, table in content.items() if name not in _NAME_KEYS}
    settings = sha256(json.dumps(others, sort_keys=True, default=str).encode()).hexdigest()
    if split_end_marker(text)[1]:
        keys, label = {_SETTINGS: [settings], **keys, END_MARKER: []}, END_MARKER
        if sum(each.strip() == END_MARKER for each in text.splitlines()) > 1:
            keys[INNER_MARKER] = []
    identity = "cluster" if "cluster" in content else "node"
    is_late = identity in dropwhile(lambda name: name not in _NAME_KEYS, content)
    late = identity if is_late and not needs_cluster(text) else ""
    return Outline({x: tuple(keys[x]) for x in keys if x}, label, settings, late)


def _statements(text: str, content: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each key with its route or consumer, or else with "".

    All of a route's credentials of one kind have the same key, so that revoking one loses no key.
    """
    tables: dict[str, Iterator[dict[str, Any]]]
    tables = {kind: iter(content.get(kind, ())) for kind in _NAME_KEYS}
    label, subtable, is_credential = "", "", False
    for brackets, header, key in _STATEMENT.findall(text):
        kind, _, rest = (each.strip(" \t\"'") for each in header.partition("."))
        if key:
            yield label, subtable if is_credential else f"{subtable}.{key.strip()}".lstrip(".")
        elif kind in tables:
            subtable, is_credential = rest, bool(rest) and (kind, brackets) == ("route", "[[")
            if not rest:
                label = f"{kind} {next(tables[kind], {}).get(_NAME_KEYS[kind])}"
        elif kind in content:
            label = ""
            yield label, kind

"""Selectors, which name a value in a request. `crowd.model.message_view` evaluates them."""

from __future__ import annotations

import re
from typing import Final

import msgspec

SYNTAX: Final = (
    '"header:NAME", "json:/pointer", "query:NAME", "form:NAME", "form-json:NAME/pointer", '
    '"path:NAME" or "producer"'
)

NESTED_SELECTORS_SINCE: Final = 4
"""The first log format with ``*`` steps and ``form-json:``. To an older leader, a ``*`` step is a
key that no message has, so its filter would drop them all.
"""

_NAME_SYNTAX: Final = {
    "header": re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128}"),  # RFC 9110, 5.6.2
    "json": re.compile(r"(?!.{241})(?:/(?:[^~/]|~[01])*)+"),
    "query": re.compile(r".{1,240}"),
    "form": re.compile(r".{1,240}"),
    "form-json": re.compile(r"(?!.{241})[^/\n]+(?:/(?:[^~/]|~[01])*)*"),
    "path": re.compile(r"[a-zA-Z_]\w{0,239}"),
}
JSON_SOURCES: Final = frozenset({"json", "form-json"})
ANY_ITEM: Final = "*"


class UnreadableBodyError(Exception):
    """A selector cannot be applied to a message. The text says why, and quotes no content."""


class MessageFieldSelector(msgspec.Struct, frozen=True):
    """A reference to a value in a message, such as ``header:X-Id`` or ``json:/user/id``."""

    source: str
    name: str = ""

    @classmethod
    def parse(cls, text: object) -> MessageFieldSelector:
        """Parse a selector such as ``header:X-Id`` (lowercasing headers), or raise ValueError."""
        if text == "producer":
            return cls("producer")
        source, _, name = text.partition(":") if type(text) is str else ("", "", "")
        if source not in _NAME_SYNTAX or not (
            name.isprintable() and _NAME_SYNTAX[source].fullmatch(name)
        ):
            raise ValueError(f"invalid selector {text!r}; expected {SYNTAX}")
        return cls(source, name.lower() if source == "header" else name)

    def __str__(self) -> str:
        return f"{self.source}:{self.name}" if self.name else self.source

    @property
    def reads_body(self) -> bool:
        return self.reads_json or self.source == "form"

    @property
    def reads_producer(self) -> bool:
        return str(self) in {"producer", "header:crowd-producer"}

    @property
    def reads_sender(self) -> bool:
        """Whether a route's authentication supplies the value."""
        return self.source == "producer" or str(self).startswith("header:crowd-")

    @property
    def reads_json(self) -> bool:
        return self.source in JSON_SOURCES

    @property
    def has_wildcard(self) -> bool:
        return self.reads_json and ANY_ITEM in self.name.split("/")[1:]

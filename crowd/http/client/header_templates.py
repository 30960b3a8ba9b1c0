"""Cache of header serialization templates, keyed by the sequence of header names.

Header values change with every request, but each client or server program sends its names in a few
fixed sequences. Deciding once per sequence which headers to keep or rewrite leaves only a format
operation for each head, instead of a loop over its headers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

type HeaderNames = tuple[bytes, ...]

TEMPLATES_MAX: Final = 512
NAMES_BYTES_MAX: Final = 1_024
"""Longer sequences are not cached. With `TEMPLATES_MAX`, a cache stays within a few MiB."""

OMITTED: Final = b"%.0b"
"""A format that consumes a value and prints nothing."""


class HeaderTemplateCache[Template](dict[HeaderNames, Template]):
    """Maps a list of header names to its serialization template, which `build` makes on a miss.

    The cache is cleared when full, so junk names cannot stay forever.
    """

    def __init__(self, build: Callable[[HeaderNames], Template]) -> None:
        super().__init__()
        self._build = build

    def __missing__(self, names: HeaderNames) -> Template:
        template = self._build(names)
        if len(b": \r\n".join(names)) <= NAMES_BYTES_MAX:
            if len(self) >= TEMPLATES_MAX:
                self.clear()
            self[names] = template
        return template


def header_line_template(name: bytes) -> bytes:
    """Return a ``%`` template for the line ``name: value``, escaping any ``%`` in `name`."""
    return name.replace(b"%", b"%%") + b": %b\r\n"

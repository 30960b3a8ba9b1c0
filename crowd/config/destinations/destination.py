"""`Destination`, the descriptor of one type of non-HTTP consumer."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.schema import Option
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import ConsumerDefinition


def _skip_consumer_check(table: TableReader, consumer: ConsumerDefinition) -> None:
    """Validate nothing: the default `Destination.check`, for types without rules of their own."""


class Destination(msgspec.Struct, frozen=True):
    """A type of queue or table to which messages can be delivered.

    ``schemes`` are its URL schemes, and ``url`` is an example. ``parse`` normalizes a URL or raises
    ValueError. ``options`` apply only to this type, and ``check`` records inconsistent settings in
    a consumer's table. ``library`` is the client module that its sender imports, and ``extra`` is
    the package extra that installs it; both are empty if none is needed. ``needs_library`` exempts
    some consumers from that. ``feature_needing_log_format_3`` names what a consumer uses, other than an option,
    that requires log format 3, or returns "".
    """

    name: str
    schemes: tuple[str, ...]
    url: str
    parse: Callable[[str], str]
    options: tuple[Option[Any], ...] = ()
    check: Callable[[TableReader, ConsumerDefinition], None] = _skip_consumer_check
    library: str = ""
    extra: str = ""
    needs_library: Callable[[ConsumerDefinition], bool] = lambda _: True
    feature_needing_log_format_3: Callable[[ConsumerDefinition], str] = lambda _: ""

    @property
    def missing_library_error(self) -> str:
        """An error message if the client library is not installed, otherwise ""."""
        if not self.library or find_spec(self.library) is not None:
            return ""
        return f"{self.name} requires the {self.library} package; run pip install 'crowd-door[{self.extra}]'"

"""`DestinationType`, the descriptor of one type of non-HTTP consumer."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.schema import Option
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import ConsumerDefinition

FeatureNameOrEmpty = str


class DestinationType(msgspec.Struct, frozen=True):
    """A type of queue or table to which messages can be delivered.

    - ``parse_url`` normalizes a URL with one of ``schemes``, or raises ValueError.
    - ``options`` apply only to this type. ``check_settings`` reports inconsistent ones.
    - ``library`` is the client module that the sender imports, if any, and ``extra`` the package
      extra that installs it. ``needs_library`` exempts some consumers from that.
    - ``feature_needing_log_format_3`` names what a consumer uses, other than an option, that
      requires version 3 of the Raft log's format, or returns "".
    """

    name: str
    schemes: tuple[str, ...]
    example_url: str
    parse_url: Callable[[str], str]
    options: tuple[Option[Any], ...] = ()
    check_settings: Callable[[TableReader, ConsumerDefinition], None] = lambda *_: None
    library: str = ""
    extra: str = ""
    needs_library: Callable[[ConsumerDefinition], bool] = lambda _: True
    feature_needing_log_format_3: Callable[[ConsumerDefinition], FeatureNameOrEmpty] = lambda _: ""

    @property
    def error_text_if_library_missing(self) -> str:
        """An error message if the client library is not installed, otherwise ""."""
        if not self.library or find_spec(self.library) is not None:
            return ""
        return f"{self.name} requires the {self.library} package; run pip install 'crowd-door[{self.extra}]'"

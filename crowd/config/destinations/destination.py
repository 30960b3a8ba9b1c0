"""`DestinationType`, the descriptor of one type of non-HTTP consumer."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING

import msgspec

from crowd.model.url_scheme import scheme_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.settings import ConsumerSettings
    from crowd.config.table_reader import TableReader

FeatureNameOrEmpty = str


def check_url_uses_tls(table: TableReader, key: str, url: str) -> None:
    """Report a plain HTTP URL for which ``tls`` names files."""
    if url.startswith("http:"):
        table.add_problem(key, "an https:// URL, because tls is set")
    elif scheme_of(url) == "http":  # 0.4.0 accepted the other spellings, so they must still load
        table.warn(key, "uses plain HTTP, so tls has no effect; use https://")


class DestinationType(msgspec.Struct, frozen=True):
    """A type of queue or table to which messages can be delivered.

    - ``parse_url`` normalizes a URL with one of ``schemes``, or raises ValueError.
    - ``table`` has the keys that apply only to this type. ``check_settings`` cross-checks them.
    - ``library`` is the client module that the sender imports, if any, and ``extra`` the package
      extra that installs it. ``needs_library`` exempts some consumers from that.
    - ``feature_needing_log_format_3`` names what a consumer uses, other than an option, that
      requires version 3 of the Raft log's format, or returns "".
    - ``keeps_first_copy`` means that it discards any later message with the same ID, whatever its content.
    - ``deduplicates`` returns whether it does so for a while, except for a replayed message.
    """

    name: str
    schemes: tuple[str, ...]
    example_url: str
    parse_url: Callable[[str], str]
    table: str = ""
    check_settings: Callable[[TableReader, ConsumerSettings], None] = lambda *_: None
    library: str = ""
    extra: str = ""
    needs_library: Callable[[ConsumerSettings], bool] = lambda _: True
    feature_needing_log_format_3: Callable[[ConsumerSettings], FeatureNameOrEmpty] = lambda _: ""
    keeps_first_copy: bool = False
    deduplicates: Callable[[ConsumerSettings], bool] = lambda _: False

    @property
    def error_text_if_library_missing(self) -> str:
        """An error message if the client library is not installed, otherwise ""."""
        if not self.library or find_spec(self.library) is not None:
            return ""
        return f"{self.name} requires the {self.library} package; run pip install 'crowd-door[{self.extra}]'"

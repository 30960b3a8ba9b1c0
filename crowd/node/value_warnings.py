"""The warnings about an edit that changes the values in a route's messages. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.node.renamed_fields import misfit_warnings
from crowd.node.selector_edits import changed_selector_warnings, envelope_warnings

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.node.config_record import FileDigests


def changed_value_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    yield from misfit_warnings(previous, config)
    yield from envelope_warnings(previous, config)
    yield from changed_selector_warnings(previous, config)

"""Detects an edit of an outdated table that would also undo the edit that its node missed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.codec import decode_consumer

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition

_NOT_COMPARED: Final = {"routes", "filter", "exclude", "spellings"}
"""The ledger protects subscriptions and filters, and a wider one must not wait."""


def reverts_an_option(
    outdated: ConsumerDefinition, edited: ConsumerDefinition, in_force: ConsumerDefinition
) -> bool:
    """Return whether `edited` kept a value of `outdated` that differs from the one in force."""
    return _is_reverted(*map(decode_consumer, (outdated, edited, in_force)))


def _is_reverted(*versions: object) -> bool:
    outdated, edited, in_force = versions
    if isinstance(edited, msgspec.Struct) and len(set(map(type, versions))) == 1:
        names = set(edited.__struct_fields__) - _NOT_COMPARED
        return any(_is_reverted(*(getattr(each, name) for each in versions)) for name in names)
    return outdated == edited != in_force

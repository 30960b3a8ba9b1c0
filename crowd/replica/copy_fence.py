"""Keeps a chain's outdated copy out of the log (log format 6). No I/O.

A route checks a delivery of its own cluster on arrival (`crowd.producers.chained_deliveries`), but an
edit can still overtake it:

1. Node c accepts a copy with the field ``kind``, and forwards it to the leader.
2. The leader logs an edit that renames the field, in the sender's ``transform`` and the next ``exclude``.
3. The copy would follow that edit in the log, and pass the new ``exclude``.

So the copy is stored with its ``Crowd-Definition``. The leader appends it only while the proposing member
accepts that mark, and no unapplied entry may change that. Otherwise it drops the batch. Once the proposer
has applied the same entries, it resends the batch, or voids it and refuses the copy as not stored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.definition_marks import accepted_marks
from crowd.model.errors import MalformedMessageError
from crowd.model.message import DEFINITION_HEADER, BulkMessages, decode_message, sender_definition

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from crowd.ledger import Ledger

OUTDATED_COPY_DETAIL: Final = "the sending consumer has just changed; the delivery was not stored"


def may_hold_copy(encoded: bytes) -> bool:
    """Search an encoded batch or message, which is much cheaper than decoding it."""
    return DEFINITION_HEADER in encoded


class CopyFence:
    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._marks: dict[str, Container[bytes]] = {}
        self._cached_for: object = None

    def refuses(self, node: str, stored: bytes | Sequence[bytes]) -> bool:
        """Return whether any of these messages is a copy that `node` no longer accepts."""
        if isinstance(stored, bytes):
            stored = (stored,)
        elif type(stored) is BulkMessages:  # they share their headers
            stored = stored[:1]
        marks = filter(None, map(_mark_of, filter(may_hold_copy, stored)))
        return any(each not in self._accepted_by(node) for each in marks)

    def _accepted_by(self, node: str) -> Container[bytes]:
        if (token := self._ledger.subscriptions_token) is not self._cached_for:
            self._marks, self._cached_for = {}, token
        if node not in self._marks:
            self._marks[node] = accepted_marks(self._ledger, node)
        return self._marks[node]


def _mark_of(stored: bytes) -> bytes:
    try:
        return sender_definition(decode_message(stored))
    except MalformedMessageError:
        return b""

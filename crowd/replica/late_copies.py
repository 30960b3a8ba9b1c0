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
from crowd.model.copy_marks import stored_mark
from crowd.model.message import BulkMessages

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.ledger import Ledger

OUTDATED_COPY_DETAIL: Final = "the sending consumer has just changed; the delivery was not stored"


def has_late_copy(ledger: Ledger, node: str, stored: bytes | Sequence[bytes]) -> bool:
    """Return whether any of these messages is a copy that `node` no longer accepts."""
    if isinstance(stored, bytes):
        stored = (stored,)
    elif type(stored) is BulkMessages:  # they share their headers
        stored = stored[:1]
    marks = filter(None, map(stored_mark, stored))
    return any(each not in accepted_marks(ledger, node) for each in marks)

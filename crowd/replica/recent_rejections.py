"""Fencing of attempts that were received before a rejection freed their idempotency key.

`RecordConsumerRejections` frees a write's key, so that the client can try again. The ledger would
then also store an earlier attempt that is still on its way, and a write that the client saw
rejected would be performed. Such an attempt is *stale*, and must never enter the log:

1. Node c receives an attempt and forwards it. The link is slow, and c responds ``outcome-unknown``.
2. The client retries on node a. The API rejects the write at log index 9, which frees the key.
3. The first attempt reaches the leader. It says that c had applied index 7, so it is dropped.

Two rules exclude stale attempts. Neither changes the log or the ledger.

- The proposer sends no request that it received before a rejection of its key, among the
  rejections that it has applied (`is_stale`).
- The leader appends a keyed proposal only if its sender had applied every rejection of its keys in
  the leader's log (`may_append`). A proposal that precedes the rejection in the log needs no rule:
  the ledger still has its key, and finds it a duplicate.

"Before" compares two readings of this machine's monotonic clock: when the request was received, and
when the rejection's entry first arrived. A node that lags cannot tell a late attempt from a new one
that follows the client's receipt of the rejection. A stale request is therefore refused as not
stored instead of being answered as a duplicate, and its retry is new.

Invariant: every rejection after `_horizon` is recorded. Any key may have been rejected up to there.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.model.command import (
    REJECT_SINCE,
    RecordConsumerRejections,
    encode_command,
    encode_entry_timestamp,
)
from crowd.model.idempotency import possible_key_ids
from crowd.model.message import ConsumerId
from crowd.raft.interfaces import REGULAR

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger import Ledger
    from crowd.model.clock import Clock
    from crowd.model.idempotency import PackedIdempotencyKeys

KEYS_MAX: Final = 16_384
"""Maximum rejected keys remembered: about 4 MB, and several seconds at the highest rate of
rejections. A keyed request that waits for longer than that is treated as stale.
"""

ARRIVALS_MAX: Final = 1_024
"""Maximum arrival times of unapplied rejections. The others count from when they are applied."""

_COMMAND_OFFSET: Final = len(REGULAR) + len(encode_entry_timestamp(0))
_COMMAND_HEAD: Final = encode_command(RecordConsumerRejections(ConsumerId(1), (), False))[:3]
"""CBOR array header and type tag, which identify the command without decoding the entry."""


class _Rejection(NamedTuple):
    log_index: int
    arrived_s: float


class RecentRejections:
    """The idempotency keys that recent rejections freed, as this process knows them."""

    def __init__(self, ledger: Ledger, clock: Clock) -> None:
        self._ledger = ledger
        self._clock = clock
        self._applied: OrderedDict[bytes, _Rejection] = OrderedDict()  # by key id, oldest first
        self._proposed: dict[bytes, int] = {}  # log index by key id, until this leader applies it
        self._arrived_s: dict[tuple[int, int], float] = {}  # by log index and term, until applied
        self._horizon = _Rejection(0, -math.inf)
        self.last_index = 0
        """Log index of the last applied entry that may have freed a key; 0 if there is none."""

    # --- Events ---

    def on_entries_received(self, entries: Iterable[tuple[bytes, int, int]]) -> None:
        """Record when rejections arrive from a leader, among (entry, index, term) triples.

        A client may receive a rejection and retry here before this node learns of the commit. The
        entry itself usually arrives a disk write earlier, so that retry is not mistaken as stale.
        """
        for entry, index, term in entries:
            if entry.startswith(_COMMAND_HEAD, _COMMAND_OFFSET):
                self._record_arrival(index, term)

    def on_proposed(self, command: RecordConsumerRejections, index: int, term: int) -> None:
        """Record a rejection that this node has just appended as leader."""
        self._record_arrival(index, term)
        self._proposed.update(dict.fromkeys(self._key_ids(command), index))

    def before_apply(self, command: RecordConsumerRejections, index: int, term: int) -> None:
        """Record a committed rejection, while the ledger still has its keys."""
        rejection = _Rejection(index, self._arrived_s.get((index, term), self._clock.seconds()))
        self._arrived_s = {at: s for at, s in self._arrived_s.items() if at[0] > index}
        self._proposed = {key: at for key, at in self._proposed.items() if at > index}
        for key_id in self._key_ids(command):
            self._applied[key_id] = rejection
            self._applied.move_to_end(key_id)
            self.last_index = index
        while len(self._applied) > KEYS_MAX:
            _, evicted = self._applied.popitem(last=False)
            arrived_s = max(evicted.arrived_s, self._horizon.arrived_s)
            self._horizon = _Rejection(evicted.log_index, arrived_s)

    def on_ledger_restored(self) -> None:
        """Move the horizon to a checkpoint or snapshot, which does not say which keys were freed."""
        if self._ledger.format >= REJECT_SINCE:
            self.last_index = self._ledger.applied_index
            self._horizon = _Rejection(self.last_index, self._clock.seconds())
            self._applied.clear()

    def on_role_changed(self) -> None:
        """Forget this node's own proposals. Those that commit are recorded when applied."""
        self._proposed.clear()

    # --- Queries ---

    def is_stale(self, keys: PackedIdempotencyKeys, received_s: float) -> bool:
        """Return whether a request may have been received before a rejection of one of its keys."""
        return any(received_s < each.arrived_s for each in self._applied_rejections(keys))

    def was_rejected_after(self, keys: PackedIdempotencyKeys, index: int) -> bool:
        """Return whether an applied entry after `index` may have freed one of `keys`."""
        return index < self.last_index and any(
            index < each.log_index for each in self._applied_rejections(keys)
        )

    def may_append(self, keys: PackedIdempotencyKeys, sender_index: int) -> bool:
        """Return whether a proposal's sender, at `sender_index`, knew all rejections of its keys.

        The leader must have applied the entries of earlier terms, which may include rejections.
        """
        if self._proposed and any(
            sender_index < self._proposed.get(key, 0) for key in possible_key_ids(keys)
        ):
            return False
        return not self.was_rejected_after(keys, sender_index)

    # --- Internals ---

    def _applied_rejections(self, keys: PackedIdempotencyKeys) -> list[_Rejection]:
        return [self._applied.get(key, self._horizon) for key in possible_key_ids(keys)]

    def _key_ids(self, command: RecordConsumerRejections) -> list[bytes]:
        return list(filter(None, map(self._ledger.idempotency.key_id_of, command.positions)))

    def _record_arrival(self, index: int, term: int) -> None:
        if index > self._ledger.applied_index and len(self._arrived_s) < ARRIVALS_MAX:
            self._arrived_s.setdefault((index, term), self._clock.seconds())

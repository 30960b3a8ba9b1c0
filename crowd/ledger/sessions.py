"""Proposal sessions, which ensure that a retried batch is accepted only once (I2).

``crowd.replica.proposer`` retries a proposal with an unknown outcome under the same number. The
ledger therefore keeps the exact set of accepted numbers above the proposer's low-water mark.
Keeping only the highest number would mistake a late proposal for a duplicate and lose it.

Invariant: a node has at most one open session, and its previous session is retained. A proposer
whose session was superseded can thus still learn which of its numbers were accepted.

Invariant: every stored number is in [``low``, ``low + PROPOSALS_MAX``), because a command's number
is that close to its own low-water mark, and the session's mark is at least as high.

A batch's deduplicated messages are stored with its number, at twelve bytes per key. This is small
because a proposer has only a few batches in flight.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from crowd.ledger.snapshot_header import require_consistent_snapshot
from crowd.model.command import MESSAGES_MAX, PROPOSALS_MAX
from crowd.model.idempotency import are_valid_duplicate_spans
from crowd.model.message import Position

if TYPE_CHECKING:
    from crowd.ledger.snapshot_header import SessionSnapshot, SnapshotHeader
    from crowd.model.command import SessionId

NONCES_MAX: Final = 8
"""Nonces kept per node, so that a delayed duplicate of an old `OpenSession` is ignored. A duplicate
outlives its proposer by seconds, and a node does not restart eight times that fast.
"""


class Session:
    """The record of one node's accepted proposals, used to deduplicate retried batches.

    ``accepted`` maps a proposal number to its batch's first position. ``duplicates`` maps a number
    to the batch's deduplicated messages, if any, as packed by `crowd.model.idempotency`. The first
    position of a fully deduplicated batch is that of the next accepted message.
    """

    __slots__ = ("accepted", "duplicates", "id", "is_open", "low", "node", "nonce")

    def __init__(self, session: SessionId, node: str, nonce: bytes) -> None:
        self.id = session
        self.node = node
        self.nonce = nonce
        self.is_open = True
        self.low = 1
        self.accepted: dict[int, Position] = {}
        self.duplicates: dict[int, bytes] = {}

    def can_accept_proposal(self, number: int) -> bool:
        return self.is_open and number >= self.low and number not in self.accepted

    def forget_proposals_below(self, low: int) -> None:
        """Forget the proposals numbered below `low`, which their node no longer retries."""
        if low > self.low:
            self.low = low
            self.accepted = {n: first for n, first in self.accepted.items() if n >= low}
            if self.duplicates:
                self.duplicates = {n: packed for n, packed in self.duplicates.items() if n >= low}

    def snapshot_state(self) -> list[Any]:
        numbers = [part for pair in sorted(self.accepted.items()) for part in pair]
        duplicates = sorted(self.duplicates.items())
        return [self.id, self.node, self.nonce, self.is_open, self.low, numbers, duplicates]

    def restore(self, part: SessionSnapshot, last_position: int) -> None:
        self.is_open, self.low = part.is_open, part.low
        require_consistent_snapshot(len(part.numbers) % 2 == 0, what="accepted proposals")
        numbers = part.numbers[::2]
        firsts = map(Position, part.numbers[1::2])
        require_consistent_snapshot(
            all(part.low <= n < part.low + PROPOSALS_MAX for n in numbers), what="proposal numbers"
        )
        self.accepted = dict(zip(numbers, firsts, strict=True))
        self.duplicates = dict(part.duplicates)
        require_consistent_snapshot(
            self.duplicates.keys() <= self.accepted.keys(),
            all(
                are_valid_duplicate_spans(packed, MESSAGES_MAX, last_position)
                for packed in self.duplicates.values()
            ),
            all(
                first <= last_position + (n in self.duplicates)
                for n, first in self.accepted.items()
            ),
            what="accepted proposals",
        )


class Sessions:
    """Each node's last two proposal sessions, which keep a retried batch from being stored twice."""

    def __init__(self) -> None:
        self._by_id: dict[SessionId, Session] = {}
        self._by_node: dict[str, list[Session]] = {}  # the previous one, if any, and the newest
        self._nonces: dict[str, list[bytes]] = {}

    def open(self, session: SessionId, node: str, nonce: bytes) -> None:
        """Open a proposal session for `node` and close its last one, unless `nonce` is a repeat."""
        nonces = self._nonces.setdefault(node, [])
        if nonce in nonces:
            return
        nonces.append(nonce)
        del nonces[:-NONCES_MAX]
        sessions = self._by_node.setdefault(node, [])
        if sessions:
            sessions[-1].is_open = False
        opened = self._by_id[session] = Session(session, node, nonce)
        sessions.append(opened)
        for old in sessions[:-2]:
            del self._by_id[old.id]
        del sessions[:-2]

    def remove_node_sessions(self, node: str) -> None:
        for session in self._by_node.pop(node, ()):
            del self._by_id[session.id]
        self._nonces.pop(node, None)

    def get(self, session: SessionId) -> Session | None:
        return self._by_id.get(session)

    def find_open_session(self, node: str, nonce: bytes) -> SessionId | None:
        """Return the session that `node` opened with `nonce`; None before it opens or once closed.

        A closed session never opens again.
        """
        sessions = self._by_node.get(node)
        return sessions[-1].id if sessions and sessions[-1].nonce == nonce else None

    def is_session_open(self, session: SessionId) -> bool:
        known = self._by_id.get(session)
        return known is not None and known.is_open

    def node_name(self, session: SessionId) -> str | None:
        """Return the node that opened `session`; None once the session is no longer retained."""
        known = self._by_id.get(session)
        return None if known is None else known.node

    def next_session_and_proposal_number(self, node: str) -> tuple[SessionId, int] | None:
        """Return a node's open session id and next unused proposal number; None without one."""
        if not (sessions := self._by_node.get(node)):
            return None
        newest = sessions[-1]
        return newest.id, max(newest.accepted, default=newest.low - 1) + 1

    def first_position_of_proposal(self, session: SessionId, number: int) -> Position | None:
        """Return the first position of the batch proposed as `number`, if it was accepted.

        The result is available while `number` is at or above the session's low-water mark and, for
        a closed session, until its node opens another one. None is final for a closed session. For
        an open session it means "not yet".
        """
        known = self._by_id.get(session)
        return None if known is None else known.accepted.get(number)

    def packed_duplicates_of_proposal(self, session: SessionId, number: int) -> bytes:
        """Return the messages of an accepted batch that were deduplicated by idempotency key.

        Usually empty; decode it with `crowd.model.idempotency.unpack_duplicate_spans`. Available
        for as long as `first_position_of_proposal` is.
        """
        known = self._by_id.get(session)
        return b"" if known is None else known.duplicates.get(number, b"")

    def snapshot_state(self) -> list[Any]:
        return [
            [self._by_id[session].snapshot_state() for session in sorted(self._by_id)],
            [[node, self._nonces[node]] for node in sorted(self._nonces)],
        ]

    def restore(self, header: SnapshotHeader) -> None:
        members = {member.name for member in header.members.members}
        for node, nonces in header.sessions.nonces:
            require_consistent_snapshot(
                0 < len(nonces) <= NONCES_MAX, node in members, what="session nonces"
            )
            self._nonces[node] = list(nonces)
        for part in header.sessions.sessions:
            session = Session(part.id, part.node, part.nonce)
            session.restore(part, header.accepted.last_position)
            self._by_id[part.id] = session
            self._by_node.setdefault(part.node, []).append(session)
            require_consistent_snapshot(part.id <= header.applied.index, what="session")
        require_consistent_snapshot(self._by_node.keys() == self._nonces.keys(), what="sessions")
        for node, sessions in self._by_node.items():
            *closed, newest = sessions
            require_consistent_snapshot(
                len(closed) <= 1,
                newest.is_open,
                newest.nonce == self._nonces[node][-1],
                not any(session.is_open for session in closed),
                what="sessions",
            )

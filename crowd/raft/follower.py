"""Follower side of log replication: the consistency check, and conflict resolution.

Implements AppendEntries from figure 2 of the Raft paper, including the optimization that returns
the first index of a conflicting term (section 5.3). The only side effects are appending to and
truncating the given log. pysyncobj's version can truncate acknowledged entries and searches for
the match too slowly (D1 and L2 in docs/internals/engine-defects.md).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.errors import FatalError, PeerRejectedError
from crowd.peers.wire import AppendEntries, PreVote, RequestVote

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.peers.wire import PeerMessage
    from crowd.raft.interfaces import Log, LogEntry

TERM_STEP_MAX: Final = 1 << 32
"""Maximum accepted jump in term. No real sequence of elections gets this far, and accepting any
jump would let one message exhaust the range of terms.
"""


def validate_message_terms(message: PeerMessage, current_term: int) -> None:
    """Raise PeerRejectedError if a message's terms are inconsistent or implausibly high."""
    claimed = getattr(message, "term", 0)
    if claimed > current_term + TERM_STEP_MAX:
        raise PeerRejectedError(
            f"the peer sent term {claimed}, implausibly far above the current term {current_term}"
        )
    required = 0
    if isinstance(message, RequestVote):
        required = message.last_term
    elif isinstance(message, PreVote):
        required = message.last_term + 1  # the proposed term must exceed the log's last term
    elif isinstance(message, AppendEntries):
        required = message.prev_term
        if message.entries and message.entries[0][2] < message.prev_term:
            _, index, entry_term = message.entries[0]
            raise PeerRejectedError(
                f"the peer's entry {index} of term {entry_term} follows an entry of term {message.prev_term}"
            )
    if required > claimed:
        raise PeerRejectedError(
            f"invalid Raft message: it has term {claimed}, but the sender's log requires at least term {required}"
        )


def find_conflict_index(log: Log, commit_index: int, prev_index: int, prev_term: int) -> int:
    """Return 0 if the log matches at `prev_index`, else the index the leader must resend from.

    Raises FatalError if the leader contradicts a locally committed entry.
    """
    last = log.last_index
    if prev_index > last:
        return last + 1
    if prev_index < log.first_index:
        return 0  # compacted, hence committed, hence identical on all nodes
    term = log.term_at(prev_index)
    if term == prev_term:
        return 0
    if prev_index <= commit_index:
        raise _committed_conflict_error(prev_index, prev_term, term)
    index = prev_index
    while index - 1 > commit_index and log.term_at(index - 1) == term:
        index -= 1
    return max(commit_index + 1, index)


def append_entries(log: Log, commit_index: int, entries: Sequence[LogEntry]) -> None:
    """Append the leader's new entries, truncating the log only where a term conflicts.

    A delayed message must not remove acknowledged entries (pysyncobj defect D1).
    Raises FatalError, leaving the log unchanged, if the leader contradicts a committed entry.
    """
    for offset, (_, index, term) in enumerate(entries):
        if index <= commit_index and index < log.first_index:
            continue
        if index <= log.last_index:
            local_term = log.term_at(index)
            if local_term == term:
                continue
            if index <= commit_index:
                raise _committed_conflict_error(index, term, local_term)
            log.deleteEntriesFrom(index - log.first_index)
        for entry in entries[offset:]:
            log.add(*entry)
        return


def _committed_conflict_error(index: int, term: int, local_term: int) -> FatalError:
    return FatalError(
        f"the leader's entry {index} has term {term}, but this node committed it with term "
        f"{local_term}; the logs have diverged"
    )

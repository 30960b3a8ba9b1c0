"""Persistence of Raft's hard state: the current term, the vote and the cluster membership.

A change starts a write immediately, and another write follows if the state changed in the meantime.
At most one write is in flight.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from crowd.storage.journal.metadata_file import RAFT_CONFIG_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.journal.appender import Appender
    from crowd.storage.journal.metadata_file import JournalMetadata

    _PendingConfig = tuple[bytes, Callable[[], object]]
    SubmitJob = Callable[[Callable[[], None], Callable[[], object]], None]


@dataclass(eq=False)
class HardState:
    """A node's Raft term and vote. ``stored`` is the (term, vote) that is durable.

    `submit(job, callback)` must run a job in the writer thread and then invoke the callback, never
    synchronously and never after a failure. `on_stored` is called after each write.
    """

    _initial: JournalMetadata
    _appender: Appender
    _submit: SubmitJob
    _on_stored: Callable[[], object]

    def __post_init__(self) -> None:
        self.term, self.vote = self.stored = (self._initial.term, self._initial.vote)
        self.encoded_raft_config = self._initial.encoded_raft_config
        self._pending_config: _PendingConfig | None = None
        self._writing = False

    @property
    def has_unsynced_changes(self) -> bool:
        return self.stored != (self.term, self.vote)

    def set_term_and_vote(self, term: int, vote: str | None) -> None:
        self.term, self.vote = term, vote
        self._write_if_changed()

    def save_raft_config(self, encoded: bytes, on_durable: Callable[[], object]) -> None:
        """Start persisting the encoded Raft configuration (the cluster membership)."""
        assert len(encoded) <= RAFT_CONFIG_BYTES_MAX
        assert self._pending_config is None, "only one Raft configuration can be saved at a time"
        self._pending_config = (encoded, on_durable)
        self._write_if_changed()

    def _write_if_changed(self) -> None:
        if self._writing or not (self.has_unsynced_changes or self._pending_config):
            return
        self._writing = True
        term_and_vote, pending_config = (self.term, self.vote), self._pending_config
        fields: dict[str, object] = {"term": term_and_vote[0], "vote": term_and_vote[1]}
        if pending_config is not None:
            fields["encoded_raft_config"] = pending_config[0]
        job = partial(self._appender.update_metadata, **fields)
        self._submit(job, partial(self._on_term_and_vote_written, term_and_vote, pending_config))

    def _on_term_and_vote_written(
        self, term_and_vote: tuple[int, str | None], pending_config: _PendingConfig | None
    ) -> None:
        self._writing = False
        self.stored = term_and_vote
        if pending_config is not None:
            self.encoded_raft_config, on_durable = pending_config
            self._pending_config = None
            on_durable()
        self._write_if_changed()
        self._on_stored()

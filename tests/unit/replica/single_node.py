"""Test harness for a single Raft member, with a fake journal and no network."""

from __future__ import annotations

import random
from types import SimpleNamespace

from twisted.internet.task import Clock

from crowd.model.errors import CorruptEntryError
from crowd.peers.wire import AppendEntries, AppendResponse, PreVote, PreVoteResponse, VoteGranted
from crowd.raft import consensus
from crowd.raft.consensus import RaftConsensus


class FakeJournal:
    """In-memory journal; entries become durable only when the test calls `sync`."""

    def __init__(self):
        self.first_index = 1
        self.log = [(b"\x01", 1, 0)]
        self.durable_index = 1
        self.term, self.vote, self.commit = 0, None, 1
        self.vote_pending = False
        self.damaged = set()

    @property
    def last_index(self):
        return self.first_index + len(self.log) - 1

    @property
    def last_term(self):
        return self.log[-1][2]

    def __len__(self):
        return len(self.log)

    def __getitem__(self, item):
        return self.log[item]

    def entry(self, index):
        if index in self.damaged:
            raise CorruptEntryError("checksum", place="disk", index=index)
        assert index >= self.first_index
        return self.log[index - self.first_index]

    def entries(self, from_index, bytes_max):
        found, size = [], 0
        for index in range(from_index, self.last_index + 1):
            if found and index in self.damaged:
                break
            entry = self.entry(index)
            size += len(entry[0])
            if found and size > bytes_max:
                break
            found.append(entry)
        return found

    def term_at(self, index):
        assert self.first_index <= index <= self.last_index
        return self.log[index - self.first_index][2]

    def add(self, command, idx, term):
        if not self.log:
            self.first_index = idx
        assert idx == self.first_index + len(self.log)
        self.log.append((command, idx, term))

    def clear(self):
        self.log.clear()
        self.durable_index = 0

    def cut_below(self, index):
        """Drop the entries before `index`, as compaction does."""
        del self.log[: index - self.first_index]
        self.first_index = index

    def deleteEntriesFrom(self, entryFrom):  # noqa: N802, N803
        del self.log[entryFrom:]
        self.durable_index = min(self.durable_index, self.last_index)

    def setCurrentTerm(self, term, votedForNodeId):  # noqa: N802, N803
        self.term, self.vote, self.vote_pending = term, votedForNodeId, True

    def getCurrentTerm(self):  # noqa: N802
        return self.term

    def getVotedForNodeId(self):  # noqa: N802
        return self.vote

    def setRaftCommitIndex(self, raftCommitIndex):  # noqa: N802, N803
        self.commit = raftCommitIndex

    def getRaftCommitIndex(self):  # noqa: N802
        return self.commit

    def onOneSecondTimer(self):  # noqa: N802
        pass

    def sync(self):
        """Make all pending entries and the vote durable."""
        self.durable_index = self.last_index
        self.vote_pending = False


class Member:
    """Raft member `a`, recording the messages it sends and the callbacks it makes."""

    def __init__(
        self, others=("b", "c"), *, journal=None, applied_index=1, config=(0, 0), batch_delay_s=0.0
    ):
        self.clock = Clock()
        self.clock.advance(100)
        consensus.install_clock_and_rng(self.clock.seconds, random.Random(7))
        self.journal = journal or FakeJournal()
        self.sent, self.applied, self.learners = [], [], set()
        self.snapshot_requests, self.holes, self.full = [], [], set()
        self.forgotten = []
        self.members = {"a", *others}
        self.config = SimpleNamespace(index=config[0], term=config[1])
        self.is_log_intact = True
        self.membership = self.state_machine = self
        self.waiting = set(others)
        self.applies = self.letters = self.can_append = True
        self.raft = RaftConsensus(
            "a", self.journal, self, self, applied_index=applied_index, batch_delay_s=batch_delay_s
        )
        for other in others:
            self.raft.on_peer_connected(other)

    # Outbox interface
    def send(self, name, message):
        self.sent.append((name, message))
        return True

    def has_send_capacity(self, name):
        return name not in self.full

    # RaftNodeCallbacks, StateMachine and Membership interfaces
    def apply_entry(self, index, term, command):
        self.applied.append(index)

    @property
    def voters(self):
        return self.members - self.learners

    @property
    def followers(self):
        return self.members - {"a"}

    def is_voter(self, name):
        return name in self.voters

    def can_apply_entries(self):
        return self.applies

    def can_append_as_follower(self):
        return self.can_append

    def has_all_dead_letter_payloads(self):
        return self.letters

    def can_campaign(self):
        return self.is_log_intact

    def needs_commit_index_now(self, name, after):
        return name in self.waiting

    def snapshot_index(self):
        return 0

    def on_follower_needs_snapshot(self, name):
        self.snapshot_requests.append(name)

    def on_follower_lost_entries(self, name, last_index, had_index):
        self.forgotten.append((name, last_index, had_index))

    def on_corrupt_entry(self, error):
        self.holes.append(error.index)

    def on_role_changed(self):
        pass

    # Test controls
    @property
    def state(self):
        """All state that a received message could change."""
        raft = self.raft
        return (
            raft.term, raft.role, raft.leader, raft.commit_index, raft.applied_index,
            self.journal.vote, list(self.journal.log), len(self.sent),
            {name: raft.match_index(name) for name in self.members},
        )  # fmt: skip

    def sync(self):
        self.journal.sync()
        self.raft.on_log_durable()
        self.raft.tick()
        return self

    def pop_sent(self, kind, name=None):
        """Remove and return the sent messages of one type, optionally only those to `name`."""

        def fits(sent_message):
            return isinstance(sent_message[1], kind) and name in {None, sent_message[0]}

        found = [sent_message for sent_message in self.sent if fits(sent_message)]
        self.sent = [sent_message for sent_message in self.sent if not fits(sent_message)]
        return found

    def wait(self, seconds):
        self.clock.advance(seconds)
        self.raft.tick()
        return self

    def remove_member(self, name):
        """Apply a configuration change that removes `name`."""
        self.members.discard(name)
        self.config.index += 1
        self.raft.on_config_changed()
        return self

    def append(self, *entries, term=5, prev=(1, 0), commit=1, leader="b", sent_us=1):
        """Receive an AppendEntries from the leader of `term`."""
        message = AppendEntries(
            term=term, commit_index=commit, prev_index=prev[0], prev_term=prev[1],
            sent_us=sent_us, entries=entries,
        )  # fmt: skip
        self.raft.receive_message(leader, message)
        return self

    def campaign(self):
        """Win the pre-vote and become a candidate whose own vote is durable."""
        self.wait(2)
        for name, request in self.pop_sent(PreVote):
            response = PreVoteResponse(request.term, granted=True, commit_index=1, commit_term=0)
            self.raft.receive_message(name, response)
        return self.wait(0.01).sync()

    def lead(self):
        self.campaign()
        self.raft.receive_message("b", VoteGranted(term=self.raft.term))
        return self.sync()

    def propose(self, count=1, command=b"command"):
        for _ in range(count):
            self.raft.propose(command)
            self.raft.tick()
        return self

    def acknowledge(self, name, index, **fields):
        given = {
            "term": self.raft.term, "success": True, "reset": False, "sent_us": 1, "config_index": 0,
            "has_all_payloads": True,
            **fields,
        }  # fmt: skip
        self.raft.receive_message(name, AppendResponse(next_index=index + 1, **given))
        self.raft.tick()
        return self


def entry(index, term=5):
    return (b"\x00e%d" % index, index, term)

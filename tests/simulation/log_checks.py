"""Invariants of logs, votes and commits: the Raft paper's properties, I1, I2 and I5."""

from __future__ import annotations

from crowd.model.command import split_timestamp_and_command
from crowd.model.errors import CorruptEntryError
from crowd.peers.wire import AppendResponse, RequestVote, VoteGranted
from crowd.raft.consensus import LEADER_FALLBACK_S
from crowd.raft.interfaces import REGULAR
from crowd.replica.log_clock import SLEW_DIVISOR
from tests.simulation.check import Check
from tests.simulation.erasure_checks import same_entry

NO_OPS = 8
"""Maximum run of no-op entries, which have no log time."""

CLOCK_READ_SLACK_US = 1_000
"""Tolerance for the work that a process does between two clock reads."""

CLOCK_LAG_MAX_US = LEADER_FALLBACK_S * 1e6
"""Maximum lag of log time behind a majority's clocks at the start of a term. A leader learns the
clocks from its voters, which read them after its vote request, and older votes do not count. The
next leader may catch up by this much.
"""

DIGEST_EVERY = 64
"""Entries between comparisons of ledger digests. Counters are compared at every entry."""


class LogMatching(Check):
    """Two logs with an entry of the same index and term are identical up to that entry.

    Checked by induction: every append of that entry has the same command and previous term.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._added = {}

    def appended(self, process, index, term, command):
        journal = process.journal
        # A log that was reset by a snapshot has no previous entry.
        before = journal.last_term if journal.last_index >= journal.first_index else None
        self._record(process, index, term, command, before)

    def opened(self, process, journal):
        before = None
        for index in range(journal.first_index, journal.last_index + 1):
            try:
                command, _, term = journal.entry(index)
            except CorruptEntryError:
                before = None
                continue
            self._record(process, index, term, command, before)
            before = term

    def _record(self, process, index, term, command, before):
        known = self._added.get((index, term))
        if known is None or (known[0] is None and same_entry(known[1], command)):
            self._added[index, term] = (before, command)
        elif not same_entry(known[1], command) or before not in (None, known[0]):
            self.fail(f"{process.name} has a conflicting entry {index} of term {term}")


class ElectionSafety(Check):
    """A term has at most one leader, and a node votes once per term, even across crashes.

    A new leader has votes from a majority of its configuration.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._leaders = {}
        self._votes = {}

    def led(self, process):
        name = self._leaders.setdefault(process.term, process.name)
        if name != process.name:
            self.fail(f"{name} and {process.name} lead in term {process.term}")
        voters = _voters_of(process)
        votes = [
            voter
            for voter, journal_id in voters.items()
            if voter == process.name or self._votes.get((journal_id, process.term)) == process.name
        ]
        if len(votes) * 2 <= len(voters):
            self.fail(
                f"{process.name} leads term {process.term} with the votes of {votes} among "
                f"{sorted(voters)}"
            )

    def sent(self, process, peer, message):
        if type(message) is VoteGranted:
            candidate = peer
        elif type(message) is RequestVote:
            candidate = process.name
        else:
            return
        term, node = message.term, process.node
        voted = self._votes.setdefault((node.journal_id, term), candidate)
        if voted != candidate:
            self.fail(f"{node.name} votes for {candidate} in term {term}, but also for {voted}")
        stored = node.system.votes()
        if not stored or any(slot != (term, candidate) for slot in stored):
            self.fail(
                f"{node.name}'s vote for {candidate} in term {term} is sent before it is on the "
                f"disk, which has {stored}"
            )


class LeaderCompleteness(Check):
    """A leader has every entry committed in earlier terms."""

    def led(self, process):
        # A node paused during its election may resume as leader of an old term.
        earlier = [term for term in self.truth.commits if term < process.term]
        if not earlier:
            return
        index, term = self.truth.commits[max(earlier)]
        journal = process.journal
        if index > journal.last_index:
            self.fail(
                f"{process.name} leads term {process.term} with a log up to "
                f"{journal.last_index}, but {index} was committed before"
            )
        elif index >= journal.first_index and journal.term_at(index) != term:
            self.fail(
                f"{process.name} leads term {process.term} with entry {index} of term "
                f"{journal.term_at(index)}; that of term {term} was committed before"
            )


class CommittedStays(Check):
    """No log truncates a committed entry, even temporarily."""

    def cut(self, process, last_kept):
        """Check the first truncated entry; that covers the later ones."""
        index = last_kept + 1
        known = self.truth.entries.get(index)
        if known is not None and process.journal.term_at(index) == known[0]:
            self.fail(f"{process.name} truncates its log from entry {index} on, which is committed")


class LogTimePasses(Check):
    """Log time advances no faster than real time, even if a minority of clocks is ahead.

    This holds across leaders, so nothing expires early. The check is off if more clocks were ever
    wrong, or one was behind, because two of three nodes cannot tell which is right. It is also off
    with old nodes, which do not report their clocks.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._stamps = {}
        """When an entry was stamped, by process and log time."""
        self._stamped = {}
        """By index and term: when the leader stamped the entry, and the resulting log time."""
        self._wrong = set()
        self._behind = self.cluster.plan.mixed

    def stamped(self, process, log_time_us):
        self._stamps[process, log_time_us] = process.clock.monotonic_s()

    def appended(self, process, index, term, command):
        self._wrong |= {node.name for node in self.cluster.present() if node.wall_offset_us}
        if not process.leads or command[:1] != REGULAR:
            return
        stamp_us, _ = split_timestamp_and_command(command, 1)
        now_s = self._stamps.pop((process, stamp_us), None)
        if now_s is None:
            return  # only the first entry with a given log time is checked
        known = self._before(process.journal, index)
        self._stamped[index, term] = now_s, max(stamp_us, known[1] if known else 0)
        self._behind |= any(node.wall_offset_us < 0 for node in self.cluster.present())
        if self._behind or len(self._wrong) > (self.cluster.plan.size - 1) // 2:
            return
        if known is None:
            return
        before_s, before_us, before_term = known
        passed_us = (now_s - before_s) * 1e6
        slack_us = CLOCK_READ_SLACK_US if before_term == term else CLOCK_LAG_MAX_US
        if stamp_us - before_us > passed_us * (1 + 2 / SLEW_DIVISOR) + slack_us:
            self.fail(
                f"{process.name} stamps entry {index} {stamp_us - before_us} us after the one before, "
                f"{passed_us:.0f} us later"
            )

    def _before(self, journal, index):
        """Return (stamp time, log time, term) of the previous stamped entry, or None."""
        for before in range(index - 1, max(journal.first_index, index - NO_OPS) - 1, -1):
            term = journal.term_at(before)
            if (before, term) in self._stamped:
                return *self._stamped[before, term], term
        return None


class DurableThenAcknowledged(Check):
    """I1: nothing is acknowledged or committed until it is durable on the required disks."""

    def sent(self, process, peer, message):
        if type(message) is not AppendResponse or not message.success:
            return
        index, durable = message.next_index - 1, process.node.durable
        if index > max(1, durable.last):
            self.fail(
                f"{process.name} acknowledges {index} to {peer}, but its disk has {durable.last}"
            )
            return
        journal = process.journal
        if index >= journal.first_index and durable.terms.get(index, 0) != journal.term_at(index):
            self.fail(
                f"{process.name} acknowledges entry {index}, but its disk has a different one"
            )

    def committed(self, process, before, index):
        journal, truth = process.journal, self.truth
        if not journal.first_index <= index <= journal.last_index:
            if index > truth.committed:
                self.fail(f"{process.name} commits {index}, which is not in its log")
            return
        term = journal.term_at(index)
        if not process.leads:
            if index > truth.committed and process.node.peers:
                self.fail(
                    f"{process.name} is a follower, but commits {index} before any leader did"
                )
            return
        if index <= truth.committed:
            return
        voters = _voters_of(process)
        nodes = self.cluster.nodes
        durable_on = [
            name
            for name, journal_id in voters.items()
            if name in nodes and nodes[name].has_entry(journal_id, index, term)
        ]
        if len(durable_on) * 2 <= len(voters):
            self.fail(
                f"{process.name} commits {index} of term {term}; on the disks of "
                f"{durable_on} of {sorted(voters)}"
            )
        truth.committed = index
        truth.commits[process.term] = (index, term)

    def acknowledged(self, attempt, response):
        """Check that each message is committed, and new ones are at the reported position."""
        for offset, (token, position) in enumerate(
            zip(attempt.tokens, response.positions, strict=True)
        ):
            known = self.truth.positions.get(position)
            if known is None:
                self.fail(f"{token} was acknowledged at {position}, which no entry assigned")
            elif known[2] != token and offset not in response.replayed:
                self.fail(f"{token} was acknowledged at {position}, where {known[2]} is")
            elif known[0] > self.truth.committed:
                self.fail(f"{token} was acknowledged in entry {known[0]}, which is not committed")


def _voters_of(process):
    """Return the journal ids of the voters in a process's configuration, by name."""
    members = process.engine.membership.config.members
    return {member.name: member.journal_id for member in members if member.journal_id}


class AcceptedOnce(Check):
    """I2: a producer's attempt is accepted at most once, and never if it was refused."""

    def __init__(self, checks):
        super().__init__(checks)
        self._refused = {}

    def accepted(self, token, position):
        if token in self.truth.tokens:
            self.fail(f"{token} is accepted at {position} and at {self.truth.tokens[token]}")
        if token in self._refused:
            self.fail(
                f"{token} is accepted at {position}, but was refused with {self._refused[token]}"
            )

    def refused(self, attempt, status, wire):
        refusal = f"{status} {wire.partition(b'detail')[2][3:80].decode()}"
        for token in attempt.tokens:
            self._refused[token] = refusal
            if token in self.truth.tokens:
                self.fail(f"{token} got {status}, but is stored")


class OneHistory(Check):
    """I5: nodes that applied the same entries have the same ledger."""

    def __init__(self, checks):
        super().__init__(checks)
        self._seen = {}
        self._digests = {}

    def applied(self, process, index, term, command):
        known = self.truth.entries[index]
        if known[0] != term or not same_entry(known[1], command):
            self.fail(f"{process.name} applies a conflicting entry {index}")
            return
        ledger = process.engine.ledger
        if not ledger.can_compare_state_digest:
            return  # it has applied tombstones, but not yet the erase entry
        stats = _counters(ledger)
        if self._seen.setdefault(index, stats) != stats:
            self.fail(f"{process.name}'s ledger differs at {index}: {stats[:3]}")
        if index % DIGEST_EVERY == 0:
            digest = ledger.state_digest()
            if self._digests.setdefault(index, digest) != digest:
                self.fail(f"{process.name}'s ledger has a different digest at {index}")

    def restored(self, process, checkpoint):
        """Check that a restored ledger equals the one built by applying entries."""
        ledger = process.engine.ledger
        stats = _counters(ledger)
        known = self._seen.get(ledger.applied_index)
        if known != stats:
            self.fail(
                f"{process.name}'s checkpoint at {ledger.applied_index} has a different ledger"
            )

    def run_finished(self, processes):
        digests = {process.engine.ledger.state_digest() for process in processes}
        indices = {process.engine.ledger.applied_index for process in processes}
        if len(digests) > 1:
            self.fail(f"ledgers differ at {sorted(indices)}")


def _counters(ledger):
    """Return the ledger values that are compared at every entry."""
    return (
        ledger.last_position, ledger.refused, ledger.log_time_us, ledger._batch_hash, ledger.idempotency.key_count,
        ledger.idempotency.counters,
    )  # fmt: skip

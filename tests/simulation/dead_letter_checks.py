"""Letter invariants: payload integrity, replication and delivery to the target.

A node *has* a letter if its letter store has the intact payload, or if the `CreateDeadLetters` entry is on its
disk and not yet covered by one of its checkpoints.
"""

from __future__ import annotations

import hashlib

from tests.simulation.bugs import is_unencodable
from tests.simulation.check import Check


def has(node, letter):
    """Return whether a letter's payload is on the node's disk."""
    row = node.system.letters.get(letter.number)
    is_stored = row is not None and hashlib.sha256(row.message).digest() == letter.sha256
    if is_stored and not node.system.letters_damaged:
        return True
    durable = node.durable
    return letter.index in durable.terms and letter.index > _covered(node)


def _covered(node):
    """Return the index of the node's newest checkpoint; a restart replays later entries."""
    process = node.process
    store = process.engine.store if process is not None and process.journal is not None else None
    newest = store.newest if store is not None else None
    return newest.index if newest is not None else 0


class DeadLettersKept(Check):
    """I3: a letter's payload is the accepted message, and at the end every disk has it."""

    def letter_created(self, letter, letter_payload, older):
        known = self.truth.positions.get(letter_payload.position)
        if known is None or hashlib.sha256(known[1]).digest() != letter.sha256:
            self.fail(
                f"letter {letter.number} differs from the message at {letter_payload.position}"
            )

    def run_finished(self, processes):
        for process in processes:
            letters, stored = process.engine.ledger.dead_letters, process.node.system.letters
            good = {
                number
                for number, row in stored.items()
                if number in letters
                and hashlib.sha256(row.message).digest() == letters[number].sha256
            }
            if good != set(letters):
                self.fail(f"{process.name} has letters {sorted(good)} of {sorted(letters)}")


class DeadLettersReplicated(Check):
    """I3: complete nodes have every letter, and a majority has those in released entries."""

    def polled(self, process):
        """Check that a node that reports no missing letters has every payload."""
        if not process.engine.letters.has_all_payloads or process.node.has_corrupt_letters:
            return
        model, store = self.truth.model, process.engine.letter_store
        for number in process.engine.ledger.dead_letters:
            letter = model.letters.get(number)
            if (
                letter is not None
                and not has(process.node, letter)
                and not store.is_write_pending(number)
            ):
                self.fail(f"{process.name} reports all payloads, but lacks letter {number}")

    def covered(self, process):
        """Check that the letters covered by a new checkpoint are on the disk."""
        if not process.engine.letters.has_all_payloads or process.node.has_corrupt_letters:
            return
        node, covered = process.node, _covered(process.node)
        for letter in self.truth.model.letters.values():
            if letter.index <= covered and not has(node, letter):
                self.fail(
                    f"{node.name}'s checkpoint {covered} covers letter {letter.number}, "
                    "which is not on its disk"
                )

    def promoted(self, process, command):
        """Check that a new voter has every letter, since it now counts toward the majority."""
        ledger = process.engine.ledger
        member = ledger.members.get(command.name)
        node = self.cluster.nodes.get(command.name)
        if member is None or node is None or member.journal_id != node.journal_id:
            return
        if ledger.last_membership_change_index != ledger.applied_index or node.process is None:
            return
        letters = self.truth.model.letters.values()
        # Letters in entries that it has not received yet arrive with those entries.
        behind = {each.number for each in letters if each.index > node.durable.last}
        missing = [number for number in self._missing_letters([node]) if number not in behind]
        if missing and not node.has_corrupt_letters:
            self.fail(f"{command.name} is promoted, but lacks letters {missing[:5]}")

    def released(self, process, base):
        """Check that a majority has each letter created at or below the released index."""
        members = process.engine.ledger.members
        voters = [self.cluster.nodes[name] for name, m in members.items() if m.is_voter]
        for letter in self.truth.model.letters.values():
            if letter.index > base:
                continue
            # Corruption of a node's letters is a tolerated fault, so that node still counts.
            # So is the loss of a disk, which may follow the leader's count of the copies.
            holders = [
                n.name
                for n in voters
                if n.has_corrupt_letters
                or has(n, letter)
                or letter.number in n.lost_letters.get(members[n.name].journal_id, ())
            ]
            if len(holders) * 2 <= len(voters):
                self.fail(
                    f"entries up to {base} are released, but letter {letter.number} is only on "
                    f"{holders} of {sorted(node.name for node in voters)}"
                )
                return

    def _missing_letters(self, nodes):
        letters = self.truth.model.letters.values()
        return [each.number for each in letters if not all(has(node, each) for node in nodes)]


class ReplaysArrive(Check):
    """A letter settled as delivered did reach its target consumer.

    Replayed requests, and only those, are marked as replays.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._had = set()

    def attempted(self, request):
        is_period = request.pipeline.is_replay
        if not request.letter:
            has_header, state = request.items[0][1].replay, "message"
            expected = is_period
        else:
            letter = request.process.engine.ledger.dead_letters.get(request.letter)
            state = letter.state if letter is not None else "gone"
            has_header, expected = request.items[0][1].replay, state == "replay" or is_period
            if state not in {"replay", "parked"} or letter.target != request.consumer:
                self.fail(
                    f"{request.process.name} attempts letter {request.letter} at "
                    f"{request.definition.name}; it is {state}"
                )
        if has_header != expected:
            self.fail(f"an attempt of a {state} has Crowd-Replay: {has_header}")

    def responding(self, request, responses):
        if not request.letter or getattr(responses[0], "status", 0) // 100 != 2:
            return
        self._had.add((request.consumer, request.letter))

    def letter_removed(self, letter):
        if letter.result != "delivered":
            return
        if (letter.target, letter.number) not in self._had:
            self.fail(
                f"letter {letter.number} of position {letter.position} is settled, but "
                f"consumer {letter.target} did not receive it"
            )


class NothingEvicted(Check):
    """Letters leave only by delivery, operator request or age, and stay within their limit."""

    def __init__(self, checks):
        super().__init__(checks)
        self._leads_s = {}
        self._past_s = {}  # when each letter was first seen to be expired

    def letter_created(self, letter, letter_payload, older):
        """Check that a new letter does not exceed the consumer's dead-letter byte limit."""
        if older is not None:
            return
        model = self.truth.model
        consumer = model.consumers[letter.consumer]
        stored_bytes = sum(
            each.size for each in model.letters.values() if each.consumer == consumer.id
        )
        limit = max(definition.dead.bytes_max for _, definition in consumer.defined)
        if stored_bytes > limit:
            self.fail(f"{consumer.name} has {stored_bytes} bytes of letters; at most {limit}")

    def letter_removed(self, letter):
        if letter.result == "expired":
            definition = self.truth.model.consumers[letter.consumer].definition
            if letter.state != "dead" or definition.dead.for_us > 10**9:
                self.fail(f"letter {letter.number} expired wrongly, in state {letter.state}")

    def polled(self, process):
        """Check that the leader removes expired letters in time."""
        now_s = self.world.now
        if not process.leads or not process.engine.lease.is_valid():
            self._leads_s.pop(process, None)
            return
        since_s = self._leads_s.setdefault(process, now_s)
        ledger = process.engine.ledger
        past = ledger.expired_dead_letters(ledger.log_time_us, 100)
        model = self.truth.model
        if ledger.consumers.keys() == {each.id for each in model.current_consumers()}:
            for letter in filter(None, map(model.letters.get, past)):
                if model.max_age_us(letter) > 10**9:
                    self.fail(f"letter {letter.number} is due, although its max_age was raised")
        self._past_s = {number: self._past_s.get(number, now_s) for number in past}
        for number, past_s in self._past_s.items():
            if now_s - max(since_s, past_s) > EXPIRES_LATE_S:
                self.fail(f"letter {number} is past its age limit, but was not removed")


EXPIRES_LATE_S = 3.0
"""Allowed delay, since expiry runs only periodically. Measured in simulated time, because a fast
wall clock can advance log time by seconds at once.
"""


class BugsAreContained(Check):
    """Only a message that cannot be encoded is dead-lettered for that reason, even in a batch."""

    def letter_created(self, _letter, letter_payload, _older):
        position = letter_payload.position
        if letter_payload.state == "parked":
            return  # it is still retried, and its last error may be that of a whole batch
        if "cannot encode" in letter_payload.detail and not is_unencodable(position):
            self.fail(f"position {position} is a dead letter because of another message")

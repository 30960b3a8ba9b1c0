"""Registry of the invariant checks, and event dispatch to them.

Each invariant is one class. An event goes to every check that has a method of that name. Checks are
incremental, to stay cheap: each keeps the state it needs and sees an event once.

Ground truth comes from outside crowd where possible: disk contents from the simulated disks, votes
and acknowledgements from outgoing peer messages, deliveries from the consumers, and message
outcomes from the log entries alone (`tests.simulation.reference_model`). I1 to I9 refer to
docs/internals/guarantees.md.
"""

from __future__ import annotations

import msgspec

from crowd.model.command import AcceptMessages, decode_logged_command, split_timestamp_and_command
from tests.simulation import (
    access_checks,
    accounting_checks,
    backlog_checks,
    content_checks,
    copy_checks,
    dead_letter_checks,
    delivery_checks,
    erasure_checks,
    exposure_checks,
    filter_checks,
    key_checks,
    log_checks,
    node_checks,
    rate_limit_checks,
    rejection_checks,
    relocation_checks,
    replay_checks,
    resend_checks,
    retry_checks,
    wait_checks,
)
from tests.simulation.check import Check, Truth
from tests.simulation.reference_model import ReferenceModel

POLL_EVERY_S = 0.5

CHECK_MODULES = (
    log_checks,
    content_checks,
    delivery_checks,
    dead_letter_checks,
    rate_limit_checks,
    retry_checks,
    node_checks,
    key_checks,
    resend_checks,
    wait_checks,
    rejection_checks,
    erasure_checks,
    replay_checks,
    relocation_checks,
    filter_checks,
    access_checks,
    accounting_checks,
    backlog_checks,
    exposure_checks,
    copy_checks,
)
CHECKS = tuple(
    value
    for module in CHECK_MODULES
    for value in vars(module).values()
    if isinstance(value, type) and issubclass(value, Check) and value is not Check
)

EVENTS = (
    "batch", "appended", "cut", "opened", "recovered", "led", "sent", "committed", "acknowledged",
    "refused", "accepted", "attempted", "arrived", "responding", "response_handled", "polled",
    "disk_failed", "ended", "request_received", "responded", "restored", "run_finished", "not_healed",
    "entry_applied", "backlog_grew", "settled", "letter_created", "letter_removed", "released", "promoted",
    "reached", "covered", "waited", "acknowledged_after_wait", "stamped", "rejected", "filtered", "retried_now", "borrowed_success",
    "charged", "sender_closed", "group_started", "command_applied", "skipped",
)  # fmt: skip
"""The events that a check can handle, including those emitted by the reference model."""


class Checks:
    """All checks of a run, with one method per event."""

    def __init__(self, cluster):
        self.world = cluster.world
        self.cluster = cluster
        self.truth = Truth()
        self.all = [check(self) for check in CHECKS]
        for event in EVENTS:
            calls = [getattr(check, event) for check in self.all if hasattr(check, event)]
            setattr(self, event, calls[0] if len(calls) == 1 else _all_of(calls))
        self.truth.model = ReferenceModel(self)
        self._history = self.find(log_checks.OneHistory)
        self._refused = 0

    def find(self, kind):
        """Return the check instance of the given class."""
        return next(check for check in self.all if type(check) is kind)

    def applied(self, process, index, term, command):
        """Record an entry the first time it is applied; later applications must match."""
        truth = self.truth
        if index not in truth.entries:
            truth.entries[index] = (term, command)
            self._record_entry(process, index, command)
        self._history.applied(process, index, term, command)

    def _record_entry(self, process, index, command):
        """Update the ground truth with an entry that is applied for the first time."""
        self.reached(process, index)
        if command[:1] != b"\x00":
            return
        value = decode_logged_command(split_timestamp_and_command(command, 1)[1])
        ledger = process.engine.ledger
        offsets = None
        if isinstance(value, AcceptMessages):
            value, offsets = self._stored(index, value, ledger)
        self.truth.model.apply(index, value, ledger, self.world.now, offsets)
        self.command_applied(value, ledger)
        self.entry_applied(ledger)
        if type(value).__name__ == "AllowCompaction":
            self.released(process, ledger.compactable_index)
        elif type(value).__name__ == "PromoteLearner":
            self.promoted(process, value)

    def _stored(self, index, value, ledger):
        """Record a batch's positions; return the batch of its stored messages, and their offsets."""
        if ledger.refused != self._refused:
            self._refused = ledger.refused
            return value, ()
        batch = key_checks.Batch(value, ledger, self.truth, self.cluster.producers.attempts)
        self.batch(batch)
        for offset, position in batch.stored.items():
            token = batch.tokens[offset]
            self.accepted(token, position)
            self.truth.positions[position] = (index, value.stored_messages[offset], token)
            self.truth.tokens[token] = position
        return msgspec.structs.replace(
            value,
            routes=tuple(value.routes[offset] for offset in batch.stored),
            messages=tuple(value.messages[offset] for offset in batch.stored),
        ), list(batch.stored)

    def poll(self):
        """Run the periodic checks on every running process."""
        for process in self.cluster.processes():
            self.polled(process)


def _all_of(calls):
    def each(*args):
        for call in calls:
            call(*args)

    return each

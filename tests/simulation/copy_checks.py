"""A chain's copy never follows an edit of its sender in the log, and the ledger links the two.

Some requests carry a consumer's ``Crowd-Definition``, as that consumer's deliveries to a route would.
"""

from __future__ import annotations

from crowd.ledger.definition_marks import accepted_marks, definition_mark, find_accepted_marks
from crowd.model.command import AcceptMessages
from crowd.model.message import (
    DEFINITION_HEADER,
    SELECTION_MARKS_SINCE,
    decode_message,
    sender_definition,
)
from tests.simulation.check import Check


def copy_headers(attempt, ledger):
    """Make every third request a copy. Its later attempts are plain, because a chain may stay blocked."""
    consumers, (turn, rest) = list(ledger.consumers.values()), divmod(attempt.post.number, 3)
    if rest or attempt.number > 1 or attempt.post.spec.keys or not (consumers and ledger.tag):
        return []
    sender = consumers[turn % len(consumers)]
    return [(DEFINITION_HEADER, definition_mark(ledger.ids, sender.id, sender.definition))]


class CopiesAreCurrent(Check):
    def __init__(self, checks):
        super().__init__(checks)
        self._refused = 0
        self._links = {}

    def command_applied(self, command, ledger):
        if not isinstance(command, AcceptMessages) or ledger.refused != self._refused:
            self._refused = ledger.refused
            return
        marks = {sender_definition(decode_message(each)) for each in command.stored_messages}
        in_force = {
            definition_mark(ledger.ids, n, x.definition) for n, x in ledger.consumers.items()
        }
        if marks - in_force - {b""}:
            self.fail(f"entry {ledger.applied_index} stores a copy after an edit of its sender")
        if not command.keys:  # a duplicate leaves no link
            self._require_links(command, ledger)

    def _require_links(self, command, ledger):
        if ledger.format < SELECTION_MARKS_SINCE:
            return
        by_mark = {
            definition_mark(ledger.ids, n, x.definition): x for n, x in ledger.consumers.items()
        }
        for route, stored in zip(command.routes, command.stored_messages, strict=True):
            if sender := by_mark.get(sender_definition(decode_message(stored))):
                owner = ledger.consumers[
                    ledger.consumer_id(sender.replay_of or sender.definition.name)
                ]
                if route not in ledger.chain_links.routes_of(owner.id):
                    self.fail(f"entry {ledger.applied_index} stores a copy without a link")

    def polled(self, process):
        """A leader with other marks than the proposer's would drop each resend of a batch."""
        engine = process.engine
        self._require_same_links(process.name, engine.ledger)
        if engine.ledger.tag and self.cluster.plan.has_files:
            cached = accepted_marks(engine.ledger, process.name)
            if cached != find_accepted_marks(engine.ledger, process.name):
                self.fail(f"{process.name} has outdated marks")

    def _require_same_links(self, name, ledger):
        """A member that reads only erased copies has them too."""
        links = ledger.chain_links.snapshot_state()
        if links != self._links.setdefault((ledger.tag, ledger.applied_index), links):
            self.fail(f"{name} has other links than a member had at entry {ledger.applied_index}")

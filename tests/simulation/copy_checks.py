"""A chain's copy never follows an edit of its sender in the log.

Some requests carry a consumer's ``Crowd-Definition``, as that consumer's deliveries to a route would.
"""

from __future__ import annotations

from crowd.ledger.definition_marks import accepted_marks, definition_mark
from crowd.model.command import AcceptMessages
from crowd.model.message import DEFINITION_HEADER, decode_message, sender_definition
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

    def polled(self, process):
        """A leader with other marks than the proposer's would drop each resend of a batch."""
        engine = process.engine
        if engine.ledger.tag and self.cluster.plan.has_files:
            cached = engine._copies._accepted_by(process.name)
            if cached != accepted_marks(engine.ledger, process.name):
                self.fail(f"{process.name} has outdated marks")

"""Invariants of the results reported to producers that wait for a consumer.

Results are checked against the consumers' responses and the log entries (`tests.simulation.reference_model`).
"""

from __future__ import annotations

from tests.simulation.check import Check
from tests.simulation.delivery_checks import is_success


class WaitsAreTrue(Check):
    """I3: a reported result stays true under every later leader.

    ``delivered`` requires a successful response and ``dead`` a committed letter. ``settled``
    requires a committed result, or a message that is not routed to the consumer.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._responded = {}
        """The names of the consumers that responded with success, by position."""
        self._dead = set()
        self._rejected = set()
        self.counts = {}
        """Number of reports, by result."""

    def responding(self, request, responses):
        for (_, metadata), response in zip(request.items, responses, strict=True):
            if is_success(request, metadata, response):
                self._responded.setdefault(metadata.position, set()).add(request.service.name)

    def letter_created(self, letter, letter_payload, older):
        if letter_payload.state == "dead":
            self._dead.add((letter.consumer, letter.position))

    def rejected(self, position, index, as_letter):
        self._rejected.add(position)

    def waited(self, process, consumer, position, outcome):
        self.counts[outcome.state] = self.counts.get(outcome.state, 0) + 1
        expected = self.truth.model.consumers[consumer]
        if not self._is_true(expected, position, outcome.state):
            self.fail(
                f"{process.name} reports position {position} as {outcome.state} for {expected.name}; "
                f"the log has it as {expected.results.get(position, 'nothing')}"
            )

    def _is_true(self, expected, position, state):
        result = expected.results.get(position)
        if state == "unknown":
            return True  # an error while the request is in flight claims nothing
        if state == "rejected":
            return position in self._rejected
        if state == "filtered":
            return result == "filtered"
        if state == "dead":
            return (expected.id, position) in self._dead
        if state == "delivered":
            names = self._responded.get(position, ())
            # A letter may have been replayed to another consumer.
            return expected.name in names or (result == "letter" and bool(names))
        return result is not None or not expected.includes(
            position, self.truth.model.messages[position - 1][0]
        )

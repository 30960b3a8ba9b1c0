"""Base class of the invariant checks, and the ground truth that they share."""

from __future__ import annotations


class Truth:
    """Ground truth of a run, updated before the checks receive each event."""

    def __init__(self):
        self.entries = {}
        """By index: (term, command) of each applied entry."""
        self.committed = 1
        """The highest index that any leader committed."""
        self.commits = {}
        """By leader term: (index, term) of the last entry committed in it."""
        self.positions = {}
        """By position: (index, stored message, token)."""
        self.tokens = {}
        """The position of each accepted message, by token."""
        self.event_copies = {}
        """By event id: the ascending positions at which the event is stored."""
        self.ever_abandoned = set()
        """The positions of the events that some node may have found abandoned."""
        self.model = None
        """The reference model of the ledger (`tests.simulation.reference_model`)."""


class Check:
    """One invariant. Each method handles the event with the same name."""

    def __init__(self, checks):
        self.world = checks.world
        self.cluster = checks.cluster
        self.truth = checks.truth

    def fail(self, detail):
        self.world.fail(type(self).__name__, detail)

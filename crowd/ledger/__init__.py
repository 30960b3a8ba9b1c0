"""The ledger: the pure, deterministic replicated state machine. See ``crowd.ledger.ledger``."""

from __future__ import annotations

from crowd.ledger.consumers import Consumer
from crowd.ledger.definitions import RemovedConsumer, Route
from crowd.ledger.ledger import Ledger
from crowd.ledger.letters import NOBODY, Letter, LetterCounters
from crowd.ledger.members import ROSTER_BYTES_MAX, MemberState, roster_bytes
from crowd.ledger.position_index import LogLocation

__all__ = [
    "NOBODY",
    "ROSTER_BYTES_MAX",
    "Consumer",
    "Ledger",
    "Letter",
    "LetterCounters",
    "LogLocation",
    "MemberState",
    "RemovedConsumer",
    "Route",
    "roster_bytes",
]  # fmt: skip

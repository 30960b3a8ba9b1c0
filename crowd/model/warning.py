"""Warnings for operators, and the results of readiness checks.

Invariant: code decides by a warning's kind. Its text is only displayed, and may be reworded.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import NamedTuple


class WarningKind(StrEnum):
    # Routes and consumers.
    ROUTE_WITHOUT_CONSUMER = auto()
    UNCONSUMED_MESSAGES = auto()
    UNDEFINED_ROUTE = auto()
    UNDEFINED_PRODUCER = auto()
    PRODUCER_WITHOUT_CONSUMER = auto()
    SQS_OVER_HTTP = auto()
    KEYS_COLLIDE = auto()
    DUPLICATE = auto()  # this and the next are label values of `crowd_consumer_misconfigured`
    ORPHANED = auto()

    # Differences between the nodes' files, or between a file and the cluster's definitions.
    FILES_DIFFER = auto()
    LOST_VARIABLE = auto()
    CONSUMER_OVERRIDDEN = auto()
    CONSUMER_REMOVED = auto()
    CONSUMER_REMOVED_ELSEWHERE = auto()
    CONSUMER_RECREATED = auto()
    LIMITS_OVERRIDDEN = auto()
    ROUTE_DIVERTED = auto()
    SUBSCRIPTION_KEPT = auto()
    ROUTE_REFUSED = auto()
    ROUTE_REFUSED_ELSEWHERE = auto()
    FILE_WITHHELD = auto()
    EDIT_ON_NEW_DISK = auto()
    RESTORED_NODE_AWAITED = auto()
    ACCESS_CLOSED = auto()
    ACCESS_OUTDATED = auto()

    # Readiness checks.
    REJECTING_MESSAGES = auto()
    CONSUMER_PROBLEMS = auto()
    CERTIFICATE_EXPIRING = auto()
    CERTIFICATE_EXPIRED = auto()
    RELOAD_FAILED = auto()
    CREDENTIAL_KEPT = auto()
    ISSUER_DOWN = auto()
    NOTIFICATIONS_FAILING = auto()
    RELOAD_NEEDS_UPGRADE = auto()
    RESTART_NEEDED = auto()

    @property
    def fails_readiness(self) -> bool:
        """Whether a rollout must stop at this node, because every other one would fail too."""
        return self in {
            WarningKind.FILE_WITHHELD,
            WarningKind.EDIT_ON_NEW_DISK,
            WarningKind.ACCESS_CLOSED,
        }


class ConfigWarning(NamedTuple):
    """A configuration warning: a short ``title``, the cause (``why``) and the remedy (``do``).

    ``consumer`` names the consumer to remove, if that is the remedy.
    """

    kind: WarningKind
    title: str
    why: str
    do: str
    consumer: str = ""

    @property
    def one_line_text(self) -> str:
        return f"{self.why}: {self.do}"


class ReadinessCheck(NamedTuple):
    """One line of ``/readyz``. A `warning` needs an operator, but does not make the node unready."""

    name: str
    is_ok: bool
    detail: str
    warning: WarningKind | None = None

    @property
    def text(self) -> str:
        """The description as ``/readyz`` shows it. Monitoring scripts search for these prefixes."""
        if self.warning is WarningKind.CERTIFICATE_EXPIRED:
            return f"EXPIRED {self.detail}"
        if self.warning in {None, WarningKind.REJECTING_MESSAGES}:
            return self.detail
        return f"WARNING: {self.detail}"

"""crowd's exception hierarchy, grouped by how the caller can respond.

Details are attributes, so that logs, HTTP responses (``crowd.http.server.problems``) and tests read
the same values. An unknown outcome is not a failure: an operation that may still take effect raises
`OutcomeUnknownError`.
"""

from __future__ import annotations


class CrowdError(Exception):
    """Base class of all exceptions that crowd defines."""


# --- Invalid input: reject it and change nothing ---


class MalformedError(CrowdError):
    """Input is invalid. The sender is at fault, and no state was changed."""


class MalformedMessageError(MalformedError):
    """A stored message cannot be decoded."""


class MessageProcessingError(MalformedMessageError):
    """A step such as "encode" raised an unexpected exception for one message, and would again.

    The text may quote the message.
    """

    def __init__(self, step: str, cause: Exception) -> None:
        super().__init__(f"cannot {step} the message: {type(cause).__name__}: {cause}")
        self.cause = cause


class MalformedCommandError(MalformedError):
    """A command is not valid CBOR or does not match its schema."""


class MalformedFrameError(MalformedError):
    """A peer's frame, handshake or message violates the protocol."""


class PeerRejectedError(CrowdError):
    """A peer failed authentication or is not the expected node. Disconnect it."""


# --- Failed proposals: the producer may retry ---


class RefusedError(CrowdError):
    """The message was definitely not stored. ``retry_after_s`` is the delay before a retry."""

    def __init__(self, reason: str, *, retry_after_s: int = 1) -> None:
        super().__init__(reason)
        self.reason = reason
        self.retry_after_s = retry_after_s


class NoQuorumError(RefusedError):
    """No leader was reachable in time, so the message was never sent to one."""


class RouteNotReplicatedError(NoQuorumError):
    """The request's route, or a setting of it that the request needs, is not yet replicated."""


class BacklogFullError(RefusedError):
    """A message was rejected because the backlog or the disk is full. Delivery continues."""

    def with_retry_after(self, retry_after_s: int) -> BacklogFullError:
        return BacklogFullError(self.reason, retry_after_s=retry_after_s)


class DrainingError(RefusedError):
    """This node is shutting down. Another node can accept the message."""


class KeyReusedError(CrowdError):
    """The message was not stored: its idempotency key was already used for a different request."""


class OutcomeUnknownError(CrowdError):
    """The message was proposed but not confirmed in time. It may be stored, now or later."""

    def __init__(self, reason: str, *, retry_after_s: int = 1) -> None:
        super().__init__(reason)
        self.reason = reason
        self.retry_after_s = retry_after_s


# --- Failed requests to a consumer or upstream: the attempt is retried ---


class AttemptFailedError(CrowdError):
    """A request got no response, or an incomplete one. ``kind`` is a `FailureKind` value.

    ``detail`` may contain internal addresses, so it is for operators only. ``address`` is the
    instance on which the request failed, if it was tried on any.
    """

    def __init__(self, kind: str, detail: str, address: str = "") -> None:
        super().__init__(detail)
        self.address = address
        self.kind = kind
        self.detail = detail


class SecretUnreadableError(CrowdError):
    """The secret at ``reference`` is unusable. ``why`` never includes its content."""

    def __init__(self, reference: str, why: str) -> None:
        super().__init__(f"the secret {reference} cannot be used: {why}")
        self.reference = reference
        self.why = why


# --- Rejected operator requests ---


class ChangeRefusedError(CrowdError):
    """An operator's change is not possible in the cluster's current state. Nothing was proposed."""


class UnknownMemberError(ChangeRefusedError):
    """An operator's request names a node that is not a cluster member."""


class UnknownConsumerError(ChangeRefusedError):
    """The consumer does not exist."""


class UnknownDeadLetterError(ChangeRefusedError):
    """The dead letter does not exist, or no longer exists."""


class UnknownJobError(ChangeRefusedError):
    """The bulk dead-letter job does not exist on this node, or no longer exists."""


class BacklogNotEmptyError(ChangeRefusedError):
    """The consumer cannot be removed because it has ``backlog`` pending messages."""

    def __init__(self, reason: str, *, backlog: int) -> None:
        super().__init__(reason)
        self.backlog = backlog


# --- Node failures: an operator must act ---


class FatalError(CrowdError):
    """The node cannot continue. It logs the reason and exits."""


class UnsupportedFormatError(FatalError):
    """The log contains a command type or format that this version does not support."""


class StorageFailedError(FatalError):
    """A write, fsync or read failed. The files' state is unknown, so the process exits (I8)."""


class CorruptDataError(FatalError):
    """Stored data fails its checksum or is out of order. ``place`` is the file, offset or index."""

    def __init__(self, what: str, *, place: str) -> None:
        super().__init__(f"{what} at {place}")
        self.what = what
        self.place = place


class CorruptEntryError(CorruptDataError):
    """The log entry at ``index`` fails its checksum. It can be repaired from a peer's copy."""

    def __init__(self, what: str, *, place: str, index: int) -> None:
        super().__init__(what, place=place)
        self.index = index


class TruncatedLogError(CorruptDataError):
    """The newest log segment has lost its end, which may have held acknowledged entries."""


class LogEndsBeforeCheckpointError(TruncatedLogError):
    """The log lost entries that a checkpoint includes. ``entries`` are the remaining indices."""

    def __init__(self, what: str, *, place: str, entries: range) -> None:
        super().__init__(what, place=place)
        self.entries = entries


class DataDirectoryError(FatalError):
    """The data directory belongs to another node or cluster, or is in use by another process."""


class NoSpaceError(CrowdError):
    """A write ran out of disk space and was rolled back. Previously durable data is intact."""


class UsageError(CrowdError):
    """The command-line arguments are inconsistent. The message states what is expected."""


class ConfigurationError(CrowdError):
    """The configuration is invalid. ``problems`` lists every problem, one line each.

    With ``needs_environment``, one of them is an environment variable that is unset or unusable.
    """

    def __init__(self, problems: tuple[str, ...], *, needs_environment: bool = False) -> None:
        super().__init__("\n".join(problems))
        self.needs_environment = needs_environment
        self.problems = problems


class UpgradeRequiredError(ConfigurationError):
    """The configuration is valid, but a member is unreachable or too old to support it."""

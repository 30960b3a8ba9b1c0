"""Parts that the senders for queues and tables share: base class, login and result collection."""

from __future__ import annotations

from abc import ABC, abstractmethod
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from crowd.credentials.http_auth import clean_single_line_secret
from crowd.credentials.secrets import SecretKeyring
from crowd.delivery.destinations.record import QueueRecordEncoder
from crowd.delivery.redaction import redact_results
from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure
from crowd.http.client.failure import FailureKind
from crowd.http.client.fused_deferred import FusedDeferred
from crowd.model.disclosure import own_text
from crowd.model.errors import AttemptFailedError, MessageProcessingError, SecretUnreadableError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.internet.defer import Deferred

    from crowd.config.settings import ConsumerSettings
    from crowd.credentials.signing import Secret
    from crowd.delivery.destinations.record import QueueRecord
    from crowd.delivery.formats.batch import BatchItems
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.http.client.request import DeliveryMetadata
    from crowd.model.message import Message


CONNECTION_AGE_MAX_S: Final = 60.0
"""Maximum age of a connection that gets new messages, even under steady traffic. Changes to DNS,
credentials and certificates therefore take effect within a minute.
"""

FENCED: Final = AttemptFailure(
    FailureKind.FENCED, own_text("this node may no longer be the leader")
)
STOPPED: Final = AttemptFailure(
    FailureKind.STOPPED, own_text("delivery from this node is stopping")
)


def error_to_failure(error: AttemptFailedError | SecretUnreadableError) -> AttemptFailure:
    if isinstance(error, SecretUnreadableError):
        return AttemptFailure(FailureKind.UNSIGNED, own_text(str(error)))
    return AttemptFailure(FailureKind(error.kind), own_text(error.detail))


class QueueOrTableSender(ABC):
    """Base of each `crowd.delivery.interfaces.MessageSender` that writes to a queue or table."""

    def __init__(
        self, reactor: Any, settings: ConsumerSettings,
        holds_leader_lease: Callable[[], bool], record_reactor_time_s: Callable[[float], None],
    ) -> None:  # fmt: skip
        """Set up a consumer's sender without connecting. Raises ValueError for bad settings.

        `holds_leader_lease` is checked before each write. `record_reactor_time_s` receives the time
        for which the sender occupies the reactor thread.
        """
        self.reactor = reactor
        self.settings = settings
        self.holds_leader_lease = holds_leader_lease
        self.record_reactor_time_s = record_reactor_time_s
        self.timeout_s = settings.timeout_us / 1e6
        self._encoder = QueueRecordEncoder(settings)
        self._configure_destination(settings)

    @abstractmethod
    def _configure_destination(self, settings: ConsumerSettings) -> None:
        """Initialize the state of the subclass, without connecting."""

    @abstractmethod
    def _send_batch(self, items: BatchItems) -> Deferred[list[AttemptResult]]:
        """Send a batch, and fire with one result per message."""

    @abstractmethod
    def _recent_secrets(self) -> list[Secret]:
        """Return the secrets that the destination may repeat in an error."""

    def attempt_batch(self, items: BatchItems) -> Deferred[list[AttemptResult]]:
        return self._redacted(self._send_batch(items))

    def attempt(self, message: Message, metadata: DeliveryMetadata) -> Deferred[AttemptResult]:
        return self.attempt_batch(((message, metadata),)).addCallback(itemgetter(0))

    def _redacted(self, sent: Deferred[list[AttemptResult]]) -> Deferred[list[AttemptResult]]:
        return sent.addCallback(redact_results, self._recent_secrets, self.reactor)

    def _encode_batch[T](self, items: BatchItems, convert: Callable[[QueueRecord], T]) -> list[T]:
        """Encode messages as records, and `convert` those. Raises MessageProcessingError."""
        try:
            return [convert(self._encoder.encode(*item)) for item in items]
        except Exception as error:
            raise MessageProcessingError("encode", error) from error


class DestinationCredentials:
    """The user and password with which a consumer logs in to its queue or database."""

    def __init__(self, settings: ConsumerSettings, seconds: Callable[[], float]) -> None:
        """Prepare a consumer's login; its secrets are read lazily. `seconds` is a monotonic clock."""
        self._user = settings.auth.user or ""
        password = settings.auth.password
        # A secret reference contains a colon, and a literal user name does not.
        references = [one for one in (password, self._user) if one is not None and ":" in one]
        self._keyring: SecretKeyring[Secret] = SecretKeyring(
            references, seconds, parse=clean_single_line_secret
        )

    def recent_secrets(self) -> list[Secret]:
        return self._keyring.recent_secrets()

    def user_and_password(self) -> tuple[str, str] | None:
        """Return the user and password, or None if they are not configured.

        Raises SecretUnreadableError if either cannot be read.
        """
        secrets = [
            secret.reveal().decode("utf-8", "replace")
            for secret in self._keyring.get_or_reload_keys()
        ]
        if not secrets:
            return None
        return (secrets[1] if len(secrets) > 1 else self._user), secrets[0]


class InFlightRecords[T]:
    """Messages in flight to a broker. It collects a result per item, then fires `completed`."""

    __slots__ = ("_remaining", "_results", "completed", "deadline_s", "items")

    def __init__(self, items: Sequence[T]) -> None:
        self.items = items
        self.deadline_s = 0.0
        self.completed: Deferred[list[AttemptResult]] = FusedDeferred()
        self._results: list[AttemptResult] = [CONFIRMED] * len(items)
        self._remaining = len(items)

    def set_result(self, index: int, result: AttemptResult) -> None:
        self._results[index] = result
        self._remaining -= 1
        if not self._remaining:
            self.completed.callback(self._results)

    def set_all_results(self, result: AttemptResult) -> None:
        """Record the same result for all items, none of which may have one yet."""
        for index in range(len(self.items)):
            self.set_result(index, result)

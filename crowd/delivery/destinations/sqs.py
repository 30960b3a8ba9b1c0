"""Sender for Amazon SQS, using the same HTTP client as other deliveries.

Every request is a ``SendMessageBatch``, even for one message, so there is only one response format.
``crowd.delivery.destinations.sigv4`` signs the requests. The limits come from the SQS "message quotas", and
the responses from its API reference.
"""

from __future__ import annotations

import re
import time
from base64 import b64encode
from contextlib import suppress
from functools import partial
from hashlib import sha256
from html import unescape
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults

from crowd.config.destinations.sqs import parse_sqs_queue, uses_credential_chain
from crowd.delivery.destinations.aws_credentials import ConfiguredAWSKey, CredentialChain
from crowd.delivery.destinations.record import combine_repeated_headers, header_value_as_utf8
from crowd.delivery.destinations.sender import QueueOrTableSender, error_to_failure
from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure, FinalRejection
from crowd.http.client.buffered_exchange import BufferedExchange
from crowd.http.client.client import TreqClient
from crowd.http.client.failure import FailureKind
from crowd.http.client.pool_factory import make_pool
from crowd.http.client.request import parse_destination
from crowd.model.disclosure import ErrorText, own_text
from crowd.model.errors import AttemptFailedError, SecretUnreadableError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.credentials.signing import Secret
    from crowd.delivery.destinations.record import QueueRecord
    from crowd.delivery.destinations.sigv4 import AWSKey
    from crowd.delivery.formats.batch import BatchItems
    from crowd.delivery.scheduling.outcome import AttemptResult

COUNT_MAX: Final = 10
ATTRIBUTES_MAX: Final = 10
"""Attributes per message. The last ones of a message that has more share one JSON attribute."""

BYTES_MAX: Final = 1 << 20
"""Size limit of a request and of one message: bodies plus attribute names, types and values."""

RESPONSE_BYTES_MAX: Final = 64 << 10
"""Response size limit: about 300 bytes per message, plus error text for rejected ones."""

_FORBIDDEN_CHARACTERS: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
"""Characters that SQS forbids, which are those that XML 1.0 forbids (section 2.2)."""

_VALID_GROUP_ID: Final = re.compile(rb"[\x21-\x7e]{1,128}\Z")

_ERROR_NAME: Final = re.compile(r"(\w+?)(?:Exception)?(?::|\Z)")
"""Extracts the name from codes such as ``com.amazonaws.sqs#QueueDoesNotExist`` and
``KMS.ThrottlingException``.
"""

_MESSAGE_ERRORS: Final = frozenset(
    {"BatchRequestTooLong", "InvalidMessageContents", "InvalidParameterValue"}
)
_SIZE_ERROR: Final = re.compile(r"BatchRequestTooLong|Message must be shorter than \d+ bytes")
"""Matches the errors for a message above the queue's ``MaximumMessageSize``."""
_QUEUE_ERRORS: Final = re.compile(
    "QueueDoesNotExist|NonExistentQueue|AccessDenied|Token|Signature|Expired|kms|InvalidAddress|InvalidSecurity",
    re.IGNORECASE,
)
"""Matches the SQS error codes that concern the queue or the credentials, never one message."""

_RETRYABLE_ERRORS: Final = re.compile("Throttl|Internal|Unavailable|LimitExceeded")

_PUBLIC_ERRORS: Final = _MESSAGE_ERRORS | {
    "AccessDenied", "ExpiredToken", "IncompleteSignature", "InternalError", "InternalFailure",
    "InvalidAddress", "InvalidClientTokenId", "InvalidSecurity", "InvalidSignature", "KmsAccessDenied",
    "KmsDisabled", "KmsInvalidKeyUsage", "KmsInvalidState", "KmsNotFound", "KmsOptInRequired",
    "KmsThrottled", "MissingAuthenticationToken", "MissingParameter", "NonExistentQueue",
    "QueueDoesNotExist", "RequestExpired", "RequestThrottled", "ServiceUnavailable",
    "SignatureDoesNotMatch", "Throttling", "UnrecognizedClient", "UnsupportedOperation",
}  # fmt: skip
"""Documented error codes. They are listed because a response can put any text in that field."""


class _SuccessfulEntry(msgspec.Struct, rename="pascal"):
    id: str


class _FailedEntry(_SuccessfulEntry):
    code: str
    message: str = ""


class _BatchResponse(msgspec.Struct, rename="pascal"):
    """Body of a 200 response from SQS, with a result for each message."""

    successful: tuple[_SuccessfulEntry, ...] = ()
    failed: tuple[_FailedEntry, ...] = ()


class _ErrorResponse(msgspec.Struct):
    """Body of an SQS error response, which applies to the whole request."""

    code: str = msgspec.field(name="__type")
    message: str = ""
    gateway_message: str = msgspec.field(name="Message", default="")  # as in AccessDenied


class BatchEntry(msgspec.Struct, frozen=True):
    """One message of an SQS ``SendMessageBatch`` request, with its size as SQS counts it."""

    fields: dict[str, Any]
    size: int


def to_sqs_batch_entry(record: QueueRecord, *, is_fifo: bool, consumer_name: str) -> BatchEntry:
    """Convert a record to an entry of an SQS ``SendMessageBatch`` request.

    In a FIFO queue, a redelivery that an operator requested gets `consumer_name` appended to its
    deduplication id, so that SQS does not drop it as a duplicate.
    """
    attributes = combine_repeated_headers(
        (name.lower(), _FORBIDDEN_CHARACTERS.sub("\ufffd", header_value_as_utf8(value)))
        for name, value in record.headers
        if value  # attribute values must not be empty
    )
    attributes["crowd-message-id"] = record.id
    # An oversized body is never sent, and encoding 16 MiB would hold the reactor for 0.3 s.
    omitted_bytes = len(record.body) if len(record.body) > BYTES_MAX else 0
    try:
        text = "" if omitted_bytes else record.body.decode("utf-8")
    except UnicodeDecodeError:
        text = ""
    if not omitted_bytes and (not text or _FORBIDDEN_CHARACTERS.search(text)):
        # SQS forbids empty bodies, and base64 decoders ignore a newline (RFC 2045, 6.8).
        text = b64encode(record.body).decode("ascii") or "\n"
        attributes["crowd-encoding"] = "base64"
    if record.replay:
        attributes["crowd-replay"] = "1"
    attributes["crowd-position"] = str(record.position)
    for name, value in record.attributes:
        attributes[name] = _FORBIDDEN_CHARACTERS.sub("\ufffd", value)
    if len(attributes) > ATTRIBUTES_MAX:
        overflow = {name: attributes.pop(name) for name in [*attributes][ATTRIBUTES_MAX - 1 :]}
        attributes["crowd-overflow"] = msgspec.json.encode(overflow).decode()
    fields: dict[str, Any] = {
        "MessageBody": text,
        "MessageAttributes": {
            name: {"DataType": "String", "StringValue": value} for name, value in attributes.items()
        },
    }
    if is_fifo:
        # SQS drops messages that repeat a deduplication id within five minutes.
        fields["MessageDeduplicationId"] = (
            f"{record.id}-{consumer_name}" if record.replay else record.id
        )
        fields["MessageGroupId"] = _fifo_group_id(record)
    counted = "".join((text, *attributes, *attributes.values())).encode("utf-8")
    return BatchEntry(fields, omitted_bytes + len(counted) + len("String") * len(attributes))


def _fifo_group_id(record: QueueRecord) -> str:
    """Return the FIFO message group: the ordering key or id, hashed if SQS would reject it."""
    key = record.id.encode("ascii") if record.key is None else record.key
    return key.decode("ascii") if _VALID_GROUP_ID.match(key) else sha256(key).hexdigest()


def split_entries_into_requests(entries: Sequence[BatchEntry]) -> Iterator[list[BatchEntry]]:
    """Split entries, in order, into requests within the limits. An oversized one goes alone."""
    request: list[BatchEntry] = []
    size = 0
    for entry in entries:
        if request and (len(request) == COUNT_MAX or size + entry.size > BYTES_MAX):
            yield request
            request, size = [], 0
        request.append(entry)
        size += entry.size
    yield request


def classify_error(status: int, code: str, reason: str) -> AttemptFailure:
    """Classify an SQS error for a message or a request.

    An unknown error may concern the message or the queue, so it is retried like HTTP 403.
    """
    found = _ERROR_NAME.search(code)
    name = found[1] if found else code
    is_queue_error = status in {401, 403, 404} or _QUEUE_ERRORS.search(code)
    kind = FailureKind.MISPLACED if is_queue_error else FailureKind.DENIED
    if name in _MESSAGE_ERRORS:
        kind = FailureKind.REFUSED
    elif status >= 500 or status == 429 or _RETRYABLE_ERRORS.search(name):
        kind = FailureKind.BUSY
    # Keep only the first line: signature errors echo the request, including the session token.
    first_line = reason.partition("\n")[0].rstrip(".")
    public = f"SQS error {name}" if name in _PUBLIC_ERRORS else f"SQS error with status {status}"
    is_too_large = kind is FailureKind.REFUSED and _SIZE_ERROR.search(f"{name} {reason}")
    return (FinalRejection if is_too_large else AttemptFailure)(
        kind, ErrorText(": ".join(filter(None, (name, first_line))), public=public)
    )


class SQSSender(QueueOrTableSender):
    def _configure_destination(self, settings: ConsumerSettings) -> None:
        self._queue = parse_sqs_queue(settings)
        destination = parse_destination(self._queue.endpoint, None)
        self._pool = make_pool(
            self.reactor,
            [destination],
            settings,
            may_send=self.holds_leader_lease,
            record_time=self.record_reactor_time_s,
            concurrency_max=settings.concurrency,
        )
        self._keys: CredentialChain | ConfiguredAWSKey
        if uses_credential_chain(settings):
            self._keys = CredentialChain(self.reactor, self._queue.region)
        else:
            token_reference = settings.sqs.session_token
            self._keys = ConfiguredAWSKey(settings, token_reference, self.reactor.seconds)
        self._client = TreqClient(self._pool)
        self._host = destination.authority.decode("ascii")
        self._path = destination.prefix.decode("ascii") + "/"

    def _recent_secrets(self) -> list[Secret]:
        return self._keys.recent_secrets()

    def _send_batch(self, items: BatchItems) -> Deferred[list[AttemptResult]]:
        """Send a batch in as many requests as the SQS limits require."""
        is_fifo, name = self._queue.is_fifo, self.settings.name
        to_entry = partial(to_sqs_batch_entry, is_fifo=is_fifo, consumer_name=name)
        entries = self._encode_batch(items, to_entry)
        requests = [
            Deferred.fromCoroutine(self._send(each))
            for each in split_entries_into_requests(entries)
        ]
        gathered = gatherResults(requests, consumeErrors=True)
        return gathered.addCallbacks(
            lambda results: list(chain(*results)), lambda first: first.value.subFailure
        )

    async def _send(self, entries: list[BatchEntry]) -> list[AttemptResult]:
        """Send one request and return the result of each entry."""
        if entries[0].size > BYTES_MAX:
            reason = f"the message is at least {entries[0].size:,} bytes with attributes; the SQS limit is {BYTES_MAX:,}"
            return [AttemptFailure(FailureKind.UNDELIVERABLE, own_text(reason))]
        body = msgspec.json.encode({
            "QueueUrl": self._queue.url,
            "Entries": [{"Id": str(n), **entry.fields} for n, entry in enumerate(entries)],
        })  # fmt: skip
        try:
            head = self._signed_request_head(await self._keys.current_key(), body)
            exchange = BufferedExchange(head, body, RESPONSE_BYTES_MAX)
            response = await self._client.send_request(exchange)
        except (SecretUnreadableError, AttemptFailedError) as error:
            return [error_to_failure(error)] * len(entries)
        results = _parse_results(response.original.code, response.original.body, len(entries))
        if len(entries) > 1 and results[0] is results[-1] and _is_rejected(results[0]):
            # One entry is invalid or the total is too large for this queue: send them singly.
            return [result for entry in entries for result in await self._send([entry])]
        return results

    def _signed_request_head(self, key: AWSKey, body: bytes) -> bytes:
        fields = {
            "Host": self._host,
            "Content-Type": "application/x-amz-json-1.0",
            "X-Amz-Target": "AmazonSQS.SendMessageBatch",
        }
        signed = key.sign(self._queue.region, "sqs", int(time.time()), self._path, fields, body)
        lines = [f"{name}: {value}\r\n" for name, value in signed.items()]
        head = f"POST {self._path} HTTP/1.1\r\n{''.join(lines)}Content-Length: {len(body)}\r\n\r\n"
        return head.encode("latin-1")

    def close(self) -> None:
        self._pool.close()

    def abort(self) -> None:
        self._pool.abort()
        if isinstance(self._keys, CredentialChain):
            self._keys.abort()


def _parse_results(status: int, body: bytes, count: int) -> list[AttemptResult]:
    """Parse an SQS response into `count` results, all the same object if the request failed."""
    if status != 200:
        return [_classify_error_response(status, body)] * count
    try:
        response = msgspec.json.decode(body, type=_BatchResponse)
    except msgspec.MsgspecError:
        reason = "the 200 response is not a valid SQS result"
        return [AttemptFailure(FailureKind.MALFORMED, own_text(reason))] * count
    found: dict[str, AttemptResult] = {one.id: CONFIRMED for one in response.successful}
    found |= {one.id: classify_error(200, one.code, one.message) for one in response.failed}
    reason = "the 200 response from SQS has no result for this message"
    missing = AttemptFailure(FailureKind.MALFORMED, own_text(reason))
    return [found.get(str(n), missing) for n in range(count)]


def _classify_error_response(status: int, body: bytes) -> AttemptFailure:
    """Classify a JSON error, an XML error of AWS's older query protocol, or a proxy's error page."""
    with suppress(msgspec.MsgspecError):
        error = msgspec.json.decode(body, type=_ErrorResponse)
        return classify_error(status, error.code, error.message or error.gateway_message)
    text = body.decode("utf-8", "replace")
    code, message = (re.search(f"<{name}>([^<]*)", text) for name in ("Code", "Message"))
    if code:
        return classify_error(status, code[1], unescape(message[1]) if message else "")
    first_line = re.sub("<[^<>]*>", "", text[:1_024]).strip().partition("\n")[0].strip()
    reason = f"unexpected response with status {status}"
    return classify_error(status, "", f"{reason}: {first_line}" if first_line else reason)


def _is_rejected(result: AttemptResult) -> bool:
    rejections = FailureKind.REFUSED, FailureKind.DENIED
    return isinstance(result, AttemptFailure) and result.kind in rejections

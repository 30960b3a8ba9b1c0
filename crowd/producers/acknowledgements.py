"""The response to a producer whose request was submitted to the log.

A success is sent only once a quorum has stored the message (invariant I1).
"""

from __future__ import annotations

import gzip
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.http.server.headers import accepts_gzip
from crowd.http.server.problems import (
    failure_value,
    is_expected_error,
    reply_for_exception,
)
from crowd.http.server.response import make_reply
from crowd.model.idempotency import (
    DuplicateOfStoredMessage,
)
from crowd.producers.bulk_request import (
    ACCEPTED_HEADERS,
    build_bulk_reply,
    first_message_id,
)
from crowd.producers.chained_deliveries import (
    rejection_once_stored,
)

if TYPE_CHECKING:
    from twisted.python.failure import Failure

    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.model.idempotency import BulkRequestResult
    from crowd.model.message import (
        Position,
    )
    from crowd.producers.message_log import MessageLog
    from crowd.producers.replies import (
        ConfiguredProducerReplies,
    )
    from crowd.producers.waiting_hooks import RequestWait


_log = Logger()

_ID: Final = b"Crowd-Message-Id"
_REPLAYED: Final = (b"Idempotent-Replayed", b"true")
_BODY: Final = b'{"status": "OK"}'
ACCEPTED: Final = make_reply(200, ACCEPTED_HEADERS, _BODY)
# The body is constant, so it is compressed once. With mtime 0 it is identical on all nodes.
ACCEPTED_GZIP: Final = make_reply(
    200, (*ACCEPTED_HEADERS, (b"Content-Encoding", b"gzip")), gzip.compress(_BODY, 9, mtime=0)
)
# Response to a conditional write that is stored, but that no consumer is known to have applied.
_UNCONFIRMED: Final = make_reply(202, ACCEPTED_HEADERS, _BODY)


class ProducerReplySender(msgspec.Struct, eq=False):
    """Sends a producer the response to its `request`, once the result of storing it is known."""

    request: Request
    cors_headers: tuple[Header, ...]
    replies: ConfiguredProducerReplies
    message_log: MessageLog

    def acknowledge_message(self, result: Position | DuplicateOfStoredMessage) -> None:
        if self.request.fields.definition and self._refuse_if_outdated():
            return
        encodings, headers = self.request.fields.encodings, self.cors_headers
        accepted = ACCEPTED_GZIP if encodings and accepts_gzip(encodings) else ACCEPTED
        if isinstance(result, DuplicateOfStoredMessage):
            result, headers = result.position, (_REPLAYED, *headers)
        message_id = self.message_log.message_id_codec.id_for_position(result).encode("ascii")
        self.request.message_id = message_id
        reply = self.replies.success_redirect or self.replies.acknowledgement or accepted
        self.request.reply(reply, ((_ID, message_id), *headers))

    def acknowledge_bulk_request(self, result: BulkRequestResult) -> None:
        if self.request.fields.definition and self._refuse_if_outdated():
            return
        ids, fields = self.message_log.message_id_codec, self.request.fields
        message_id = self.request.message_id = first_message_id(ids, result)
        headers: tuple[Header, ...] = ((_ID, message_id), *self.cors_headers)
        if sum(count for _, count, _ in result.replayed) == result.count:
            headers = (_REPLAYED, *headers)
        status = 202 if fields.conditional else 200  # bulk requests never wait for the consumer
        reply = None if fields.conditional else self.replies.acknowledgement
        reply = reply or build_bulk_reply(ids, result, fields.encodings, status)
        self.request.reply(reply, headers)

    def await_consumer_response(
        self, store_result: Position | DuplicateOfStoredMessage, wait: RequestWait
    ) -> None:
        """Delay the response until the consumer has responded, or `wait` times out."""
        if self.request.fields.definition and self._refuse_if_outdated():
            return
        if isinstance(store_result, DuplicateOfStoredMessage):
            position, replayed = store_result.position, [_REPLAYED]
        else:
            position, replayed = store_result, []
        message_id = self.message_log.message_id_codec.id_for_position(position).encode("ascii")
        self.request.message_id = message_id
        headers = (*replayed, (_ID, message_id), *self.cors_headers)

        def acknowledge(status_headers: tuple[Header, ...], *, is_delivered: bool) -> None:
            request = self.request
            if self.replies.success_redirect is not None:
                request.reply(self.replies.success_redirect, headers)
                return
            accepted = ACCEPTED_GZIP if accepts_gzip(request.fields.encodings) else ACCEPTED
            reply = self.replies.acknowledgement or accepted
            if request.fields.conditional and not is_delivered:
                reply = _UNCONFIRMED
            request.reply(reply, (*status_headers, *headers))

        wait.start(
            self.request, position, message_id, headers, acknowledge, is_duplicate=bool(replayed)
        )

    def _refuse_if_outdated(self) -> bool:
        if refusal := rejection_once_stored(self.request.fields, self.message_log):
            self.request.reply(refusal, self.cors_headers)
        return refusal is not None

    def send_error(self, failure: Failure) -> None:
        error = failure_value(failure)
        if not is_expected_error(error):
            _log.failure("internal error while storing a message", failure=failure)
        self.request.reply(self.replies.error_reply(reply_for_exception(error)), self.cors_headers)

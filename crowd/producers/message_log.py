"""The interface through which the producer API stores messages, in the main process or a worker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

lazy from crowd.model.idempotency import (
    DuplicateOfStoredMessage,
)
lazy from crowd.producers.delivery_loops import RouteMasks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from twisted.internet.defer import Deferred

    from crowd.model.idempotency import BulkRequestResult
    from crowd.model.message import (
        MessageIdCodec,
        Position,
        RouteId,
    )
    from crowd.producers.chained_deliveries import (
        ChainFacts,
    )


class MessageLog(Protocol):
    """Durable store for producers' messages, backed by the Raft log. Reactor thread only."""

    @property
    def message_id_codec(self) -> MessageIdCodec:
        """The mapping between message ids and positions."""

    @property
    def log_format_version(self) -> int:
        """Version of the cluster's Raft log encoding. Newer features need a minimum version."""

    @property
    def awaits_first_check(self) -> bool:
        """Whether the node is on a new disk, and has not compared its file with the cluster yet."""

    @property
    def closed_paths(self) -> frozenset[str]:
        """The routes on which the node's file admits what the cluster has revoked."""

    @property
    def route_masks(self) -> RouteMasks:
        """The subscriptions in force, including those that only a member's file keeps."""

    @property
    def chain_facts(self) -> ChainFacts:
        """The state after at least the entry of the last acknowledged message."""

    def route_id(self, path: str) -> RouteId | None:
        """Return the id of the route at `path`; None until the cluster has committed that route."""

    def accept(
        self, route: RouteId, encoded_message: bytes, idempotency_digests: bytes, received_s: float
    ) -> Deferred[Position | DuplicateOfStoredMessage]:
        """Submit an encoded message, with the digests of its idempotency key or `NO_KEY`.

        `received_s` is the monotonic time at which the request arrived; 0 means now. A request is
        refused if a write with its key was rejected since then.

        The Deferred fires with the message's position once it is durable on a quorum (I1), or
        with `DuplicateOfStoredMessage` if the key is already known. It fails with:

        - KeyReusedError if the key was used for a different request.
        - RefusedError if the message is definitely not stored.
        - OutcomeUnknownError if it may have been stored.
        """

    def accept_bulk_request(
        self, route: RouteId, encoded_messages: Sequence[bytes], idempotency_keys: bytes,
        received_s: float,
    ) -> Deferred[BulkRequestResult]:  # fmt: skip
        """Atomically store the messages of one bulk request, other than duplicates.

        `idempotency_keys` joins the results of `pack_idempotency_key`. The Deferred fires
        with the messages' positions once all are durable, or fails with the errors listed at
        `accept`.
        """

"""Queries to the leader, so that any node can report on deliveries.

Only the leader has the delivery progress. A follower queries it on demand: for the progress of
all consumers at most once a second, however many clients poll, and for a single message on every
request. The same RPC with a reserved position asks any node for its own status.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace
from twisted.internet.defer import Deferred, succeed
from twisted.logger import Logger

from crowd.delivery.status import DeliveryProgress, with_result_codes
from crowd.model.message import Position
from crowd.model.struct import INTEGER_MAX
from crowd.peers.wire import STATUS_REPLY_BYTES_MAX, AdminStatusQuery, AdminStatusReply

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from twisted.python.failure import Failure

    from crowd.model.clock import Clock, Timer
    from crowd.peers.wire import AdminMessage
    from crowd.replica.engine import RaftEngine

_log = Logger()

REFRESH_INTERVAL_S: Final = 1.0
"""Minimum interval between progress queries. It matches the dashboard's polling interval."""

REPLY_TIMEOUT_S: Final = 1.0
"""Timeout of a query, and so the longest that a client waits. Replies take milliseconds."""

STALE_AFTER_S: Final = 3.0
"""Age at which the leader's delivery progress is shown as stale: three polls of the dashboard."""

IN_FLIGHT_MAX: Final = 256
"""Maximum queries in flight. Each belongs to an admin connection, and there are few of those."""

FORMAT_MIN: Final = 2
"""First format version whose nodes support the query (docs/internals/peer-protocol.md)."""

_PROGRESS_QUERY: Final = Position(0)
"""Reserved message position: a query for it requests the delivery progress of all consumers."""

_NODE_REPORT_QUERY: Final = Position(INTEGER_MAX)
"""Reserved message position: a query for it requests a node's status. Older nodes find no message.
"""

_REJECTIONS_QUERY: Final = Position(INTEGER_MAX - 1)
"""Reserved message position: a query for it requests a node's recently rejected requests."""


class LeaderUnavailableReason(msgspec.Struct, frozen=True):
    """Why the leader's delivery progress is unavailable: a code, an explanation and a remedy."""

    kind: str
    why: str
    do: str


class StatusQueryClient:
    """Asks the leader about deliveries, and peers about their health. Reactor thread only."""

    def __init__(
        self,
        clock: Clock,
        engine: RaftEngine,
        local_progress: Callable[[], Iterable[DeliveryProgress]],
    ) -> None:
        self._clock = clock
        self._engine = engine
        self._local_progress = local_progress
        self._number = 0
        self._pending: dict[int, tuple[Deferred[bytes], Timer]] = {}
        self._waiters: list[Deferred[None]] = []
        self._last_query = ("", float("-inf"))  # target and time of the last progress query
        self._leader_progress: dict[int, DeliveryProgress] = {}
        self._received_s = float("-inf")
        engine.peers.status_hooks.append(self._on_peer_message)

    def refresh_delivery_progress(self) -> Deferred[None]:
        """Fetch the delivery progress from the leader if the cached copy is old.

        The Deferred fires within `REPLY_TIMEOUT_S`.
        """
        leader, now_s = self._engine.raft.leader, self._clock.seconds()
        queried, at_s = self._last_query
        is_fresh = queried == leader and now_s < at_s + REFRESH_INTERVAL_S and not self._waiters
        if self._engine.raft.is_leader or leader is None or is_fresh:
            return succeed(None)
        waiter: Deferred[None] = Deferred()
        self._waiters.append(waiter)
        if len(self._waiters) == 1:
            self._last_query = leader, now_s
            reply = self._query_peer(leader, _PROGRESS_QUERY)
            stored = reply.addCallback(self._cache_leader_progress)
            stored.addErrback(_log_status_query_failure).addCallback(self._finish_progress_refresh)
        return waiter

    def delivery_progress(self) -> tuple[DeliveryProgress, ...]:
        """Return each consumer's delivery progress, as the leader reported it ``age_s`` ago."""
        own, node = tuple(self._local_progress()), self._engine.member.node
        if self._engine.raft.is_leader:
            return tuple(replace(each, leader=node, age_s=0.0) for each in own)
        age_s = self._clock.seconds() - self._received_s
        unavailable = self.leader_unavailable_reason
        is_stale = unavailable.kind == "no_majority" or age_s > STALE_AFTER_S

        def from_leader(local: DeliveryProgress) -> DeliveryProgress:
            report = self._leader_progress.get(local.consumer)
            if report is None:  # the consumer is new, or did not fit in the leader's reply
                why = f"{self._last_query[0]} is the leader, but has not reported on this consumer yet"
                return replace(local, troubles={"unknown": unavailable.why if is_stale else why})
            if not is_stale:
                return replace(report, age_s=age_s)
            detail = f"{unavailable.why}; {age_s:.0f} s ago its state was: "
            before = "; ".join(report.troubles.values()) or report.held or "delivering"
            return replace(report, age_s=age_s, troubles={"unknown": detail + before})

        return tuple(map(from_leader, own))

    @property
    def leader_unavailable_reason(self) -> LeaderUnavailableReason:
        """The reason why this node currently cannot get the delivery progress from the leader."""
        engine = self._engine
        leader = engine.raft.leader
        if leader is None:
            membership = engine.membership
            names = sorted(engine.ledger.members) or list(membership.member_names)
            absent = [name for name in names if not membership.is_connected(name)]
            why = "the cluster has no leader, so delivery has stopped"
            if emptied := membership.voters_with_lost_data:
                why += f": {_join_with_and(emptied)} restarted without their data or with an older copy, and the remaining nodes are not a quorum"
                do = (
                    "Start every node in the directory in which it last ran: if node.data_dir or a volume has changed, even back, "
                    "any of them may have an outdated one. If the data is permanently lost, stop all "
                    "nodes and run `crowd recover` on one that still has its latest data"
                )
            elif absent:
                why += f": {engine.member.node} cannot reach {_join_with_and(absent)}"
                do = (
                    f"Start {_join_with_and(absent)}, or restore the network connection. Electing a "
                    f"leader needs a quorum of {_join_with_and(names)}"
                )
            else:
                do = "A leader election is in progress; retry in a few seconds"
            return LeaderUnavailableReason("no_majority", why, do)
        if not engine.membership.is_connected(leader):
            why = f"{engine.member.node} cannot reach {leader}, the last known leader"
        elif not engine.formats.peer_supports_format(leader, FORMAT_MIN):
            why = f"the leader, {leader}, runs an older crowd version that does not report delivery status to followers"
        else:
            why = f"the leader, {leader}, is not responding to status queries from {engine.member.node}"
        do = f"Query {leader} directly with `--admin`, or retry in a few seconds"
        return LeaderUnavailableReason("leader_silent", why, do)

    async def fetch_delivery_explanation(self, position: Position) -> dict[str, Any] | None:
        """Ask the leader why a message is or is not delivered; None if it does not reply."""
        leader = self._engine.raft.leader
        reply = b"" if leader is None else await self._query_peer(leader, position)
        explanation: dict[str, Any] | None = _decode_reply(reply, dict[str, Any])
        return explanation

    def fetch_node_report_json(self, peer: str) -> Deferred[bytes]:
        """Fire with a peer's report on its own health, or ``b""`` if it gives none in time."""
        return self._query_peer(peer, _NODE_REPORT_QUERY)

    def fetch_rejections_json(self, peer: str) -> Deferred[bytes]:
        """Fire with a peer's rejected requests. An old or silent peer gives something else."""
        return self._query_peer(peer, _REJECTIONS_QUERY)

    def _query_peer(self, peer: str, message_position: Position) -> Deferred[bytes]:
        """Ask a peer about a message; fire with its JSON reply, or ``b""`` if none."""
        return self.send_request(peer, lambda number: AdminStatusQuery(number, message_position))

    def send_request(self, peer: str, build: Callable[[int], AdminMessage]) -> Deferred[bytes]:
        """Send the message that `build` returns for a request number; fire as `_query_peer`."""
        number = self._number = self._number + 1
        if (
            len(self._pending) >= IN_FLIGHT_MAX
            or not self._engine.formats.peer_supports_format(peer, FORMAT_MIN)
            or not self._engine.peers.send(peer, build(number))
        ):
            return succeed(b"")
        reply: Deferred[bytes] = Deferred()
        timer = self._clock.callLater(REPLY_TIMEOUT_S, self._resolve_pending_query, number, b"")
        self._pending[number] = reply, timer
        return reply

    def _resolve_pending_query(self, number: int, document: bytes) -> None:
        """Pass a peer's reply to the waiting caller. A reply after the timeout is ignored."""
        pending = self._pending.pop(number, None)
        if pending is not None:
            reply, timer = pending
            if timer.active():
                timer.cancel()
            reply.callback(document)

    def _cache_leader_progress(self, document: bytes) -> None:
        reports = _decode_reply(document, tuple[DeliveryProgress, ...])
        if reports is not None:
            self._leader_progress = {each.consumer: with_result_codes(each) for each in reports}
            self._received_s = self._clock.seconds()

    def _finish_progress_refresh(self, _result: None) -> None:
        waiters, self._waiters = self._waiters, []
        for each in waiters:
            each.callback(None)

    def _on_peer_message(self, _peer: str, message: AdminMessage) -> None:
        if isinstance(message, AdminStatusReply):
            self._resolve_pending_query(message.number, message.document)


@dataclass(eq=False)
class StatusQueryResponder:
    """Responder to other nodes' queries for delivery and node status. Reactor thread only."""

    clock: Clock
    engine: RaftEngine
    progress: Callable[[], tuple[DeliveryProgress, ...]]
    explain: Callable[[Position], Deferred[dict[str, Any]]]
    node_report: Callable[[], object]
    rejected_requests: Callable[[], object] = list

    def __post_init__(self) -> None:
        self.engine.peers.status_hooks.append(self._on_peer_message)

    def _on_peer_message(self, peer: str, message: AdminMessage) -> None:
        if isinstance(message, AdminStatusQuery):
            # In a later reactor iteration, so that an error is logged and does not stop the node.
            self.clock.callLater(0, self._reply_to_status_query, peer, message)

    def _reply_to_status_query(self, peer: str, message: AdminStatusQuery) -> None:
        def send(document: bytes) -> None:
            self.engine.peers.send(peer, AdminStatusReply(message.number, document))

        if message.position == _NODE_REPORT_QUERY:
            send(msgspec.json.encode(self.node_report()))
        elif message.position == _REJECTIONS_QUERY:
            send(msgspec.json.encode(self.rejected_requests()))
        elif not self.engine.raft.is_leader:
            send(b"")
        elif message.position == _PROGRESS_QUERY:
            send(self._encode_delivery_progress())
        else:
            explained = self.explain(Position(message.position)).addCallback(msgspec.json.encode)
            explained.addCallback(send).addErrback(_log_status_query_failure)

    def _encode_delivery_progress(self) -> bytes:
        """Encode the progress of as many consumers as fit in `STATUS_REPLY_BYTES_MAX`."""
        reports = self.progress()
        while len(document := msgspec.json.encode(reports)) > STATUS_REPLY_BYTES_MAX:
            reports = reports[: len(reports) // 2]  # the omitted consumers are shown as unknown
        return document


def _decode_reply(reply_json: bytes, reply_type: Any) -> Any:
    """Decode the leader's reply; None if it is empty or from an incompatible version."""
    try:
        return msgspec.json.decode(reply_json, type=reply_type) if reply_json else None
    except msgspec.MsgspecError as error:
        _log.warn("cannot decode the leader's status reply: {error}", error=str(error))
        return None


def _log_status_query_failure(failure: Failure) -> None:
    _log.failure("delivery status query failed", failure)


def _join_with_and(names: list[str]) -> str:
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))

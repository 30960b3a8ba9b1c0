"""Adapter from the Raft engine to the interfaces that the producer API uses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred, succeed

from crowd.ledger import message_status
from crowd.ledger.definition_marks import accepted_marks
from crowd.producers.chained_deliveries import ChainFacts
from crowd.producers.status_api import NotFoundReason

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.message import MessageIdCodec, Position
    from crowd.node.config_record import ConfigRecord
    from crowd.producers.delivery_loops import RouteMasks
    from crowd.replica.engine import RaftEngine


class LocalMessageLog:
    """The producer API's access to this process's Raft log: appends, and delivery status lookups."""

    def __init__(
        self,
        engine: RaftEngine,
        record: ConfigRecord | None = None,
        closed_paths: Callable[[], frozenset[str]] = frozenset,
    ) -> None:
        self._record, self._closed_paths = record, closed_paths
        self._ledger, self._node = engine.ledger, engine.member.node
        self._masks: RouteMasks = ()
        self._chain_facts = ChainFacts()
        self._token: object = None
        self.accept: Any = engine.proposer.accept_message
        self.accept_bulk_request: Any = engine.proposer.accept_bulk_request
        self.route_id = engine.ledger.route_id

    @property
    def message_id_codec(self) -> MessageIdCodec:
        return self._ledger.ids

    @property
    def log_format_version(self) -> int:
        return self._ledger.format

    @property
    def awaits_first_check(self) -> bool:
        return self._record is not None and self._record.awaits_first_check

    @property
    def closed_paths(self) -> frozenset[str]:
        return self._closed_paths()

    @property
    def route_masks(self) -> RouteMasks:
        self._refresh()
        return self._masks

    @property
    def chain_facts(self) -> ChainFacts:
        self._refresh()
        return self._chain_facts

    def _refresh(self) -> None:
        ledger = self._ledger
        if ledger.subscriptions_token is self._token:
            return
        self._token = ledger.subscriptions_token
        self._masks = tuple((x.settings.name, x.route_mask) for x in ledger.non_replay_consumers())
        stored = ledger.promises.stored_routes()
        routes = {(x.definition.path, x.definition.methods): x.id for x in ledger.routes.values()}
        self._chain_facts = ChainFacts(
            accepted_marks(ledger, self._node),
            tuple(each for each, route in routes.items() if stored >> route & 1),
            tuple(routes),
        )

    def find_status(
        self, position: Position
    ) -> Deferred[message_status.MessageStatus | NotFoundReason]:
        """Fire at once with a message's delivery status for each consumer, or why it has none."""
        if not 0 < position <= self._ledger.last_position:
            return succeed(NotFoundReason.UNKNOWN)
        try:
            return succeed(message_status.message_status_of(self._ledger, position))
        except LookupError:
            return succeed(NotFoundReason.COMPACTED)

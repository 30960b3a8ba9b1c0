"""Builds the engine state that workers need: route ids and current refusals."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.idempotency import OWNERS_SINCE
from crowd.workers.wire import State, refusal_of

if TYPE_CHECKING:
    from crowd.config.loader import Configuration
    from crowd.node.response_waits import EngineWaits
    from crowd.replica.engine import Engine


def state_of(engine: Engine, waits: EngineWaits, configuration: Configuration) -> State:
    """Return the engine's current state for the routes in `configuration`."""
    ledger, proposer = engine.ledger, engine.proposer
    routes = []
    for path in (route.path for route in configuration.routes):
        number = ledger.route_id(path)
        if number is not None:
            routes.append((path, number, waits.consumer_of(number) or 0))
    refusal = proposer.refusal
    return State(
        ids=ledger.ids,
        keys_have_owners=ledger.format >= OWNERS_SINCE,
        routes=tuple(routes),
        refusal=None if refusal is None else refusal_of(refusal),
        refusals=tuple((route, refusal_of(error)) for route, error in proposer.refusals.items()),
    )

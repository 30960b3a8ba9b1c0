"""Builds the engine state that workers need: route ids, and the errors with which to reject requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.workers.wire import EngineState, error_to_wire

if TYPE_CHECKING:
    from crowd.config.loader import Configuration
    from crowd.node.response_waits import WaitingClientRegistry
    from crowd.replica.engine import Engine


def build_engine_state(
    engine: Engine, waits: WaitingClientRegistry, configuration: Configuration
) -> EngineState:
    ledger, proposer = engine.ledger, engine.proposer
    routes = []
    for path in (route.path for route in configuration.routes):
        route_id = ledger.route_id(path)
        if route_id is not None:
            routes.append((path, route_id, waits.awaited_consumer(route_id) or 0))
    refusal = proposer.refusal
    return EngineState(
        ids=ledger.ids,
        log_format=ledger.format,
        routes=tuple(routes),
        refusal=None if refusal is None else error_to_wire(refusal),
        refusals=tuple((route, error_to_wire(error)) for route, error in proposer.refusals.items()),
    )

"""Reads all ``[[route]]`` and ``[[consumer]]`` tables of a file, with the variables that each one uses."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config import (
    access_tables,
    cross_checks,
    definition_tables,
    node_tables,
    options,
    policy_tables,
)
from crowd.config.configuration import CATCH_ALL_PATH
from crowd.model.definition import IdempotencyKeyLimits, RouteDefinition

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.environment import VariableUse
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.settings import ConsumerSettings
    from crowd.config.table_reader import TableReader


class ParsedRouteTables(NamedTuple):
    stored: tuple[RouteDefinition, ...]
    pass_through: tuple[RouteDefinition, ...] = ()
    policies: tuple[AdmissionPolicy, ...] = ()
    variables: tuple[tuple[str, tuple[VariableUse, ...]], ...] = ()


def read_routes(
    root: TableReader, body_bytes_max: int, key_limits: IdempotencyKeyLimits
) -> ParsedRouteTables:
    """Read all ``[[route]]`` tables. Admission policies that have no effect are omitted."""
    if not root.has("route"):
        rest = RouteDefinition(CATCH_ALL_PATH, tuple(options.METHODS_DEFAULT), "refuse", None)
        root.list_absent_key_in_report(
            "route", value_text=f"{CATCH_ALL_PATH}, because the file has no [[route]]"
        )
        return ParsedRouteTables((rest,))
    stored, pass_through, policies, variables = [], [], [], []
    for table in root.table_array("route"):
        first_variable = len(root.report.variables)
        route, stores = definition_tables.read_route(table)
        policy = policy_tables.read_admission_policy(table, route, body_bytes_max)
        if stores:
            policy_tables.check_route_response_conflicts(table, route, policy)
            access_tables.warn_if_reads_bypass_jwt(table, route, policy)
            route = access_tables.with_access_control_marks(route, policy)
            stored.append(
                policy_tables.add_deduplication_keys_to_route(table, route, policy, key_limits)
            )
        else:
            pass_through.append(route)
            policy = policy_tables.drop_settings_that_need_storage(table, policy)
        if stores:
            cross_checks.warn_if_logins_are_stored(table, route, policy)
        responds = policy.wait_s or policy.reply or policy.handshake
        if not policy.admits_every_request or responds or policy.options:
            policies.append(policy)
        if uses := root.report.variables[first_variable:]:
            variables.append((route.path, tuple(uses)))
        table.check_unknown_keys()
    cross_checks.report_duplicate_definitions(
        root.report, "route", "path", [route.path for route in stored + pass_through]
    )
    return ParsedRouteTables(tuple(stored), tuple(pass_through), tuple(policies), tuple(variables))


class ParsedConsumerTables(NamedTuple):
    consumers: tuple[ConsumerSettings, ...]
    variables: tuple[tuple[str, tuple[VariableUse, ...]], ...]


def read_consumer_and_variables(
    table: TableReader, route_paths: frozenset[str] | None
) -> tuple[ConsumerSettings, tuple[VariableUse, ...]]:
    start = len(table.report.variables)
    consumer = definition_tables.read_consumer(table, route_paths)
    return consumer, tuple(sorted(set(table.report.variables[start:])))


def read_consumers(
    root: TableReader, stored_routes: Sequence[RouteDefinition],
    pass_through_routes: Sequence[RouteDefinition], limits: node_tables.NodeResourceLimits,
) -> ParsedConsumerTables:  # fmt: skip
    """Read all ``[[consumer]]`` tables, and check them against the routes and limits."""
    unstored = frozenset(route.path for route in pass_through_routes)
    paths = unstored.union(route.path for route in stored_routes)
    tables = root.table_array("consumer")
    read = [read_consumer_and_variables(table, paths) for table in tables]
    consumers = tuple(consumer for consumer, _ in read)
    get_paths = [route.path for route in stored_routes if "GET" in route.methods]
    for table, consumer in zip(tables, consumers, strict=True):
        cross_checks.check_consumer_against_routes_and_limits(
            table, consumer, unstored, get_paths, limits
        )
    cross_checks.report_duplicate_definitions(
        root.report, "consumer", "name", [one.name for one in consumers]
    )
    variables = tuple((consumer.name, uses) for consumer, uses in read if uses)
    return ParsedConsumerTables(consumers, variables)

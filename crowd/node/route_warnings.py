"""Warnings about routes without a consumer and consumers without a route.

The texts are defined here so that they are the same wherever they are shown. For example, below log
format 5, which keeps such a subscription (`crowd.ledger.promises`):

    1. Three nodes have the route /old, to which the consumer `crm` subscribes.
    2. Node a loads a file that changes both to /new. `crm` now receives only /new.
    3. Nodes b and c still accept messages on /old, and warn that it has no consumer.
    4. They load the new file too. For an hour, all nodes warn that messages arrived on /old
       and explain how to replay them to `crm`.
"""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING, Final

from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.ledger.route_coverage import (
    diverted_subscriptions,
    kept_subscriptions,
    routes_with_recent_unconsumed_messages,
    routes_without_consumer,
)
from crowd.model.warning import ConfigWarning, WarningKind

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from crowd.ledger.queries import LedgerQueries
    from crowd.model.definition import RouteDefinition
    from crowd.model.message import RouteId

NAMES_SHOWN_MAX: Final = 3
"""Maximum routes or consumers named in a warning, to keep it on one line."""


def route_warnings(
    ledger: LedgerQueries, routes: Sequence[RouteDefinition]
) -> Iterator[ConfigWarning]:
    """Yield the route and consumer mismatches seen by a node configured with `routes`."""
    consumers = [each.definition for each in ledger.non_replay_consumers()]
    kept = {path for paths in kept_subscriptions(ledger).values() for path in paths}
    if paths := [each for each in routes_without_consumer(routes, consumers) if each not in kept]:
        warning = _no_consumer_warning(paths)
        repeats = ". That also sends those that a removed consumer has delivered or excluded"
        yield warning._replace(do=warning.do + repeats) if ledger.removed_consumers else warning
    served = {route.path for route in routes}
    if paths := routes_with_recent_unconsumed_messages(ledger, served):
        yield ConfigWarning(
            WarningKind.UNCONSUMED_MESSAGES,
            "Recent messages have no consumer",
            f"messages recently arrived on {abbreviate_names(paths)}, to which no consumer subscribes",
            f"run `crowd replay CONSUMER --route {shlex.quote(paths[0])}` to deliver the messages that are still in the log",
        )
    missing = {each.name: sorted({*each.routes} - served) for each in consumers}
    if affected := [name for name, paths in missing.items() if paths]:
        yield missing_route_warning(affected, sorted(set().union(*missing.values())))


def refusal_warnings(
    ledger: LedgerQueries,
    node: str,
    routes: Sequence[RouteDefinition],
    served: Container[RouteId] | None,
) -> Iterator[ConfigWarning]:
    """Warn of the node's `routes` that are not among the `served` ones; None means all."""
    if served is None:
        return
    if refused := sorted(each.path for each in routes if ledger.route_id(each.path) not in served):
        yield ConfigWarning(
            WarningKind.ROUTE_REFUSED,
            "A node rejects messages because its file is not in force",
            f"node {node} responds 503 on {abbreviate_names(refused)}, because the cluster would "
            f"not deliver those messages as its file promises{_differing_consumers(ledger, node, refused)}",
            "if the file is outdated, give the node the current one and reload; "
            "otherwise, reload it on the other members, and if that is not enough, compare it with `crowd consumer show` and run `crowd consumer apply` with it, "
            "adding --force to replace the edit of a member that is down. If the file lacks a consumer of those routes, "
            "copy its table if it fits this node's requests, or remove the consumer if it is obsolete",
        )


def _differing_consumers(ledger: LedgerQueries, node: str, paths: Sequence[str]) -> str:
    """Name the consumers of `paths` for which the member's logged file lacks the definition in force."""
    file = ledger.promises.files.get(node)
    if file is None or ledger.withheld_file_of(node):  # it runs another file
        return ""
    mask, logged = ledger.route_bitmask_for_paths(paths), ledger.revisions.digests_of(node)
    names = {name for name, promised in file.by_consumer.items() if promised & mask}
    for each in ledger.non_replay_consumers():
        name = each.definition.name
        if logged.get(consumer_label(name)) == digest_consumer(each.definition):
            names.discard(name)
        elif each.route_mask & mask:
            names.add(name)
    return f". They differ in consumer {abbreviate_names(sorted(names))}" if names else ""


def disputed_api_warnings(node: str, paths: Sequence[str]) -> Iterator[ConfigWarning]:
    if paths:
        yield ConfigWarning(
            WarningKind.ROUTE_REFUSED,
            "A node rejects messages because its file is not in force",
            f"node {node} responds 503 to waiting clients on {abbreviate_names(paths)}, because its "
            "file's first consumer there no longer receives the route, and none or several may replace it",
            "give the node a file that lists the current API first, and reload; "
            "`crowd consumer apply` restores a removed one",
        )


def kept_subscription_warnings(ledger: LedgerQueries) -> Iterator[ConfigWarning]:
    for name, paths in diverted_subscriptions(ledger).items():
        yield ConfigWarning(
            WarningKind.ROUTE_DIVERTED,
            "A consumer lost a route and changed its destination or fields",
            f"the last messages of {name} on {abbreviate_names(paths)} become dead letters, because "
            "it lost the route when its destination, credentials or fields changed",
            "reload every member with the same file, and replay the dead letters with --force to a consumer that may receive them. "
            'If they block ordering keys, set on_dead_letter = "continue" until the backlog is delivered',
        )
    if kept := kept_subscriptions(ledger):
        names = [f"{name} ({abbreviate_names(paths)})" for name, paths in kept.items()]
        yield ConfigWarning(
            WarningKind.SUBSCRIPTION_KEPT,
            "A consumer still receives a route that its definition lacks",
            f"the routes of {abbreviate_names(names)} are kept, because a member's file still has them",
            "reload every member with the same file, or remove a lost one with `crowd member remove`",
        )


def missing_route_warning(consumers: Sequence[str], paths: Sequence[str]) -> ConfigWarning:
    subject = (
        f"consumer {abbreviate_names(consumers)} subscribes"
        if len(consumers) == 1
        else f"consumers {abbreviate_names(consumers)} subscribe"
    )
    return ConfigWarning(
        WarningKind.UNDEFINED_ROUTE,
        "A consumer subscribes to an undefined route",
        f"{subject} to {abbreviate_names(paths)}, which this node's configuration file does not define",
        "if the consumer is obsolete, run `crowd consumer remove`. Otherwise add the route to the configuration files, "
        "or remove it from the consumer's `routes`. If the route was renamed, finish the rollout instead",
    )


def no_consumer_warning_text(paths: Sequence[str]) -> str:
    """Return the warning for routes without a consumer, or "" if `paths` is empty."""
    return _no_consumer_warning(paths).one_line_text if paths else ""


def _no_consumer_warning(paths: Sequence[str]) -> ConfigWarning:
    listed = ", ".join(json.dumps(each, ensure_ascii=False) for each in paths[:NAMES_SHOWN_MAX])
    return ConfigWarning(
        WarningKind.ROUTE_WITHOUT_CONSUMER,
        "Some routes have no consumer",
        f"no consumer subscribes to {abbreviate_names(paths)}, so those messages are not delivered",
        f'add a [[consumer]] with routes = [{listed}], and from = "earliest" to include messages already accepted',
    )


def abbreviate_names(names: Sequence[str]) -> str:
    """Join the first few names with commas and count the rest: "a, b, c and 2 more"."""
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")

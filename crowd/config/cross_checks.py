"""Checks that involve several tables of a file. `crowd.config.definition_tables` checks single ones."""

from __future__ import annotations

import re
from collections import defaultdict
from itertools import combinations
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote, urlsplit

from crowd.config import options
from crowd.config.codec import decode_upstream
from crowd.config.definition_tables import warn_if_batching_loses_query_string
from crowd.config.destinations import describe_merging, destination_of, with_default_schema_omitted
from crowd.config.table_reader import format_for_error, repeated_strings
from crowd.model.definition import CONSUMERS_MAX, ROUTES_MAX, url_origin
from crowd.model.route_order import contending_routes

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.node_tables import NodeResourceLimits
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.settings import ConsumerSettings
    from crowd.config.table_reader import ConfigReport, TableReader
    from crowd.model.definition import RouteDefinition

_CATCH_ALL: Final = re.compile(r"/<path:\w+>/?")


def check_table_counts(report: ConfigReport, route_count: int, consumer_count: int) -> None:
    for name, count, maximum in (
        ("route", route_count, ROUTES_MAX),
        ("consumer", consumer_count, CONSUMERS_MAX),
    ):
        if count > maximum:
            report.add_problem(name, f"{count:,} tables", f"at most {maximum:,} per cluster")


def report_duplicate_definitions(
    report: ConfigReport, table_name: str, unique_key: str, values_of_key: list[str]
) -> None:
    for value in repeated_strings(values_of_key):
        report.add_problem(
            f"{table_name}.{unique_key}",
            f"{format_for_error(value)} twice",
            f"a unique {unique_key}",
        )


def warn_if_logins_are_stored(
    table: TableReader, route: RouteDefinition, policy: AdmissionPolicy
) -> None:
    """Warn if a stored catch-all route stands in front of a whole API."""
    if not _CATCH_ALL.fullmatch(route.path):
        return
    advice = (
        "Set store = false and upstream on this route, and add a [[route]] for each path to store"
    )
    if policy.answer == "upstream":
        table.warn(
            "response_from",
            '= "upstream" on a catch-all route stores every write, including login requests and '
            f"their passwords, and responds 200 while the API is down. {advice}",
        )
    elif route.reads == "proxy" and route.methods:
        table.warn(
            "path",
            "stores every write to the API, including login requests: a wrong password gets 200 and "
            f"is written to disk. {advice}. With --upstream, add --store PATH for each",
        )


def check_consumer_against_routes_and_limits(
    table: TableReader, consumer: ConsumerSettings, pass_through_paths: frozenset[str],
    paths_storing_gets: Sequence[str], limits: NodeResourceLimits,
) -> None:  # fmt: skip
    if not pass_through_paths.isdisjoint(consumer.routes):
        expected = "stored routes only, because a route with store = false has no messages"
        table.add_problem("routes", expected)
    warn_if_batching_loses_query_string(table, consumer, paths_storing_gets)
    if 0 < limits.backlog_bytes < (consumer.backlog_bytes or 0):
        table.warn_no_effect("backlog", "limits.backlog is smaller")
    if 0 < limits.backlog_messages < (consumer.backlog_messages or 0):
        table.warn_no_effect("backlog_messages", "limits.backlog_messages is smaller")


def warn_if_consumer_serves_redirect_page(
    report: ConfigReport, routes: Sequence[RouteDefinition], policies: Sequence[AdmissionPolicy],
    consumers: Sequence[ConsumerSettings],
) -> None:  # fmt: skip
    """Warn if the page that confirms a stored form is down whenever the form's consumer is."""
    proxies = {each.path: each for each in routes if each.upstream}
    for policy in policies:
        if (page := options.THANKS.value_or_default(policy)) is None:
            continue
        servers = {url_origin(page)}
        if page.startswith("/"):
            found = contending_routes(proxies, unquote(urlsplit(page).path))
            servers = {x for each in found for x in decode_upstream(proxies[each]).origins}
        for consumer in consumers:
            is_subscribed = consumer.subscribes_to(policy.path)
            if is_subscribed and servers and servers <= set(consumer.origins):
                report.warnings.append(
                    f"route[{policy.path}].redirect is a page of consumer {format_for_error(consumer.name)}. "
                    "While that is down, visitors see an error although their form is stored, and may "
                    "submit it again. Serve the page from another server"
                )
                break


def warn_if_copies_compete(report: ConfigReport, consumers: Sequence[ConsumerSettings]) -> None:
    """Warn of two consumers with different copies of a message, of which their destination keeps one.

    Two different filters are assumed to select different messages.
    """
    by_target = defaultdict[object, list["ConsumerSettings"]](list)
    for each in filter(describe_merging, consumers):
        by_target[with_default_schema_omitted(each).delivery_target].append(each)
    for group in by_target.values():
        if pair := next((x for x in combinations(group, 2) if _send_different_copies(*x)), None):
            first, second = (format_for_error(each.name) for each in pair)
            report.warnings.append(
                f"consumers {first} and {second} send the same messages to one destination, with different content. "
                f"{describe_merging(pair[0])}. Merge them into one consumer, or use two destinations"
            )


def _send_different_copies(one: ConsumerSettings, other: ConsumerSettings) -> bool:
    contents = [(x.transform, x.format, x.forward_headers) for x in (one, other)]
    if contents[0] == contents[1]:
        return False
    filters = one.message_filter, other.message_filter
    share_route = not (one.routes and other.routes and {*one.routes}.isdisjoint(other.routes))
    return share_route and (None in filters or filters[0] == filters[1])


def check_routes_that_relay_responses(
    report: ConfigReport,
    routes: tuple[RouteDefinition, ...],
    policies: tuple[AdmissionPolicy, ...],
    consumers: tuple[ConsumerSettings, ...],
) -> None:
    """Check routes whose clients get the first consumer's response (``response_from = "upstream"``).

    That consumer must receive the original request. A file without consumers is accepted, since
    they may all be defined with ``crowd consumer``.
    """
    upstreams = {route.path: route.upstream for route in routes}
    for path in (policy.path for policy in policies if policy.answer == "upstream"):
        candidates = [each for each in consumers if each.subscribes_to(path)]
        upstream = [each.name for each in candidates if each.url == upstreams[path]]
        key, route = f"route[{path}].response_from", format_for_error(path)
        if not candidates:
            if consumers:
                report.add_problem(
                    key, f"no consumer for {route}", 'one, because response_from = "upstream"'
                )
            continue
        first = candidates[0]
        found = f"consumer {format_for_error(first.name)}"
        if first.batch is not None or first.format != "request" or destination_of(first.url):
            found += ", which does not receive the original request"
            expected = f'the first consumer of {route} to use HTTP, format = "request" and no batch'
            report.add_problem(key, found, expected)
        elif upstream and first.name not in upstream:
            found += f" before {format_for_error(upstream[0])}, whose url is the route's upstream"
            report.add_problem(
                key, found, f"the consumer whose response is returned on {route} to be listed first"
            )
        elif first.message_filter is not None:
            report.warnings.append(
                f'{key} = "upstream" returns only the responses of {found}, which has a filter. '
                "If it excludes a request, the client gets 200 with `Crowd-State: filtered`, even if "
                "another consumer rejects the request. Use one route for each API"
            )

"""Parses and cross-checks the TOML tables ``[[route]]``, ``[[consumer]]`` and ``[notify]``."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlsplit

from msgspec.structs import replace

from crowd.config import codec, destinations, options, successors, value_types
from crowd.config.destinations.destination import check_url_uses_tls
from crowd.config.policy import ANY_METHOD
from crowd.config.schema import TEXT_MAX
from crowd.config.selector_uses import consumer_selectors
from crowd.config.settings import ConsumerSettings
from crowd.config.table_reader import format_for_error, repeated_strings
from crowd.model.definition import (
    ConsumerDefinition,
    RetryPolicy,
    RouteDefinition,
    unix_socket_path,
    url_origin,
)
from crowd.model.message_filter import conditions_imply
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.url_scheme import scheme_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from crowd.config.policy import JwtPolicy
    from crowd.config.settings import ServiceSettings
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import EgressRules

RESERVED_PATH_PREFIX: Final = "/.crowd"

_UPSTREAM_KEYS: Final = (
    "upstream", "timeout", "egress", "keep_host", "upstream_auth", "upstream_headers",
    "response_buffering",
)  # fmt: skip

LOOPBACK_HOST: Final = re.compile(r"localhost|127(\.[0-9]+){3}|::1")


class ParsedRoute(NamedTuple):
    definition: RouteDefinition
    stores_requests: bool


def read_route(table: TableReader) -> ParsedRoute:
    """Read the keys of a ``[[route]]`` table that define which requests are stored or proxied.

    The table also has the keys of the admission policy, so the caller checks for unknown keys.
    """
    fields = options.ROUTE.parse_to_struct_kwargs(table)
    stores = fields.pop("store")
    if fields["upstream"]:
        urls = _as_url_list(table, "upstream", fields["upstream"], fields["reach"])
        stored = dict(fields.get("options", ())) | codec.encode_origins(urls)
        fields |= {"upstream": urls[0], "options": tuple(sorted(stored.items()))}
    route = RouteDefinition(**fields)
    is_proxy = route.reads == "proxy"
    if route.path.startswith(RESERVED_PATH_PREFIX):
        table.add_problem("path", f'a path outside the reserved prefix "{RESERVED_PATH_PREFIX}"')
    if stores and not is_proxy:
        for name in _UPSTREAM_KEYS:
            table.warn_no_effect(name, 'reads is not "proxy"')
    elif not table.has("upstream"):
        cause = 'reads = "proxy"' if stores else "store = false"
        table.add_problem("upstream", f"{value_types.URL.expected}, because {cause}")
    if stores:
        table.warn_no_effect("request_buffering", "a stored request is always read in full")
        table.warn_no_effect("keepalive", "it concerns only writes that are passed through")
    if not stores and not is_proxy and ANY_METHOD in route.methods:
        table.add_problem("methods", 'the methods to pass through, because reads = "refuse"')
    if not stores and "GET" in route.methods:
        table.add_problem(
            "methods", 'no "GET", because with store = false, reads = "proxy" covers it'
        )
    if not is_proxy and not route.methods and table.has("methods"):
        table.add_problem("methods", 'at least one method, or reads = "proxy"')
    upstream = codec.decode_upstream(route)
    check_tls_and_egress_settings(table, "upstream", upstream.url, upstream)
    _check_tls_server_name(table, upstream.url)
    _check_credentials(table, upstream, "upstream_")
    return ParsedRoute(route, stores)


def read_consumer(table: TableReader, route_paths: frozenset[str] | None) -> ConsumerSettings:
    """Read a ``[[consumer]]`` table. Its routes must be in `route_paths`, unless that is None."""
    url = table.unvalidated_string("url")
    is_http = destinations.destination_of(url) is None
    fields = options.CONSUMER.parse_to_struct_kwargs(
        table, url_type=destinations.url_parser_with_suggestion(url), is_http=is_http
    )
    fields["urls"] = _as_url_list(table, "url", fields["urls"], fields["egress"])
    json_by_key = dict(fields.pop("options", ()))
    consumer = successors.with_superseded_options(ConsumerSettings(**fields), json_by_key)
    for key in json_by_key.keys() - successors.PREDECESSORS.values():
        consumer = codec.with_option(consumer, key, json_by_key[key])
    consumer = _with_key_format(table, consumer)
    successors.check_superseded_options(table, consumer)
    if consumer.batch is not None and consumer.format == "cloudevents-binary":
        expected = '"request" or "cloudevents-structured", because a batch has no per-event headers'
        table.add_problem("format", expected)
    if consumer.batch is not None and consumer.keep_host:
        table.add_problem("keep_host", "false, because a batch can mix messages for several hosts")
    is_bulk = is_http and consumer.batch is not None and consumer.batch.format == "elasticsearch"
    if is_bulk:
        _check_bulk_response_filter(table, consumer)
    elif consumer.elasticsearch.action:
        expected = 'no value, because it needs an HTTP consumer with batch.format = "elasticsearch"'
        table.subtable("elasticsearch").add_problem("action", expected)
    if consumer.burst_concurrency and not consumer.gets_unmodified_request:
        reason = "it applies only to an HTTP consumer without batch or a CloudEvents format"
        table.warn_no_effect("burst_concurrency", reason)
    if consumer.order == "none":
        table.warn_no_effect("on_dead_letter", 'order is "none"')
    if destinations.destination_of(consumer.url) and not consumer.idempotent:
        table.add_problem(
            "idempotent", "true, because only HTTP consumers support idempotent = false"
        )
    if route_paths is not None and not route_paths.issuperset(consumer.routes):
        table.add_problem("routes", "paths of existing routes: " + ", ".join(sorted(route_paths)))
    _check_consumer_selectors(table, consumer, consumer.subscribed_paths(route_paths))
    _check_retry_delays(table, consumer)
    _check_status_rules(table.subtable("on_status"), consumer)
    token_url = consumer.auth.oauth2.token_url or ""
    tls_url = token_url if scheme_of(token_url) == "https" else consumer.url
    check_tls_and_egress_settings(table, "url", tls_url, consumer)
    _check_tls_server_name(table, consumer.url)
    _check_credentials(table, consumer)
    _check_oauth2(table, consumer)
    destinations.check_destination_settings(table, consumer)
    table.check_unknown_keys()
    return consumer


def _as_url_list(
    table: TableReader, key: str, parsed: str | tuple[str, ...], egress: EgressRules
) -> tuple[str, ...]:
    urls = (parsed,) if isinstance(parsed, str) else parsed
    if any(len(text) > TEXT_MAX for text in codec.encode_origins(urls).values()):
        table.add_problem(key, f"URLs of at most {TEXT_MAX:,} characters in total")
    elif egress.allow and any(map(unix_socket_path, urls)):
        table.add_problem(key, "no UNIX socket, because egress.allow permits only its networks")
    return urls


def _with_key_format(table: TableReader, consumer: ConsumerSettings) -> ConsumerSettings:
    """Apply the default of ``key_format`` where the option applies, and drop it elsewhere."""
    if codec.has_json_record_keys(consumer):
        return replace(consumer, key_format=consumer.key_format or "text")
    table.warn_no_effect(
        "key_format", 'it applies only to a queue or table with order = "json:..."'
    )
    return replace(consumer, key_format=None)


def warn_if_batching_loses_query_string(
    table: TableReader, consumer: ConsumerSettings, routes_storing_gets: Iterable[str]
) -> None:
    """Warn if a consumer gets batches of request bodies from a route that stores GET requests.

    The data of a GET is in its query string, which such a batch omits.
    """
    if consumer.batch is None or destinations.destination_of(consumer.url):
        return
    has_template = table.has("transform") and not table.unvalidated_string("transform")
    if has_template or consumer.format != "request" or consumer.batch.format == "cloudevents":
        return
    for path in routes_storing_gets:
        if consumer.subscribes_to(path):
            table.report.warnings.append(
                f"{table.qualified_key('batch')}: the GET requests of {path} arrive as empty "
                'bodies, without their query; set batch.format = "cloudevents", or transform = { x = "query:x" }'
            )


def read_notify_table(root: TableReader) -> ConsumerDefinition | None:
    """Read ``[notify]``, the webhook to which alerts are posted; None if the file has none.

    It is returned as a consumer definition, so that it shares the consumers' client and limits.
    Its ``url`` may be a secret reference, which `crowd.node.notify_url` resolves.
    """
    if not root.has("notify"):
        root.list_absent_key_in_report("notify")
        return None
    table = root.subtable("notify")
    fields = options.NOTIFY.parse_to_struct_kwargs(table)
    url = fields.pop("url")
    origin = url if value_types.is_secret_reference(url) else url_origin(url)
    notify = ConsumerDefinition(
        "notify", origin, url[len(origin) :], (), 1, None, 15_000_000, "none", "now",
        RetryPolicy(0, 1.0, 0, 0), 0, "refuse", **fields,
    )  # fmt: skip
    service = codec.decode_consumer(notify)
    check_tls_and_egress_settings(table, "url", url, service)
    _check_credentials(table, service)
    table.check_unknown_keys()
    return notify


def check_tls_and_egress_settings(
    table: TableReader, url_key: str, url: str, service: ServiceSettings | JwtPolicy
) -> None:
    """Report TLS and egress settings that are incomplete, ignored or in conflict with `url`."""
    tls = service.tls
    if (tls.certificate is None) != (tls.private_key is None):
        expected = "both tls.certificate and tls.private_key, or neither"
        table.subtable("tls").add_problem("private_key", expected)
    if tls.has_files:
        check_url_uses_tls(table, url_key, url)
    if service.egress.allow:
        table.subtable("egress").warn_no_effect("deny", "egress.allow is set")


def _check_tls_server_name(table: TableReader, url: str) -> None:
    tls = table.subtable("tls")
    if tls.has("server_name") and url and scheme_of(url) != "https":
        tls.add_problem("server_name", "no value, because it applies only to https:// URLs")


def _check_credentials(table: TableReader, service: ServiceSettings, prefix: str = "") -> None:
    """Report incomplete or conflicting credentials. A request has one Authorization header."""
    user, password, bearer = service.auth.user, service.auth.password, service.auth.bearer
    both = f"{prefix}auth.user and {prefix}auth.password"
    auth = table.subtable(f"{prefix}auth")
    if auth.has("user") != auth.has("password"):  # an invalid value is missing from `service`
        auth.add_problem("password" if auth.has("user") else "user", f"both {both}, or neither")
    if bearer is not None and (user or password):
        auth.add_problem("bearer", f"either a bearer token or {both}")
    names = {value_types.normalize_header_name(name) for name, _ in service.headers}
    if (user or password or bearer) and "authorization" in names:
        table.add_problem(
            f"{prefix}headers", f"no Authorization header, because {prefix}auth is set"
        )


def _check_oauth2(table: TableReader, consumer: ConsumerSettings) -> None:
    auth = table.subtable("auth")
    if not options.uses_oauth2(table, consumer):
        auth.warn_no_effect("oauth2", "auth.oauth2.token_url is not set")
        return
    for name in ("token_url", "client_id", "client_secret"):
        if not auth.subtable("oauth2").has(name):
            auth.subtable("oauth2").add_problem(name, "a value, because auth.oauth2 is set")
    for name in filter(auth.has, ("user", "password", "bearer")):
        auth.add_problem(name, "no value, because auth.oauth2 is set", found="a value")
    for name, _ in consumer.headers:
        if name.lower() == "authorization":
            table.add_problem("headers", "no Authorization header, because auth.oauth2 is set")
    token_url = urlsplit(consumer.auth.oauth2.token_url or "")
    if token_url.scheme == "http" and not LOOPBACK_HOST.fullmatch(token_url.hostname or ""):
        auth.subtable("oauth2").warn(
            "token_url", "uses plain HTTP, which exposes the client secret and tokens; use https://"
        )
    if not scheme_of(consumer.url).startswith(("http", "kafka")) and consumer.url:
        auth.add_problem("oauth2", "no value, because it applies only to HTTP and Kafka consumers")


def _check_consumer_selectors(
    table: TableReader, consumer: ConsumerSettings, route_paths: Collection[str] | None
) -> None:
    """Check the request values that a consumer's filter, ordering key and body template select.

    It reports a path variable that none of `route_paths` has, and a filter that matches nothing.
    """
    for key, selector in dict.fromkeys(consumer_selectors(consumer)):
        if selector.source != "path" or not route_paths:
            continue
        if all(selector.name not in parse_route_pattern(path).names for path in route_paths):
            example = f'"/shops/<{selector.name}>"'
            expected = f"a variable of one of the consumer's routes, as in {example}"
            table.add_problem(key, expected, found=f'"{selector}"')
    only, unless = consumer.filter or (), consumer.exclude or ()
    if only and all(any(conditions_imply(wanted, each) for each in unless) for wanted in only):
        expected = "conditions that do not exclude every message that matches filter"
        table.add_problem("exclude", expected)


def _check_bulk_response_filter(table: TableReader, consumer: ConsumerSettings) -> None:
    path = consumer.path or ""
    is_hidden = "filter_path=" in path and "failure_store" not in path
    # Only a data stream has a failure store, and it accepts no ``index`` action.
    if is_hidden and consumer.elasticsearch.action != "index":
        table.warn(
            "path",
            "has a filter_path without items.*.failure_store, so a document that Elasticsearch "
            "diverts to a data stream's failure store counts as delivered; add that field",
        )


def _check_retry_delays(table: TableReader, consumer: ConsumerSettings) -> None:
    if consumer.retry.schedule_us:
        for name in ("initial_interval", "multiplier", "max_interval"):
            table.subtable("retry").warn_no_effect(name, "retry.schedule is set")
    for name, delays in (("retry", consumer.retry), ("breaker", consumer.breaker)):
        if 0 < delays.max_interval_us < delays.initial_interval_us:
            table.subtable(name).add_problem("max_interval", f"at least {name}.initial_interval")


def _check_status_rules(table: TableReader, consumer: ConsumerSettings) -> None:
    rules = consumer.on_status
    statuses = [*rules.retry, *rules.open_breaker, *rules.dead_letter, *rules.success]
    expected = "each status in only one of the lists in on_status"
    for status in repeated_strings(statuses):
        table.add_problem(status, expected, found=f"{format_for_error(status)} twice")

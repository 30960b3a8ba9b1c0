"""Warnings about selectors that are valid, but do not see the value that their author expects.

Selectors read the stored request. Admission has removed some values from it, and delivery adds
others only afterwards.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from crowd.config.selector_uses import consumer_selectors
from crowd.http.server.headers import classify_headers, without_forwarding_headers
from crowd.model.header_classes import belongs_to_whole_request, is_reserved
from crowd.model.message import CLAIM_HEADER_PREFIX
from crowd.model.message_filter import ANY_VALUE, form_only_fields
from crowd.model.selector import MessageFieldSelector
from crowd.model.work_budget import SAFE_WORK_LIMIT_US
from crowd.node.chain_routes import ChainRoutes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.settings import ConsumerSettings

_ADDED_ON_ADMISSION: Final = frozenset({"crowd-producer", "crowd-issuer", "crowd-subject"})

_JSONPATH_INDEX: Final = re.compile(r"\[(?:\*|\d+)\]")


def selector_warnings(configuration: Configuration) -> Iterator[str]:
    has_proxies = bool(configuration.node.trusted_proxies)
    copied_to = ChainRoutes(
        {x.path for x in configuration.routes}, configuration.consumer_settings
    ).targets
    for consumer in configuration.consumer_settings:
        routes = consumer.subscribed_paths([each.path for each in configuration.routes])
        policies = [each for each in configuration.policies if each.path in routes]
        for key, selector in dict.fromkeys(consumer_selectors(consumer)):
            reasons = (
                _reason_on_every_route(selector, has_proxies=has_proxies),
                _reason_of_copies(selector, policies) if copied_to.intersection(routes) else "",
                _reason_of_claim(selector, policies),
                _reason_of_consumer(selector, consumer),
                *(_reason_of_route(selector, each) for each in policies),
            )
            if reason := next(filter(None, reasons), ""):
                yield f"consumer {consumer.name}: {key} selects {selector}, but {reason}"
        yield from _broad_exclusion_warnings(consumer)
        yield from _mixed_body_warnings(consumer)
        for route in configuration.routes:
            if route.path in routes and "GET" in route.methods:
                yield from _stored_get_warnings(consumer, route.path)
        if (consumer.work_limit_us or 0) > SAFE_WORK_LIMIT_US:
            yield (
                f"consumer {consumer.name}: work_limit is above {SAFE_WORK_LIMIT_US // 1_000} ms, so one "
                "message can stall the leader until an election starts; lower it, unless you trust "
                "every producer of its routes and, if key_from reads the body, every client"
            )
    for policy in configuration.policies:
        for text in policy.idempotency_selectors:
            selector = MessageFieldSelector.parse(text)
            if selector.source == "header" and _is_dropped_on_arrival(selector.name.encode()):
                yield f"route {policy.path}: idempotency selects {text}, but crowd removes that header"


def _is_dropped_on_arrival(header_name: bytes) -> bool:
    return not classify_headers([(header_name, b"0")]).forwarded


def _reason_on_every_route(selector: MessageFieldSelector, *, has_proxies: bool) -> str:
    if selector.reads_json and _JSONPATH_INDEX.search(selector.name.partition("/")[2]):
        return "brackets are part of a key; for an array's items, write /items/*/id or /items/0/id"
    if selector.source != "header" or selector.name in _ADDED_ON_ADMISSION or _is_claim(selector):
        return ""
    name = selector.name.encode()
    if is_reserved(name):
        return "Crowd-* headers are added only on delivery, after selectors are evaluated"
    if _is_dropped_on_arrival(name):
        return "crowd removes that header before it stores a request"
    is_forwarding = name == b"x-forwarded-for" or not without_forwarding_headers([(name, b"")])
    if is_forwarding and not has_proxies:
        return (
            "crowd adds its own forwarding headers only on delivery, after selectors are evaluated; "
            "if a load balancer sets this one, list it in node.trusted_proxies"
        )
    return ""


def _is_claim(selector: MessageFieldSelector) -> bool:
    prefix = CLAIM_HEADER_PREFIX.decode().lower()
    return selector.source == "header" and selector.name.startswith(prefix)


def _reason_of_claim(selector: MessageFieldSelector, policies: list[AdmissionPolicy]) -> str:
    tables = (each.jwt.claim_to_headers or () for each in policies if each.jwt)
    passed = (header.lower() for table in tables for _, header in table)
    if _is_claim(selector) and selector.name not in passed:
        return "none of its routes has that header in jwt.claim_to_headers"
    return ""


def _reason_of_copies(selector: MessageFieldSelector, policies: list[AdmissionPolicy]) -> str:
    is_supplied = any(x.requires_auth if selector.reads_producer else x.jwt for x in policies)
    if selector.reads_sender and not is_supplied:
        return "a chain's copy does not name the first route's sender; let the earlier consumer's `transform` write it to a field"
    return ""


def _reason_of_consumer(selector: MessageFieldSelector, consumer: ConsumerSettings) -> str:
    added = {name.lower() for name, _ in consumer.headers}
    if selector.source == "header" and selector.name in added:
        return "it reads the producer's request, not the consumer's `headers`"
    return ""


def _reason_of_route(selector: MessageFieldSelector, policy: AdmissionPolicy) -> str:
    if str(selector) in policy.key_selectors and not selector.reads_body:
        return f'route {policy.path} removes the API key from it; select "producer" instead'
    if policy.jwt and not policy.jwt.forward_token and str(selector) == "header:authorization":
        return (
            f'route {policy.path} removes the token from it; select "header:Crowd-Subject" instead'
        )
    is_kept = selector.source != "header" or selector.name == "content-type"  # with a new value
    if policy.many and not is_kept and belongs_to_whole_request(selector.name.encode()):
        return f"route {policy.path} removes that header when it splits a bulk request"
    if isinstance(policy.many, str) and (
        in_item := re.fullmatch(rf"{re.escape(policy.many)}/(?:\*|\d+)(/.*)", str(selector))
    ):
        return (
            f"route {policy.path} stores each item of {policy.many} as its own message; "
            f"select json:{in_item[1]} instead"
        )
    return ""


def _stored_get_warnings(consumer: ConsumerSettings, route: str) -> Iterator[str]:
    for key, tables in (("filter", consumer.filter), ("exclude", consumer.exclude)):
        for name in form_only_fields(tables or ()):
            yield (
                f"consumer {consumer.name}: {key} selects form:{name}, but route {route} stores GET "
                "requests, whose fields are in the query, so one that would match becomes a dead "
                f"letter; add a table with query:{name} and the same pattern to match either, or "
                "with an unused value to ignore the query, as 0.4.0 did"
            )


def _mixed_body_warnings(consumer: ConsumerSettings) -> Iterator[str]:
    for key, tables in (("filter", consumer.filter), ("exclude", consumer.exclude)):
        for table in tables or ():
            sources = {each.selector.source for each in table if each.selector.reads_body}
            if "json" in sources and len(sources) > 1:
                yield (
                    f"consumer {consumer.name}: one table of {key} needs the body to be both JSON "
                    "and a form; to match either, use an array of tables"
                )


def _broad_exclusion_warnings(consumer: ConsumerSettings) -> Iterator[str]:
    """Warn of ``exclude`` conditions that also drop what their author wants to keep."""
    for table in consumer.exclude or ():
        for condition in table:
            if condition.selector.has_wildcard:
                yield (
                    f"consumer {consumer.name}: exclude {condition.text} drops the whole message if "
                    "one item matches; list the wanted values in `filter` instead"
                )
            # The usual mistake in a spam trap: browsers also submit the fields that are empty.
            elif condition.selector.source == "form" and ANY_VALUE in condition.globs:
                yield (
                    f"consumer {consumer.name}: exclude {condition.text} also matches an empty field; "
                    f'to require an empty field, use filter = {{ "{condition.selector}" = "" }}'
                )

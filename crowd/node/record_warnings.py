"""Warnings about providers' headers that a queue, a table or an HTTP batch would lack.

Some providers say what happened only in a header, as does a CloudEvent in binary mode. A record has
only the headers that its consumer lists, and a batch has none. A route's provider is recognized by
the headers that the route itself reads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.destinations import VOID, destination_of
from crowd.config.selector_uses import consumer_selectors
from crowd.config.settings import QUEUE_HEADERS
from crowd.config.toml_values import format_value
from crowd.model.header_classes import is_event_attribute
from crowd.model.selector import MessageFieldSelector

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.settings import ConsumerSettings

_GITHUB: Final = ("X-GitHub-Event",)

_HEADERS_BY_PREFIX: Final = {
    "x-github-": _GITHUB,
    "x-hub-signature-256": _GITHUB,
    "x-gitea-": ("X-Gitea-Event",),
    "x-shopify-": ("X-Shopify-Topic", "X-Shopify-Shop-Domain"),
    "x-wc-webhook-": ("X-WC-Webhook-Topic", "X-WC-Webhook-Source"),
}
"""By the start of a header that a route reads: the provider's headers that no body repeats."""

_EVENT_ATTRIBUTES: Final = ("ce-type", "ce-id", "ce-source")


def lost_header_warnings(configuration: Configuration) -> Iterator[str]:
    for consumer in configuration.consumer_settings:
        what = "batches" if _is_http_batch(consumer) else "records"
        for route, names in lost_provider_headers(configuration, consumer).items():
            is_event = names[-1] in _EVENT_ATTRIBUTES
            source = "the body of a CloudEvent in binary mode" if is_event else "the body"
            yield (
                f"consumer {consumer.name}: its {what} from route {route} lack {' and '.join(names)}, "
                f"which {source} does not repeat; {_remedy(consumer, names)}"
            )


def _remedy(consumer: ConsumerSettings, names: list[str]) -> str:
    if _is_http_batch(consumer):
        if names[0] in _EVENT_ATTRIBUTES:
            return 'set batch.format = "cloudevents"'
        return f'select "header:{names[0]}" in transform, or remove batch'
    listed = consumer.forward_headers or QUEUE_HEADERS
    if names[-1] in _EVENT_ATTRIBUTES and not _lists_event_attribute(consumer):
        names = [*(name for name in names if name not in _EVENT_ATTRIBUTES), "Content-Type"]
    return f"set forward_headers = {format_value([*listed, *names])}"


def lost_provider_headers(
    configuration: Configuration, consumer: ConsumerSettings
) -> dict[str, list[str]]:
    """Return, by route, the headers that name an event and that `consumer` cannot learn."""
    is_queue = destination_of(consumer.url) not in (None, VOID)
    if not (is_queue or _is_http_batch(consumer)) or consumer.forward_headers == ():
        return {}
    known = _known_headers(consumer)
    routes = consumer.subscribed_paths([each.path for each in configuration.routes])
    lost = {
        policy.path: [
            name
            for name in (*_provider_headers(policy), *_event_attributes(policy))
            if name.lower() not in known
        ]
        for policy in configuration.policies
        if policy.path in routes
    }
    return {route: names for route, names in lost.items() if names}


def _is_http_batch(consumer: ConsumerSettings) -> bool:
    return consumer.batch is not None and destination_of(consumer.url) is None


def _lists_event_attribute(consumer: ConsumerSettings) -> bool:
    return any(is_event_attribute(name.encode()) for name in consumer.forward_headers or ())


def _known_headers(consumer: ConsumerSettings) -> set[str]:
    """Return the lowercase names of the headers whose value reaches a queue, table or batch."""
    known = _headers_fixed_by_filter(consumer)
    has_events = consumer.format != "request"
    if consumer.batch is not None and _is_http_batch(consumer):
        options = {"transform"}
        has_events |= consumer.batch.format == "cloudevents"
    else:
        options = {"transform", "order"}  # the ordering key is the record's key
        known |= consumer.queue_headers
        has_events |= consumer.queues_event_attributes
    known |= {
        each.name
        for option, each in consumer_selectors(consumer)
        if option in options and each.source == "header"
    }
    return known.union(_EVENT_ATTRIBUTES if has_events else ())


def _headers_fixed_by_filter(consumer: ConsumerSettings) -> set[str]:
    """Return the headers that have the same value in every message that passes the filter."""
    fixed = [
        {
            (each.selector.name, each.exact)
            for each in conditions
            if each.selector.source == "header" and len(each.exact) == 1 and not each.globs
        }
        for conditions in consumer.filter or ()
    ]
    return {name for name, _ in set.intersection(*fixed)} if fixed else set()


def _event_attributes(policy: AdmissionPolicy) -> tuple[str, ...]:
    """Return a binary CloudEvent's essential headers if the route shows that it receives events."""
    selectors = map(MessageFieldSelector.parse, policy.idempotency_selectors)
    receives_events = (
        policy.idempotency == "event"
        or (policy.handshake is not None and policy.handshake.form == "cloudevents")
        or any(each.source == "header" and each.name.startswith("ce-") for each in selectors)
    )
    return _EVENT_ATTRIBUTES if receives_events else ()


def _provider_headers(policy: AdmissionPolicy) -> tuple[str, ...]:
    selectors = map(MessageFieldSelector.parse, policy.idempotency_selectors)
    read = [each.name for each in selectors if each.source == "header"]
    # Meta signs like GitHub, but has a handshake, and names the event in the body.
    is_meta = policy.handshake is not None and policy.handshake.form == "meta"
    if (signature := policy.signature) is not None and not is_meta:
        read.append(signature.scheme.header.lower())
    for name in read:
        for prefix, headers in _HEADERS_BY_PREFIX.items():
            if name.startswith(prefix):
                return headers
    return ()

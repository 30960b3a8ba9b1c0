"""Enumeration of the selectors that a consumer's or route's definition uses."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from crowd.config import options
from crowd.model.selector import MessageFieldSelector

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.value_types import BodyTemplate
    from crowd.model.definition import ConsumerDefinition, RouteDefinition


def consumer_selectors(consumer: ConsumerDefinition) -> Iterator[tuple[str, MessageFieldSelector]]:
    """Yield each selector of a consumer, preceded by the name of the option that has it."""
    for option in (options.ONLY, options.UNLESS):
        for table in option.value_or_default(consumer) or ():
            yield from ((option.key, condition.selector) for condition in table)
    with suppress(ValueError):  # "none", "all" and "path" are not selectors
        yield "order", MessageFieldSelector.parse(consumer.order)
    template = options.BODY_CONVERSION.value_or_default(consumer)
    if not isinstance(template, str):
        yield from (("transform", each) for each in selectors_in_template(template))


def route_selectors(route: RouteDefinition) -> list[MessageFieldSelector]:
    """Return the selectors by which a route deduplicates."""
    source = options.PROVIDER_ID.value_or_default(route)
    return list(map(MessageFieldSelector.parse, source)) if isinstance(source, tuple) else []


def selectors_in_template(template: BodyTemplate) -> Iterator[MessageFieldSelector]:
    for value in template.values():
        if isinstance(value, MessageFieldSelector):
            yield value
        else:
            yield from selectors_in_template(value)

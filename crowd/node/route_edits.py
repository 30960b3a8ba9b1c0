"""Finds the requests that an edit of the routes takes from an unchanged consumer. No I/O.

A consumer selects messages by route and by what the route stores. So it is *bypassed* if a request
that it receives gets another route, or another value that its filter reads:

    1. The consumer `audit` subscribes to /hooks/<source>.
    2. An edit adds /hooks/shop, to limit its rate. `audit` would no longer get those requests.
"""

from __future__ import annotations

import hashlib
from functools import cache, cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from crowd.config.credentials import producers_by_credential
from crowd.config.stored_values import settings_by_value, value_read_by
from crowd.model.route_pattern import PLACEHOLDER, parse_route_pattern
from crowd.model.route_regions import may_share_path
from crowd.node.config_record import MessageShape, RouteShape
from crowd.node.producer_filters import named_producers, possible_renames, selects_alike
from crowd.node.route_moves import route_moves
from crowd.producers.admission.guards import RouteGuards

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.settings import ConsumerSettings
    from crowd.model.message_filter import FilterCondition, MessageFilter

PRODUCER: Final = "the producer"
UNKNOWN_VALUE: Final = "a value"
"""What may have changed if only the digest of a file is left."""

_POSSIBLE_NAMES_MAX: Final = 8
"""Added routes that a removed one is compared with, once a consumer has been reported with all."""


class Bypass(NamedTuple):
    """Requests of `old_path` that are now stored on `path`, and that `consumer` may not get."""

    consumer: str
    old_path: str
    path: str
    filtered_value: str = ""
    """The changed value that its filter reads; empty if it does not subscribe to `path`."""
    member: str = ""
    """The member that still has `old_path`, if the consumer would lose only its messages."""

    def __str__(self) -> str:
        relation = "takes them" if may_share_path(self.old_path, self.path) else "may replace it"
        effect, cause = "miss", f"route {self.path} {relation}, and is not in its `routes`"
        if self.member:
            cause = f"member {self.member} has other routes or producers, and its file has no table for it"
        elif self.filtered_value:
            effect = "miss or gain"
            cause = f"route {self.path} may change {self.filtered_value} that its filter reads"
        return f"consumer {self.consumer} may {effect} requests of {self.old_path}, because {cause}"


def route_shapes(config: Configuration) -> dict[str, RouteShape]:
    messages = {each.path: _message_shape(each) for each in config.policies}
    shapes = {
        x.path: RouteShape(x.methods, is_stored=False, reads=x.reads) for x in config.pass_through
    }
    for each in config.routes:
        shapes[each.path] = RouteShape.of(each, messages.get(each.path, MessageShape()))
    checks = {each.path: _digest_checks(each) for each in config.policies}
    return {path: replace(each, checks=checks.get(path, ())) for path, each in shapes.items()}


def _digest_checks(policy: AdmissionPolicy) -> tuple[str, ...]:
    encoded = map(msgspec.json.encode, RouteGuards.of(policy).checks)
    return tuple(hashlib.sha256(each).hexdigest()[:16] for each in encoded)


def _message_shape(policy: AdmissionPolicy) -> MessageShape:
    return MessageShape(producers_by_credential(policy), settings_by_value(policy))


class RouteEdit:
    """The difference between the routes of two files, by path."""

    def __init__(self, old: Mapping[str, RouteShape], new: Mapping[str, RouteShape]) -> None:
        self._old, self._new = old, new
        self._moves = route_moves(old, new)
        stored = {path for path, each in old.items() if each.is_stored}
        self._added = [path for path, each in new.items() if each.is_stored and path not in stored]
        self._added_by_shape = {parse_route_pattern(each).shape: each for each in self._added}
        self._successors = cache(self._find_successors)

    def bypasses(self, consumer: ConsumerSettings) -> Iterator[Bypass]:
        message_filter = consumer.message_filter
        subscribed = {*consumer.subscribed_paths(self._new)}
        tables = *(consumer.filter or ()), *(consumer.exclude or ())
        on_path = [each for table in tables for each in table if each.selector.source == "path"]

        def bypass(old_path: str, path: str) -> Bypass | None:
            if path not in subscribed:
                return Bypass(consumer.name, old_path, path)
            old, new = self._old[old_path].message, self._new[path].message
            changed = (x for x in on_path if self._changes_variable(x, old_path, path))
            value = next((str(x.selector) for x in changed), "") or _changed_value(
                message_filter, old, new
            )
            return Bypass(consumer.name, old_path, path, value) if value else None

        possible_names = self._added
        for old_path in consumer.subscribed_paths(self._affected if message_filter else ()):
            if old_path not in self._old or not self._old[old_path].is_stored:
                # An earlier edit removed the route, and this one may restore it under another name.
                path = self._added_by_shape.get(parse_route_pattern(old_path).shape)
                if path is not None and path not in subscribed:
                    yield Bypass(consumer.name, old_path, path)
                continue
            paths = self._successors(old_path)
            is_removed = not paths and old_path not in self._new
            if is_removed and all(bypass(old_path, each) for each in possible_names):
                # Its producers may move to any new route.
                paths, possible_names = possible_names, possible_names[:_POSSIBLE_NAMES_MAX]
            yield from filter(None, (bypass(old_path, each) for each in paths))

    def changed_messages(
        self, consumer: ConsumerSettings
    ) -> Iterator[tuple[str, MessageShape | None, MessageShape]]:
        """Yield the consumer's routes that may store requests differently, with the old and new shape."""
        named, subscribed = named_producers(consumer), {*consumer.subscribed_paths(self._new)}
        removed: list[MessageShape | None] = []
        for old_path in self._affected:
            old, paths = self._old[old_path].message, self._successors(old_path)
            has_named = old is None or not named.isdisjoint(old.producers.values())
            if not paths and has_named and old not in removed:
                removed.append(old)
                paths = self._added  # its producers may move to any new route
            for path in paths:
                if path in subscribed and (new := self._new[path].message) and new != old:
                    yield path, old, new

    def _changes_variable(self, condition: FilterCondition, old_path: str, path: str) -> bool:
        """Return whether a condition on a path variable may have another result on the new route."""
        name = condition.selector.name
        old, new = parse_route_pattern(old_path), parse_route_pattern(path)
        if old.shape == new.shape:  # delivery finds a variable under its other name
            before, after = ([x[3] for x in PLACEHOLDER.finditer(y)] for y in (old_path, path))
            return name in old.names & new.names and before.index(name) != after.index(name)
        if name not in self._old_variables:
            return bool(old.names)  # an earlier edit may have renamed it
        had, has = _example_values(name, old_path, path)
        if had and has is None and had in path.split("/"):  # the new route fixes its value
            return condition.matches([had])
        return had != has

    @cached_property
    def _old_variables(self) -> set[str]:
        return {name for each in self._old for name in parse_route_pattern(each).names}

    @cached_property
    def _affected(self) -> list[str]:
        stored = {path: each for path, each in self._old.items() if each.is_stored}
        return [x for x in stored if stored[x] != self._new.get(x) or self._successors(x) != [x]]

    def _find_successors(self, old_path: str) -> list[str]:
        """Return the stored routes that now get requests of `old_path`, which may be one of them."""
        moved = [x.path for x in self._moves.leaving(old_path) if x.was_stored and x.is_stored]
        is_kept = old_path in self._new and self._new[old_path].is_stored
        return [old_path, *moved] if is_kept else moved


def moves_variable(name: str, old_path: str, path: str) -> bool:
    """Return whether a request that moves to a route of another shape gets another value for `name`."""
    is_renamed = parse_route_pattern(old_path).shape == parse_route_pattern(path).shape
    return not is_renamed and len({*_example_values(name, old_path, path)}) > 1


def _example_values(name: str, old_path: str, path: str) -> tuple[str | None, str | None]:
    """Return a variable's value on both routes; without a shared path, "" stands for any value."""
    old, new = parse_route_pattern(old_path), parse_route_pattern(path)
    example = old.example_path(new)
    had, has = old.variables(example), new.variables(example)
    if had is None or has is None:
        had, has = dict.fromkeys(old.names, ""), dict.fromkeys(new.names, "")
    return had.get(name), has.get(name)


def _changed_value(
    message_filter: MessageFilter | None, old: MessageShape | None, new: MessageShape | None
) -> str:
    if message_filter is None or old == new:
        return ""
    if old is None or new is None:
        return UNKNOWN_VALUE
    renames = possible_renames(old.producers, new.producers)
    if not all(selects_alike(message_filter, *each) for each in renames):
        return PRODUCER
    for table in (*message_filter.only, *message_filter.unless):
        for value in (value_read_by(x.selector) for x in table):
            if old.values.get(value) != new.values.get(value):
                return value
    return ""

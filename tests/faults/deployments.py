"""A model of a configuration file's routes and consumers, and random edits of it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterable, Mapping, Sequence

PATHS = ("/orders", "/leads", "/hooks", "/events", "/carts")
CONSUMERS = ("crm", "audit", "billing", "mailer")
TYPES = ("created", "paid", "deleted")
"""The values of a message's field ``type``, which filters select."""

_FAST_RETRIES = {"initial_interval": "100 ms", "max_interval": "200 ms"}


@dataclass(frozen=True)
class Subscription:
    """A consumer's table. Empty `routes` or `types` mean all of them."""

    routes: frozenset[str] = frozenset()
    types: frozenset[str] = frozenset()

    def has_route(self, path: str) -> bool:
        return not self.routes or path in self.routes

    def has_type(self, message_type: str) -> bool:
        return not self.types or message_type in self.types


@dataclass(frozen=True)
class Deployment:
    """The paths that a file stores or only forwards, and its consumers by name."""

    stored: frozenset[str]
    forwarded: frozenset[str]
    consumers: Mapping[str, Subscription]

    @property
    def paths(self) -> list[str]:
        return sorted(self.stored | self.forwarded)

    def tables(self, consumer_url: str, upstream_url: str) -> dict[str, Any]:
        """Return the file's tables. A consumer's name is appended to `consumer_url`."""
        routes = [{"path": path} for path in sorted(self.stored)]
        forward = {"store": False, "upstream": upstream_url}
        routes += [{"path": path, **forward} for path in sorted(self.forwarded)]
        consumers = [
            {
                "name": name, "url": f"{consumer_url}/{name}", "routes": sorted(each.routes),
                "retry": _FAST_RETRIES, "breaker": _FAST_RETRIES,
                **({"filter": {"json:/type": sorted(each.types)}} if each.types else {}),
            }
            for name, each in sorted(self.consumers.items())
        ]  # fmt: skip
        return {"route": routes, "consumer": consumers}

    def with_consumer(self, name: str, subscription: Subscription) -> Deployment:
        return replace(self, consumers={**self.consumers, name: subscription})

    def with_stored_path_replaced(self, old: str, *new: str) -> Deployment:
        """Replace a path in the routes and subscriptions, and omit consumers left without one."""
        consumers = {}
        for name, each in self.consumers.items():
            if old not in each.routes:
                consumers[name] = each
            elif routes := each.routes - {old} | set(new):
                consumers[name] = replace(each, routes=routes)
        return replace(self, stored=self.stored - {old} | set(new), consumers=consumers)


FIRST = Deployment(
    frozenset(PATHS[:3]),
    frozenset(),
    {
        "crm": Subscription(frozenset(PATHS[:2]), frozenset(TYPES[:2])),
        "audit": Subscription(frozenset(PATHS[1:3])),
    },
)


def random_edit(rng: random.Random, history: Sequence[Deployment]) -> tuple[str, Deployment]:
    """Return the name and result of an edit of the last file in `history`."""
    while True:
        name = rng.choice(list(EDITS))
        edited = EDITS[name](rng, history)
        if edited and edited.stored and edited.consumers and edited != history[-1]:
            return name, edited


def with_bypassed_consumers(
    file: Deployment, history: Sequence[Deployment], loaded: Iterable[Deployment]
) -> Deployment:
    """Subscribe each deleted consumer whose route `file` may rename, as the manual requires.

    That includes one whose table returns with the new name, while a node's file lacks the table.
    A new file that adds a route also lists each deleted consumer that would receive it.
    """
    latest = _latest_tables(history)
    lacking = [each for each in loaded if file.stored - each.stored]
    for old in lacking:
        added, renamed = file.stored - old.stored, old.stored - file.stored
        for name, each in latest.items():
            if (table := file.consumers.get(name)) is None:
                is_bypassed = each.routes & renamed
            else:
                is_moved = table.routes & added and any(map(each.has_route, renamed))
                is_bypassed = is_moved and name not in old.consumers
            if is_bypassed:
                file = file.with_consumer(name, replace(each, routes=frozenset()))
    for name, each in latest.items() if lacking and file not in history else ():
        if name not in file.consumers and any(map(each.has_route, file.stored)):
            file = file.with_consumer(name, replace(each, routes=each.routes & file.stored))
    return file


def rollout_steps(file: Deployment, history: Sequence[Deployment]) -> list[Deployment]:
    """Return the files that lead to `file`. A table lists all routes before it loses its `routes`."""
    listing = omitting = last = history[-1]
    for name, each in _latest_tables(history).items():
        if each.routes and not file.consumers.get(name, each).routes:
            listing = listing.with_consumer(name, replace(each, routes=last.stored))
            omitting = omitting.with_consumer(name, replace(each, routes=frozenset()))
    return [file] if omitting is last or file in history else [listing, omitting, file]


def _latest_tables(history: Sequence[Deployment]) -> dict[str, Subscription]:
    return {name: each for old in history for name, each in old.consumers.items()}


def _subset(rng: random.Random, values: Sequence[str]) -> frozenset[str]:
    return frozenset(rng.sample(values, rng.randint(0, min(2, len(values)))))


def _unused_path(rng: random.Random, file: Deployment) -> str | None:
    unused = [path for path in PATHS if path not in file.paths]
    return rng.choice(unused) if unused else None


def _add_route(rng: random.Random, history: Sequence[Deployment]) -> Deployment | None:
    """Store a new or forwarded path, and subscribe a consumer to it."""
    file = history[-1]
    if not (paths := [path for path in PATHS if path not in file.stored]):
        return None
    path, name = rng.choice(paths), rng.choice(sorted(file.consumers))
    file = replace(file, stored=file.stored | {path}, forwarded=file.forwarded - {path})
    known = file.consumers[name]
    return file.with_consumer(name, replace(known, routes=known.routes and known.routes | {path}))


def _rename_route(rng: random.Random, history: Sequence[Deployment]) -> Deployment | None:
    file = history[-1]
    if (new := _unused_path(rng, file)) is None:
        return None
    return file.with_stored_path_replaced(rng.choice(sorted(file.stored)), new)


def _remove_route(rng: random.Random, history: Sequence[Deployment]) -> Deployment:
    path = rng.choice(history[-1].paths)
    file = history[-1].with_stored_path_replaced(path)
    return replace(file, forwarded=file.forwarded - {path})


def _unstore_route(rng: random.Random, history: Sequence[Deployment]) -> Deployment:
    path = rng.choice(sorted(history[-1].stored))
    file = history[-1].with_stored_path_replaced(path)
    return replace(file, forwarded=file.forwarded | {path})


def _change_filter(rng: random.Random, history: Sequence[Deployment]) -> Deployment:
    file = history[-1]
    name = rng.choice(sorted(file.consumers))
    return file.with_consumer(name, replace(file.consumers[name], types=_subset(rng, TYPES)))


def _change_subscription(rng: random.Random, history: Sequence[Deployment]) -> Deployment:
    file = history[-1]
    name, routes = rng.choice(sorted(file.consumers)), _subset(rng, sorted(file.stored))
    return file.with_consumer(name, replace(file.consumers[name], routes=routes))


def _add_consumer(rng: random.Random, history: Sequence[Deployment]) -> Deployment | None:
    file = history[-1]
    if not (names := [name for name in CONSUMERS if name not in file.consumers]):
        return None
    subscription = Subscription(_subset(rng, sorted(file.stored)), _subset(rng, TYPES))
    return file.with_consumer(rng.choice(names), subscription)


def _roll_back(rng: random.Random, history: Sequence[Deployment]) -> Deployment:
    return rng.choice(history[-4:])


EDITS: Mapping[str, Callable[[random.Random, Sequence[Deployment]], Deployment | None]] = {
    "add route": _add_route,
    "rename route": _rename_route,
    "remove route": _remove_route,
    "unstore route": _unstore_route,
    "change filter": _change_filter,
    "change subscription": _change_subscription,
    "add consumer": _add_consumer,
    "roll back": _roll_back,
}
"""Each returns the edited file, or None if the edit is impossible."""

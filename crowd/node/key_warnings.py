"""Warnings about the replacement of idempotency keys (`crowd.producers.shared_keys`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.toml_values import format_value
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.route_warnings import abbreviate_names
from crowd.producers.shared_keys import (
    changed_decisions,
    colliding_producers,
    kept_keys,
    open_route_collisions,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.producers.shared_keys import KeptKeys


def shared_key_warnings(configuration: Configuration) -> Iterator[str]:
    """Yield the warnings that need only the file."""
    colliding = _names(colliding_producers(configuration))
    for names in sorted(colliding):
        yield (
            f"producers {abbreviate_names(names)} keep their Idempotency-Key at the same API, which "
            "may take one's request for a retry of another's; name only one in keep_idempotency_keys"
        )
    undeclared = {x.path for x in configuration.policies if x.keep_idempotency_keys is None}
    on_one_host = (x for x in colliding_producers(configuration, by_host=True) if x[0] & undeclared)
    for names in sorted(_names(on_one_host) - colliding):
        yield (
            f"producers {abbreviate_names(names)} keep their Idempotency-Key at different paths of "
            "one host. If that is one API, it may take one's request for a retry of another's; set "
            "keep_idempotency_keys on their routes, and name only one producer for each API"
        )
    # A stored route deduplicates a client's retry itself, so its API never sees the second key.
    passed = {route.path for route in configuration.pass_through}
    decisions = kept_keys(configuration)
    for policy in configuration.policies:
        is_undeclared = policy.path in passed and policy.keep_idempotency_keys is None
        if is_undeclared and not all(decisions.get(policy.path, {}).values()):
            yield (
                f"route {policy.path} replaces each Idempotency-Key only because several producers "
                "reach its API, and a retry that spans a change of that runs twice; set "
                "keep_idempotency_keys to the producer whose own keys the API already knows, or "
                "else to []"
            )
    for path, open_paths in sorted(open_route_collisions(configuration).items()):
        yield (
            f"route {path} keeps its producer's Idempotency-Key at an API that the clients of "
            f"{abbreviate_names(sorted(open_paths))} reach without authentication, so the API may "
            "take one's request for a retry of another's; set keep_idempotency_keys = [] to keep "
            f"them apart, or {format_value(list(decisions[path]))} to leave the keys as they are"
        )


def cluster_key_warnings(
    configuration: Configuration, consumers: Iterable[ConsumerSettings]
) -> Iterator[ConfigWarning]:
    """Warn of keys that collide at one of the cluster's `consumers`, which the file does not show."""
    in_cluster = _names(colliding_producers(configuration, consumers))
    for names in sorted(in_cluster and in_cluster - _names(colliding_producers(configuration))):
        yield ConfigWarning(
            WarningKind.KEYS_COLLIDE,
            "Several producers keep their idempotency keys at one API",
            f"the cluster's consumers send the Idempotency-Key of {abbreviate_names(names)} to one "
            "API, which may take one's request for a retry of another's",
            "set `keep_idempotency_keys` on their routes, name only one of them, and reload",
        )


def key_change_warnings(before: KeptKeys, configuration: Configuration, when: str) -> Iterator[str]:
    """Warn of producers whose keys reach the API differently. `when` says from when on."""
    after = kept_keys(configuration)
    for path, changed in changed_decisions(before, after).items():
        verb = "no longer replaces" if all(changed.values()) else "replaces"
        were_kept = [name for name, is_kept in before[path].items() if is_kept]
        yield (
            f"route {path} {verb} the Idempotency-Key of {abbreviate_names(list(changed))} {when}, "
            "so a retry that spans the change runs twice; to prevent that, set "
            f"keep_idempotency_keys = {format_value(were_kept)}"
        )
    for path in sorted(before.keys() & after.keys()):
        old, new = before[path], after[path]
        gone = [name for name in old if name not in new]
        added = [name for name in new if name not in old]
        if gone and added and not all([*map(old.get, gone), *map(new.get, added)]):
            yield (
                f"route {path} has {abbreviate_names(added)} in place of {abbreviate_names(gone)} "
                f"{when}. A replaced Idempotency-Key depends on the producer's name, so if this "
                "renames a producer, a retry that spans the change runs twice"
            )


def unreplaced_keys(configuration: Configuration) -> KeptKeys:
    """Return the decisions of crowd 0.3.0 and earlier, which replaced no key."""
    return {path: dict.fromkeys(names, True) for path, names in kept_keys(configuration).items()}


def _names(collisions: Iterable[tuple[set[str], set[str]]]) -> set[tuple[str, ...]]:
    return {tuple(sorted(names)) for _, names in collisions}

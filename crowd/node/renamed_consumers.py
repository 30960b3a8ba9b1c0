"""Detects the renames of consumers that delivery cannot handle. No I/O.

- An ordered consumer is renamed together with one of its routes. During the rollout, the old name gets one
  route's messages and the new name the other's, and neither can keep a key in order across both.
- The old name is reused for another destination, as in a swap. The backlog stays with the name.

`crowd.node.withheld_file` refuses such a file. For any other rename, delivery keeps the order
(`crowd.delivery.replaced_consumers`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.delivery.replaced_consumers import shares_order
from crowd.ledger.renames import Fingerprint, Resemblance, possible_new_names
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import sets_pace
from crowd.node.config_edits import consumers_in_force, digest_options, digest_table

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

RENAME_REMEDY: Final = (
    "rename the route on every member first, and the consumer in a later edit. If their order does not matter, "
    "first run `crowd consumer apply` with the new table"
)

REUSED_NAME_REMEDY: Final = (
    "keep the name for the old destination, and give the other one a new name. If its messages are meant for "
    "the new destination, first run `crowd consumer apply` with both tables"
)


class RenamedWithRoute(NamedTuple):
    old: str
    new: str
    old_path: str


def find_renamed_with_routes(config: Configuration, ledger: Ledger) -> Iterator[RenamedWithRoute]:
    if not ledger.config_hash_by_node.keys() - {config.node.name}:
        return  # no other member accepts messages on the old route
    listed, stored = {x.name for x in config.consumers}, {x.path for x in config.routes}
    gone = sorted(ledger.routes.keys() - ledger.retired_paths() - stored)
    dropped = [x.settings for x in ledger.non_replay_consumers() if x.settings.name not in listed]
    for table in config.consumer_settings if gone else ():
        if ledger.consumer_id(table.name) is not None:
            continue
        for old in (each for each in dropped if shares_order(each, table)):
            lost = [x for x in gone if old.subscribes_to(x) and not table.subscribes_to(x)]
            has_new_route = any(x not in old.subscribed_paths(ledger.routes) for x in table.routes)
            if lost and has_new_route and any(possible_new_names(old, [table])):
                yield RenamedWithRoute(old.name, table.name, lost[0])


def find_reused_names(
    config: Configuration, ledger: Ledger, baseline: FileDigests
) -> Iterator[tuple[str, str]]:
    """Yield each consumer that an edit of `baseline` moves, and the table that takes its destination.

    An empty backlog is no exception, because messages can arrive until the edit commits.
    """
    in_force, stored = consumers_in_force(ledger), {each.path for each in config.routes}
    changed = {
        table.name: (table, Fingerprint.of(decode_consumer(table)))
        for table in config.consumers
        if in_force.get(table.name) != table
    }
    for name in sorted(changed.keys() & in_force.keys()):
        current = in_force[name]
        if baseline.tables.get(consumer_label(name)) != digest_table(current):
            continue  # the file may be outdated, and then its table does not apply
        old = Fingerprint.of(decode_consumer(current))
        if (kept := old.resemblance(changed[name][1])) >= Resemblance.DESTINATION:
            continue
        for table, new in (x for x in changed.values() if _may_share_route(current, x[0], stored)):
            level, had = old.resemblance(new), in_force.get(table.name)
            if level > max(kept, Resemblance.ADDRESS) and (
                had is None or old.resemblance(Fingerprint.of(decode_consumer(had))) < level
            ):
                yield name, table.name
                break


def _may_share_route(old: ConsumerDefinition, new: ConsumerDefinition, stored: set[str]) -> bool:
    """Assume that a route which is no longer `stored` was renamed."""
    paths = {*old.subscribed_paths(stored)}
    return not (paths <= stored and paths.isdisjoint(new.subscribed_paths(stored)))


def has_successor(name: str, config: Configuration, ledger: Ledger) -> bool:
    """Return whether `config` lacks a consumer, and has another table that may be its new name."""
    if (number := ledger.consumer_id(name)) is None or any(
        x.name == name for x in config.consumers
    ):
        return False
    old = ledger.consumers[number].settings
    return any(possible_new_names(old, config.consumer_settings))


def renamed_consumer_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Announce the delays and refusals that an edit may meet. A record has only digests of destinations."""
    yield from _reused_name_notes(previous, config)
    labels = {consumer_label(each.name) for each in config.consumers}
    for table in config.consumer_settings if previous.options.keys() - labels else ():
        if consumer_label(table.name) not in previous.tables:
            backlog = "" if table.order == "none" else ", or is ordered and has earlier messages"
            yield (
                f"if consumer {table.name} replaces one with the same address, it does not start while that is paused{backlog}; "
                "to start it at once, remove the old one, or keep both tables in every file"
            )
            yield (
                f"a node refuses this file if {table.name} may replace a consumer, but lacks a change that a command or another member made to it; "
                f"copy that change from `crowd consumer show`, or first run `crowd consumer apply` with {table.name}"
            )
            if (
                table.order != "none"
                and table.routes
                and previous.routes.keys() - {x.path for x in config.routes}
            ):
                yield f"if {table.name} also replaces that consumer's route, a node refuses this file; {RENAME_REMEDY}"


def _reused_name_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name each table that has another's former ``url``, and newly has a value which that gave up."""
    has = {each.name: digest_options(each) for each in config.consumers}
    had = {name: previous.options.get(consumer_label(name), {}) for name in has}
    edited = [name for name in has if has[name] != had[name]]
    for name in edited:
        given_up = had[name].items() - has[name].items()
        for other in (x for x in edited if has[x]["url"] == had[name].get("url")):
            taken = dict(given_up & (has[other].items() - had[other].items()))
            if not all(map(sets_pace, taken)):
                yield f"a node may refuse this file if consumer {other} takes the former destination of {name}; {REUSED_NAME_REMEDY}"
                break

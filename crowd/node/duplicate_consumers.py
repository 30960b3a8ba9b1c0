"""Warns of two consumers that deliver to one destination, and advises how to remove one. No I/O.

Invariant: it advises ``--backlog drop`` only if the other consumer still has to deliver every message
of that backlog which a file has promised to the destination. An orphan may have no such message left.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.destinations import describe_merging, is_void
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.renames import Fingerprint, Resemblance, replaces, resemblance
from crowd.ledger.table_changes import altering_options
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.previous_file import current_member
from crowd.node.producer_filters import select_different_producers
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Iterable, Iterator, Mapping

    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer

_FINISH_REPLAYS: Final = ". First let its replays finish, because that cancels them"


class _Duplicate(NamedTuple):
    kept: Consumer
    surplus: Consumer
    obstacle: str
    """What to do before the backlog of ``surplus`` may be dropped, or ""."""


def duplicate_warnings(
    consumers: list[Consumer], from_file: Container[int], named: Container[str], ledger: Ledger
) -> list[ConfigWarning]:
    """`from_file` has the IDs of the consumers that came from any file, and `named` the names in this node's."""
    current = _current_names(named, ledger)
    duplicates = _find_duplicates(consumers, from_file, current, ledger)
    configured = (x for x in consumers if x.settings.name in current)
    covered = _routes_by_destination(configured) if duplicates else {}
    by_surplus = {x.surplus.id: x.obstacle for x in duplicates if x.obstacle}
    warnings = []
    for kept, surplus, own in duplicates:
        advice = own or by_surplus.get(surplus.id) or _drop_advice(surplus, kept)
        warnings.append(
            _duplicate_consumer_warning(kept, surplus, advice, current, covered, ledger)
        )
    return warnings


def duplicates_that_need_backlog(
    consumers: list[Consumer], from_file: Container[int], named: Container[str], ledger: Ledger
) -> set[str]:
    """Return the consumers whose warning in `duplicate_warnings` rules out dropping the backlog."""
    duplicates = _find_duplicates(consumers, from_file, _current_names(named, ledger), ledger)
    return {each.surplus.settings.name for each in duplicates if each.obstacle}


def _current_names(named: Container[str], ledger: Ledger) -> Container[str]:
    # During a rename, an outdated file has only the name that is to be removed.
    file = ledger.promises.files.get(current_member(ledger))
    return file.by_consumer if file else named


def _find_duplicates(
    consumers: list[Consumer], from_file: Container[int], current: Container[str], ledger: Ledger
) -> list[_Duplicate]:
    pairs = *_duplicate_pairs(consumers), *_replaced_pairs(consumers, from_file, ledger)
    roles = [_kept_and_surplus(*each, current, ledger) for each in pairs]
    # A split consumer has a warning for each part. They share its routes, and any can rule out the drop.
    routes = defaultdict[int, int](int)
    for kept, surplus in roles:
        routes[surplus.id] |= kept.route_mask
    return [
        _Duplicate(kept, x, _obstacle_to_drop(x, kept, routes[x.id], ledger)) for kept, x in roles
    ]


def _duplicate_pairs(consumers: list[Consumer]) -> Iterator[tuple[Consumer, Consumer]]:
    """Yield an older and a newer consumer with one destination and a common route."""
    groups: dict[Hashable, list[Consumer]] = {}
    routes: dict[Hashable, int] = {}
    for consumer in consumers:
        if is_void(consumer.settings):
            continue
        key = Fingerprint.of(consumer.settings).duplicate_key
        if routes.get(key, 0) & consumer.route_mask:
            older = next(each for each in groups[key] if each.route_mask & consumer.route_mask)
            yield older, consumer
        groups.setdefault(key, []).append(consumer)
        routes[key] = routes.get(key, 0) | consumer.route_mask


def _routes_by_destination(consumers: Iterable[Consumer]) -> dict[Hashable, int]:
    routes: dict[Hashable, int] = {}
    for each in consumers:
        key = Fingerprint.of(each.settings).duplicate_key
        routes[key] = routes.get(key, 0) | each.route_mask
    return routes


def _replaced_pairs(
    consumers: list[Consumer], from_file: Container[int], ledger: Ledger
) -> Iterator[tuple[Consumer, Consumer]]:
    """Yield a consumer that a file has dropped, and one that takes its place without being a duplicate."""
    files = ledger.promises.files.values()
    dropped = [
        each
        for each in consumers
        if each.id in from_file
        and not all(each.settings.name in file.by_consumer for file in files)
        and not is_void(each.settings)
    ]
    fingerprints = {x.id: Fingerprint.of(x.settings) for x in consumers} if dropped else {}
    for old in dropped:
        for new in (x for x in consumers if x.id > old.id and x.route_mask & old.route_mask):
            level = fingerprints[old.id].resemblance(fingerprints[new.id])
            is_similar = Resemblance.ADDRESS < level < Resemblance.DESTINATION_AND_FILTER
            is_replaced = is_similar and replaces(new, old, ledger)
            if is_replaced and not select_different_producers(old.settings, new.settings):
                yield old, new


def _kept_and_surplus(
    older: Consumer, newer: Consumer, configured_names: Container[str], ledger: Ledger
) -> tuple[Consumer, Consumer]:
    keeps_older = older.settings.name in configured_names and not (
        newer.settings.name in configured_names and _own_paths(newer, older.route_mask, ledger)
    )
    return (older, newer) if keeps_older else (newer, older)


def _duplicate_consumer_warning(
    kept: Consumer,
    removed: Consumer,
    backlog_advice: str,
    configured_names: Container[str],
    covered: Mapping[Hashable, int],
    ledger: Ledger,
) -> ConfigWarning:
    """`covered` is the result of `_routes_by_destination` for the configured consumers."""
    first, second = sorted((kept, removed), key=lambda each: each.id)
    older, newer, surplus = first.settings.name, second.settings.name, removed.settings.name
    do = f"remove one with `crowd consumer remove {surplus}`{backlog_advice}"
    if surplus in configured_names:
        do = f"give the two consumers different `routes`, or delete one from the configuration files and run `crowd consumer remove {surplus}`"
    elif surplus == newer and not _own_paths(kept, removed.route_mask, ledger):
        do += f". To finish a rename instead, replace {older} with {newer} in the files"
    why = f"consumers {older} and {newer} send a route to the same destination"
    title = f"{older} and {newer} deliver every message twice"
    level = resemblance(first.settings, second.settings)
    if level < Resemblance.DESTINATION_AND_FILTER:
        title = f"{older} and {newer} may deliver messages twice"
    if level is Resemblance.DESTINATION:
        why += f", and {surplus} still sends what its own filter selects"
    elif level < Resemblance.DESTINATION:
        why = f"consumers {older} and {newer} send a route to one address, with other credentials, headers or URLs"
        do = f"if that is the same destination, {do}"
    remaining = kept.route_mask
    if surplus not in configured_names:  # it may have been split into several consumers
        remaining |= covered.get(Fingerprint.of(kept.settings).duplicate_key, 0)
    own_paths = {
        kept.settings.name: _own_paths(kept, removed.route_mask, ledger),
        surplus: _own_paths(removed, remaining, ledger),
    }
    for name, paths in own_paths.items():
        if paths:
            title = f"{older} and {newer} may deliver messages twice"
            why += f"; only {name} gets {abbreviate_names(paths)}"
    if merging := describe_merging(kept.settings):
        title = f"{older} and {newer} share a destination that keeps one copy"
        why += f". {merging}, whatever fields the other has"
    if may_exclude_more(removed.definition, kept.definition):
        do = f"keep {surplus} if the destination needs messages that the filter of {kept.settings.name} drops, and no other consumer sends them. Otherwise {do}"
    if own_paths[surplus]:
        do = f"if the destination needs those routes, first add them to {kept.settings.name}. Otherwise {do}"
    return ConfigWarning(WarningKind.DUPLICATE, title, why, do, surplus)


def _own_paths(consumer: Consumer, shared_mask: int, ledger: Ledger) -> list[str]:
    """Return the routes that only `consumer` receives, and that a member still stores."""
    mask = consumer.route_mask & ~shared_mask
    if ledger.promises.files:
        mask &= ledger.promises.stored_routes()
    return [path for path, route in ledger.routes.items() if mask >> route.id & 1]


def _obstacle_to_drop(surplus: Consumer, kept: Consumer, routes: int, ledger: Ledger) -> str:
    """Say what to do first; "" if all of the backlog is still pending for the other consumer.

    A message that is settled there may have gone to another URL, or have been purged. And if it arrived,
    a later copy of an older write with its key could stay the last.
    """
    name, other = surplus.settings.name, kept.settings.name
    if any(each.backlog for each in ledger.replays_of(name)):
        return _FINISH_REPLAYS
    if not _would_get_backlog(kept, surplus, routes, ledger):
        return f". First let it deliver any backlog, and resume it if it is paused: {other} may lack those messages"
    is_ahead = _has_result_after(kept, surplus.watermark, ledger)
    if (is_ahead or not kept.paused) and surplus.id > kept.id and not surplus.has_started:
        # It would wait for the other one, so a pause would stop both.
        return f". {name} has not started; if it has a backlog, first let {other} deliver its own, and resume both if they are paused"
    if is_ahead or not kept.paused:
        resume = f"resume {name} and let it" if surplus.paused and is_ahead else f"let {name}"
        pause = f"keep {other} paused" if kept.paused else f"pause {other}"
        return (
            f". If it has a backlog, {pause}, and {resume} catch up until `crowd status` says that you can drop the rest. "
            f"Meanwhile, {other} builds a backlog, and its waiting clients get crowd's own 200"
        )
    return ""


def _drop_advice(surplus: Consumer, kept: Consumer) -> str:
    other = kept.settings.name
    is_same = kept.settings.message_filter == surplus.settings.message_filter
    selected = "those messages" if is_same else "those of them that its filter selects"
    selected += " on its routes" if surplus.route_mask & ~kept.route_mask else ""
    return f". If it has a backlog, add `--backlog drop`: {other} also gets {selected}. Then resume {other}"


class OrphanBacklog(NamedTuple):
    is_unpromised: bool
    """Whether all that it has yet to receive is known to be newer than the last file with its table."""
    advice: str


def judge_orphan_backlog(orphan: Consumer, ledger: Ledger) -> OrphanBacklog:
    """Say when a consumer that no file has can go. If it is slower than the traffic, its backlog never ends."""
    if any(each.backlog for each in ledger.replays_of(orphan.settings.name)):
        advice = _FINISH_REPLAYS
    elif ledger.dead_letters.dead_letters_to_redeliver(orphan.id, 0, 1):
        advice = ". First let it deliver the dead letters in `crowd dlq list --state pending`"
    elif not ledger.retired_files.by_hash:
        advice = ""  # below log format 6, the ledger does not record when a file was replaced
    elif end := orphan.end_of_backlog_on(-1, through=_end_of_promise(orphan, ledger)):
        advice = f". First let it deliver its backlog through position {end}; `crowd status` then says how to drop the rest"
    else:
        advice = ". If the removal refuses a backlog, add `--backlog drop`: those messages arrived after the last file lost its table"
        return OrphanBacklog(is_unpromised=True, advice=advice)
    return OrphanBacklog(is_unpromised=False, advice=advice)


def is_backlog_left_to(others: Iterable[Consumer], orphan: Consumer, ledger: Ledger) -> bool:
    """Return whether one of `others` is known to get each pending message of `orphan`, and each later one."""
    first = orphan.watermark + 1
    if orphan.filter_history.at(first) is not None:
        return False
    stored = ledger.promises.stored_routes()
    uncovered = orphan.route_mask_with_backlog & stored
    for other in others:
        if uncovered & other.route_mask and _gets_messages_from(first, other, orphan, ledger):
            uncovered &= ~other.route_mask
    return not uncovered


def _gets_messages_from(first: int, other: Consumer, orphan: Consumer, ledger: Ledger) -> bool:
    """Return whether `other` gets all that `orphan` selects on their common routes, from position `first` on."""
    is_subscribed = max(other.from_position, other.position_of_last_route_change) < first
    may_filter = (
        may_exclude_more(orphan.definition, other.definition)
        or other.filter_history.at(first) is not None
        or other.has_restricted_routes
    )
    may_discard = (
        is_void(other.settings)
        or other.settings.when_full == "skip"
        or ledger.dropped.has_any_after(other.id, first - 1)
    )
    return is_subscribed and not (may_filter or may_discard)


def _has_result_after(consumer: Consumer, position: int, ledger: Ledger) -> bool:
    """Return whether a later message is settled, other than by the filter, which also runs during a pause."""
    count = ledger.position_index.count_messages_and_bytes
    return any(
        count(first, last, consumer.route_mask)[0]
        for start, end in chain([(0, consumer.watermark)], consumer.settled)
        for first, last in consumer.filtered.gaps(max(start, position + 1), end)
    )


def _end_of_promise(consumer: Consumer, ledger: Ledger) -> int:
    """Return a position after which no message was accepted under a file with the consumer."""
    ends = [each.end for each in ledger.retired_files.by_hash.values()]
    is_listed = any(consumer.settings.name in x.by_consumer for x in ledger.promises.files.values())
    return max(ends) if ends and not is_listed else ledger.last_position


def _would_get_backlog(kept: Consumer, surplus: Consumer, routes: int, ledger: Ledger) -> bool:
    """Return whether `kept` subscribed to its part of what `surplus` has yet to deliver, and would send it alike.

    `routes` is the mask of all the consumers that take the place of `surplus`.
    """
    if resemblance(surplus.settings, kept.settings) < Resemblance.DESTINATION:
        return False
    since: int = max(kept.from_position, kept.position_of_last_route_change)
    if may_exclude_more(surplus.definition, kept.definition):
        since = max(since, _end_of_promise(surplus, ledger))
    is_unedited = all(x.filter_history.at(surplus.watermark + 1) is None for x in (surplus, kept))
    may_alter = altering_options(surplus.definition, kept.definition)
    may_lose = kept.settings.when_full == "skip" or {*may_alter} - {"name"}
    has_more = (
        _own_paths(surplus, routes, ledger)
        or surplus.end_of_backlog_on(~routes)
        or ledger.dead_letters.dead_letter_numbers_of(surplus.id, 0, 1)
        or ledger.dead_letters.dead_letters_to_redeliver(surplus.id, 0, 1)
    )
    return surplus.watermark >= since and is_unedited and not (may_lose or has_more)

"""Detects a schema that replaces a field which a selector still reads. No I/O.

    1. A route's schema requires ``mail``, and a consumer's filter selects by it.
    2. A new schema requires ``email`` instead. The filter would drop every message.

`crowd.node.withheld_file` refuses the file. A field that goes without a successor only causes a warning.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.selector_uses import consumer_selectors, route_selectors
from crowd.ledger.revisions import consumer_label
from crowd.model.selector import ANY_ITEM
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import logged_file
from crowd.node.restricted_routes import restricted_routes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests

FIELD_REMEDY: Final = (
    'let that option read both the old and the new field; for `order`, set "all" until the earlier messages are delivered. '
    "If the field is not renamed, stop reading it in an earlier edit, or keep it in the schema's `properties`"
)
_INDEX: Final = re.compile(r"(?<=/)\d+(?=/|$)")


class RemovedFields(NamedTuple):
    path: str
    reader: str
    fields: list[str]
    successors: list[str]
    """The new fields that `reader` may have to read instead."""

    def __str__(self) -> str:
        text = f"{self.reader} reads {abbreviate_names(self.fields)}, which the new schema of {self.path} lacks"
        if self.successors:
            text += f", and not its new {abbreviate_names(self.successors)}"
        return f"{text}, so messages could be dropped, exposed, reordered or incomplete"


def removed_field_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    for each in _removed_fields([previous], config, config.consumer_settings):
        yield f"{each}. A node refuses that if it misses a possible new name; {FIELD_REMEDY}"


def find_renamed_fields(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[RemovedFields]:
    previous = logged_file(config.node.name, ledger, recorded)
    if previous is None or not (previous.schema_fields and config.schema_fields):
        return
    if config.file_hash in ledger.config_hash_by_node.values():
        return  # this node may have missed the edit that confirmed it
    own = digest_tables(config)
    consumers = {x.settings.name: x.settings for x in ledger.non_replay_consumers()}
    for table in config.consumer_settings:
        if previous.tables.get(label := consumer_label(table.name)) != own.tables[label]:
            consumers[table.name] = table
    history = recorded[: recorded.index(previous) + 1]
    yield from (x for x in _removed_fields(history, config, consumers.values()) if x.successors)


def _removed_fields(
    history: Sequence[FileDigests], config: Configuration, consumers: Collection[ConsumerSettings]
) -> Iterator[RemovedFields]:
    """Compare with the last file of `history`. An earlier edit may have added the new name."""
    own = digest_tables(config)
    for old_path, path, _, _ in restricted_routes(history[-1], own, config):
        new = _fields_of(own, path)
        if not (new and (removed := _fields_of(history[-1], old_path) - new)):
            continue
        earlier = (_fields_of(each, old_path) for each in reversed(history))
        added = next((new - x for x in earlier if x & removed and new - x), set())
        added -= {each.rpartition("/")[0] for each in added}
        for reader, pointers in _readers(path, config, consumers).items():
            if stale := sorted(x for x in pointers if any(_is_within(x, y) for y in removed)):
                yield RemovedFields(path, reader, stale, _successors(len(stale), pointers, added))


def _successors(count: int, pointers: set[str], added: set[str]) -> list[str]:
    """Return the unread new fields, unless `pointers` have one for each of `count` removed ones."""
    unread = sorted(x for x in added if not any(_is_within(x, y) for y in pointers))
    return unread if len(added) - len(unread) < count else []


def _is_within(pointer: str, outer: str) -> bool:
    return f"{pointer}/".startswith(f"{outer}/")


def _fields_of(file: FileDigests, path: str) -> set[str]:
    digests = file.restrictions.get(path, {}).get("content.schema", ())
    return {_INDEX.sub(ANY_ITEM, x) for each in digests for x in file.schema_fields.get(each, ())}


def _readers(
    path: str, config: Configuration, consumers: Collection[ConsumerSettings]
) -> dict[str, set[str]]:
    """Return the pointers that each option reads in the messages of a route."""
    route = next(each for each in config.routes if each.path == path)
    uses = [("the route's `idempotency`", each) for each in route_selectors(route)]
    for each in (x for x in consumers if path in (x.routes or [path])):
        uses += ((f"the `{key}` of consumer {each.name}", x) for key, x in consumer_selectors(each))
    readers: dict[str, set[str]] = {}
    for reader, selector in uses:
        if selector.source == "json":
            readers.setdefault(reader, set()).add(_INDEX.sub(ANY_ITEM, selector.name))
    return readers

"""Detects an edit after which a selector and its route's schema have different names for a field. No I/O.

    1. A route's schema requires ``mail``, and a consumer's filter selects by it.
    2. Either of them changes to ``email``. The filter would drop every message.

`crowd.node.withheld_file` refuses the file. If the table comes from elsewhere, the node responds 503.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.field_readers import FieldReader, field_readers
from crowd.config.schema_fields import SchemaFields
from crowd.config.stored_values import layouts_of
from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import logged_file
from crowd.node.restricted_routes import restricted_routes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.definition import RouteDefinition
    from crowd.node.config_record import FileDigests

FIELD_REMEDY: Final = (
    "check that this node has the current schema. For a rename, give a `transform` both fields, and a `filter` or `exclude` a table for each, as in "
    '[{"json:/old" = "x"}, {"json:/new" = "x"}]; set `order` to "all", and replace the field in `idempotency`. '
    "If the selector is right, list its field in the schema's `properties`, and add other fields in another edit"
)


class Misfit(NamedTuple):
    path: str
    reader: str
    fields: Collection[str]
    successors: Sequence[str] = ()
    """The new fields that `reader` may have to read instead."""

    def __str__(self) -> str:
        text = f"{self.reader} reads {abbreviate_names(sorted(self.fields))}, which requests may lack under this file's schema of {self.path}"
        if self.successors:
            text += f", and not its new {abbreviate_names(self.successors)} on its own"
        return f"{text}, so messages could be dropped, exposed, repeated, reordered or incomplete"


def misfit_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the undeclared fields of an edited schema or table. This needs no cluster."""
    if not config.schema_fields or previous.file_hash == config.file_hash:
        return
    own, tables = digest_tables(config), config.consumer_settings
    found = {x[:2]: x for x in _misfits_of_schemas([previous], own, config, tables)}
    edited = _edited_tables(previous, own, config)
    for route, fields in _routes_with_fields(own, config):
        old = _schema_of(previous, route.path).pointers
        is_new = route.path in previous.restrictions and fields != old
        for name, each in field_readers(route, tables if is_new else edited).items():
            if missing := each.undeclared(fields):
                found.setdefault((route.path, name), Misfit(route.path, name, missing))
    for misfit in found.values():
        yield f"{misfit}. That is expected while it reads both names of a field. Otherwise a node may refuse the edit; {FIELD_REMEDY}"


def find_misfits(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Misfit]:
    previous = logged_file(config.node.name, ledger, recorded)
    # If a member has the file, this node may have missed the edit that confirmed it.
    is_served = config.file_hash in ledger.config_hash_by_node.values()
    if previous is None or not config.schema_fields or is_served:
        return
    own = digest_tables(config)
    current = {x.settings.name: x.settings for x in ledger.non_replay_consumers()}
    edited = _edited_tables(previous, own, config)
    tables = list((current | {each.name: each for each in edited}).values())
    history = recorded[: recorded.index(previous) + 1] if previous in recorded else [previous]
    yield from _misfits_of_schemas(history, own, config, tables)
    for route, fields in _routes_with_fields(own, config):
        yield from _misfits_of_tables(route, fields, current.values(), edited)
    if config.node.name in ledger.revisions.files:
        adopted = [each for each in edited if each == current.get(each.name)]
        yield from _foreign_misfits(own, config, ledger, adopted if previous.routes else tables)


def routes_with_misfitting_tables(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the paths on which a table in force fits the file's schema worse than the file's own."""
    if not config.schema_fields:
        return set()
    differing = ledger.route_layouts.routes_with_other_requirements(
        layouts_of(config), ledger.revisions.files
    )
    tables, current = config.consumer_settings, [x.settings for x in ledger.non_replay_consumers()]
    return {
        route.path
        for route, fields in (
            _routes_with_fields(digest_tables(config), config) if differing else ()
        )
        if route.path in differing and any(_misfits_of_tables(route, fields, tables, current))
    }


def _edited_tables(
    previous: FileDigests, own: FileDigests, config: Configuration
) -> list[ConsumerSettings]:
    labels = {x for x, each in own.tables.items() if previous.tables.get(x) != each}
    return [each for each in config.consumer_settings if consumer_label(each.name) in labels]


def _misfits_of_tables(
    route: RouteDefinition, fields: Collection[str],
    old: Collection[ConsumerSettings], new: Collection[ConsumerSettings],
) -> Iterator[Misfit]:  # fmt: skip
    before = field_readers(route, old)
    for name, each in field_readers(route, new).items():
        if each.fits_worse_than(before.get(name, each), fields):
            yield Misfit(route.path, name, each.undeclared(fields))


def _foreign_misfits(
    own: FileDigests, config: Configuration, ledger: Ledger, tables: Collection[ConsumerSettings]
) -> Iterator[Misfit]:
    """Check `tables` that may be written for another member's schema, of which the log has only a digest."""
    layouts, members = ledger.route_layouts, ledger.revisions.files
    differing = layouts.routes_with_other_requirements(layouts_of(config), members)
    for route, fields in _routes_with_fields(own, config) if tables else ():
        for name, each in field_readers(route, tables).items():
            if route.path in differing and each.finds_nothing(fields):
                yield Misfit(route.path, name, each.undeclared(fields))


def _misfits_of_schemas(
    history: Sequence[FileDigests], own: FileDigests,
    config: Configuration, consumers: Collection[ConsumerSettings],
) -> Iterator[Misfit]:  # fmt: skip
    """Compare with the last file of `history`. An earlier edit may have added the new name."""
    routes = {each.path: each for each in config.routes}
    for old_path, path, _, _ in restricted_routes(history[-1], own, config):
        schema = _schema_of(own, path)
        new, removed = schema.pointers, _schema_of(history[-1], old_path).replaced_in(schema)
        if not (new and removed):
            continue
        earlier = (_schema_of(each, old_path).pointers for each in reversed(history))
        added = next((new - each for each in earlier if each & removed and new - each), set())
        for name, each in field_readers(routes[path], consumers).items():
            stale = {x for x in each.pointers if any(_overlaps(x, y) for y in removed)}
            successors = _successors(len(stale), each.fitting(new), added)
            if successors or (stale and each.finds_nothing(new)):
                yield Misfit(path, name, stale, successors)


def _successors(count: int, reader: FieldReader, added: set[str]) -> list[str]:
    """Return the unread new fields, unless `reader` has one for each of `count` removed ones."""
    leaves, pointers = added - {each.rpartition("/")[0] for each in added}, reader.pointers
    unread = sorted(x for x in leaves if not any(_overlaps(x, y) for y in pointers))
    return unread if len(leaves) - len(unread) < count else []


def _overlaps(one: str, other: str) -> bool:
    return f"{one}/".startswith(f"{other}/") or other.startswith(f"{one}/")


def _routes_with_fields(
    own: FileDigests, config: Configuration
) -> Iterator[tuple[RouteDefinition, set[str]]]:
    return (
        (each, fields) for each in config.routes if (fields := _schema_of(own, each.path).pointers)
    )


def _schema_of(file: FileDigests, path: str) -> SchemaFields:
    (digest,) = file.restrictions.get(path, {}).get("content.schema", ("",))
    return file.schema_fields.get(digest, SchemaFields())

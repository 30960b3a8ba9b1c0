"""Detects an edit after which a selector and its route's schema have different names for a field or value. No I/O.

    1. A route's schema requires ``mail``, and a consumer's filter selects by it.
    2. Either of them changes to ``email``. The filter would drop every message.

`crowd.node.withheld_file` refuses the file. If the table comes from elsewhere, the node responds 503.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.field_readers import FieldReader, Pattern, field_readers
from crowd.config.renamed_values import renamed_values
from crowd.config.schema_fields import SchemaFields
from crowd.config.stored_values import layouts_of, requirements_of
from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import (
    is_accepted_file,
    logged_file,
    replaced_member,
    replaces_or_joins,
)
from crowd.node.restricted_routes import restricted_routes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.definition import RouteDefinition
    from crowd.node.config_record import FileDigests

_VALUE_REMEDY: Final = (
    'check that this node has the current schema. For a rename, list both values, as in {"json:/state" = ["old", "new"]}. '
    "If the field becomes an object, give it a new name. Otherwise remove an obsolete value from the option, or keep it in the schema. If you edit only the table, `crowd consumer apply --force` applies it"
)
_FIELD_REMEDY: Final = (
    "check that this node has the current schema. For a rename, give a `transform` both fields, and a `filter` or `exclude` a table for each, as in "
    '[{"json:/old" = "x"}, {"json:/new" = "x"}]; set `order` to "all", and replace the field in `idempotency`. '
    "If the selector is right, list its field in the schema's `properties`, and add other fields in another edit"
)
_NEW_DISK_REMEDY: Final = (
    "this node has no record of the previous schema, which would show a rename. First load the file on a member "
    "that has kept its disk, or start this node with the previous file, and then reload"
)
_RESTORE_REMEDY: Final = (
    "the restored cluster had other checks on that route. Load its file first, or a schema that declares "
    "both the old and the new name, and then reload this one"
)


class Misfit(NamedTuple):
    path: str
    reader: str
    fields: Collection[str]
    successors: Sequence[str] = ()
    """The new fields that `reader` may have to read instead."""
    remedy: str = _FIELD_REMEDY

    @classmethod
    def of_values(
        cls, path: str, reader: str, patterns: Collection[Pattern], successors: Sequence[str] = ()
    ) -> Misfit:
        return cls(path, reader, {*map(str, patterns)}, [*map(repr, successors)], _VALUE_REMEDY)

    def __str__(self) -> str:
        text = f"{self.reader} reads {abbreviate_names(sorted(self.fields))}, which requests may lack under this node's schema of {self.path}"
        if self.successors:
            text += f", and not its new {abbreviate_names(self.successors)}"
        return f"{text}, so messages could be dropped, exposed, repeated, reordered or incomplete"


def misfit_warnings(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the undeclared fields of an edited schema or table. This needs no cluster."""
    if not config.schema_fields or previous.file_hash == config.file_hash:
        return
    own, tables = digest_tables(config), config.consumer_settings
    found = {x[:2]: x for x in _misfits_of_schemas([previous], own, config, tables)}
    edited = _edited_tables(previous, own, config)
    for route, schema in _routes_with_fields(own, config):
        old = _schema_of(previous, route.path)
        is_new = route.path in previous.restrictions and schema != old
        for name, each in field_readers(route, tables if is_new else edited).items():
            for misfit in _undeclared(route.path, name, each, schema):
                found.setdefault(misfit[:2], misfit)
            if (route.path, name) not in found and (changed := _with_new_form(each, old, schema)):
                yield (
                    f"{name} reads {abbreviate_names(changed)}, whose type, pattern or format changes in the schema of {route.path}. "
                    "If its values change too, messages could be dropped, exposed, repeated or reordered; check that the option fits both forms"
                )
    for misfit in found.values():
        yield f"{misfit}. That is expected while it has both the old and the new name. Otherwise a node may refuse the edit; {misfit.remedy}"


def _undeclared(
    path: str, name: str, reader: FieldReader, schema: SchemaFields
) -> Iterator[Misfit]:
    if missing := reader.undeclared(schema.pointers):
        yield Misfit(path, name, missing)
    if impossible := reader.impossible_patterns(schema):
        yield Misfit.of_values(path, name, impossible)


def _with_new_form(reader: FieldReader, old: SchemaFields, new: SchemaFields) -> list[str]:
    read = reader.pointers & old.values.keys()
    return sorted(x for x in read if old.values_of(x).form != new.values_of(x).form)


def misfits_of_command(
    config: Configuration, old: ConsumerSettings, new: ConsumerSettings
) -> tuple[list[Misfit], list[Misfit]]:
    """Return those for which a node would refuse the same edit of its file, and those of which it would warn."""
    refused, warned = list[Misfit](), list[Misfit]()
    routes = _routes_with_fields(digest_tables(config), config) if config.schema_fields else ()
    for route, schema in routes:
        refused += _misfits_of_tables(route, schema, [old], [new])
        for name, each in field_readers(route, [new]).items():
            warned += _undeclared(route.path, name, each, schema)
    return refused, warned


def find_misfits(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Misfit]:
    previous = logged_file(config.node.name, ledger, recorded)
    # If a member has the file, this node may have missed the edit that confirmed it.
    is_served = config.file_hash in ledger.config_hash_by_node.values()
    if not config.schema_fields or is_served:
        return
    own = digest_tables(config)
    current = {x.settings.name: x.settings for x in ledger.non_replay_consumers()}
    if previous is None:
        yield from _misfits_without_record(own, config, ledger, current.values())
        return
    edited = _edited_tables(previous, own, config)
    tables = list((current | {each.name: each for each in edited}).values())
    history = recorded[: recorded.index(previous) + 1] if previous in recorded else [previous]
    yield from _misfits_of_schemas(history, own, config, tables)
    for route, schema in _routes_with_fields(own, config):
        yield from _misfits_of_tables(route, schema, current.values(), edited)
    if config.node.name in ledger.revisions.files:
        adopted = [each for each in edited if each == current.get(each.name)]
        yield from _foreign_misfits(own, config, ledger, adopted if previous.routes else tables)
    if not previous.routes:
        yield from _misfits_without_record(own, config, ledger, tables)


def _misfits_without_record(
    own: FileDigests, config: Configuration, ledger: Ledger, tables: Collection[ConsumerSettings]
) -> Iterator[Misfit]:
    """Treat every field as renamed, on each route whose checks may have changed.

    A restored cluster has no member that could compare the schemas, so only what is undeclared counts,
    unless a command has applied the file's table.
    """
    node = config.node.name
    before = dict(ledger.route_layouts.of_member(replaced_member(node, ledger)))
    if not before or not replaces_or_joins(node, ledger) or is_accepted_file(config, ledger):
        return
    after = dict(layouts_of(config))
    new = (x.definition for x in ledger.non_replay_consumers() if x.definition in config.consumers)
    confirmed = {each.name for each in new if not ledger.revisions.was_in_force(each)}
    for route, schema in _routes_with_fields(own, config):
        is_same = requirements_of(before.get(route.path, ())) == requirements_of(after[route.path])
        unconfirmed = field_readers(route, (x for x in tables if x.name not in confirmed))
        for name, reader in () if is_same else field_readers(route, tables).items():
            if ledger.revisions.files:
                yield Misfit(route.path, name, reader.pointers, remedy=_NEW_DISK_REMEDY)
            elif name in unconfirmed or _selects_nothing(reader, schema):
                found = _undeclared(route.path, name, reader, schema)
                yield from (each._replace(remedy=_RESTORE_REMEDY) for each in found)


def _selects_nothing(reader: FieldReader, schema: SchemaFields) -> bool:
    return reader.finds_nothing(schema.pointers) or bool(
        reader.patterns_without_alternative(schema)
    )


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
        for route, schema in (
            _routes_with_fields(digest_tables(config), config) if differing else ()
        )
        if route.path in differing
        and any(_misfits_of_tables(route, schema, tables, current, is_foreign=True))
    }


def _edited_tables(
    previous: FileDigests, own: FileDigests, config: Configuration
) -> list[ConsumerSettings]:
    labels = {x for x, each in own.tables.items() if previous.tables.get(x) != each}
    return [each for each in config.consumer_settings if consumer_label(each.name) in labels]


def _misfits_of_tables(
    route: RouteDefinition, schema: SchemaFields,
    old: Collection[ConsumerSettings], new: Collection[ConsumerSettings], *, is_foreign: bool = False,
) -> Iterator[Misfit]:  # fmt: skip
    before, fields = field_readers(route, old), schema.pointers
    for name, each in field_readers(route, new).items():
        replaced = before.get(name, each)
        if each.fits_worse_than(replaced, fields, is_foreign=is_foreign):
            yield Misfit(route.path, name, each.undeclared(fields))
        if patterns := each.impossible_replacements(replaced, schema, is_foreign=is_foreign):
            yield Misfit.of_values(route.path, name, patterns)


def _foreign_misfits(
    own: FileDigests, config: Configuration, ledger: Ledger, tables: Collection[ConsumerSettings]
) -> Iterator[Misfit]:
    """Check `tables` that may be written for another member's schema, of which the log has only a digest."""
    layouts, members = ledger.route_layouts, ledger.revisions.files
    differing = layouts.routes_with_other_requirements(layouts_of(config), members)
    for route, schema in _routes_with_fields(own, config) if tables else ():
        for name, each in field_readers(route, tables).items():
            if route.path not in differing:
                continue
            if each.finds_nothing(schema.pointers):
                yield Misfit(route.path, name, each.undeclared(schema.pointers))
            if patterns := each.patterns_without_alternative(schema):
                yield Misfit.of_values(route.path, name, patterns)


def _misfits_of_schemas(
    history: Sequence[FileDigests], own: FileDigests,
    config: Configuration, consumers: Collection[ConsumerSettings],
) -> Iterator[Misfit]:  # fmt: skip
    """Compare with the last file of `history`. An earlier edit may have added the new name."""
    routes = {each.path: each for each in config.routes}
    for old_path, path, _, _ in restricted_routes(history[-1], own, config):
        schema, earlier = _schema_of(own, path), [_schema_of(each, old_path) for each in history]
        readers = field_readers(routes[path], consumers) if schema.pointers else {}
        yield from _renamed_fields(path, readers, earlier, schema)
        for name, each in readers.items():
            yield from (
                Misfit.of_values(path, name, *x) for x in renamed_values(each, earlier, schema)
            )


def _renamed_fields(
    path: str,
    readers: dict[str, FieldReader],
    history: Sequence[SchemaFields],
    schema: SchemaFields,
) -> Iterator[Misfit]:
    new, removed = schema.pointers, history[-1].replaced_in(schema)
    earlier = (each.pointers for each in reversed(history))
    added = next((new - each for each in earlier if each & removed and new - each), set())
    for name, each in readers.items() if removed else ():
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
) -> Iterator[tuple[RouteDefinition, SchemaFields]]:
    return (
        (each, schema) for each in config.routes if (schema := _schema_of(own, each.path)).pointers
    )


def _schema_of(file: FileDigests, path: str) -> SchemaFields:
    (digest,) = file.restrictions.get(path, {}).get("content.schema", ("",))
    return file.schema_fields.get(digest, SchemaFields())

"""The routes of two files, in the form in which the checks of a filter compare them. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.config.credentials import credentials_of
from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import has_producers, layout_value, layouts_of, value_read_by
from crowd.node.config_record import MessageShape, RouteShape
from crowd.node.previous_file import (
    UNKNOWN_FILE,
    is_accepted_file,
    is_first_file,
    knows_message_shape,
    logged_file,
    replaced_credentials,
    replaced_layouts,
    replaced_shapes,
    shapes_of,
)
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.command import Credentials, Layout
    from crowd.node.config_record import ConfigRecord, FileDigests


class ComparedRoutes(NamedTuple):
    previous: FileDigests
    old: Mapping[str, RouteShape]
    new: Mapping[str, RouteShape]
    knows_messages: bool
    """False for a record of 0.4.0, and for most backups below log format 6."""
    is_restored: bool = False
    """Whether no member knows more about the previous file."""


def compared_routes(
    config: Configuration, ledger: Ledger, record: ConfigRecord
) -> ComparedRoutes | None:
    """Return None if `config` has no filter, a member has accepted it, or it replaces no file."""
    if not needs_comparison(config, ledger):
        return None
    node, recorded = config.node.name, record.files
    if is_first_file(node, ledger, record.predecessor):
        return compared_after_restore(config, ledger, record.predecessor or UNKNOWN_FILE, recorded)
    if (previous := logged_file(node, ledger, recorded)) is not None:
        shapes = replaced_shapes(previous, config, ledger), route_shapes(config)
        return ComparedRoutes(previous, *shapes, knows_message_shape(previous, recorded))
    return _compared_with_layouts(config, ledger)


def compared_after_restore(
    config: Configuration, ledger: Ledger, predecessor: FileDigests, recorded: Sequence[FileDigests]
) -> ComparedRoutes | None:
    """Use what a restore leaves of the previous file. `ledger` may be a backup's.

    Below log format 6, that may show only the paths. An unknown change of keys is then no reason to refuse
    the file, because they are often rotated after a disaster.
    """
    if not needs_comparison(config, ledger) or predecessor.file_hash == config.file_hash:
        return None
    if compared := _compared_with_layouts(config, ledger):
        return compared
    if predecessor == UNKNOWN_FILE:
        paths = ledger.routes.keys() - ledger.retired_paths()
        old = {x: RouteShape.of(each.definition) for x, each in ledger.routes.items() if x in paths}
    else:
        old = shapes_of(predecessor, config, ledger)
    has_messages = all(each.message is not None for each in old.values() if each.is_stored)
    is_known = has_messages and knows_message_shape(predecessor, recorded)
    return ComparedRoutes(predecessor, old, route_shapes(config), is_known, is_restored=True)


def _compared_with_layouts(config: Configuration, ledger: Ledger) -> ComparedRoutes | None:
    layouts, shapes = replaced_layouts(config, ledger, ())
    if not layouts:
        return None
    old, new = with_stored_values(shapes, config, ledger, config.consumer_settings)
    return ComparedRoutes(UNKNOWN_FILE, old, new, knows_messages=True)


def with_stored_values(
    old: dict[str, RouteShape],
    config: Configuration,
    ledger: Ledger,
    consumers: Iterable[ConsumerSettings],
) -> tuple[dict[str, RouteShape], dict[str, RouteShape]]:
    """Return `old` and the routes of `config`, with the values that `consumers` read as the ledger digests them.

    Both are unchanged unless it has the layouts of all of `old`.
    """
    layouts, _ = replaced_layouts(config, ledger, ())
    if layouts.keys() != {path for path, each in old.items() if each.is_stored}:
        return old, route_shapes(config)
    selectors = (x for each in consumers for _, x in consumer_selectors(each))
    values = {value_read_by(x): layout_value(x) for x in selectors if not x.reads_producer}

    def with_messages(
        routes: Mapping[str, RouteShape], by_path: Mapping[str, Layout], credentials: Credentials
    ) -> dict[str, RouteShape]:
        # The ledger has the credentials of the whole file, and not their routes.
        found, producers = dict(routes), dict(credentials)
        for path, layout in by_path.items():
            settings = {name: dict(layout).get(each, b"").hex() for name, each in values.items()}
            message = MessageShape(producers if has_producers(layout) else {}, settings)
            found[path] = replace(routes[path], message=message)
        return found

    return (
        with_messages(old, layouts, replaced_credentials(config.node.name, ledger)),
        with_messages(
            route_shapes(config), dict(layouts_of(config)), credentials_of(config.policies)
        ),
    )


def needs_comparison(config: Configuration, ledger: Ledger) -> bool:
    has_filter = any(each.message_filter for each in config.consumer_settings)
    return has_filter and not is_accepted_file(config, ledger)

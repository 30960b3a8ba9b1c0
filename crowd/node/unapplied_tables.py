"""Detects a file that adopts a definition which was written for other routes. No I/O.

    1. A file renames the producer hr to people, also in the ``exclude`` of `partner`.
    2. It starts on a new disk, so its table does not apply, and its node responds 503.
    3. The operator edits the table to match the definition, which excludes only hr.

The other checks compare a file with the previous one, so they see no rename in step 3. This one applies only
where the previous file's table is not in force. It compares the routes with those that the definition was
written for, and `crowd.node.withheld_file` refuses the file. Below log format 6, only undefined names show that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.credentials import credentials_of
from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import layout_value, layouts_of
from crowd.ledger.producer_names import ANY_NAME
from crowd.ledger.revisions import consumer_label, digest_consumer, route_label
from crowd.model.command import PRODUCER_NAMES_SINCE
from crowd.node.config_edits import digest_options
from crowd.node.config_record import FileDigests
from crowd.node.previous_file import (
    current_member,
    is_accepted_file,
    keeps_message_shape,
    logged_file,
)
from crowd.node.producer_filters import (
    defined_producers,
    named_producers,
    names_successors,
    selects_alike,
)
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.loader import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.command import Layout


class AdoptedSelector(NamedTuple):
    """`option` of the definition reads `value`, which the file stores differently on `paths`."""

    consumer: str
    option: str
    value: str
    paths: frozenset[str]


def find_adopted_selectors(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[AdoptedSelector]:
    node = config.node.name
    member = node if node in ledger.revisions.files else current_member(ledger)
    if is_accepted_file(config, ledger) or not (previous := logged_file(node, ledger, recorded)):
        return
    tables = {each.name: each for each in config.consumers}
    for consumer in ledger.non_replay_consumers():
        label = consumer_label(name := consumer.settings.name)
        digest = digest_consumer(consumer.definition)
        logged = ledger.revisions.digests_of(member).get(label, digest)
        if logged == digest or ledger.conflicts.is_digest_overridden(logged):
            continue
        before, after = (
            previous.options.get(label),
            digest_options(tables.get(name, consumer.definition)),
        )
        edited = {
            key
            for key, _ in consumer_selectors(consumer.settings)
            if before is None or _option(before, key) != _option(after, key)
        }
        table = next((x for x in config.consumer_settings if x.name == name), consumer.settings)
        paths = frozenset(x.path for x in config.routes if x.path in (table.routes or [x.path]))
        if edited & {"filter", "exclude"} and (
            old := _old_name(consumer, table, paths, config, ledger)
        ):
            yield AdoptedSelector(name, "`filter` or `exclude`", f"the producer {old}", paths)
        in_force = digest_options(consumer.definition)
        adopted = {key for key in edited if _option(in_force, key) == _option(after, key)}
        yield from _changed_values(consumer, adopted, paths, config, ledger)


def _option(digests: Mapping[str, bytes], option: str) -> dict[str, bytes]:
    return {key: each for key, each in digests.items() if key.partition(".")[0] == option}


def _changed_values(
    consumer: Consumer, options: set[str], paths: frozenset[str], config: Configuration, ledger: Ledger
) -> Iterator[AdoptedSelector]:  # fmt: skip
    written_for, own = _layouts_at(consumer.redefined_at, ledger), dict(layouts_of(config))
    # A later route may be the new name of any that is gone.
    gone = [each for path, each in written_for.items() if path not in own]
    for option, selector in consumer_selectors(consumer.settings):
        value, changed = layout_value(selector), set()
        for path in paths if option in options else ():
            earlier = [written_for[path]] if path in written_for else gone
            if earlier and all(dict(x).get(value) != dict(own[path]).get(value) for x in earlier):
                changed.add(path)
        if changed:
            yield AdoptedSelector(
                consumer.settings.name, f"`{option}`", str(selector), frozenset(changed)
            )
            return


def _layouts_at(index: int, ledger: Ledger) -> dict[str, Layout]:
    """Return each route's newest layout at a log index, or the first ones that were recorded after it."""
    uses = sorted(ledger.route_layouts.uses, key=lambda each: each.since)
    return {x.path: x.layout for x in uses if x.since <= max(index, uses[0].since)}


def _old_name(
    consumer: Consumer, table: ConsumerSettings, paths: frozenset[str], config: Configuration, ledger: Ledger
) -> str:  # fmt: skip
    """Return a name in the definition and in `table` whose sender may have another one in this file."""
    shapes, message_filter = route_shapes(config), table.message_filter
    defined = defined_producers(shapes[each] for each in paths)
    names = sorted(named_producers(consumer.settings) & named_producers(table))
    if message_filter is None or not defined:
        return ""
    if ledger.format >= PRODUCER_NAMES_SINCE:
        renames = (
            (x, y) for x in names for y in _other_names(x, defined, consumer, config, ledger)
        )
        return next((x for x, y in renames if not selects_alike(message_filter, x, y)), "")
    if names_successors(consumer.settings, table, defined) or not _may_have_other_producers(
        consumer, config, ledger
    ):
        return ""
    return next((each for each in names if each not in defined), "")


def _other_names(
    name: str, defined: set[str], consumer: Consumer, config: Configuration, ledger: Ledger
) -> set[str]:
    """Return those of `defined` that `config` may give to a sender which the definition calls `name`."""
    producers, own = ledger.producer_names, credentials_of(config.policies)
    former = producers.former.get(name)
    credentials = {*(former.fingerprints if former else ())}
    files = ledger.revisions.files_with(consumer.definition)
    for member, file in ledger.revisions.files.items():
        if file in files:
            credentials.update(x for x, each in producers.of_member(member) if each == name)
    found = {each for x, each in own if x in credentials}
    if former and not found and name not in defined:  # its key has changed too
        found = defined if ANY_NAME in former.successors else {*former.successors}
    return found & defined - {name}


def _may_have_other_producers(consumer: Consumer, config: Configuration, ledger: Ledger) -> bool:
    """Return False if a member has the definition, with the same producers or with routes of its own."""
    labels = {route_label(each.path) for each in config.routes}
    for file in ledger.revisions.files_with(consumer.definition):
        digests = FileDigests(file.file_hash, dict(file.tables), message_shape=file.message_shape)
        if keeps_message_shape(digests, config) or not labels <= digests.tables.keys():
            return False
    return True

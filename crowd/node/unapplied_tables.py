"""Detects a file that adopts a definition which was written for other routes. No I/O.

    1. A file renames the producer hr to people, also in the ``exclude`` of `partner`.
    2. It starts on a new disk, so its table does not apply, and its node responds 503.
    3. The operator edits the table to match the definition, which excludes only hr.

The other checks compare a file with the previous one, so they see no rename in step 3. This one applies only
where the previous file's table is not in force. It compares the routes with those that the definition was
written for, and `crowd.node.withheld_file` refuses the file, as `crowd consumer apply` does
the table. Below log format 6, only undefined names show that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.codec import decode_consumer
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
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.command import Credentials, Layout
    from crowd.model.definition import ConsumerDefinition

_SELECTOR_OPTIONS: Final = frozenset({"filter", "exclude", "order", "transform"})


class AdoptedSelector(NamedTuple):
    """`option` of the definition reads `value`, which a file stores differently on `paths`."""

    consumer: str
    option: str
    value: str
    paths: frozenset[str]

    def describe(self, file: str) -> str:
        return (
            f"the {self.option} in force for consumer {self.consumer} reads {self.value}, and was written for other producers, "
            f"claims or `bulk` than {file} has on {abbreviate_names(sorted(self.paths))}, so it could miss or gain messages"
        )


class _StoredRequests(NamedTuple):
    """How a file stores requests. `names` are its producers on the consumer's routes."""

    layouts: Mapping[str, Layout]
    credentials: Credentials
    names: set[str]

    def paths_of(self, table: ConsumerSettings) -> frozenset[str]:
        return frozenset(table.subscribed_among(self.layouts))


def find_adopted_selectors(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[AdoptedSelector]:
    node = config.node.name
    member = node if node in ledger.revisions.files else current_member(ledger)
    if is_accepted_file(config, ledger) or not (previous := logged_file(node, ledger, recorded)):
        return
    tables = {each.name: each for each in config.consumers}
    for consumer in (
        x for x in ledger.non_replay_consumers() if _unapplied_table(member, x, ledger)
    ):
        table = tables.get(consumer.settings.name, consumer.definition)
        shapes, before = route_shapes(config), previous.options.get(consumer_label(table.name))
        names = defined_producers(shapes[x] for x in table.subscribed_among(shapes))
        routes = _StoredRequests(dict(layouts_of(config)), credentials_of(config.policies), names)
        edited = (
            _SELECTOR_OPTIONS - _equal_options(before, digest_options(table))
            if before
            else _SELECTOR_OPTIONS
        )
        if ledger.format >= PRODUCER_NAMES_SINCE or _may_have_other_producers(
            consumer, config, ledger
        ):
            yield from _adopted(consumer, table, edited, routes, ledger)


def selectors_adopted_by_command(table: ConsumerDefinition, ledger: Ledger) -> Iterator[str]:
    """Describe each member that a command would make serve under such a definition (log format 6).

    The command overrides the member's table, even if it changes nothing.
    """
    if (number := ledger.consumer_id(table.name)) is None:
        return
    consumer, revisions = ledger.consumers[number], ledger.revisions
    for member in sorted(revisions.files):
        digest = _unapplied_table(member, consumer, ledger)
        # A member that only missed an edit already serves.
        if digest and (
            ledger.conflicts.has(member, table.name) or not revisions.was_digest_in_force(digest)
        ):
            credentials = ledger.producer_names.of_member(member)
            layouts = dict(ledger.route_layouts.of_member(member))
            routes = _StoredRequests(layouts, credentials, {name for _, name in credentials})
            for each in _adopted(consumer, table, _SELECTOR_OPTIONS, routes, ledger):
                yield each.describe(f"member {member}")


def _unapplied_table(member: str, consumer: Consumer, ledger: Ledger) -> bytes | None:
    """Return the digest of a member's table if that is not in force, and no command overrode it."""
    logged = ledger.revisions.digests_of(member).get(consumer_label(consumer.settings.name))
    if logged is None or logged == digest_consumer(consumer.definition):
        return None
    return None if ledger.conflicts.is_digest_overridden(logged) else logged


def _equal_options(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> set[str]:
    changed = {key.partition(".")[0] for key, _ in old.items() ^ new.items()}
    return {*_SELECTOR_OPTIONS} - changed


def _adopted(
    consumer: Consumer, table: ConsumerDefinition, options: frozenset[str], routes: _StoredRequests, ledger: Ledger
) -> Iterator[AdoptedSelector]:  # fmt: skip
    """Yield at most one reason why those `options` of `table` do not fit `routes`."""
    settings = decode_consumer(table)
    paths = routes.paths_of(settings)
    if options & {"filter", "exclude"} and (old := _old_name(consumer, settings, routes, ledger)):
        yield AdoptedSelector(table.name, "`filter` or `exclude`", f"the producer {old}", paths)
        return
    copied = options & _equal_options(digest_options(consumer.definition), digest_options(table))
    written_for, own = _layouts_at(consumer.redefined_at, ledger), routes.layouts
    # A later route may be the new name of any that is gone.
    gone = [each for path, each in written_for.items() if path not in own]
    for option, selector in consumer_selectors(consumer.settings):
        value, changed = layout_value(selector), set()
        for path in paths if option in copied else ():
            earlier = [written_for[path]] if path in written_for else gone
            if earlier and all(dict(x).get(value) != dict(own[path]).get(value) for x in earlier):
                changed.add(path)
        if changed:
            yield AdoptedSelector(table.name, f"`{option}`", str(selector), frozenset(changed))
            return


def _layouts_at(index: int, ledger: Ledger) -> dict[str, Layout]:
    """Return each route's newest layout at a log index, or the first ones that were recorded after it."""
    uses = sorted(ledger.route_layouts.uses, key=lambda each: each.since)
    return {x.path: x.layout for x in uses if x.since <= max(index, uses[0].since)}


def _old_name(
    consumer: Consumer, table: ConsumerSettings, routes: _StoredRequests, ledger: Ledger
) -> str:
    """Return a name in the definition and in `table` whose sender may have another one on `routes`."""
    names = sorted(named_producers(consumer.settings) & named_producers(table))
    if (message_filter := table.message_filter) is None or not routes.names:
        return ""
    if ledger.format >= PRODUCER_NAMES_SINCE:
        renames = ((x, y) for x in names for y in _other_names(x, consumer, routes, ledger))
        return next((x for x, y in renames if not selects_alike(message_filter, x, y)), "")
    if names_successors(consumer.settings, table, routes.names):
        return ""
    return next((each for each in names if each not in routes.names), "")


def _other_names(
    name: str, consumer: Consumer, routes: _StoredRequests, ledger: Ledger
) -> set[str]:
    """Return the names that `routes` may give to a sender which the definition calls `name`."""
    producers = ledger.producer_names
    former = producers.former.get(name)
    credentials = {*(former.fingerprints if former else ())}
    files = ledger.revisions.files_with(consumer.definition)
    for member, file in ledger.revisions.files.items():
        if file in files:
            credentials.update(x for x, each in producers.of_member(member) if each == name)
    found = {each for x, each in routes.credentials if x in credentials}
    if former and not found and name not in routes.names:  # its key has changed too
        found = routes.names if ANY_NAME in former.successors else {*former.successors}
    return (found & routes.names) - {name}


def _may_have_other_producers(consumer: Consumer, config: Configuration, ledger: Ledger) -> bool:
    """Return False if a member has the definition, with the same producers or with routes of its own."""
    labels = {route_label(each.path) for each in config.routes}
    for file in ledger.revisions.files_with(consumer.definition):
        digests = FileDigests(file.file_hash, dict(file.tables), message_shape=file.message_shape)
        if keeps_message_shape(digests, config) or not labels <= digests.tables.keys():
            return False
    return True

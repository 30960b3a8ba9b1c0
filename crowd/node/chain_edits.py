"""Detects an edit after which a chain's later consumer would misread copies in their old form. No I/O.

`crowd.replica.copy_fence` lets one edit change a ``transform`` and the next consumer's filter. Nothing
converts a copy that is already stored, so `crowd.node.withheld_file` refuses what that does not cover:

- **The sender's table was deleted**, so no file updates what it sends.
- **A later consumer gets the old form after the edit**: through a further route, or for its own ``transform``.

crowd cannot tell whether a ``url`` leads back to it, so any target that matches a route counts as a chain.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.selector_uses import consumer_selectors
from crowd.http.client.request import parse_destination
from crowd.ledger.filter_history import FilterText, changes_filter
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import changed_delivery_options
from crowd.model.message import SELECTION_MARKS_SINCE
from crowd.model.request_path import decode_path
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.url_scheme import is_http_url
from crowd.node.config_edits import consumers_in_force, digest_tables
from crowd.node.deleted_tables import deleted_consumers
from crowd.node.previous_file import edited_consumers, is_file_in_force, replaced_paths
from crowd.producers.delivery_loops import routes_that_allow_loops
from crowd.producers.idempotency import routes_that_compare_users

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


def next_routes(sender: ConsumerSettings, paths: Collection[str]) -> set[str]:
    """Return the `paths` that may get a consumer's deliveries. Its own would make a loop."""
    if not (sender.routes and is_http_url(sender.urls[0])):
        return set()
    address = parse_destination(sender.urls[0], sender.path)
    if not (address.prefix or address.path):
        return set()
    own = (parse_route_pattern(each).example_path().encode() for each in sender.routes)
    index, found = OverlapIndex(paths), set[str]()
    for suffix in own if address.path is None else [address.path.partition(b"?")[0]]:
        target = decode_path(address.prefix + suffix)
        matching = {x for x in index.overlapping(target) if parse_route_pattern(x).covers(target)}
        found |= matching & {target} or matching
    return found.difference(sender.routes)


def chain_edit_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    options, paths = digest_tables(config).options, {each.path for each in config.routes}
    edited = {x: (previous.options.get(x, own), own) for x, own in options.items()}
    if sum(old != new for old, new in edited.values()) < 2:
        return
    for each in config.consumer_settings:
        old, new = edited[consumer_label(each.name)]
        if old.get("transform") != new.get("transform") and (routes := next_routes(each, paths)):
            yield (
                f"consumer {each.name} may lead to {min(routes)}, and its `transform` changes. A node refuses this file if a "
                "later consumer's edit would misread the old copies; to accept that, edit one table at a time"
            )


def find_chains_of_deleted_tables(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, str]]:
    """Yield each deleted consumer with a route that it leads to, if `config` removes that or edits what is read there.

    A rollback may remove the route, because the sender then keeps its messages.
    """
    if is_file_in_force(config, ledger):
        return
    is_rollback = config.file_hash in ledger.revisions.history
    previous, stored = replaced_paths(config, ledger), {each.path for each in config.routes}
    in_force, edited = consumers_in_force(ledger), edited_consumers(config, ledger)
    changed = [
        x
        for x in config.consumers
        if x.name in edited and _reads_other_values(in_force.get(x.name), x)
    ]
    for each in deleted_consumers(config, ledger, recorded):
        first = next_routes(each.settings, previous)
        later = _routes_after(first, ledger, previous) if changed else set()
        for path in sorted(first | later):
            is_removed = path in first - stored and not is_rollback
            if is_removed or (path in stored and any(x.subscribes_to(path) for x in changed)):
                yield each.definition.name, path


def _reads_other_values(current: ConsumerDefinition | None, table: ConsumerDefinition) -> bool:
    if current is None:
        return False
    return changes_filter(current, table) or "transform" in changed_delivery_options(current, table)


class _Edit(NamedTuple):
    current: Consumer
    table: ConsumerDefinition
    settings: ConsumerSettings

    @property
    def changes_form(self) -> bool:
        return self.current.settings.transform != self.settings.transform

    def needs_new_form(self, *, is_fenced: bool) -> bool:
        """Return whether it stops reading a value, or selects less. The fence protects only a filter."""
        lost = {*consumer_selectors(self.current.settings)} - {*consumer_selectors(self.settings)}
        if is_fenced:
            return any(key not in {"filter", "exclude"} for key, _ in lost) or self._gains_transform
        old, new = (
            FilterText(FilterText.of(x).only) for x in (self.current.definition, self.table)
        )
        return bool(lost) or self._gains_transform or not new.passes_all_of(old)

    @property
    def _gains_transform(self) -> bool:
        old, new = self.current.settings.transform, self.settings.transform
        return isinstance(old, str) and not isinstance(new, str)


def find_misread_copies(config: Configuration, ledger: Ledger) -> Iterator[tuple[str, str, str]]:
    """Yield each consumer whose form `config` changes, with a later one that would need it, and that one's route."""
    if is_file_in_force(config, ledger):
        return
    edited = edited_consumers(config, ledger)
    edits = [
        _Edit(ledger.consumers[known], table, settings)
        for table, settings in zip(config.consumers, config.consumer_settings, strict=True)
        if table.name in edited and (known := ledger.consumer_id(table.name)) is not None
    ]
    paths = replaced_paths(config, ledger)
    for sender in (each for each in edits if each.changes_form):
        first = next_routes(sender.current.settings, paths)
        later = _routes_after(first, ledger, paths)
        unfenced = later | (first - _fenced_routes(config, ledger))
        for reader in (each for each in edits if each is not sender):
            for path in sorted(reader.current.definition.subscribed_among(first | later)):
                if reader.needs_new_form(is_fenced=path not in unfenced):
                    yield sender.table.name, reader.table.name, path
                    break


def _fenced_routes(config: Configuration, ledger: Ledger) -> set[str]:
    """Omit those that take a retry in the new form for a duplicate, or store no mark."""
    if ledger.format < SELECTION_MARKS_SINCE:
        return set()
    exempt = {each.path for each in config.routes} - routes_that_compare_users(config)
    return ledger.routes.keys() - exempt - routes_that_allow_loops(config)


def _routes_after(first: set[str], ledger: Ledger, paths: Collection[str]) -> set[str]:
    """Return the routes that the consumers of `first` lead to, at any distance."""
    found, reached, waiting = set[str](), first, list(ledger.non_replay_consumers())
    while reached:
        senders = [x for x in waiting if x.definition.subscribed_among(reached)]
        waiting = [x for x in waiting if not x.definition.subscribed_among(reached)]
        reached = {path for each in senders for path in next_routes(each.settings, paths)}
        found |= reached
    return found

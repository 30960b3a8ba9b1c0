"""What a file or a command proposes, in the form that the checks of `crowd.node.misreadings` share. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from crowd.config.credentials import credentials_of
from crowd.ledger.revisions import consumer_label
from crowd.ledger.route_checks import RouteChecks
from crowd.node.chain_edits import chains_in_force
from crowd.node.chain_forms import Change
from crowd.node.chain_routes import ChainRoutes
from crowd.node.chain_ways import ChainWays, own_headers_of
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import logged_file, replaced_checks, replaced_paths
from crowd.node.route_edits import route_shapes

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.node.chain_edits import TableEdit
    from crowd.node.config_record import FileDigests


class Misreading(NamedTuple):
    """`awaited` and `letter` are the old copies whose delivery ends it. `paths` are the routes that cause it."""

    cause: str
    remedy: str
    awaited: Mapping[str, int] = {}
    letter: DeadLetterEntry | None = None
    paths: frozenset[str] = frozenset()


@dataclass
class ProposedTables:
    """Edited and `added` consumers, with the routes of `config`. `recorded` are the node's earlier files."""

    config: Configuration
    ledger: Ledger
    edits: Sequence[TableEdit]
    added: Sequence[ConsumerSettings]
    recorded: Sequence[FileDigests] = ()
    is_command: bool = False

    @cached_property
    def chains(self) -> ChainRoutes:
        return chains_in_force(self.config, self.ledger)

    @cached_property
    def ways(self) -> ChainWays:
        own = {each.table.name: each.settings for each in self.edits}
        current = (each.settings for each in self.ledger.non_replay_consumers())
        tables = [Change(each, own.get(each.name, each)) for each in current]
        old, new = replaced_paths(self.config, self.ledger), {x.path for x in self.config.routes}
        headers = own_headers_of(route_shapes(self.config), *(x.routes for x in self.recorded))
        return ChainWays(tables, ChainRoutes(old | new, (), self.ledger), headers, old - new)

    @cached_property
    def before(self) -> RouteChecks:
        """The routes and keys that the node last logged. Empty below log format 6."""
        return replaced_checks(self.config, self.ledger)

    @cached_property
    def after(self) -> RouteChecks:
        return RouteChecks.of_file(self.config)

    @cached_property
    def names_by_route(self) -> dict[str, dict[str, str]]:
        """Each route's producers, by credential."""
        return {each.path: dict(credentials_of([each])) for each in self.config.policies}

    @property
    def affected_tables(self) -> Sequence[Change]:
        """A command affects only its own, even on a node whose file is withheld."""
        names = {each.table.name for each in self.edits}
        return [x for x in self.ways.tables if x.new.name in names or not self.is_command]

    def gained_routes(self, table: Change) -> set[str]:
        """Return the routes that a consumer gets from no member yet."""
        had = table.old.subscribed_among(self._served_paths)
        return table.new.subscribed_among(self.after.layouts) - had

    @cached_property
    def _served_paths(self) -> set[str]:
        logged = map(self.ledger.route_layouts.of_member, self.ledger.revisions.files)
        own = self.after.layouts.items()
        return {path for each in logged for path, _ in own & each}.union(self.before.layouts)

    def is_edited(self, table: Change, key: str) -> bool:
        """Also find, by the previous file, an edit that a command or another member's file has already applied."""
        label = consumer_label(table.new.name)
        digests = {x.options[label].get(key) for x in self._files if label in x.options}
        return getattr(table.old, key) != getattr(table.new, key) or len(digests) > 1

    @cached_property
    def _files(self) -> list[FileDigests]:
        previous = logged_file(self.config.node.name, self.ledger, self.recorded)
        return [previous, digest_tables(self.config)] if previous and not self.is_command else []

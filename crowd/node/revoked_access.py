"""Closes the routes on which this node's file admits what the cluster has revoked (`crowd.node.revocations`).

A node that was already serving at the revocation only warns. It is usually the next one in a rolling
reload, and its 503s would reach every client of the route. That ends if a consumer which its file has
on that route is then removed: the revoked client's messages could get 200 and reach nobody.
"""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.config.access_rules import access_of
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.access_verdict import AccessVerdict, RevokedGrant, dropped_checks, judge_file
from crowd.node.grants import PAIRS_MAX
from crowd.node.removed_tables import removed_consumers_of
from crowd.node.revocation_notices import RevocationNotices
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.access_rules import FileAccess
    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.replica.engine import RaftEngine

_REMEDY: Final = (
    "if the file is outdated, reload the current one. If the access is intended, confirm it on this node: "
    "reload a file without that access, and then this one. Replace a route's last credential or network, because removing it opens the route"
)


def revocations_after_restore(config: Configuration, ledger: Ledger) -> Iterator[str]:
    """Warn of access that the data has revoked. It cannot show whether that was reinstated later."""
    if denied := judge_file(access_of(config), ledger.access_history, config.node.name, 0).denied:
        yield (
            f"the file {_describe(denied)}, so the node will not be ready, and will respond 503 on those routes. "
            f"Start it before the other nodes; {_REMEDY}"
        )


def _paths_of(grants: Iterable[RevokedGrant]) -> frozenset[str]:
    return frozenset(each.path for each in grants)


def _describe(grants: Iterable[RevokedGrant]) -> str:
    descriptions = sorted({each.description for each in grants})
    names = sorted(descriptions, key=str.isupper)  # methods last
    return f"has access that the cluster has revoked ({abbreviate_names(names)})"


class RevokedAccess:
    _log = Logger()

    def __init__(self, engine: RaftEngine, node: str, access: FileAccess) -> None:
        self._engine, self._node, self._access = engine, node, access
        self._notices = RevocationNotices(engine)
        self._compared: object = None
        self._has_caught_up = False
        self._verdict = AccessVerdict(set(), set())
        self._tolerated: set[RevokedGrant] = set()
        self._closed: frozenset[str] = frozenset()
        self._subscriptions: object = None
        self._removed: dict[str, int] = {}

    def replace_file(self, access: FileAccess) -> None:
        self._access = access
        self._compare(was_serving=False)

    def on_entries_applied(self) -> None:
        self.closed_paths()
        if not self._has_caught_up and self._engine.proposer.has_open_session:
            self._has_caught_up = True
            self._notices.on_caught_up()
            self._log_closed_routes()
            self._log_dropped_checks()

    def closed_paths(self) -> frozenset[str]:
        if self._compared is not self._history_token():
            self._compare(was_serving=self._has_caught_up)
        if self._subscriptions is not self._engine.ledger.subscriptions_token:
            self._close_routes_of_removed_consumers()
        return self._closed

    def _close_routes_of_removed_consumers(self) -> None:
        ledger, earlier = self._engine.ledger, self._removed
        self._subscriptions = ledger.subscriptions_token
        self._removed = removed_consumers_of(self._node, ledger)
        if mask := reduce(or_, (self._removed[x] for x in self._removed.keys() - earlier), 0):
            self._tolerated = {
                x for x in self._tolerated if not mask & ledger.route_bitmask_for_paths([x.path])
            }
            self._closed = _paths_of(self._verdict.denied - self._tolerated)

    def is_outdated(self) -> bool:
        self.closed_paths()
        return self._verdict.is_outdated

    def _history_token(self) -> object:
        return self._notices.unapplied or self._engine.ledger.access_history.change_token

    def _compare(self, *, was_serving: bool) -> None:
        ledger = self._engine.ledger
        history, baseline = self._notices.unapplied or (ledger.access_history, self._baseline())
        verdict = judge_file(self._access, history, self._node, baseline)
        self._tolerated &= verdict.denied
        if was_serving:
            self._tolerated |= verdict.denied - self._verdict.denied
        if self._verdict.is_complete and not verdict.is_complete:
            self._log.warn(
                "edits have changed over {limit} pairs of overlapping routes, so this node "
                "may miss a revocation; check that it has the current file",
                limit=PAIRS_MAX,
            )
        self._compared, self._verdict = self._history_token(), verdict
        self._closed = _paths_of(verdict.denied - self._tolerated)

    def _baseline(self) -> int:
        engine = self._engine
        return engine.ledger.revisions.baseline_number(self._node, engine.journal.journal_id)

    def _log_dropped_checks(self) -> None:
        """Stand in for the record of the previous file, which a new disk lacks."""
        history = self._engine.ledger.access_history
        if not self._baseline() and (checks := dropped_checks(self._access, history, self._node)):
            self._log.warn(
                "unlike {other}, this node's file has {checks}; "
                "unless that is intended, give it the current file, and reload",
                other="the file on its previous disk"
                if self._node in history.members
                else "another member's file",
                checks=abbreviate_names(checks),
            )

    def _log_closed_routes(self) -> None:
        for each in self.warnings():
            if each.kind.fails_readiness:  # a ready node logs its warnings anyway
                self._log.error("{warning}", warning=each.one_line_text)

    def warnings(self) -> Iterator[ConfigWarning]:
        if closed := self.closed_paths():
            yield ConfigWarning(
                WarningKind.ACCESS_CLOSED,
                "A node's file would reinstate revoked access",
                f"node {self._node} responds 503 on {abbreviate_names(sorted(closed))}, because its file {_describe(self._verdict.denied - self._tolerated)}",
                _REMEDY,
            )
        if paths := _paths_of(self._tolerated) - closed:
            yield ConfigWarning(
                WarningKind.ACCESS_OUTDATED,
                "A node still admits clients whose access is revoked",
                f"on {abbreviate_names(sorted(paths))}, node {self._node} still {_describe(self._tolerated)}, and will respond 503 after a restart",
                _REMEDY,
            )
        if paths := _paths_of(self._verdict.reinstated) - closed:
            yield ConfigWarning(
                WarningKind.ACCESS_OUTDATED,
                "A node's file has reinstated revoked access",
                f"on {abbreviate_names(sorted(paths))}, node {self._node} again {_describe(self._verdict.reinstated)}",
                "if its file is an old copy, give it the current one; to complete a rollback, reload the other members too",
            )

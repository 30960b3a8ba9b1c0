"""Closes the routes on which this node's file admits what the cluster has revoked (`crowd.ledger.revocations`).

A node that was already serving at the revocation only warns. It is usually the next one in a rolling
reload, and its 503s would reach every client of the route.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.config.access_rules import WHOLE_FILE, access_of
from crowd.ledger.revocations import Grant, Grants
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.revocation_notices import RevocationNotices
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.access_rules import FileAccess
    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.replica.engine import RaftEngine

_REMEDY: Final = (
    "if the file is outdated, reload the current one. If the access is intended, confirm it on this node: "
    "reload a file without that access, and then this one. Replace a route's last credential or network, because removing it opens the route"
)


def revocations_after_restore(config: Configuration, ledger: Ledger) -> Iterator[str]:
    """Warn of access that the data has revoked. It cannot show whether that was reinstated later."""
    access = access_of(config)
    if denied := ledger.revocations.denied_to(config.node.name, Grants(access.rules), 0):
        yield (
            f"the file {_describe(denied, access)}, so the node will not be ready, and will respond 503 on those routes. "
            f"Start it before the other nodes; {_REMEDY}"
        )


def _describe(grants: Iterable[Grant], access: FileAccess) -> str:
    names = sorted({access.describe(each.option, each.value) for each in grants})
    return f"has access that the cluster has revoked ({abbreviate_names(names)})"


class RevokedAccess:
    _log = Logger()

    def __init__(self, engine: RaftEngine, node: str, access: FileAccess) -> None:
        self._engine, self._node = engine, node
        self._access, self._grants = access, Grants(access.rules)
        self._notices = RevocationNotices(engine)
        self._token: object = None
        self._announced: tuple[Grant, ...] = ()
        self._has_caught_up = False
        self._revoked: set[Grant] = set()
        self._tolerated: set[Grant] = set()
        self._reinstated: set[Grant] = set()
        self._closed: frozenset[str] = frozenset()

    def replace_file(self, access: FileAccess) -> None:
        self._access, self._grants = access, Grants(access.rules)
        self._compare(was_serving=False)

    def on_entries_applied(self) -> None:
        self.closed_paths()
        if not self._has_caught_up and self._engine.proposer.has_open_session:
            self._has_caught_up = True
            self._notices.on_caught_up()
            self._log_closed_routes()

    def closed_paths(self) -> frozenset[str]:
        is_current = self._token is self._engine.ledger.revocations.change_token
        if not is_current or self._announced is not self._notices.unapplied:
            self._compare(was_serving=self._has_caught_up)
        return self._closed

    def _compare(self, *, was_serving: bool) -> None:
        ledger = self._engine.ledger
        baseline = ledger.revisions.baseline_number(self._node, self._engine.journal.journal_id)
        revoked = ledger.revocations.denied_to(self._node, self._grants, baseline)
        self._announced = self._notices.unapplied
        revoked.update(each for each in self._announced if each in self._grants)
        self._reinstated = ledger.revocations.revoked_among(self._grants) - revoked
        self._tolerated &= revoked
        if was_serving:
            self._tolerated |= revoked - self._revoked
        self._token, self._revoked = ledger.revocations.change_token, revoked
        self._closed = self._paths_of(revoked - self._tolerated)

    def _paths_of(self, grants: Iterable[Grant]) -> frozenset[str]:
        found: set[str] = set()
        for each in grants:
            digest = each.value if each.route == WHOLE_FILE else self._grants.route_of(each)
            found |= self._access.paths_to_close(digest, each.option, each.value)
        return frozenset(found)

    def _log_closed_routes(self) -> None:
        for each in self.warnings():
            if each.kind.fails_readiness:  # a ready node logs its warnings anyway
                self._log.error("{warning}", warning=each.one_line_text)

    def warnings(self) -> Iterator[ConfigWarning]:
        if closed := self.closed_paths():
            yield ConfigWarning(
                WarningKind.ACCESS_CLOSED,
                "A node's file would reinstate revoked access",
                f"node {self._node} responds 503 on {abbreviate_names(sorted(closed))}, because its file {_describe(self._revoked - self._tolerated, self._access)}",
                _REMEDY,
            )
        if paths := self._paths_of(self._tolerated) - closed:
            yield ConfigWarning(
                WarningKind.ACCESS_OUTDATED,
                "A node still admits clients whose access is revoked",
                f"on {abbreviate_names(sorted(paths))}, node {self._node} still {_describe(self._tolerated, self._access)}, and will respond 503 after a restart",
                _REMEDY,
            )
        if paths := self._paths_of(self._reinstated) - closed:
            yield ConfigWarning(
                WarningKind.ACCESS_OUTDATED,
                "A node's file has reinstated revoked access",
                f"on {abbreviate_names(sorted(paths))}, node {self._node} again {_describe(self._reinstated, self._access)}",
                "if its file is an old copy, give it the current one; to complete a rollback, reload the other members too",
            )

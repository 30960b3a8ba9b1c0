"""A file that missed a revocation admits nobody."""

from __future__ import annotations

from crowd.model.access import ungroup_rules
from crowd.model.command import ProposeDetailedRevision
from crowd.peers.wire import AppendResponse
from tests.simulation.check import Check


class RevokedStaysRevoked(Check):
    """Once a majority has added keys to a route or its successor, no later process serves it without them.

    A proxied request needs no log entry, so the route must be closed from the first contact with a leader.
    That ends when a member edits its file into an open one, which may be a rollback, or when a majority
    proxies the route, because the simulation's proxied routes have no keys.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._files, self._members = {}, set()
        self._restricted_by = {}
        self._earlier_processes = {}
        """By each path that a majority has restricted."""
        self._paths_before_keys, self._has_seen_keys = set(), False
        """Any route with keys may have replaced one of these."""
        self._last_file_index = 0
        self._informed = {}
        """By process: the others that had applied every file when it started."""

    def command_applied(self, command, ledger):
        if ledger.members.keys() != self._members:
            self._members, self._files, self._restricted_by = {*ledger.members}, {}, {}
        if not isinstance(command, ProposeDetailedRevision) or ledger.is_void_revision(command):
            return
        self._last_file_index = ledger.applied_index
        self._check_history(command, ledger)
        old, self._files[command.node] = self._files.get(command.node), command
        is_edit = old is None or (
            old.journal_id == command.journal_id and old.file_hash != command.file_hash
        )
        if old and old.file_hash != command.file_hash:
            keyed = old.routes if is_edit and old.credentials else ()
            self.cluster.files.reopened[command.node] = {each.path for each in keyed}
        paths = {x.path for x in command.routes}
        self._has_seen_keys |= bool(command.credentials)
        self._paths_before_keys |= set() if self._has_seen_keys else paths
        if not command.credentials:
            self._restricted_by = {}
            if is_edit:
                self._earlier_processes = {}
        elif old and is_edit and not old.credentials:
            for path in {x.path for x in old.routes} & (paths | self._paths_before_keys):
                self._restricted_by.setdefault(path, set()).add(command.node)
                if 2 * len(self._restricted_by[path]) > len(self._members):
                    self._earlier_processes.setdefault(path, list(self.cluster.processes()))
        for path, _ in command.unstored:
            self._record_open_proxy(command.node, path)

    def _record_open_proxy(self, node, path):
        self._restricted_by.get(path, set()).discard(node)
        if 2 * sum(path in dict(x.unstored) for x in self._files.values()) > len(self._members):
            self._earlier_processes.pop(path, None)

    def _check_history(self, command, ledger):
        file = ledger.revisions.files.get(command.node)
        is_logged = file and file.file_hash == command.file_hash
        if is_logged and ledger.access_history.rules_of(command.node) != ungroup_rules(
            command.access
        ):
            self.fail(f"the access history lacks the file of {command.node}")

    def accepted(self, token, position):
        if not self._earlier_processes:
            return
        attempt = self.cluster.producers.attempts[token.partition("/")[0]]
        process, path = attempt.process, attempt.post.spec.path
        if self._must_close(process, path):
            self.fail(f"{process.name} accepted {position} on {path} without a key")

    def opened(self, process, journal):
        others = (each for each in self.cluster.processes() if each is not process)
        index = self._last_file_index
        self._informed[process] = [x for x in others if x.engine.ledger.applied_index >= index]

    def sent(self, process, peer, message):
        if not self._earlier_processes or type(message) is not AppendResponse:
            return
        if self.cluster.nodes[peer].process in self._informed.pop(process, ()):
            closed = process.config.revoked_access.closed_paths()
            for path in sorted(self._earlier_processes.keys() & process.stored_paths):
                if path not in closed and self._must_close(process, path):
                    self.fail(f"{process.name} would proxy {path} without a key")

    def _must_close(self, process, path):
        if process in self._earlier_processes.get(path, [process]):
            return False
        logged = self._files.get(process.name)
        is_logged = logged and logged.file_hash == process.config.configuration.file_hash
        return is_logged and len(process.editions) == 1 and not logged.credentials

"""The converse of `Accounting`: a consumer gets no message that the operator kept from it."""

from __future__ import annotations

from collections import defaultdict

from crowd.config.replays import original_name
from crowd.ledger.revisions import consumer_label, route_label
from crowd.model.command import (
    DIVERTED_ROUTES_SINCE,
    FORMER_FILTERS_SINCE,
    PRODUCER_NAMES_SINCE,
    ApplyConfig,
    IdempotentOperatorCommand,
    ReplayDeadLetters,
)
from crowd.model.message import decode_message, producer_name
from tests.simulation.check import Check
from tests.simulation.filters import TENANT, excludes_sender, verdict


class SelectedByOneTable(Check):
    """A delivered message has the route and passes the filter of one and the same table.

    That is the last definition with its route at its acceptance, or a table that was logged later.
    A table without routes has those of the members' files that have it, and any that no member promises.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._has_files = checks.cluster.plan.has_files
        self._tables = defaultdict(list)
        """By consumer name: the last position, a table, whether it came into force, and the routes that it lacks."""

    def command_applied(self, command, ledger):
        is_checked = self._has_files and ledger.format >= FORMER_FILTERS_SINCE
        for table in command.consumers if is_checked and isinstance(command, ApplyConfig) else ():
            consumer = ledger.consumers.get(ledger.consumer_id(table.name))
            is_in_force = consumer is not None and consumer.definition == table
            promised = ledger.promises.promised(table.name) if command.routes else 0
            foreign = {x for x, route in ledger.routes.items() if promised >> route.id & 1}
            labels = {x for each in ledger.revisions.files_with(table) for x, _ in each.tables}
            foreign = {x for x in foreign if route_label(x) not in labels}
            self._tables[table.name].append((ledger.last_position, table, is_in_force, foreign))

    def responding(self, request, responses):
        name, model = request.service.name, self.truth.model
        for _, metadata in request.items if name in self._tables else ():
            position = metadata.position
            if metadata.replay:
                continue  # an operator replayed it
            path = model.messages[position - 1][0]
            message = decode_message(self.truth.positions[position][1])
            if self._is_excluded(name, position, path, message):
                self.fail(f"{name} got {position}, which no table with {path} selects")

    def _is_excluded(self, name, position, path, message):
        for after, table, is_in_force, foreign in reversed(self._tables[name]):
            if path in (table.routes or {path} - foreign):
                if verdict(table, message) != "excluded":
                    return False
                if is_in_force and after < position:
                    return True
        return False


class TakenRoutesDoNotMove(Check):
    """A definition with fewer routes and another URL than its predecessor gets no route that it lost.

    That includes the replays that were running then. If the URL changes later, it includes dead letters.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._in_force = {}
        self._lost = {}
        """By name, URL and routes: the paths that a definition lost when it last came into force."""
        self._confirmed = set()
        """The consumer names and positions of the restricted dead letters that were replayed."""
        self._taken = {}
        """By name: the paths that it lost to a definition with fewer routes."""

    def command_applied(self, command, ledger):
        if isinstance(command, IdempotentOperatorCommand | ReplayDeadLetters):
            letters = (ledger.dead_letters[each] for each in ledger.dead_letters)
            self._confirmed |= {
                (ledger.consumers[each.target].definition.name, each.position)
                for each in letters
                if each.state == "replay" and each.reason == "undeliverable"
            }
        for new in (each.definition for each in ledger.non_replay_consumers()):
            old, self._in_force[new.name] = self._in_force.get(new.name), new
            if old != new:
                is_moved = old and old.url != new.url and ledger.format >= DIVERTED_ROUTES_SINCE
                is_narrower = is_moved and new.routes and {*new.routes} < {*old.routes}
                lost = {*old.routes} - {*new.routes} if is_narrower else set()
                self._lost[new.name, new.url, new.routes] = lost | (
                    self._taken_with_dead_letters(new, ledger) if is_moved else set()
                )
                self._record_taken(old, new, ledger)
                for each in ledger.consumers.values():
                    if each.replay_of == new.name:
                        self._lost[each.definition.name, new.url, each.definition.routes] = lost

    def _record_taken(self, old, new, ledger):
        taken = self._taken.get(new.name, set())
        if old and ledger.format >= DIVERTED_ROUTES_SINCE and {*new.routes} < {*old.routes}:
            taken |= {*old.routes}
        self._taken[new.name] = taken - {*new.routes} if new.routes else set()

    def _taken_with_dead_letters(self, new, ledger):
        """Return the taken paths of which only dead letters are left."""
        consumer = ledger.consumers[ledger.consumer_id(new.name)]
        if not new.routes or not ledger.dead_letters.counts_by_state(consumer.id)["dead"]:
            return set()
        masks = {x: ledger.route_bitmask_for_paths([x]) for x in self._taken.get(new.name, ())}
        return {
            path
            for path, mask in masks.items()
            if not (consumer.route_mask & mask or consumer.end_of_backlog_on(mask))
        }

    def attempted(self, request):
        table = request.definition
        lost = self._lost.get((table.name, table.url, table.routes), ())
        for _, metadata in request.items if lost else ():
            path = self.truth.model.messages[metadata.position - 1][0]
            is_confirmed = metadata.replay and (table.name, metadata.position) in self._confirmed
            if path in lost and not is_confirmed:
                self.fail(f"{table.url} got {metadata.position} of {path}, which it lost")


class ExclusionsFollowRenames(Check):
    """From log format 6, only a forced replay sends a message of an excluded key, whatever its name was."""

    def __init__(self, checks):
        super().__init__(checks)
        self._unprotected_through = 0
        self._forced = set()

    def command_applied(self, command, ledger):
        if ledger.format < PRODUCER_NAMES_SINCE:
            self._unprotected_through = ledger.last_position
        self._forced |= _forced_positions(command, ledger)

    def attempted(self, request):
        for message, metadata in request.items:
            position = metadata.position
            is_protected = position > self._unprotected_through and position not in self._forced
            if is_protected and excludes_sender(request.definition, message):
                self.fail(f"{request.definition.name} got {position}, whose key it excludes")


class ExclusionsAreInherited(Check):
    """If a tenant was excluded until its removal, only a forced replay sends its messages to a later consumer."""

    def __init__(self, checks):
        super().__init__(checks)
        self._excluded, self._removed, self._forced = set(), set(), set()
        self._inherited = {}
        """By consumer name: the tenants that were removed when it was added."""

    def command_applied(self, command, ledger):
        if self.cluster.plan.profile != "file-tenants" or ledger.format < PRODUCER_NAMES_SINCE:
            return
        consumers = [each.definition for each in ledger.non_replay_consumers()]
        files = (ledger.producer_names.of_member(each) for each in ledger.members)
        defined = [{name for _, name in file} for file in files if file]
        self._removed |= {x for x in self._excluded if any(x not in each for each in defined)}
        exclusions = "".join(dict(each.options).get("unless", "") for each in consumers)
        everywhere = set.intersection(*defined) if defined else set()
        self._excluded = {x for x in everywhere if x.startswith(TENANT) and x in exclusions}
        for each in consumers:
            # A tenant's own consumer has its exact name in `filter`, which ends the exclusion.
            self._inherited.setdefault(each.name, self._removed - {each.name})
        self._forced |= _forced_positions(command, ledger)

    def attempted(self, request):
        name = original_name(request.definition.name)
        for message, metadata in request.items:
            is_excluded = producer_name(message) in self._inherited.get(name, ())
            if is_excluded and metadata.position not in self._forced:
                self.fail(f"{name} got {metadata.position} of a removed, excluded tenant")


class AbandonedTenantsAreRecorded(Check):
    """An excluded tenant that loses its own consumer, which has its name, is recorded until its key is removed."""

    def __init__(self, checks):
        super().__init__(checks)
        self._served, self._abandoned = set(), set()

    def command_applied(self, _command, ledger):
        if self.cluster.plan.profile != "file-tenants":
            return
        consumers = [each.definition for each in ledger.non_replay_consumers()]
        exclusions = "".join(dict(each.options).get("unless", "") for each in consumers)
        served = {each.name for each in consumers if each.name.startswith(TENANT)}
        self._abandoned |= {each for each in self._served - served if each in exclusions}
        self._abandoned &= ledger.producer_names.defined
        self._served = served
        if (recorded := {*ledger.producer_names.abandoned.routes_by_name}) != self._abandoned:
            self.fail(f"the ledger has {recorded}; expected {self._abandoned}")


def _forced_positions(command, ledger):
    if not isinstance(command, IdempotentOperatorCommand | ReplayDeadLetters):
        return set()
    letters = (ledger.dead_letters[each] for each in ledger.dead_letters)
    return {x.position for x in letters if x.state == "replay" and "replay this only" in x.detail}


class RenamesKeepFilters(Check):
    """A member that missed a consumer's filter does not undo it by giving its table a new name.

    A member that had the filter may remove it.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._in_force = set()

    def command_applied(self, command, ledger):
        if not (self.cluster.plan.has_files and isinstance(command, ApplyConfig)):
            return
        before = self._in_force
        self._in_force = {each.definition for each in ledger.non_replay_consumers()}
        if tables := self.cluster.files.outdated_renames.get((command.node, command.file_hash)):
            old, new = tables
            if old in before and new in self._in_force and all(x.name != new.name for x in before):
                self.fail(f"{command.node} replaced {old.name} with {new.name}, without its filter")


class DeletedTablesGainNoRoute(Check):
    """Once no member has a table or its route, that route returns only with the table."""

    def __init__(self, checks):
        super().__init__(checks)
        self._is_retired = False

    def command_applied(self, _command, ledger):
        if not (self.cluster.plan.has_files and self.cluster.files.returning_route):
            return
        name, path, file_hash = self.cluster.files.returning_route
        consumer, files = ledger.consumers.get(ledger.consumer_id(name)), ledger.revisions.files
        # A random edit may have given it other routes before its table was deleted.
        has_route = consumer is not None and path in (consumer.definition.routes or [path])
        if self._is_retired and has_route and any(x.file_hash == file_hash for x in files.values()):
            self.fail(f"{path} returned to {name}, whose table was deleted")
        labels = {label for each in files.values() for label, _ in each.tables}
        is_known = files.keys() >= ledger.members.keys()
        self._is_retired = (
            has_route and is_known and not labels & {route_label(path), consumer_label(name)}
        )

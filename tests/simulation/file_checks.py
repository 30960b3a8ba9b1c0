"""What the operator's files promise, derived from the editions of `tests.simulation.files` alone."""

from __future__ import annotations

import math

from msgspec.structs import replace

from crowd.config.codec import decode_consumer
from crowd.model.command import (
    COMMAND_HISTORY_SINCE,
    NO_FILE_HASH,
    PRODUCER_NAMES_SINCE,
    UNRECEIVED_BATCHES_SINCE,
    ApplyConfig,
    ProposeRevision,
)
from crowd.node.config_edits import digest_table
from tests.simulation.files import COMMANDED_AGE_US, COMMANDED_KEYS


def _filter_of(table):
    return tuple(map(dict(table.options).get, ("only", "unless")))


def _has_filter(table):
    return "only" in dict(table.options)


def _listed_keys(table):
    return [int(each) for each in dict(table.options).get("only", "") if each.isdigit()]


def _has_commanded_filter(table):
    return _listed_keys(table) == COMMANDED_KEYS


def _selected(tables, paths):
    """Return the paths and keys that any of `tables` selects. Key 9 stands for the unlisted ones."""
    return {
        (path, key)
        for each in tables
        for path in paths.intersection(each.routes or paths)
        for key in _listed_keys(each) or range(10)
    }


def _max_age_us(table):
    return decode_consumer(table).dead_letter.max_age_us


def _receives_all(table):
    return not table.routes and not _has_filter(table)


def _lacks_consumer(attempt):
    ledger = attempt.process.engine.ledger
    mask = ledger.route_bitmask_for_paths([attempt.post.spec.path])
    return mask and not any(each.route_mask & mask for each in ledger.non_replay_consumers())


class FilePromises:
    """The part of `Accounting` for nodes that have configuration files."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._first_edition = {}
        """By attempt token: the index of the edition that its process had when it arrived."""
        self._applied = {}
        """By attempt token, and then position: the definitions that its process had applied when it arrived."""
        self._editions = {}
        """By position: the editions under which the message may have been accepted."""
        self.recipients = {}
        """By position: the names of the consumers to which a 200 for that message is a promise."""
        self.reverted = {}
        """By consumer name and outdated definition: the definition that it replaced."""
        self.reverted_options = []
        """The consumers that lost an option's value through an edit of an outdated table."""
        self.bypassed = []
        """The consumers that a command subscribed to a route which a new file then renamed."""
        self.premature = []
        """The consumers whose new URL relies on keys that a member has never required."""
        self.shortened = []
        """The consumers for which a node accepted a message that expires too early."""
        self.abandoned = []
        """The paths and keys that a file took from their last consumer, although it selects them."""
        self.unreceived = set()
        """The positions that a file promised to a consumer, although its node knew that the route had none."""
        self.logged_promises = []
        """The positions that the logged file of their node gave a consumer, in the newest log format."""
        self._log_format = 0
        self._accepted_from = {}
        """By position: the attempt that stored the message."""
        self._without_consumer = set()
        """The tokens of the attempts on such a route."""
        self._retaining = {}
        """By process and consumer name: a table with a longer ``max_age``, by a new disk or an edit."""
        self._orphaned = {}
        """By a definition that is from no member's file and no command: the log index at which that began."""
        self._known_orphans = {}
        """By attempt token: the items of `_orphaned` that its process had applied when it arrived."""
        self._known_tables = set()
        self.tables = {}
        """By position and consumer name: the accepting node's table, unless it was overridden."""
        self._binding_tables = {}
        """By node and consumer name: a table that the last change of the filter did not override."""
        self._binding_on_taken = {}
        """By node and consumer name: its table, and those of its routes that the last filter was not written for."""
        self._refusing = {}
        """By node and consumer name: an unfiltered table that a process loaded beside a filter.

        No edit or command overrides it, until it has been in force. The value has that process.
        """
        self._commands = {}
        """By consumer name: the log index of the command whose definition is in force."""
        self._commanded = set()
        """Every definition that a command has put in force."""
        self._replaced = set()
        """The members' tables that a command replaced in the newest log format, and that have not applied since."""
        self._unsubscribed = set()
        """The consumer names and paths of the promises that a command has ended."""
        self._served_through = {}
        self._forced = None
        """The consumer, log index and open members of the last change, if it is in `Files.forced`."""
        self._unchecked = {}
        """By attempt token: that consumer, if such a member had applied the command."""
        self._overridden, self._known_files, self._newly_loaded = set(), set(), set()
        self._in_force, self._edition_number, self._logged = {}, {}, {}

    def request_received(self, process, attempt):
        self._first_edition[attempt.token] = len(process.editions) - 1
        consumers = process.engine.ledger.non_replay_consumers()
        self._applied[attempt.token] = [each.definition for each in consumers]
        if _lacks_consumer(attempt):
            self._without_consumer.add(attempt.token)
        applied_index = process.engine.ledger.applied_index
        self._known_orphans[attempt.token] = {
            x for x in self._orphaned.items() if x[1] <= applied_index
        }
        if self._forced:
            name, index, members = self._forced
            if process.name in members and applied_index >= index:
                self._unchecked[attempt.token] = name

    def accepted(self, token, position):
        """A request that overlaps a reload is accepted under any of the editions that store it."""
        attempt = self._cluster.producers.attempts[token.partition("/")[0]]
        editions = attempt.process.editions[self._first_edition[attempt.token] :]
        self._editions[position], self._applied[position] = editions, self._applied[attempt.token]
        self._accepted_from[position] = attempt
        logged, path = self._logged.get(attempt.process.name), attempt.post.spec.path
        is_stored = logged and any(each.path == path for each in logged.routes)
        if is_stored and self._log_format >= UNRECEIVED_BATCHES_SINCE:
            is_promised = any(path in (each.routes or [path]) for each in logged.consumers)
            self.logged_promises += [position] if is_promised else []
        if attempt.token in self._unchecked and not any(each.hr_name for each in editions):
            self.premature.append(self._unchecked[attempt.token])
        subscribers = [each.subscribers(attempt.post.spec.path) for each in editions]
        storing = [each for each in subscribers if each is not None]
        self.recipients[position] = set.intersection(*storing) if storing else set()
        if self.recipients[position] and attempt.token in self._without_consumer:
            self.unreceived.add(position)
        self.recipients[position] -= {
            name for name, path in self._unsubscribed if path == attempt.post.spec.path
        }
        for (node, name), table in self._binding_tables.items():
            if node == attempt.process.name and name in self.recipients[position]:
                # The process may already serve the filter in force, in a file that it withholds.
                served = {*map(_filter_of, self.served_tables(position, name))}
                if served != {_filter_of(self._in_force[name])}:
                    self.tables[position, name] = table
        for name in self.recipients[position]:
            table, taken = self._binding_on_taken.get((attempt.process.name, name), (None, ()))
            if path in taken and {*self.served_tables(position, name)} == {table}:
                self.tables[position, name] = table
        for (_, name), (process, table) in self._refusing.items():
            is_promised = process is attempt.process and name in self.recipients[position]
            if is_promised and not self._serves_a_later_filter(position, name):
                self.tables[position, name] = table

        self.shortened += [
            name
            for name in self.recipients[position]
            if (table := self._retaining.get((attempt.process, name)))
            and table
            in attempt.process.config.configuration.consumers  # a later file may be withheld
        ]
        for orphan, _ in self._known_orphans[attempt.token] & self._orphaned.items():
            served = {*self.served_tables(position, orphan.name)}
            is_promised = served and served.isdisjoint(self._overridden)
            if is_promised and min(map(_max_age_us, served)) > _max_age_us(orphan):
                self.shortened.append(orphan.name)

    def acknowledged(self, attempt, positions):
        """Note the new messages that were in flight when their route lost its last consumer."""
        for position in positions if _lacks_consumer(attempt) else ():
            editions = attempt.process.editions[self._first_edition[attempt.token] :]
            is_promised = len(editions) == 1 and editions[0].subscribers(attempt.post.spec.path)
            if is_promised and self._accepted_from[position] is attempt:
                self.unreceived.add(position)

    def _serves_a_later_filter(self, position, name):
        """The process may withhold that file. A request that overlaps its reload gets the 200 under it."""
        served = self.served_tables(position, name)
        is_in_force = _filter_of(served[-1]) == _filter_of(self._in_force[name])
        return is_in_force or all(map(_has_filter, served))

    def served_tables(self, position, name):
        """Return the consumer's tables in those editions; none if they promise it nothing."""
        files = self._cluster.files
        editions = self._editions[position] if name in self.recipients[position] else ()
        loaded = (files.configurations[files.editions.index(each)] for each in editions)
        return [table for each in loaded for table in each.consumers if table.name == name]

    def was_admitted_under(self, position, definition):
        return definition in self._applied[position]

    def is_overridden_by(self, table, definition):
        return table in self._overridden and definition in self._commanded

    def may_be_api(self, position, path, name):
        """Return whether a consumer is first in one of those editions, or a command may decide that."""
        subscribers = [(x, x.subscribers(path) or ()) for x in self._editions[position]]
        apis = {
            next((x for x in each.consumers if x in names), name) for each, names in subscribers
        }
        return name in apis or any(each.name in {name, *apis} for each in self._commanded)

    def _override(self, table, ledger):
        self._known_tables.add(table)
        self._commanded.add(table)
        self._retaining = {key: x for key, x in self._retaining.items() if x.name != table.name}
        self._in_force[table.name], self._commands[table.name] = table, ledger.applied_index
        self._edition_number.pop(table.name, None)
        lacking = ledger.routes.keys() - {*(table.routes or ledger.routes)}
        self._unsubscribed |= {(table.name, path) for path in lacking}
        for node, file in self._logged.items():
            self._binding_tables.pop((node, table.name), None)
            self._binding_on_taken.pop((node, table.name), None)
            own = {each for each in file.consumers if each.name == table.name}
            self._overridden |= own
            self._replaced |= own if ledger.format >= COMMAND_HISTORY_SINCE else set()
        self._replaced.discard(table)

    def command_applied(self, command, ledger):
        self._log_format = ledger.format
        if isinstance(command, ApplyConfig):
            self._definitions_applied(command, ledger)
            self._track_refusals()
            self._track_forced_url(command, ledger)
            self._track_orphans(ledger)
            self._replaced &= {x for file in self._logged.values() for x in file.consumers}

    def _track_orphans(self, ledger):
        files = [x.consumers for node, x in self._logged.items() if node in ledger.members]
        orphans = {*self._in_force.values()}.difference(self._commanded, *files)
        self._orphaned = {x: self._orphaned.get(x, ledger.applied_index) for x in orphans}

    def _track_forced_url(self, command, ledger):
        self._forced, self._unchecked = None, {}
        if command.file_hash != NO_FILE_HASH or ledger.format < PRODUCER_NAMES_SINCE:
            return
        forced, hashes = self._cluster.files.forced, ledger.config_hash_by_node
        for table in forced.keys() & {*command.consumers} & {*self._in_force.values()}:
            behind, keyed = ({x for x in hashes if hashes[x] == each} for each in forced[table])
            is_replaced = any(each == forced[table][0] for _, each in self._served_through)
            if is_replaced and len(behind) == 1 and len(keyed) == len(hashes) - 1 > 1:
                self._forced = table.name, ledger.applied_index, behind

    def _track_refusals(self):
        running = {each.name: each for each in self._cluster.processes()}
        for (node, name), table in self._binding_tables.items():
            is_new = (node, name) in self._newly_loaded and node in running
            if is_new and not _has_filter(table):
                self._refusing[node, name] = running[node], table
        self._newly_loaded.clear()
        self._retaining = {
            (process, name): table
            for (process, name), table in self._retaining.items()
            if table in self._logged[process.name].consumers
            and _max_age_us(table) > _max_age_us(self._in_force[name])
        }
        self._refusing = {
            (node, name): (process, table)
            for (node, name), (process, table) in self._refusing.items()
            if table in self._logged[node].consumers and _has_filter(self._in_force[name])
        }

    def _definitions_applied(self, command, ledger):
        if command.file_hash == NO_FILE_HASH:
            for table in command.consumers if command.node in ledger.members else ():
                self._override(table, ledger)
        if not isinstance(command, ProposeRevision):
            return
        previous = self._logged.get(command.node)
        if ledger.config_hash_by_node.get(command.node) == command.file_hash:
            if previous is not None and command.file_hash not in self._known_files:
                self.bypassed += self._bypassed(previous, command)
            if previous is not None and previous.journal_id != command.journal_id:
                self._note_new_disk(command)
            elif previous is not None:
                self._note_longer_retention(previous, command)
                self._note_abandoned_messages(previous, command, ledger)
            if previous is not None and previous.file_hash != command.file_hash:
                self._served_through[previous.journal_id, previous.file_hash] = ledger.last_position
            self._known_tables.update(command.consumers)
            self._known_files.add(command.file_hash)
            self._logged[command.node] = command
            for table in {*command.consumers} - {*(previous.consumers if previous else ())}:
                self._binding_tables.pop((command.node, table.name), None)
                if table not in self._overridden:
                    self._binding_tables[command.node, table.name] = table
                    self._newly_loaded.add((command.node, table.name))
        is_same_disk = previous is not None and previous.journal_id == command.journal_id
        for consumer in ledger.non_replay_consumers():
            new = consumer.definition
            old, self._in_force[new.name] = self._in_force.get(new.name), new
            if old == new:
                continue
            for (_, name), (_, taken) in self._binding_on_taken.items():
                if name == new.name:
                    taken -= {
                        *(new.routes or taken)
                    }  # the route has returned, and so gets this filter
            if old is None or _filter_of(old) != _filter_of(new):
                for node in self._logged:
                    self._binding_tables.pop((node, new.name), None)
                self._keep_old_table(old, command, ledger)
            is_edit_of_old = is_same_disk and old in previous.consumers
            if self._is_outdated(old, new, ledger, is_edit_of_old=is_edit_of_old):
                self.reverted[new] = old
            elif is_same_disk and self._reverts_missed_option(old, new, previous, command, ledger):
                self.reverted_options.append(new.name)
            if new in self._replaced and not (is_same_disk and new not in previous.consumers):
                self.reverted_options.append(new.name)  # although nobody edited the table
            self._replaced.discard(new)
            self._commands.pop(new.name, None)
            has_new_url = is_edit_of_old and old.url != new.url
            if has_new_url and self._is_premature(new.name, previous, command, ledger):
                self.premature.append(new.name)

    def _is_premature(self, name, previous, command, ledger):
        files = self._cluster.files
        moved, open_file = files.second_steps.get(command.file_hash, (None, None))
        if moved == name and previous.file_hash != open_file:
            end = self._served_through.get((command.journal_id, open_file), 0)
            mask = ledger.route_bitmask_for_paths([each.path for each in command.routes])
            return bool(ledger.consumers[ledger.consumer_id(name)].end_of_backlog_on(mask, end))
        return files.restricting.get((previous.file_hash, command.file_hash)) == name and any(
            each == previous.file_hash and (node, command.file_hash) not in files.loaded
            for node, each in ledger.config_hash_by_node.items()
        )

    def _note_new_disk(self, command):
        for process in self._cluster.processes():
            if process.engine.journal.journal_id == command.journal_id:
                new = {*command.consumers} - self._known_tables
                self._retaining |= {(process, each.name): each for each in new}

    def _note_longer_retention(self, previous, command):
        """A node that stopped before it served the shorter retention has only missed that edit."""
        for process in self._cluster.processes():
            if process.engine.journal.journal_id != command.journal_id or process.editions[1:]:
                continue
            served = self._cluster.files.served_before.get(process, ())
            ages_us = {
                x.name: _max_age_us(x) for x in previous.consumers if digest_table(x) in served
            }
            for table in {*command.consumers} - self._overridden:
                if _max_age_us(table) > ages_us.get(table.name, math.inf):
                    self._retaining[process, table.name] = table

    def _note_abandoned_messages(self, previous, command, ledger):
        """Leave out what an edited table selects. If that does not apply, its node responds 503."""
        unedited = {*command.consumers} & {*previous.consumers}
        consumers = list(ledger.non_replay_consumers())
        after = [each.definition for each in consumers]
        if not (replaced := {*self._in_force.values()} - {*after}):
            return
        for path in (each.path for each in command.routes):
            mask = ledger.route_bitmask_for_paths([path])
            receiving = [replace(x.definition, routes=()) for x in consumers if x.route_mask & mask]
            had, expected, kept = (
                _selected(each, {path}) for each in (replaced, unedited, receiving)
            )
            refused = _selected({*command.consumers} - unedited, {path})
            self.abandoned += sorted(had & expected - kept - refused)

    def _bypassed(self, previous, command):
        before, after = ({route.path for route in each.routes} for each in (previous, command))
        added = after - before
        for table in {*previous.consumers} & {*command.consumers} if added else ():
            if table.routes and self._commands.get(table.name, command.session) < command.session:
                routes = {*self._in_force[table.name].routes}
                if routes & (before - after - self._passed_through(command)) and not routes & added:
                    yield table.name

    def _passed_through(self, command):
        files = (x for x in self._cluster.files.configurations if x.file_hash == command.file_hash)
        return {route.path for each in files for route in each.pass_through}

    def _reverts_missed_option(self, old, new, previous, command, ledger):
        """Return whether an unedited ``max_age`` or filter replaced a command's, or a missed one."""
        own = next((each for each in previous.consumers if each.name == new.name), None)
        if None in {old, own}:
            return False
        files = [each.consumers for name, each in self._logged.items() if name in ledger.members]
        is_minority = 2 * sum(new in each for each in files) <= len(ledger.members)
        had, has, replaced = (_max_age_us(x) for x in (own, new, old))
        is_missed = is_minority and any(old in each for each in files)
        # A session's number is its log index. A later command is concurrent with the edit.
        follows_command = self._commands.get(new.name, command.session) < command.session
        if follows_command and _has_commanded_filter(old) and not any(map(_has_filter, (own, new))):
            return True
        is_commanded = follows_command and replaced == COMMANDED_AGE_US
        return had == has != replaced and (is_missed or is_commanded)

    def _keep_old_table(self, old, command, ledger):
        """A filter that is written for other routes or tables does not override a member's table."""
        in_force = {x.definition.name: x.definition for x in ledger.non_replay_consumers()}
        lacks_catch_all = any(
            _receives_all(each) and _has_filter(in_force[each.name]) for each in command.consumers
        )
        paths, new = {each.path for each in command.routes}, in_force[old.name] if old else None
        for node, file in self._logged.items() if old else ():
            has_other_route = any(each.path not in paths for each in file.routes)
            is_dependent = has_other_route or lacks_catch_all
            if node in ledger.members and old in file.consumers and is_dependent:
                self._binding_tables[node, old.name] = old
            for own in (x for x in file.consumers if x.name == old.name and node in ledger.members):
                taken = {*(own.routes or (x.path for x in file.routes))} - {*(new.routes or paths)}
                if new.routes and own not in self._overridden:
                    self._binding_on_taken[node, old.name] = own, taken

    def _is_outdated(self, old, new, ledger, *, is_edit_of_old):
        """Return whether the operator never wrote `new`, or the cluster could know it was replaced."""
        published = self._cluster.files.configurations
        numbers = [number for number, each in enumerate(published) if new in each.consumers]
        later = [each for each in numbers if each >= self._edition_number.get(new.name, 0)]
        if later:
            self._edition_number[new.name] = later[0]
            self.reverted.pop(new, None)
            return False
        files = [each.consumers for name, each in self._logged.items() if name in ledger.members]
        is_outvoted = 2 * sum(new in each for each in files) > len(ledger.members)
        is_known = not (is_edit_of_old or is_outvoted) and any(old in each for each in files)
        return not numbers or is_known

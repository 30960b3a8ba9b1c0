"""Configuration files and environments of the simulated nodes, for the profile ``files``.

An operator publishes editions of one shared file, and copies them to the machines in any order. Each
process reads its machine's copy with crowd's loader, and proposes it with crowd's own code.
Deployments miss machines, roll back, truncate files, and lose variables and disks.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
from functools import lru_cache
from unittest import mock

import msgspec

from crowd.cli.apply_plan import require_no_unintended_drop
from crowd.config.loader import from_text
from crowd.config.outline import END_MARKER
from crowd.model.command import NO_FILE_HASH, ApplyConfig, RemoveConsumer
from crowd.model.errors import ConfigurationError, CrowdError
from crowd.node.config_record import ConfigRecord
from crowd.node.config_sync import ConfigFileProposer
from crowd.node.startup_refusals import require_safe_start
from tests.simulation.disk import DIRECTORY
from tests.simulation.filters import TENANT
from tests.simulation.plans import FAULTS_S
from tests.simulation.world import START_S

PROFILE = "files"
RENAMED = "/sales"
"""A path that producers use, and that the first edition lacks."""
FILTERS = (None, None, [0, 1, 2], [1, 3, 4], [0, 1, 2, 3, 4, 5])
ENVIRONMENT = {"STAGE": "production"}
"""Without the variable, the consumers' URLs are those of a test system."""
COMMANDED_AGE_US = 300 * 86_400_000_000
COMMANDED_KEYS = [0, 2, 4]
MISSED = 0.15
"""Fraction of the machines that a rollout misses."""
REPAIR_S = 0.5
"""Time in which an operator repairs a machine whose node refused to start."""


class Table(msgspec.Struct, frozen=True):
    """A consumer's table. No `routes` means all of them."""

    routes: tuple[str, ...] = ()
    keys: list[int] | None = None
    concurrency: int = 4
    max_age_days: int = 30
    url_path: str = ""
    excludes_hr: bool = False
    excluded_tenant: str = ""
    host: str = ""
    """The first label of its URL, unless that is the consumer's name."""


class Edition(msgspec.Struct, frozen=True):
    """One content of the shared file."""

    stored: tuple[str, ...]
    passed_through: tuple[str, ...]
    consumers: dict[str, Table]
    hr_name: str = ""
    """The name of the producer with the key "hr"; empty if no route needs a key."""
    tenant: str = ""
    """The name and key of a further producer, which a later edition removes."""
    has_variable: bool = True
    """If false, the URLs have the variable's value in its place."""

    def text(self):
        producers = (b"hr", self.hr_name), (b"shop", "shop"), (self.tenant.encode(), self.tenant)
        keys = "".join(
            f'\n[[route.key]]\nname = "{name}"\nsha256 = "{hashlib.sha256(key).hexdigest()}"'
            for key, name in producers
            if self.hr_name and name
        )
        lines = [f'[[route]]\npath = "{path}"{keys}' for path in self.stored]
        lines += [
            f'[[route]]\npath = "{path}"\nstore = false\nupstream = "http://api.example"'
            for path in self.passed_through
        ]
        stage = "${STAGE:-test}" if self.has_variable else ENVIRONMENT["STAGE"]
        for name, table in self.consumers.items():
            lines += [
                f'[[consumer]]\nname = "{name}"\ntimeout = "300 ms"',
                f'url = "http://{table.host or name}.{stage}.example/{table.url_path}"',
                f"concurrency = {table.concurrency}",
                f'dead_letter.max_age = "{table.max_age_days} d"',
                "on_status.dead_letter = [422]",
                'retry = { initial_interval = "50 ms", max_interval = "500 ms" }',
            ]
            lines += [f"routes = {json.dumps(table.routes)}"] if table.routes else []
            lines += [f'filter = {{ "header:X-Key" = {table.keys} }}'] if table.keys else []
            if table.excludes_hr and self.hr_name:
                lines.append(f'exclude.producer = "{self.hr_name}"')
            elif table.excluded_tenant:
                lines.append(f'exclude.producer = "{table.excluded_tenant}"')
        return "\n".join(lines)

    def subscribers(self, path):
        """Return the consumers to which a 200 on `path` is a promise; None if it is not stored."""
        if path not in self.stored:
            return None
        tables = self.consumers.items()
        return {name for name, table in tables if not table.routes or path in table.routes}

    def with_table(self, name, **changes):
        table = msgspec.structs.replace(self.consumers[name], **changes)
        return msgspec.structs.replace(self, consumers={**self.consumers, name: table})

    def with_new_name(self, old, new, host):
        tables = {new if name == old else name: each for name, each in self.consumers.items()}
        return msgspec.structs.replace(self, consumers=tables).with_table(new, host=host)

    def without_route(self, path, successor=None):
        """Return the edition in which `path` is no longer stored, or is renamed to `successor`."""

        def replaced(paths):
            return tuple(filter(None, (successor if each == path else each for each in paths)))

        stored = replaced(self.stored)
        passed_through = tuple(each for each in self.passed_through if each != successor)
        edition = Edition(stored, passed_through, self.consumers, self.hr_name)
        for name, table in self.consumers.items():
            if table.routes:
                edition = edition.with_table(name, routes=replaced(table.routes) or stored[:1])
        return edition


class Machine:
    """What a node finds when it starts. `edition` is what the operator meant it to have."""

    def __init__(self, edition):
        self.edition = edition
        self.is_truncated = self.has_lost_variable = False
        self.is_cut = False
        """Whether the file ends inside its last table."""


def load(text, node="a", environment=ENVIRONMENT):
    """Parse a file with crowd's loader, in a node's environment."""
    return _load(text, node, tuple(environment.items()))


@lru_cache(256)
def _load(text, node, variables):
    with mock.patch.dict(os.environ, dict.fromkeys(ENVIRONMENT, "") | dict(variables)):
        head = f'[node]\nname = "{node}"\ndata_dir = "{DIRECTORY}"\n'
        return from_text(head + text, "cluster.toml")


class Files:
    """The operator's editions, and each machine's copy."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._paths = tuple(each.path for each in cluster.routes)
        stored = tuple(each for each in self._paths if each != RENAMED)
        tables = {each.name: Table(each.routes) for each in cluster.consumer_definitions}
        for service in cluster.consumers.values():
            service.routes = ()  # they change, and `Accounting` checks them
        self.editions = []
        self.configurations = []
        """Each edition as crowd reads it."""
        self.forced = {}
        """By a command's table: the hashes of the open file, and of the one whose keys it relies on."""
        self.restricting, self.second_steps = {}, {}
        """By the hashes of two files: the consumer whose new URL relies on the second one's keys."""
        self.outdated_renames = {}
        """By member and file hash: a definition, and that file's new name for it, which lacks its filter."""
        self.returning_route = None
        """A consumer whose table is deleted, its route, and the hash of a later file with that route."""
        self.cut_hashes = set()
        self.reopened = {}
        """By member: the paths that had keys in the file which its last logged one replaced on the same disk."""
        self.served_before = {}
        """By process: the digests of the tables that its disk had last served when it started."""
        self.loaded = set()
        """Each node's name with the hash of every file that it has run."""
        self._publish(Edition(stored, (), tables))
        self._machines = {name: Machine(self.editions[0]) for name in cluster.names}

    def _publish(self, edition):
        self.editions.append(edition)
        self.configurations.append(load(edition.text()))

    def _machine(self, node):
        return self._machines.setdefault(node.name, Machine(self.editions[-1]))

    # --- Processes --------------------------------------------------------------------------------

    def read_at_start(self, process):
        """Return a starting process's configuration, or end the process as `crowd.service` does."""
        machine = self._machine(process.node)
        text = "" if machine.is_truncated else machine.edition.text()
        configuration = load(text, process.name, {} if machine.has_lost_variable else ENVIRONMENT)
        configuration = self._with_last_line(configuration)
        if machine.is_cut:
            configuration = load(machine.edition.text().rpartition("\non_status")[0], process.name)
            self.cut_hashes.add(configuration.file_hash)
        process.editions = [machine.edition]
        try:
            require_safe_start(configuration, process.node.system)
        except ConfigurationError as error:
            self.on_refused(process, error)
            return None
        return configuration

    def _with_last_line(self, configuration):
        """End the files of a quarter of the seeds with the marker."""
        last = "" if self._cluster.plan.seed % 4 else END_MARKER
        return msgspec.structs.replace(configuration, last_table=last)

    def start_proposing(self, process, configuration):
        self.loaded.add((process.name, configuration.file_hash))
        record = ConfigRecord(process.node.system, process.background, DIRECTORY)
        process.config = ConfigFileProposer(process.engine, configuration, record)
        process.config.start()
        self.served_before[process] = {*(record.conflicts or ())}

    def on_refused(self, process, error):
        """Repair the machine of a node that refused to serve, and start it again."""
        node, machine = process.node, self._machine(process.node)
        if not (machine.is_truncated or machine.has_lost_variable or machine.is_cut):
            node.world.fail("IntactFilesStart", f"{node.name} refuses to start: {error}")
        machine.is_truncated = machine.has_lost_variable = machine.is_cut = False
        node.died(process, "refuses its configuration", power=False)
        node.start_in(REPAIR_S)

    def _reload(self, node):
        process, machine = node.process, self._machine(node)
        if process is not None and process.accepting:
            node.world.at(node.world.now, self._load_again, process, machine.edition, owner=process)

    def _load_again(self, process, edition):
        process.node.world.trace(f"{process.name} reloads")
        configuration = self._with_last_line(load(edition.text(), process.name))
        self._machine(process.node).is_cut = False
        process.editions.append(edition)
        self.loaded.add((process.name, configuration.file_hash))
        process.serve(configuration)
        process.config.replace_configuration(configuration)

    # --- Faults -----------------------------------------------------------------------------------

    def inject(self, fault, node):
        if self._cluster.world.now >= START_S + FAULTS_S:
            return False
        return FAULTS[fault.kind](self, fault, node, random.Random(f"{fault.draw} {fault.kind}"))

    def _edit(self, fault, node, rng):
        self._publish(self._edited(self.editions[-1], rng))
        self._roll_out(fault, rng)

    def _edited(self, edition, rng):
        name, path = rng.choice(list(edition.consumers)), rng.choice(edition.stored)
        absent = [each for each in self._paths if each not in edition.stored]
        kind = rng.choice(
            ("filter", "subscribe", "subscribe", "rename", "remove", "unstore", "add")
        )
        if kind == "rename" and absent:
            return edition.without_route(path, rng.choice(absent))
        if kind in {"remove", "unstore"} and len(edition.stored) > 1:
            passed_through = (*edition.passed_through, *([path] if kind == "unstore" else []))
            return msgspec.structs.replace(
                edition.without_route(path), passed_through=passed_through
            )
        if kind == "add" and absent:
            passed_through = tuple(each for each in edition.passed_through if each != absent[0])
            return Edition(
                (*edition.stored, absent[0]), passed_through, edition.consumers, edition.hr_name
            )
        if kind == "filter":
            return edition.with_table(name, keys=rng.choice(FILTERS))
        routes = rng.sample(edition.stored, rng.randrange(len(edition.stored) + 1))
        return edition.with_table(name, routes=tuple(routes))

    def _roll_back(self, fault, node, rng):
        self._publish(rng.choice(self.editions[-3:]))
        self._roll_out(fault, rng)

    def _roll_out(self, fault, rng):
        for node in self._cluster.present():
            if rng.random() >= MISSED:
                how = rng.choice(("reload", "reload", "restart", "copy"))
                self._cluster.world.after(fault.for_s * rng.random(), self._deploy, node, how)

    def _deploy(self, node, how):
        if self._cluster.world.now >= START_S + FAULTS_S or node.is_gone:
            return
        machine = self._machine(node)
        machine.edition = self.editions[-1]
        if how == "reload":
            self._reload(node)
        elif how == "restart" and node.process is not None:
            self._restart(node)

    def _restart(self, node):
        node.kill(power=False)
        node.start_in(0.05)

    def _miss_an_edit(self, fault, node, rng):
        """Widen a filter twice while a node is down. Only the first edit reaches its machine."""
        if len(self._cluster.names) < 3:
            return False
        node.kill(power=False)
        name = rng.choice(list(self.editions[-1].consumers))
        self._set_filter(name, rng.choice(FILTERS[2:4]), self._cluster.present())
        others = [each for each in self._cluster.present() if each is not node]
        self._cluster.world.after(0.3, self._set_filter, name, None, others)
        node.start_in(0.6 + fault.for_s / 2)
        return None

    def _edit_outdated_copy(self, fault, node, rng):
        """Change an option on all machines but one. Then change another option in that one's file."""
        name = rng.choice(list(self.editions[-1].consumers))
        self._edit_without(node, name)
        self._cluster.world.after(0.3, self._edit_own_copy, node, name, rng.choice((2, 3)))

    def _edit_without(self, node, name):
        edition = self.editions[-1].with_table(name, max_age_days=30 + len(self.editions))
        self._load_on([each for each in self._cluster.present() if each is not node], edition)

    def _load_on(self, nodes, edition, how="reload"):
        if self._cluster.world.now < START_S + FAULTS_S:
            self._publish(edition)
            for node in nodes:
                self._deploy(node, how)

    def _roll_back_outdated_copy(self, fault, node, rng):
        """Roll out an edit. Then undo it on a machine that missed the next one."""
        world, first = self._cluster.world, self.editions[-1]
        name = rng.choice(list(first.consumers))
        self._load_on(self._cluster.present(), first.with_table(name, concurrency=6))
        world.after(0.2, self._edit_without, node, name)
        world.after(0.4, self._load_on, [node], first)

    def _move_on_outdated_node(self, fault, node, rng):
        """Exchange two consumers' filters, on a machine that missed an edit of one of them."""
        world, last = self._cluster.world, self.editions[-1]
        names = rng.sample(list(last.consumers), 2)
        before, after = (
            last.with_table(wide, routes=(), keys=None).with_table(narrow, routes=(), keys=[0])
            for wide, narrow in (names, names[::-1])
        )
        self._load_on(self._cluster.present(), before)
        world.after(0.2, self._edit_without, node, names[1])
        world.after(0.4, self._load_on, [node], after, rng.choice(("reload", "restart")))

    def _edit_after_command(self, fault, node, rng):
        """Raise a consumer's retention by a command. Then change another option in one file."""
        leader = self._cluster.leader
        if leader is None or not (consumers := list(leader.engine.ledger.non_replay_consumers())):
            return False
        old = rng.choice(consumers).definition
        retention = msgspec.structs.replace(old.dead, for_us=COMMANDED_AGE_US)
        new = msgspec.structs.replace(old, dead=retention)
        command = ApplyConfig(leader.name, NO_FILE_HASH, (), (new,))
        node.world.at(node.world.now, leader.engine.try_propose, command, owner=leader)
        node.world.after(0.3, self._edit_own_copy, node, new.name, rng.choice((2, 3)))
        return None

    def _edit_after_commanded_filter(self, fault, node, rng):
        """Add a filter by a command. Then change another option in one file."""
        world, name = self._cluster.world, rng.choice(list(self.editions[-1].consumers))
        self._set_filter(name, None, self._cluster.present())
        filtered = self.editions[-1].with_table(name, keys=COMMANDED_KEYS)
        world.after(0.2, self._apply_table, filtered, name)
        world.after(0.5, self._edit_own_copy, node, name, rng.choice((2, 3)))

    def _retain_longer_on_new_disk(self, fault, node, rng):
        """Raise a consumer's retention by replacing one machine."""
        name = rng.choice(list(self.editions[-1].consumers))
        self._publish(self.editions[-1].with_table(name, max_age_days=30 + len(self.editions)))
        self._machine(node).edition = self.editions[-1]
        self._restart_or_replace(msgspec.structs.replace(fault, power=True), node)

    def _undo_shorter_retention(self, fault, node, rng):
        """Roll out a long retention, and then a shorter one. Undo that by restarting one machine."""
        world, last, nodes = self._cluster.world, self.editions[-1], self._cluster.present()
        name, days = rng.choice(list(last.consumers)), 30 + len(self.editions)
        longer, shorter = (last.with_table(name, max_age_days=x) for x in (100 + days, days))
        self._load_on(nodes, longer)
        world.after(0.3, self._load_on, nodes, shorter)
        world.after(0.6, self._load_on, [node], longer, "restart")

    def _lose_shorter_retention(self, fault, node, rng):
        """Try a shorter retention on one machine. Then replace that with one that has the earlier file."""
        world, last = self._cluster.world, self.editions[-1]
        name, days = rng.choice(list(last.consumers)), 30 + len(self.editions)
        longer, shorter = (last.with_table(name, max_age_days=x) for x in (100 + days, days))
        self._load_on(self._cluster.present(), longer)
        world.after(0.3, self._load_on, [node], shorter)
        world.after(0.6, self._replace_machine, fault, node, longer)

    def _lose_filter_after_command(self, fault, node, rng):
        """Correct a URL by a command, and add a filter to that table on one machine. Then replace the machine."""
        world, name = self._cluster.world, rng.choice(list(self.editions[-1].consumers))
        old = self.editions[-1].with_table(name, keys=None)
        corrected = old.with_table(name, url_path=f"corrected{len(self.editions)}")
        self._load_on(self._cluster.present(), old)
        world.after(0.2, self._apply_table, corrected, name)
        world.after(0.4, self._load_on, [node], corrected.with_table(name, keys=FILTERS[4]))
        world.after(0.7, self._replace_machine, fault, node, old)

    def _replace_machine(self, fault, node, edition):
        if self._cluster.world.now < START_S + FAULTS_S:
            self._load_on([node], edition, "copy")
            self._restart_or_replace(msgspec.structs.replace(fault, power=True), node)

    def _narrow_two_filters(self, fault, node, rng):
        """Narrow one consumer's filter on one machine, and another's on the next, which missed that."""
        world, wide, nodes = self._cluster.world, self.editions[-1], self._cluster.present()
        for name in wide.consumers:
            wide = wide.with_table(name, routes=(), keys=[0, 1])
        names = rng.sample(list(wide.consumers), 2)
        for name in names:
            wide = wide.with_table(name, keys=FILTERS[4])
        self._load_on(nodes, wide)
        delays_s = 0.3, 0.3 + rng.choice((0.0, 0.3))
        for name, each, delay_s in zip(names, rng.sample(nodes * 2, 2), delays_s, strict=True):
            narrow = wide.with_table(name, keys=[0, 1, rng.choice((2, 3))])
            world.after(delay_s, self._load_on, [each], narrow, rng.choice(("reload", "restart")))

    def _take_route_and_filter(self, fault, node, rng):
        """Roll out a filter. Then remove it on one machine, together with all routes but one."""
        last = self.editions[-1]
        name = rng.choice(list(last.consumers))
        self._load_on(self._cluster.present(), last.with_table(name, routes=(), keys=[0]))
        edited = last.with_table(name, routes=(rng.choice(last.stored),), keys=None)
        self._cluster.world.after(0.3, self._load_on, [node], edited)

    def _take_route_then_narrow(self, fault, node, rng):
        """On one machine, take all routes but one from a consumer. Then give it a filter there."""
        world, last = self._cluster.world, self.editions[-1]
        name = rng.choice(list(last.consumers))
        wide = Edition(self._paths, (), last.consumers).with_table(name, routes=(), keys=None)
        taken = wide.with_table(name, routes=(rng.choice(self._paths),))
        self._load_on(self._cluster.present(), wide)
        world.after(0.3, self._load_on, [node], taken)
        world.after(0.6, self._load_on, [node], taken.with_table(name, keys=[0]))

    def _roll_back_destination(self, fault, node, rng):
        """Give a vendor one route. Then replace the vendor and add a route, and undo that on one machine."""
        world, last, nodes = self._cluster.world, self.editions[-1], self._cluster.present()
        name, (kept, added) = rng.choice(list(last.consumers)), rng.sample(self._paths, 2)
        first = Edition(self._paths, (), last.consumers).with_table(name, routes=(kept,))
        vendor = first.with_table(name, url_path=f"vendor{len(self.editions)}")
        self._load_on(nodes, first)
        world.after(0.3, self._load_on, nodes, vendor)
        world.after(0.6, self._load_on, nodes, first.with_table(name, routes=(kept, added)))
        world.after(0.9, self._load_on, [node], vendor)

    def _move_during_replay(self, fault, node, rng):
        """Replay two routes. Then take one of them and change the URL, by a command."""
        world, last = self._cluster.world, self.editions[-1]
        name, (kept, taken) = rng.choice(list(last.consumers)), rng.sample(self._paths, 2)
        first = Edition(self._paths, (), last.consumers).with_table(name, routes=(kept, taken))
        self._load_on(self._cluster.present(), first)
        world.after(0.3, self._cluster.injector.operators.replay_slowly, name)
        vendor = first.with_table(name, routes=(kept,), url_path=f"vendor{len(self.editions)}")
        world.after(0.4, self._apply_table, vendor, name)

    def _move_with_dead_letters(self, fault, node, rng):
        """Let a consumer refuse messages. Take a route, then change the URL, and replay them twice."""
        world, last, nodes = self._cluster.world, self.editions[-1], self._cluster.present()
        name, (kept, taken) = rng.choice(list(last.consumers)), rng.sample(self._paths, 2)
        first = Edition(self._paths, (), last.consumers).with_table(name, routes=(kept, taken))
        self._load_on(nodes, first)
        service, narrow = self._cluster.consumers[name], first.with_table(name, routes=(kept,))
        service.poison_every, service.poison_status = 4, 422
        world.after(0.5, setattr, service, "poison_every", 0)
        world.after(0.5, self._load_on, nodes, narrow)
        vendor = narrow.with_table(name, url_path=f"vendor{len(self.editions)}")
        world.after(1.0, self._load_on, nodes, vendor)
        for delay_s in (1.3, 1.7):
            world.after(delay_s, self._cluster.injector.operators.replay_letters, name, rng)

    def _exclude_renamed_producer(self, fault, node, rng):
        """Rename a producer. Then exclude its new name, and replay the messages with the old one."""
        cluster, last, nodes = self._cluster, self.editions[-1], self._cluster.present()
        if cluster.plan.keys or cluster.plan.relays:
            return False  # their checks assume other credentials
        name, number = rng.choice(list(last.consumers)), len(self.editions)
        old, new = (msgspec.structs.replace(last, hr_name=f"{x}{number}") for x in ("hr", "people"))
        self._load_on(nodes, old)
        cluster.world.after(0.5, self._load_on, nodes, new)
        cluster.world.after(0.7, self._load_on, nodes, new.with_table(name, excludes_hr=True))
        cluster.world.after(0.9, cluster.injector.operators.replay_slowly, name)
        return None

    def _remove_excluded_tenant(self, fault, node, rng):
        """Add an excluded tenant, and remove its key and exclusion. Then replay to the consumer's new name."""
        cluster, last, nodes = self._cluster, self.editions[-1], self._cluster.present()
        if cluster.plan.keys or cluster.plan.relays or last.hr_name:
            return False  # once in a run, and only without other credentials
        name, tenant = rng.choice(list(last.consumers)), f"{TENANT}{len(self.editions)}"
        keyed = msgspec.structs.replace(last, hr_name="hr")
        excluding = keyed.with_table(name, excluded_tenant=tenant)
        new, host = f"renamed-{len(self.editions)}", keyed.consumers[name].host or name
        cluster.make_consumer(new, ())
        self._load_on(nodes, keyed)
        steps = (
            (0.3, msgspec.structs.replace(excluding, tenant=tenant)),
            (1.2, rng.choice((excluding, keyed))),
            (1.4, keyed.with_new_name(name, new, host)),
        )
        for delay_s, edition in steps:
            cluster.world.after(delay_s, self._load_on, nodes, edition)
        cluster.world.after(1.6, cluster.injector.operators.replay_slowly, new)
        if rng.random() < 0.5:
            own = Edition(keyed.stored, (), {tenant: Table()}).text()
            (table,) = load(f'{own}\nfilter.producer = "{tenant}"').consumers
            cluster.make_consumer(tenant, ())
            cluster.world.after(0.5, self._add_and_remove, table)
        return None

    def _return_deleted_route(self, fault, node, rng):
        """Delete a table and its route. Bring back only the route on one machine, and then both on all."""
        cluster, nodes, path = self._cluster, self._cluster.present(), rng.choice(self._paths)
        if self.returning_route:
            return False  # once in a run
        name, tables = "retired", self.editions[-1].consumers
        cluster.make_consumer(name, ())
        returned = Edition(self._paths, (), tables).with_table(next(iter(tables)), concurrency=7)
        self.returning_route = name, path, load(returned.text()).file_hash
        first = Edition(self._paths, (), tables | {name: Table((path,))})
        self._load_on(nodes, first)
        without = Edition(self._paths, (), tables).without_route(path)
        cluster.world.after(0.3, self._load_on, nodes, without)
        cluster.world.after(0.7, self._load_on, [node], returned, rng.choice(("reload", "restart")))
        cluster.world.after(1.5, self._load_on, nodes, first.with_table(name, concurrency=7))
        return None

    def _add_and_remove(self, table):
        """Define a tenant's consumer by a command, and soon remove it."""
        world, leader = self._cluster.world, self._cluster.leader
        if leader is not None:
            command = ApplyConfig(leader.name, NO_FILE_HASH, (), (table,))
            world.at(world.now, leader.engine.try_propose, command, owner=leader)
            world.after(0.4, self._remove_tenant_consumers)

    def _remove_tenant_consumers(self):
        world, leader = self._cluster.world, self._cluster.leader
        for each in leader.engine.ledger.non_replay_consumers() if leader else ():
            if each.definition.name.startswith(TENANT):
                command = RemoveConsumer(each.id, "drop")
                world.at(world.now, leader.engine.try_propose, command, owner=leader)

    def _require_keys_and_move(self, fault, node, rng):
        """Open the routes. Then require keys and change a URL in one edit or two, by restarting each node."""
        cluster, nodes = self._cluster, self._cluster.present()
        if cluster.plan.keys or cluster.plan.relays:
            return False  # their checks assume other credentials
        name = rng.choice(list(self.editions[-1].consumers))
        first = msgspec.structs.replace(self.editions[-1], hr_name="").with_table(name, routes=())
        moved = first.with_table(name, url_path=f"keyed{len(self.editions)}")
        second = msgspec.structs.replace(moved, hr_name="hr")
        self.restricting[load(first.text()).file_hash, load(second.text()).file_hash] = name
        self._load_on(nodes, first)
        if rng.random() < 0.5:
            keyed = msgspec.structs.replace(first, hr_name="hr")
            self.second_steps[load(second.text()).file_hash] = name, load(first.text()).file_hash
            cluster.world.after(0.3, self._load_on, nodes, keyed)
        for number, each in enumerate(nodes, 1):
            cluster.world.after(0.4 * number, self._load_on, [each], second, "restart")
        return None

    def _force_url_without_member(self, fault, node, rng):
        """Open the routes. Require keys on all machines but one, and then change a URL by a command."""
        cluster, nodes = self._cluster, self._cluster.present()
        if cluster.plan.keys or cluster.plan.relays:
            return False
        name, number = rng.choice(list(self.editions[-1].consumers)), len(self.editions)
        own = self.editions[-1].with_table(name, routes=(), max_age_days=30 + number)
        first, keyed = (msgspec.structs.replace(own, hr_name=each) for each in ("", "hr"))
        moved = keyed.with_table(name, url_path=f"forced{number}")
        table = _table_of(moved, name)
        self.forced[table] = load(first.text()).file_hash, load(keyed.text()).file_hash
        self._load_on(nodes, first)
        others = [each for each in nodes if each is not node]
        cluster.world.after(0.2, self._load_on, others, keyed)
        cluster.world.after(0.4, self._apply_table, moved, name)
        cluster.world.after(0.9, self._load_on, nodes, moved)
        return None

    def _miss_a_revocation(self, fault, node, rng):
        """Open the routes. Require keys on all machines but one, and then restart or replace that."""
        cluster, nodes = self._cluster, self._cluster.present()
        if cluster.plan.keys or cluster.plan.relays:
            return False
        first, keyed = (msgspec.structs.replace(self.editions[-1], hr_name=x) for x in ("", "hr"))
        absent = [each for each in self._paths if each not in keyed.stored]
        if absent and rng.random() < 0.5:
            keyed = keyed.without_route(rng.choice(keyed.stored), rng.choice(absent))

        def start_again():
            if cluster.world.now < START_S + FAULTS_S and not node.is_gone:
                self._restart_or_replace(fault, node)

        self._load_on(nodes, first)
        cluster.world.after(0.2, self._load_on, [x for x in nodes if x is not node], keyed)
        cluster.world.after(0.4, start_again)
        return None

    def _rename_route_and_widen(self, fault, node, rng):
        """Roll out a filter on all routes. Then remove it on one machine, and rename a route there."""
        last = self.editions[-1]
        name, (kept, old, new) = rng.choice(list(last.consumers)), rng.sample(self._paths, 3)
        tables = {x: msgspec.structs.replace(t, routes=()) for x, t in last.consumers.items()}
        before = Edition((kept, old), (), tables).with_table(name, keys=[0])
        self._load_on(self._cluster.present(), before)
        edited = before.without_route(old, new).with_table(name, keys=None)
        self._cluster.world.after(0.3, self._load_on, [node], edited)

    def _rename_commanded_route(self, fault, node, rng):
        """Subscribe a consumer to a second route by a command. Then rename that route in the files."""
        world, last = self._cluster.world, self.editions[-1]
        name = rng.choice(list(last.consumers))
        kept, old, new = rng.sample(self._paths, 3)
        tables = {x: msgspec.structs.replace(t, routes=(kept,)) for x, t in last.consumers.items()}
        before, nodes = Edition((kept, old), (), tables), self._cluster.present()
        self._load_on(nodes, before)
        world.after(0.2, self._apply_table, before.with_table(name, routes=(kept, old)), name)
        how = rng.choice(("reload", "restart"))
        world.after(0.4, self._load_on, [node], before.without_route(old, new), how)

    def _take_last_consumer(self, fault, node, rng):
        """Give a route one consumer. Then take that route from it by a command, and edit no file."""
        last = self.editions[-1]
        name, (kept, taken) = rng.choice(list(last.consumers)), rng.sample(self._paths, 2)
        tables = {x: msgspec.structs.replace(t, routes=(kept,)) for x, t in last.consumers.items()}
        narrow = Edition((kept, taken), (), tables)
        self._load_on(self._cluster.present(), narrow.with_table(name, routes=(kept, taken)))
        self._cluster.world.after(0.3, self._apply_table, narrow, name)

    def _rename_outdated_consumer(self, fault, node, rng):
        """Add a filter on all machines but one, and rename the consumer there. Then correct that file everywhere."""
        world, nodes = self._cluster.world, self._cluster.present()
        name = rng.choice(list(self.editions[-1].consumers))
        first = self.editions[-1].with_table(
            name, keys=None, routes=(), max_age_days=30 + len(self.editions)
        )
        filtered = first.with_table(name, keys=COMMANDED_KEYS)
        self._load_on(nodes, first)
        if rng.random() < 0.5:
            world.after(0.3, self._apply_table, filtered, name)
        else:
            world.after(0.3, self._load_on, [x for x in nodes if x is not node], filtered)
        world.after(0.7, self._rename_on, fault, node, name, (first, filtered), rng)

    def _rename_on(self, fault, node, name, editions, rng):
        cluster, process, (first, filtered) = self._cluster, node.process, editions
        current = _table_of(filtered, name)
        if cluster.world.now >= START_S + FAULTS_S or not self._has_run(node):
            return
        in_force = (each.definition for each in process.engine.ledger.non_replay_consumers())
        if current not in in_force or process.editions[-1] is not first or not _is_logged(process):
            return  # the node cannot know that its table is outdated
        new, how = f"renamed-{len(self.editions)}", rng.choice(("reload", "restart", "disk"))
        # A new disk cannot tell a table with another host from a new consumer.
        host = new if how != "disk" and rng.random() < 0.5 else first.consumers[name].host or name
        cluster.make_consumer(new, ())
        renamed = first.with_new_name(name, new, host)
        file = load(renamed.text())
        self.outdated_renames[node.name, file.file_hash] = current, _table_of(renamed, new)
        self._load_on([node], renamed, how)
        if how == "disk":
            self._restart_or_replace(msgspec.structs.replace(fault, power=True), node)
        self._publish(filtered.with_new_name(name, new, host))
        for each in cluster.present():
            cluster.world.after(1.0 + fault.for_s * rng.random(), self._deploy, each, "reload")

    def _apply_table(self, edition, name):
        world, leader = self._cluster.world, self._cluster.leader
        if leader is not None and world.now < START_S + FAULTS_S:
            tables = tuple(each for each in load(edition.text()).consumers if each.name == name)
            is_unlogged = edition.hr_name not in {"", *leader.engine.ledger.producer_names.defined}
            if is_unlogged and edition.consumers[name].excludes_hr:
                return  # `crowd consumer apply` refuses a name that is only in a withheld file
            ledger = leader.engine.ledger
            is_former = edition.hr_name in ledger.producer_names.former
            if is_former and edition.consumers[name].excludes_hr and _needs_force(ledger, *tables):
                return  # forcing the exclusion of a former name exposes the current one, as it warns
            command = ApplyConfig(leader.name, NO_FILE_HASH, (), tables)
            world.at(world.now, leader.engine.try_propose, command, owner=leader)

    def _edit_own_copy(self, node, name, concurrency):
        if self._cluster.world.now < START_S + FAULTS_S:
            self._publish(self._machine(node).edition.with_table(name, concurrency=concurrency))
            self._deploy(node, "reload")

    def _widen_on_new_disk(self, fault, node, rng):
        """Roll out a filter. Then remove it from the file, by replacing one machine."""
        name = rng.choice(list(self.editions[-1].consumers))
        self._set_filter(name, rng.choice(FILTERS[2:4]), self._cluster.present())
        self._cluster.world.after(0.3, self._replace_without_filter, fault, node, name)

    def _edit_during_conflict(self, fault, node, rng):
        """Remove a filter by replacing one machine. Then edit that filter elsewhere, or apply it."""
        world, name = self._cluster.world, rng.choice(list(self.editions[-1].consumers))
        self._set_filter(name, FILTERS[2], self._cluster.present())
        edited = self.editions[-1].with_table(name, keys=FILTERS[3])
        others = [each for each in self._cluster.present() if each is not node]
        world.after(0.3, self._replace_without_filter, fault, node, name)
        if rng.random() < 0.5:
            world.after(1.5 + fault.for_s, self._load_on, others, edited)
        else:
            world.after(1.5 + fault.for_s, self._apply_table, edited, name)

    def _replace_without_filter(self, fault, node, name):
        if self._cluster.world.now < START_S + FAULTS_S and not node.is_gone:
            self._set_filter(name, None, ())
            self._machine(node).edition = self.editions[-1]
            self._restart_or_replace(msgspec.structs.replace(fault, power=True), node)

    def _set_filter(self, name, keys, nodes):
        self._load_on(nodes, self.editions[-1].with_table(name, keys=keys))

    def _truncate(self, fault, node, rng):
        # The checks of keys assume that every request is on its own route, never the default one.
        if self._cluster.plan.keys or not self._has_run(node):
            return False
        self._machine(node).is_truncated = True
        return self._restart_or_replace(fault, node)

    def _lose_variable(self, fault, node, rng):
        if not self._has_run(node):
            return False
        self._machine(node).has_lost_variable = True
        return self._restart_or_replace(fault, node)

    def _introduce_variable(self, fault, node, rng):
        """Replace a value with a variable, which the machine that restarts last lacks."""
        cluster, last = self._cluster, self.editions[-1]
        others = [each for each in cluster.present() if each is not node]

        def restart_without_variable():
            is_known = self._has_run(node) and any(
                file.variables for file in node.process.engine.ledger.revisions.files.values()
            )
            if is_known and cluster.world.now < START_S + FAULTS_S:
                self._machine(node).edition, self._machine(node).has_lost_variable = last, True
                self._restart_or_replace(fault, node)

        if not last.has_variable:
            return False
        self._load_on(cluster.present(), msgspec.structs.replace(last, has_variable=False))
        cluster.world.after(0.3, self._load_on, others, last)
        cluster.world.after(0.6, restart_without_variable)
        return None

    def _has_run(self, node):
        """Return whether the cluster has a file of this node, without which nothing can be lost."""
        process = node.process
        return process and process.accepting and node.name in process.engine.ledger.revisions.files

    def _restart_or_replace(self, fault, node):
        replacement = msgspec.structs.replace(fault, kind="replace-disk", node=node.name)
        if fault.power:
            self._cluster.injector.inject(replacement)
        if node.process is not None:
            self._restart(node)

    def _restore_old_image(self, fault, node, rng):
        """Replace a machine with one that has an empty disk, and any earlier edition, which may be cut off."""
        disk, leader = node.system, self._cluster.leader
        is_marked = leader and {*self._cluster.names} <= leader.engine.ledger.end_markers.members
        self._cluster.injector.inject(
            msgspec.structs.replace(fault, kind="replace-disk", node=node.name)
        )
        if node.system is disk:
            return False
        self._machine(node).edition = rng.choice(self.editions)
        self._machine(node).is_cut = bool(is_marked)
        return None

    # --- Recovery phase ---------------------------------------------------------------------------

    def publish_last_edition(self):
        """Store every route again, so that all producers finish, and edit every consumer."""
        names = (name for each in self.editions for name in each.consumers)
        tables = {name: Table(concurrency=5, max_age_days=29) for name in names}
        self._publish(Edition(self._paths, (), tables, "hr"))  # see `_confirm_open_routes`
        self._publish(Edition(self._paths, (), tables))

    def missing(self):
        """Return "" once the last edition is in force. Otherwise deploy it, and describe the gap."""
        last, expected = self.editions[-1], self.configurations[-1]
        self._remove_tenant_consumers()  # a crash may have lost the first attempt
        for process in self._cluster.processes():
            if process.editions[-1] is self.editions[-2] and not _is_logged(process):
                return f"the file with keys of {process.name} is not applied"
            # As in the manual: wait until a node is ready.
            if process.editions[-1] is not last and process.engine.proposer.has_open_session:
                self._machine(process.node).edition = last
                self._reload(process.node)
        leader = self._cluster.leader
        if any(x.editions[-1] is last and x.config.objections() for x in self._cluster.processes()):
            # As the error says: discard the command that the file would undo.
            command = ApplyConfig(leader.name, NO_FILE_HASH, (), expected.consumers)
            world = self._cluster.world
            world.at(world.now, leader.engine.try_propose, command, owner=leader)
        ledger = leader.engine.ledger
        in_force = {each.definition for each in ledger.non_replay_consumers()}
        if in_force != {*expected.consumers}:
            return "the last edition is not in force"
        hashes = {ledger.config_hash_by_node.get(name) for name in self._cluster.names}
        if hashes != {expected.file_hash}:
            return "a member lacks the last edition"
        return self._confirm_open_routes()

    def _confirm_open_routes(self):
        """Follow the error of a node that has closed routes: reload a file with keys, and then the last one.

        Each node gets one try, and none if its last edit was already such a confirmation of those routes.
        """
        closed = [x for x in self._cluster.processes() if x.config.revoked_access.closed_paths()]
        for process in closed:
            if not process.config.revoked_access.closed_paths() <= self.reopened.get(
                process.name, set()
            ):
                self._machine(process.node).edition = self.editions[-2]
                self._reload(process.node)
                break
        return f"{closed[0].name} has closed routes" if closed else ""


def _table_of(edition, name):
    return next(each for each in load(edition.text()).consumers if each.name == name)


def _needs_force(ledger, table):
    effects = {table.name: ledger.effects_of_command(table)}
    try:
        require_no_unintended_drop(effects, has_routes=False, routes_digest=None)
    except CrowdError:
        return True
    return False


def _is_logged(process):
    logged = process.engine.ledger.config_hash_by_node.get(process.name)
    return logged == process.config.configuration.file_hash


FAULTS = {
    "file-edit": Files._edit,
    "file-rollback": Files._roll_back,
    "file-missed": Files._miss_an_edit,
    "file-outdated-edit": Files._edit_outdated_copy,
    "file-outdated-move": Files._move_on_outdated_node,
    "file-outdated-rollback": Files._roll_back_outdated_copy,
    "file-consumer-rename": Files._rename_outdated_consumer,
    "file-command": Files._edit_after_command,
    "file-command-route": Files._rename_commanded_route,
    "file-command-filter": Files._edit_after_commanded_filter,
    "file-last-consumer": Files._take_last_consumer,
    "file-new-terms": Files._retain_longer_on_new_disk,
    "file-shorter-terms": Files._undo_shorter_retention,
    "file-lost-terms": Files._lose_shorter_retention,
    "file-lost-filter": Files._lose_filter_after_command,
    "file-two-filters": Files._narrow_two_filters,
    "file-kept-route": Files._take_route_and_filter,
    "file-later-filter": Files._take_route_then_narrow,
    "file-renamed-route": Files._rename_route_and_widen,
    "file-destination": Files._roll_back_destination,
    "file-replay": Files._move_during_replay,
    "file-old-letters": Files._move_with_dead_letters,
    "file-producer": Files._exclude_renamed_producer,
    "file-new-variable": Files._introduce_variable,
    "file-tenant": Files._remove_excluded_tenant,
    "file-deleted-table": Files._return_deleted_route,
    "file-restriction": Files._require_keys_and_move,
    "file-forced-url": Files._force_url_without_member,
    "file-revocation": Files._miss_a_revocation,
    "file-truncated": Files._truncate,
    "file-variable": Files._lose_variable,
    "file-new-image": Files._widen_on_new_disk,
    "file-conflict": Files._edit_during_conflict,
    "file-old-image": Files._restore_old_image,
}

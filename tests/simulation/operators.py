"""Simulated operators, who manage consumers and letters during and after the faults.

Requests go through crowd's real admin code on any node. Only definitions are proposed directly,
because the configuration file does not allow limits this small. A request is lost if its node
crashes before the commit, as in production.

After the faults end, operators resume consumers and replay or purge the letters that would block a
consumer forever.
"""

from __future__ import annotations

import random

import msgspec
from msgspec.structs import replace

from crowd.admin.ops.dead_letters import DeadLetterFilter
from crowd.admin.ops.replays import ReplayRequest
from crowd.admin.ops.retry import retry_on_leader
from crowd.model.command import NO_FILE_HASH, ApplyConfig, EraseMessages
from crowd.model.errors import ChangeRefusedError
from tests.simulation import consumer_settings, filters
from tests.simulation.plans import COMBINED, FAULTS_S
from tests.simulation.world import START_S

LATE_MAX = 3
"""Maximum number of consumers added during a run."""
SOON_S = 0.03
"""Delay before an operator reverses a request; sometimes shorter than its commit."""
AGAIN_S = 0.5
"""Delay before an operator retries a refused request."""
LONG_AGE_US = 30 * 86_400_000_000
RATES = ("20/s", "100/s", "1000/s")
TEXTS = (None, None, "7", "13", "nowhere")
"""Text filters for replays. Bodies consist mostly of digits."""
FINAL_ACTIONS = ("replay", "purge", "leave")


class Operators:
    """Issues operator requests to the cluster."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._rng = random.Random(f"{cluster.plan.seed} operators")
        self._late = 0

    def run_command(self, kind, fault, node):
        """Send the request named by `kind` to a node; return False if impossible or refused."""
        process = node.process
        if process is None or not process.accepting or process.engine.ledger.tag is None:
            return False
        rng = random.Random(f"{fault.draw} {kind}")
        names = [known.definition.name for known in process.engine.ledger.consumers.values()]
        if not names:
            return False
        return self._run_request(process, COMMANDS[kind], rng.choice(names), fault, rng)

    def _run_request(self, process, order, *args):
        """Run an operator request as one event of the process."""
        result = []

        def turn():
            try:
                result.append(order(self, process, *args))
            except ChangeRefusedError as error:
                self._cluster.world.trace(f"{process.name} refuses: {str(error)[:60]}")
                result.append(False)

        process.turn(turn)
        return result[0] if result else None  # None if the process died

    # --- Consumers --------------------------------------------------------------------------------

    def _pause(self, process, name, fault, rng):
        process.consumers.pause_or_resume(name, "pause")
        for_s = fault.for_s if fault.power else SOON_S  # undone at once
        self._cluster.world.after(for_s, self._resume_somewhere, name)

    def _resume_somewhere(self, name):
        processes = self._cluster.processes()
        if processes:
            self._run_request(self._rng.choice(processes), Operators._resume, name, None, None)

    def _resume(self, process, name, fault, rng):
        process.consumers.pause_or_resume(name, "resume")

    def _retry_now(self, process, name, fault, rng):
        """Retry one pending message or all. The leader gets the request, as after forwarding."""
        leader = next((each for each in self._cluster.processes() if each.leads), None)
        if leader is not None and leader is not process:
            self._cluster.world.after(SOON_S, self.run_command, fault.kind, fault, leader.node)
            return None
        ledger = process.engine.ledger
        consumer = ledger.consumer_id(name)
        pending = ledger.pending_positions(consumer, 0, 4)
        position = rng.choice(pending) if pending and not fault.power else 0
        result = retry_on_leader(process.engine, process.dispatcher, consumer, position)
        if result.refusal:
            return False
        self._cluster.checks.retried_now(process.dispatcher.pipeline(consumer), position)
        return None

    def _skip(self, process, name, fault, rng):
        last_position = process.engine.ledger.last_position
        through = (
            None if fault.power else rng.randrange(last_position // 2, last_position + 1) or None
        )
        process.consumers.skip_messages(name, through)

    def _remove(self, process, name, fault, rng):
        """Remove a consumer while a replay of its dead letters is in flight, or else create it again."""
        ledger = process.engine.ledger
        known = ledger.consumers[ledger.consumer_id(name)]
        if not fault.power:
            self._replay_all(process, name, fault, rng)
        elif not known.replay_of and known.definition.dead.for_us < LONG_AGE_US:
            self._cluster.world.after(AGAIN_S / 2, self._recreate, known.definition)
        process.consumers.remove(name, drop=fault.power)

    def _recreate(self, old):
        leader = self._cluster.leader
        if leader is not None and leader.engine.ledger.consumer_id(old.name) is None:
            new = replace(old, from_="now", dead=replace(old.dead, for_us=LONG_AGE_US))
            self._run_request(leader, Operators.define, new)

    def _add(self, process, name, fault, rng):
        if self._late >= LATE_MAX:
            return False
        cluster = self._cluster
        self._late += 1
        definition = cluster.make_consumer(f"late-{self._late}", ())
        return self.define(process, definition)

    def _rename(self, process, name, fault, rng):
        """Define a consumer again under a new name, while it is paused or its destination is down."""
        cluster, ledger = self._cluster, process.engine.ledger
        old = ledger.consumers[ledger.consumer_id(name)]
        if self._late >= LATE_MAX or old.replay_of:
            return False
        self._late += 1
        new = replace(old.definition, name=f"late-{self._late}", from_="now")
        cluster.make_consumer(new.name, new.routes)
        cluster.former_names[new.name] = old.id
        if fault.power:
            self._pause(process, name, replace(fault, for_s=fault.for_s + 2), rng)
        else:
            cluster.consumers[name].set_mode("gone")
            cluster.world.after(fault.for_s + 2, cluster.consumers[name].set_mode, "well")
        cluster.world.after(AGAIN_S, self._define_on_leader, new)
        return None

    def _define_on_leader(self, definition):
        if (leader := self._cluster.leader) is not None:
            self._run_request(leader, Operators.define, definition)

    def define(self, process, definition):
        """Propose a definition as `crowd.admin.ops.consumers.ConsumerAdmin.apply` does."""
        command = ApplyConfig(process.name, NO_FILE_HASH, (), (definition,))
        process.operator_commands.propose(f"definition of {definition.name}", command)

    def _redefine(self, process, name, change):
        ledger = process.engine.ledger
        name = ledger.consumers[ledger.consumer_id(name)].replay_of or name  # as the API requires
        self.define(process, change(ledger.consumers[ledger.consumer_id(name)].definition))

    def _order(self, process, name, fault, rng):
        self._redefine(process, name, lambda known: consumer_settings.with_new_order(known, rng))

    def _block(self, process, name, fault, rng):
        self._redefine(
            process, name, lambda x: msgspec.structs.replace(x, order="all", on_dead="hold")
        )

    def _change_limits(self, process, name, fault, rng):
        self._redefine(process, name, lambda known: consumer_settings.with_new_limits(known, rng))

    def _filter(self, process, name, fault, rng):
        self._redefine(process, name, lambda known: filters.with_new_filter(known, rng))

    def _target(self, process, name, fault, rng):
        self._redefine(process, name, consumer_settings.with_other_host)

    # --- Letters ----------------------------------------------------------------------------------

    def _letters(self, process):
        """Return the numbers of the letters that can be replayed or purged."""
        letters = process.engine.ledger.dead_letters
        return [number for number in letters if letters[number].state != "parked"]

    def _replay_one(self, process, name, fault, rng):
        numbers = self._letters(process)
        if not numbers:
            return False
        to = name if fault.power else None
        process.dead_letters.start_replay_job((rng.choice(numbers),), to=to, rate=None)
        return None

    def _replay_all(self, process, name, fault, rng):
        if not self._letters(process):
            return False
        rate = rng.choice((None, None, 20.0))
        process.dead_letters.start_replay_job(DeadLetterFilter(consumer=name), to=None, rate=rate)
        return None

    def replay_letters(self, name, rng):
        if (leader := self._cluster.leader) and leader.engine.ledger.consumer_id(name):
            self._run_request(leader, Operators._replay_all, name, None, rng)

    def _replay_elsewhere(self, process, name, fault, rng):
        if not self._letters(process):
            return False
        if not fault.power:
            self._elsewhere(process, name, None, rng)
            return None
        process.dead_letters.start_replay_job(DeadLetterFilter(consumer=name), to=None, rate=None)
        later_s = SOON_S + 0.2 * rng.random()
        self._cluster.world.after(later_s, self._elsewhere_later, process, name, rng)
        return None

    def _elsewhere_later(self, process, name, rng):
        """Redirect the letters being replayed to a randomly chosen consumer."""
        if process.alive and process.accepting:
            self._run_request(process, Operators._elsewhere, name, "replay", rng)

    def _elsewhere(self, process, name, state, rng):
        consumers = process.engine.ledger.consumers.values()
        if consumers:
            to = rng.choice([known.definition.name for known in consumers])
            process.dead_letters.start_replay_job(
                DeadLetterFilter(consumer=name, state=state), to=to, rate=None
            )

    def _purge(self, process, name, fault, rng):
        numbers = self._letters(process)
        if not numbers:
            return False
        selection = DeadLetterFilter(consumer=name) if fault.power else (rng.choice(numbers),)
        process.dead_letters.start_purge_job(selection, rate=None)
        return None

    def _erase(self, process, name, fault, rng):
        """Erase a few recent or random messages, and one that has a letter."""
        ledger = process.engine.ledger
        if not ledger.last_position:
            return False
        first = max(1, ledger.last_position - 8) if fault.power else 1
        positions = {rng.randint(first, ledger.last_position) for _ in range(3)}
        if ledger.dead_letters:
            positions.add(ledger.dead_letters[rng.choice(list(ledger.dead_letters))].position)
        self._erase_at(process, tuple(sorted(positions)))
        return None

    def _erase_at(self, process, positions):
        """Retry until accepted: raising the log format needs all members connected."""
        try:
            process.operator_commands.propose(f"erasure of {positions}", EraseMessages(positions))
        except ChangeRefusedError:
            self._cluster.world.after(AGAIN_S, self._erase_somewhere, positions)

    def _erase_somewhere(self, positions):
        processes = self._cluster.processes()
        if processes and self._cluster.world.now < START_S + FAULTS_S + AGAIN_S:
            process = self._rng.choice(processes)
            self._run_request(process, Operators._erase_at, positions)

    # --- Replays ----------------------------------------------------------------------------------

    def _replay_period(self, process, name, fault, rng):
        """Start a rate-limited replay of a range of the log, and sometimes cancel it."""
        ledger = process.engine.ledger
        name = ledger.consumers[ledger.consumer_id(name)].replay_of or name
        since = rng.randint(ledger.compactable_position + 1, ledger.last_position + 1)
        until = (
            None
            if rng.random() < 0.5
            else ledger.ids.id_for_position(rng.randint(since, ledger.last_position + 2))
        )
        rate, text = rng.choice(RATES), rng.choice(TEXTS)
        selection = ReplayRequest(
            name, ledger.ids.id_for_position(since), until, rate=rate, text=text
        )
        self._begin_replay(process, selection, rng if fault.power else None)

    def replay_slowly(self, name):
        """Replay the last messages of the log, so that an edit can overtake them."""
        leader = self._cluster.leader
        if leader is not None and (ledger := leader.engine.ledger).consumer_id(name):
            since = max(ledger.compactable_position, ledger.last_position - 30) + 1
            selection = ReplayRequest(name, ledger.ids.id_for_position(since), rate=RATES[0])
            self._run_request(leader, Operators._begin_replay, selection, None)

    def _begin_replay(self, process, selection, rng):
        """Retry until accepted, as `_erase_at` does."""
        cluster = self._cluster
        try:
            name = process.replays.start(selection)["name"]
        except ChangeRefusedError as error:
            cluster.world.trace(f"{process.name} refuses: {str(error)[:60]}")
            cluster.world.after(AGAIN_S, self._begin_somewhere, selection, rng)
            return
        cluster.serve_replay(name, selection.consumer)
        if rng is not None:
            cluster.world.after(AGAIN_S + 2 * rng.random(), self._cancel_somewhere, name, rng)

    def _begin_somewhere(self, selection, rng):
        processes = self._cluster.processes()
        if processes and self._cluster.world.now < START_S + FAULTS_S + AGAIN_S:
            process = self._rng.choice(processes)
            self._run_request(process, Operators._begin_replay, selection, rng)

    def _cancel_somewhere(self, name, rng):
        """Cancel a replay if it still exists, then restart it from where it stopped."""
        processes = self._cluster.processes()

        def cancel(operators, process):
            again = ReplayRequest(**process.replays.cancel(name)["again"])
            self._cluster.world.after(SOON_S, self._begin_somewhere, again, None)

        if processes:
            self._run_request(self._rng.choice(processes), cancel)

    # --- Recovery phase ---------------------------------------------------------------------------

    def unblock_consumers(self):
        """Unblock every consumer. Call repeatedly until all backlogs have drained."""
        leader = self._cluster.leader
        if leader is None or leader.engine.ledger.tag is None:
            return
        for known in list(leader.engine.ledger.consumers.values()):
            name = known.definition.name
            if known.paused:
                self._run_request(leader, Operators._resume, name, None, None)
            self._clear_dead_letters(leader, known)

    def _clear_dead_letters(self, leader, known):
        definition, ledger = known.definition, leader.engine.ledger
        action = random.Random(f"{self._cluster.plan.seed} {definition.name} end").choice(
            FINAL_ACTIONS
        )
        is_blocked = definition.on_dead == "hold" or ledger.dead_letters.stored_bytes(known.id) > (
            definition.dead.bytes_max // 2
        )
        if action == "replay" and self._cluster.plan.profile in {
            "bugs",
            "filters",
            "replay-gaps",
            "resends",
            COMBINED,
        }:
            action = "leave"  # an unreadable or unencodable message would fail again every time
        if action == "leave" and is_blocked:
            action = "purge"
        counts = ledger.dead_letters.counts_by_state(known.id)
        busy = any(not order["ended"] for order in leader.commands.describe_jobs())
        if action == "leave" or not counts["dead"] or busy:
            return
        selection = DeadLetterFilter(consumer=definition.name)

        def order(operators, process):
            if action == "replay":
                process.dead_letters.start_replay_job(selection, to=None, rate=None, force=True)
            else:
                process.dead_letters.start_purge_job(selection, rate=None)

        self._run_request(leader, order)


COMMANDS = {
    "consumer-pause": Operators._pause,
    "consumer-resume": Operators._resume,
    "consumer-retry": Operators._retry_now,
    "consumer-skip": Operators._skip,
    "consumer-remove": Operators._remove,
    "consumer-add": Operators._add,
    "consumer-rename": Operators._rename,
    "consumer-order": Operators._order,
    "consumer-block": Operators._block,
    "consumer-pace": Operators._change_limits,
    "consumer-filter": Operators._filter,
    "consumer-target": Operators._target,
    "letter-replay": Operators._replay_one,
    "letters-replay": Operators._replay_all,
    "letters-elsewhere": Operators._replay_elsewhere,
    "letters-purge": Operators._purge,
    "messages-erase": Operators._erase,
    "consumer-replay": Operators._replay_period,
}

"""Mutations of delivery and letters. See `tests.simulation.mutation` for the row format."""

from __future__ import annotations

from tests.simulation.front_mutations import FRONT
from tests.simulation.mutation import Mutation

DELIVER = "crowd/delivery/"
LEDGER = "crowd/ledger/"
LETTERS = "crowd/raft/letters/"
BATCH_PLAN = DELIVER + "planning/batch_plan.py"
OF_DISPATCHER = "tests/unit/delivery/test_dispatcher.py::"
OF_BATCHES = "tests/unit/delivery/test_batches.py::"
OF_PLAN = "tests/unit/delivery/planning/test_plan.py::"

DELIVERY = (
    *FRONT,
    # --- Response classification ------------------------------------------------------------------
    Mutation(
        "a 503 delivers", "only a 2xx delivers", "crowd/delivery/planning/outcome.py",
        "if 200 <= answer.status <= 299:", "if True:",
    ),
    Mutation(
        "a lost answer delivers", "unknown is not delivered", "crowd/delivery/planning/outcome.py",
        "return Outcome.UNKNOWN if answer.kind in _MAY_HAVE_ARRIVED else Outcome.RETRY",
        "return Outcome.DELIVERED", seeds=100,
    ),
    Mutation(
        "the others of a batch are delivered", "what failed as a whole failed for each", BATCH_PLAN,
        "            return [outcome_of(answers[0], rules)] * len(answers)\n",
        "            return [outcome_of(answers[0], rules), *[Outcome.DELIVERED] * (len(answers) - 1)]\n",
    ),
    Mutation(
        "what was not sent ages", "a message ages from its first attempt on",
        DELIVER + "planning/plan.py", "if not trial.attempts and trial.first_s != now_s:", "if False:",
        test=OF_PLAN + "test_what_was_never_sent_has_not_aged",
    ),
    # --- Fairness between consumers ---------------------------------------------------------------
    Mutation(
        "no first turn", "each consumer has one attempt before any has two", DELIVER + "dispatcher.py",
        "            if may_start and (lane.is_replay or lane.start_one(now_s)):\n                still.append(lane)\n",
        "            still.append(lane)\n",
        test=OF_DISPATCHER + "test_each_consumer_has_its_turn_and_then_who_keeps_up",
    ),
    Mutation(
        "who is behind comes first", "who keeps up is not held up by who is behind",
        DELIVER + "dispatcher.py", "known[each.consumer].backlog)", "-known[each.consumer].backlog)",
        alone="costs time: all have their turn first",
    ),
    Mutation(
        "who is passed over stays so", "a short slice passes none over for long",
        DELIVER + "dispatcher.py", "                self._passed_over = True\n", "",
        test=OF_DISPATCHER + "test_slices_that_are_too_short_for_all_pass_none_over",
    ),
    Mutation(
        "an answer asks for no turn", "what was delivered is settled, and what comes next is attempted",
        DELIVER + "lane.py", "        self.stirred = True\n        rests = ", "        rests = ",
    ),
    Mutation(
        "news ask for no turn", "what was accepted is attempted", DELIVER + "dispatcher.py",
        "            lane.stirred = True\n", "",
    ),
    Mutation(
        "a message is no news", "who has a message gets a turn for it", "crowd/ledger/consumers.py",
        "        self.own += own\n        self.news += 1\n", "        self.own += own\n",
    ),
    Mutation(
        "what is settled is no news", "what waits for the log's word goes on with it",
        "crowd/ledger/consumers.py", "        self.news += 1\n        for start, end in ranges:\n",
        "        for start, end in ranges:\n",
    ),
    Mutation(
        "an order is no news", "what operators order happens", "crowd/ledger/ledger.py",
        "                consumer.news += 1\n", "                pass\n", profile="operators",
    ),
    Mutation(
        "others' messages hold the watermark", "a watermark passes what is not its consumer's",
        "crowd/ledger/consumers.py", "                self.watermark = rows.last\n", "                pass\n",
    ),
    Mutation(
        "the dead in line", "a letter that dies again waits for no room", DELIVER + "planning/endings.py",
        "            self.dead.insert(0, dead)\n", "            self.dead.append(dead)\n",
        profile="operators", alone="what finds no room is set aside, and a letter behind it goes at once; "
        "it is held up only by a message whose bytes are damaged",
    ),
    # --- Ordering ---------------------------------------------------------------------------------
    Mutation(
        "no lines", "one of a key at a time", DELIVER + "planning/order.py",
        "        if key not in self._lines:\n", "        if True:\n", profile="orders",
    ),
    Mutation(
        "let the next go on a failure", "a retry blocks its key", DELIVER + "planning/backlog.py",
        "        if trial.position > 0 and trial.position not in self.passed:\n            heappush(self.waiting, trial)\n",
        "        if trial.position > 0 and trial.position not in self.passed:\n            heappush(self.waiting, trial)\n"
        "            self.leave((trial.position,))\n", profile="orders",
    ),
    Mutation(
        "no lease of ordered consumers", "what the leader before sent has arrived",
        DELIVER + "lane.py", "LEASE_S: Final = 1.5", "LEASE_S: Final = 0.0", profile="orders",
        seeds=300,
    ),
    Mutation(
        "another order at once", "a new order begins as a new leader does", DELIVER + "lane.py",
        "        if before is not None or rules.order.any:\n", "        if rules.order.any and before is None:\n",
        profile="orders", seeds=300,
    ),
    Mutation(
        "the dead let their key go at once", "dead is once the log has the letter",
        DELIVER + "planning/plan.py",
        "                self.endings.die(dead)\n            else:\n",
        "                self.endings.die(dead)\n"
        "                self.backlog.leave((trial.position,))\n"
        "            else:\n", profile="orders",
    ),
    Mutation(
        "letters beside their key", "of a key one thing at a time is under way", DELIVER + "planning/plan.py",
        "            if not self._stands_beside(trial):\n                return self._start(",
        "            if True:\n                return self._start(", profile="letters",
    ),
    Mutation(
        "letters all at once", "letters of a key go one by one", DELIVER + "planning/letter_lines.py",
        "if self._lines.enter(trial.position, key):", "if self._lines.enter(trial.position, None):",
        profile="letters",
    ),
    Mutation(
        "hold nothing", "a dead letter holds its key", DELIVER + "planning/plan.py",
        "if self.rules.holds_dead and backlog.lines is not None:", "if False:", profile="orders",
    ),
    Mutation(
        "hold nothing from before", "a new leader learns which keys are held", DELIVER + "lane.py",
        "self._keys_unknown = rules.order.any and rules.holds_dead", "self._keys_unknown = False",
        profile="orders",
    ),
    Mutation(
        "begin to hold at once", "letters from before hold once a definition says so",
        DELIVER + "lane.py", " and not (begins_to_hold and self.plan.rules.order.any)\n", "\n", profile="orders", seeds=300,
    ),
    Mutation(
        "what holds is asked too early", "letters are read for their keys now and then, not in each turn",
        DELIVER + "lane.py",
        "        if now_s < self._read_from_s:\n            return\n        ledger = self._around.ledger\n",
        "        ledger = self._around.ledger\n",
        test=OF_DISPATCHER + "test_letters_whose_keys_are_unknown_are_asked_for_now_and_then",
    ),
    Mutation(
        "what holds is asked before all is applied", "what a lane before buried holds its key",
        DELIVER + "lane.py", " or ledger.applied_index < self._told", "",
        test=OF_DISPATCHER + "test_what_died_just_before_another_order_holds_its_key_in_it",
    ),
    Mutation(
        "the first of several letters holds", "each letter of a key holds it",
        DELIVER + "planning/backlog.py",
        "if head is not None and head not in self.holding:", "if head is not None:",
        profile="orders", seeds=300,
    ),
    # --- Retry limits, backoff and rates ----------------------------------------------------------
    Mutation(
        "no bound of attempts", "a message dies by its attempts", DELIVER + "planning/backoff.py",
        "if self.attempts_max and attempts >= self.attempts_max:", "if False:", profile="trials",
    ),
    Mutation(
        "no bound of age", "a message dies by its age", DELIVER + "planning/backoff.py",
        'return "age" if age_s >= self.for_s else None', "return None", profile="trials",
    ),
    Mutation(
        "attempts of an outage count", "an outage costs no message its life", DELIVER + "planning/death.py",
        "counts=is_there(answer) and not heard_before", "counts=True",
        profile="trials",
    ),
    Mutation(
        "what is dead waits", "a refusal for good is the end", DELIVER + "planning/death.py",
        'return "answer" if isinstance(answer, Answered) else "undeliverable"', "return None",
        profile="letters",
    ),
    Mutation(
        "no wait", "a failure is waited for", DELIVER + "planning/plan.py",
        "wait_s = 0.0 if is_split else self.rules.backoff.delay_s(attempts, chance)", "wait_s = 0.0",
        profile="trials",
    ),
    Mutation(
        "begin each wait at the first", "waits grow", DELIVER + "planning/backoff.py",
        "return self.ceiling_s(failures) * (1.0 - self.jitter * (1.0 - chance))",
        "return self.ceiling_s(1) * (1.0 - self.jitter * (1.0 - chance))", profile="trials",
    ),
    Mutation(
        "remember nothing", "the next leader knows of failures", DELIVER + "reports.py",
        "if plan.revision != self._told_revision and (at_once or self._tell_s <= now_s):",
        "if False:", profile="trials",
    ),
    Mutation(
        "begin anew", "a new leader goes on where the last one was", DELIVER + "reports.py",
        "    if command is None:\n        return None\n", "    if True:\n        return None\n",
        profile="trials",
    ),
    Mutation(
        "another order forgets", "a lane takes up what the one before saw", DELIVER + "lane.py",
        "        if before is None:\n", "        if True:\n", profile="orders", seeds=300,
    ),
    Mutation(
        "no Retry-After", "a consumer is asked when it wants to be", DELIVER + "planning/plan.py",
        "not_before_s = now_s + (self._asked_s(answer) or 0.0)", "not_before_s = now_s", profile="trials",
    ),
    Mutation(
        "any number at once", "concurrency", DELIVER + "planning/plan.py",
        "            return self.pace.limit\n", "            return 1_000\n",
    ),
    Mutation(
        "any rate", "rate", DELIVER + "planning/plan.py",
        "        return self.rate is None or self.rate.available(now_s)\n", "        return True\n",
    ),
    Mutation(
        "no slow start", "an outage ends with one at once", DELIVER + "planning/concurrency.py",
        "        self._set(1, now_s)\n        self._slow_start = True\n",
        "        self._slow_start = True\n", profile="trials",
    ),
    # --- Circuit breaker --------------------------------------------------------------------------
    Mutation(
        "nothing holds", "different messages that fail in a row hold a consumer", DELIVER + "planning/hold.py",
        "if not (at_once or self._run >= enough or self._fails_often):", "if not at_once:",
        profile="trials",
    ),
    Mutation(
        "one message holds", "a message that fails again and again counts once", DELIVER + "planning/hold.py",
        "is_new = position not in self._failed and not is_stray", "is_new = True",
        test="tests/unit/delivery/planning/test_hold.py::test_the_same_message_counts_once",
    ),
    Mutation(
        "held for good", "a delivery ends a hold", DELIVER + "planning/hold.py",
        '        self.held, self.why = False, ""\n', "", profile="trials",
    ),
    Mutation(
        "what fails alike dies", "a failure is its own only if another message was delivered",
        DELIVER + "planning/death.py",
        "is_own = trial.position < 0 or delivered > max(0, before)", "is_own = True",
        profile="trials",
    ),
    Mutation(
        "a line is given up", "an outage costs one dead letter at most", DELIVER + "planning/hold.py",
        "if is_over and not self._has_sacrificed:", "if is_over:", profile="trials", seeds=300,
    ),
    Mutation(
        "probe at once", "probes wait", DELIVER + "planning/hold.py",
        "now_s + max(self._first_s, least_s) if is_quick else self.until_s", "now_s", profile="trials",
    ),
    Mutation(
        "probes wait alike", "the pause grows with the outage", DELIVER + "planning/hold.py",
        "(now_s - self.since_s) * PAUSE_SHARE", "0", profile="trials",
    ),
    Mutation(
        "many probes", "one probe at a time", DELIVER + "planning/plan.py",
        "        return 0 if self.hold.probing else self.rules.concurrency\n",
        "        return self.rules.concurrency\n", profile="trials",
    ),
    Mutation(
        "a hold is forgotten", "the next leader holds who was held after one failure",
        DELIVER + "planning/plan.py",
        "self.hold.was_held = remembered is not None and remembered.held", "pass",
        test="tests/unit/delivery/test_scenarios.py::test_scenario[a-leader-dies-in-an-outage]",
    ),
    Mutation(
        "probes go step by step", "a burst that is refused holds up no other for long", DELIVER + "planning/hold.py",
        "self.leap = min(2 * self.leap, LEAP_MAX)", "self.leap = 1",
        test="tests/unit/delivery/test_refusals.py::test_a_burst_that_is_refused_holds_up_no_other_for_long[many at once-422]",
    ),
    Mutation(
        "what was refused goes before all others", "what a consumer refuses takes turns with what it takes",
        DELIVER + "planning/plan.py", "in_turns=self.hold.was_in_vain", "in_turns=False",
        test="tests/unit/delivery/test_refusals.py::test_a_burst_that_is_refused_holds_up_no_other_for_long[many at once-422]",
    ),
    Mutation(
        "much that is refused is never usual", "a consumer that refuses much goes on with the rest",
        DELIVER + "planning/hold.py", "if was_back and is_there:", "if False:",
        test="tests/unit/delivery/test_refusals.py::test_a_consumer_that_refuses_most_goes_on_with_the_rest",
    ),
    Mutation(
        "lose what a probe leapt over", "each message has its end", DELIVER + "planning/backlog.py",
        "                self.leapt += [self.fresh.popleft() for _ in range(min(leap, len(self.fresh)) - 1)]\n",
        "                [self.fresh.popleft() for _ in range(min(leap, len(self.fresh)) - 1)]\n", profile="stretches",
    ),
    Mutation(
        "strays are called back", "what was refused goes behind what an outage kept",
        DELIVER + "planning/backlog.py",
        "if trial.not_before_s > now_s or trial.own >= REFUSED_AGAIN\n", "if trial.not_before_s > now_s\n",
        test="tests/unit/delivery/test_scenarios.py::test_scenario[a-stray-and-an-outage]",
    ),
    # --- Operators ------------------------------------------------------------------------------------
    Mutation(
        "paused, and attempted", "a pause holds", DELIVER + "lane.py",
        "            plan.set_paused(now_s, paused=paused)\n", "            pass\n",
        profile="operators",
    ),
    Mutation(
        "keep the lane of who was removed", "who was removed is attempted no more",
        DELIVER + "dispatcher.py",
        "        for gone in self._lanes.keys() - self._ledger.consumers.keys():\n"
        "            self._lanes.pop(gone).close()\n",
        "", profile="operators", seeds=100,
        alone="a slice gives turns to lanes of consumers that are there; their attempts' answers "
        "settle nothing in the ledger",
    ),
    Mutation(
        "go on as defined before", "a definition is followed", DELIVER + "dispatcher.py",
        "            lane.redefine(definition)\n", "", profile="operators",
    ),
    Mutation(
        "an order has its effect each time", "an order is heard once", LEDGER + "heard.py",
        "        if once.order in self._orders:\n            return False\n", "", profile="operators",
        seeds=300,
    ),
    Mutation(
        "attempt what was skipped", "skipped is settled", DELIVER + "planning/backlog.py",
        "        self.passed = passed\n", "        return\n", profile="operators",
        seeds=300,
        also=(
            (
                DELIVER + "lane.py",
                "        if self._is_settled_meanwhile(position, again=attempt.number > 1):\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutation(
        "skip is not counted", "what was skipped is counted", LEDGER + "consumers.py",
        "        self.skipped += self.done - before\n", "", profile="operators",
    ),
    # --- Delivery window and backlog --------------------------------------------------------------
    Mutation(
        "no window", "the cursor stays near the watermark", DELIVER + "planning/backlog.py",
        "            if position > self.watermark + WINDOW:\n                self._beyond = position\n"
        "                break\n", "", profile="straggling",
        also=(
            (
                DELIVER + "planning/backlog.py",
                "        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:\n",
                "        if False:\n",
            ),
            (
                DELIVER + "planning/backlog.py",
                "        return min(leap or self._portion, self._portion, self.watermark + WINDOW - self.cursor)\n",
                "        return leap or self._portion\n",
            ),
        ),
    ),
    Mutation(
        "ask on past the window", "a full window asks for nothing", DELIVER + "planning/backlog.py",
        "        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:\n",
        "        if self.cursor >= self.watermark + WINDOW:\n", profile="straggling",
    ),
    Mutation(
        "park nothing", "one straggler pins nothing", DELIVER + "reports.py",
        "        plan.park(now_s, PARKED_MAX)\n", "", profile="straggling",
    ),
    Mutation(
        "forget what is parked", "what is parked is tried on", LEDGER + "letters.py",
        '                kept.put(record.number, "parked", record.consumer)\n',
        '                kept.put(record.number, "dead", NOBODY)\n', profile="straggling",
    ),
    Mutation(
        "skip nothing when full", "a full consumer that skips is given none", LEDGER + "consumers.py",
        'self._skips = definition.when_full == "skip"', "self._skips = False", profile="straggling",
        alone="",
    ),
    Mutation(
        "refuse nothing when full", "a full consumer closes its routes", "crowd/raft/engine.py",
        "        self.proposer.refusals = self.room.refusals()\n", "", profile="straggling", seeds=300,
    ),
    # --- Letter lifecycle -------------------------------------------------------------------------
    Mutation(
        "no bound of dead letters' bytes", "dead letters are bounded", DELIVER + "reports.py",
        "            if kept_bytes > self.dead_bytes_max:\n", "            if False:\n", profile="letters",
    ),
    Mutation(
        "bury as settled", "a dead message becomes a letter", DELIVER + "reports.py",
        "            if not self._propose(Bury(owner, ordered, target)):\n                return False\n",
        "            ends = tuple((each.position, each.position) for each in ordered)\n"
        "            if not self._propose(Settle(owner, ends)):\n                return False\n",
        profile="letters",
    ),
    Mutation(
        "concluded for whoever waits", "a letter's end is its target's", LEDGER + "letters.py",
        "gone = [record for record in self._found(numbers) if self._target_of(record) == target]",
        "gone = [record for record in self._found(numbers) if self._target_of(record)]",
        profile="letters", seeds=300,
    ),
    Mutation(
        "never concluded", "what was delivered again is gone", DELIVER + "planning/plan.py",
        "            if number in self.backlog.letters_known:\n                self.endings.concluded.append(number)\n",
        "            del number\n", profile="letters",
    ),
    Mutation(
        "replayed without saying so", "a replay says so", DELIVER + "lane.py",
        'self._send(attempt, courier, stored, letter.position, replay=letter.state == "replay")',
        "self._send(attempt, courier, stored, letter.position)", profile="letters",
    ),
    Mutation(
        "replay to its own", "a replay's target", LEDGER + "ledger.py",
        "            self._letters.replay(consumer.id, command.letters)\n",
        "            owner = min(self.consumers)\n            self._letters.replay(owner, command.letters)\n",
        profile="letters",
    ),
    Mutation(
        "attempt what was ordered elsewhere", "the order given last counts", DELIVER + "lane.py",
        "if letter is None or letter.target != self.consumer:", "if letter is None:",
        profile="letters", seeds=300,
    ),
    Mutation(
        "a letter ages while it waits", "a letter ages from its first attempt on", DELIVER + "planning/backlog.py",
        "        return trial if trial.attempts else replace(trial, first_s=now_s, aged_s=aged_s)\n",
        "        return trial\n", profile="letters",
    ),
    Mutation(
        "remember what has ended", "what is remembered still waits", DELIVER + "lane.py",
        "tuple(filter(self._still_waits, remembered.trials))", "remembered.trials",
        test=OF_DISPATCHER + "test_what_ended_after_it_was_told_is_told_no_more",
    ),
    Mutation(
        "forget what found no room", "the next leader knows the attempts of what found no room",
        DELIVER + "planning/plan.py", "self.backlog.tried([*under_way, *self._kept_apart(), *dead])",
        "self.backlog.tried([*under_way, *self._kept_apart()])",
        test=OF_PLAN + "test_the_next_leader_makes_one_more_attempt_with_what_found_no_room",
    ),
    Mutation(
        "purge more", "a purge is of the letters that it names", LEDGER + "letters.py",
        "        gone = list(self._found(numbers))\n        self._remove(gone)\n",
        "        gone = list(self._found(self))\n        self._remove(gone)\n", profile="letters",
    ),
    Mutation(
        "nothing expires", "letters go at their age", DELIVER + "dispatcher.py",
        "            self._expire(started_s)\n", "            pass\n", profile="letters",
    ),
    Mutation(
        "expire what waits", "only the dead are given up for their age", LEDGER + "letters.py",
        'if record.buried_us <= until_us(record.consumer) and self._state_of(record) == "dead"',
        "if True", profile="letters",
        alone="the leader names only the dead; it matters to one that is ordered to be replayed in that "
        "very moment",
    ),
    Mutation(
        "letters wait for who was removed", "nothing waits for who is gone", LEDGER + "ledger.py",
        "        self._letters.dismiss(consumer.id)\n", "", profile="operators", seeds=300,
    ),
    # --- Letter payloads --------------------------------------------------------------------------
    Mutation(
        "a checkpoint before its letters", "letters are durable up to it", "crowd/raft/compaction.py",
        "durable=lambda: journal.durable_index >= index and self._is_settled(index),",
        "durable=lambda: journal.durable_index >= index,", profile="letters", seeds=300,
    ),
    Mutation(
        "whole before it was compared", "a snapshot's letters are looked for", LETTERS + "letters.py",
        "return self._audit.is_done and not self._fetching.lacking", "return not self._fetching.lacking",
        profile="letters", seeds=300,
    ),
    Mutation(
        "whole without letters", "who lacks letters says so", LETTERS + "letters.py",
        "return self._audit.is_done and not self._fetching.lacking", "return True", profile="letters",
    ),
    Mutation(
        "promote without letters", "a learner has letters first", "crowd/raft/engine.py",
        "            lambda name: self.raft.has_all(name, self.raft.commit_index)\n",
        "            lambda name: self.raft.acked(name) >= self.raft.commit_index\n", profile="letters",
        seeds=300,
    ),
    Mutation(
        "release without letters", "a majority has letters before logs lose them",
        "crowd/raft/guard.py",
        "return self.acked(name) >= index and progress is not None and progress.whole",
        "return self.acked(name) >= index", profile="letters", seeds=300,
        alone="what a node lacks that began from a snapshot was with a majority when its entries were "
        "released, and the failure model has no other disk fail before one that lost letters has them",
        also=(
            (
                "crowd/raft/guard.py",
                "self._votes_itself() and self._host.has_letters() and self._log.durable_index >= index",
                "self._votes_itself() and self._log.durable_index >= index",
            ),
            (
                "crowd/raft/engine.py",
                "            lambda name: self.raft.has_all(name, self.raft.commit_index)\n",
                ("            lambda name: (\n                self.raft.has_all(name, self.raft.commit_index)\n"
                "                and self.raft._replication.followers[name].whole\n            )\n"),
            ),
        ),
    ),
    Mutation(
        "never compared", "what is stored is compared after a snapshot", LETTERS + "letters.py",
        "        self._fetching.forget()\n        self._audit.begin()\n",
        "        self._fetching.forget()\n        self._audit.is_done = True\n", profile="letters",
    ),
    Mutation(
        "never fetched", "what is lacking is had from peers", LETTERS + "fetching.py",
        "        while self._due and peers and self._has_room():\n", "        while False:\n",
        profile="letters",
    ),
    Mutation(
        "asked once", "silence is asked again", LETTERS + "fetching.py",
        "        for number in late:\n            self._ask_another(number)\n", "        del late\n",
        profile="letters",
        alone="a peer that is silent is disconnected after three seconds, and then others are asked",
    ),
    Mutation(
        "read without its hash", "bytes are believed by their hash", LETTERS + "store.py",
        "if row is None or hashlib.sha256(row.message).digest() != sha256:", "if row is None:",
        profile="letters", seeds=300,
    ),
    Mutation(
        "fetched without its hash", "what a peer sent is compared", LETTERS + "store.py",
        '"verify a letter", lambda: hashlib.sha256(message).digest() == sha256, done',
        '"verify a letter", lambda: True, done', profile="letters", seeds=300,
        alone="whoever is asked reads what it has by its hash, and links are checked: it is for peers "
        "that are wrong, which the failure model leaves out",
    ),
    Mutation(
        "a damaged table is the end", "a table that cannot be read is begun anew", LETTERS + "store.py",
        '        self._background.do("begin letters anew", self._shelf.renew, self._renewed)\n',
        '        self._background.do("begin letters anew", lambda: None, self._renewed)\n',
        profile="letters", seeds=300,
    ),
    Mutation(
        "never scrubbed", "stored bytes are read now and then", LETTERS + "letters.py",
        "        self._scrub.step()\n", "", profile="letters", seeds=300,
    ),
    Mutation(
        "gathered though settled", "what the watermark has passed is asked for before it is read",
        DELIVER + "batch_lane.py",
        "if self._is_settled_meanwhile(position, again=trial.attempts > 0):",
        "if trial.attempts and self._around.ledger.is_settled(self.consumer, position):",
        test=OF_BATCHES + "test_what_is_settled_before_it_is_gathered_is_not_read",
    ),
    Mutation(
        "reported though skipped", "what an operator skipped is not reported", DELIVER + "planning/endings.py",
        "        self.delivered = [position for position in self.delivered if position not in passed]\n", "",
        test=OF_DISPATCHER + "test_what_an_operator_skips_is_not_reported",
    ),
    Mutation(
        "reported after a skip", "what an operator skipped is not reported", DELIVER + "planning/plan.py",
        "        if position not in self.backlog.passed:  #", "        if True:  #",
        test=OF_DISPATCHER + "test_what_an_operator_skips_is_not_reported",
    ),
    Mutation(
        "a letter that came waits its turn", "in an outage a letter goes as soon as its bytes are here",
        DELIVER + "planning/backlog.py", "due_s=first_s, not", "due_s=now_s, not",
        test=OF_PLAN + "test_in_an_outage_a_letter_goes_as_soon_as_its_bytes_are_here",
    ),
    # --- Results for waiting producers ------------------------------------------------------------
    Mutation(
        "dead before the log has it", "dead is told once the ledger shows it", DELIVER + "awaited.py",
        "        self._keep(consumer, position, ending, now_s, is_certain=False)\n",
        "        self._keep(consumer, position, ending, now_s, is_certain=False)\n"
        "        self._tell(consumer, position, ending)\n",
        profile="waiting",
    ),
    Mutation(
        "whatever is kept is certain", "who asks late hears what the ledger shows, too",
        DELIVER + "awaited.py", "now_s, is_certain=False)\n", "now_s, is_certain=True)\n",
        profile="waiting",
    ),
    Mutation(
        "what has not come is settled", "a follower may be ahead of its leader",
        LEDGER + "questions.py",
        "        if position > self.tip:\n            return None\n        number", "        number",
        test="tests/unit/node/test_waits.py::"
        "test_a_message_that_the_leader_has_not_applied_yet_is_waited_for",
    ),
    Mutation(
        "what is parked is dead", "a letter that waits is tried on", LEDGER + "questions.py",
        'return "dead" if self._letters[number].state == "dead" else None', 'return "dead"',
        profile="waiting",
    ),
    Mutation(
        "what was skipped was delivered", "no more is claimed than is kept", LEDGER + "questions.py",
        "is_own and not (known.is_choosy or known.skipped or tally.purged or tally.expired)", "is_own",
        profile="waiting",
    ),
)  # fmt: skip

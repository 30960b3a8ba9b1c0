"""Interpreter for delivery scenarios: scripts of events and expected attempts.

Lines that begin with ``>`` are the expected output of the preceding event. The events are:

    consumer NAME [KEY=VALUE ...]   define a consumer with these options
    accept TARGET ...               accept messages in one entry, at consecutive positions
    NAME answers POSITION WHAT      respond with a status (@SECONDS: Retry-After) or failure kind
    NAME answers all WHAT           respond to every attempt in flight, in order
    pass SECONDS                    advance the clock
    pause NAME, resume NAME         operator commands for a consumer
    replay LETTER, purge LETTER     operator commands for a dead letter
    leader dies                     fail over, keeping only what is in the log
    leader leaves                   fail over after committing all results

An attempt is shown as its message's position, with ``#2`` for the second attempt, and with
``replayed`` for a replayed letter. With ``batch=COUNT``, the attempts of one request are in
brackets, and a response names the first position. Times are seconds since the script began.
"""

from __future__ import annotations

from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.http.client.failure import FailureKind
from crowd.model.command import PauseOrResumeConsumer, PurgeDeadLetters, ReplayDeadLetters
from crowd.model.definition import (
    BatchLimits,
    BreakerSettings,
    DeadLetterRetention,
    ResponseStatusRules,
    RetryPolicy,
)
from crowd.model.disclosure import own_text
from tests.unit.delivery.rig import Cluster, Node, consumer, stored


def definition(name, words):
    """Return a consumer definition with a fixed 10 s backoff and no jitter."""
    options = dict(word.split("=") for word in words)
    pop_option = lambda key, default: type(default)(options.pop(key, default))  # noqa: E731
    retry = RetryPolicy(
        10_000_000,
        1.0,
        10_000_000,
        round(pop_option("for", 86_400.0) * 1e6),
        pop_option("attempts", 0),
        0.0,
    )
    answers = {
        kind: tuple(options.pop(kind).split(","))
        for kind in ("retry", "hold", "dead")
        if kind in options
    }
    result = consumer(
        name, order=pop_option("order", "none"), concurrency=pop_option("concurrency", 4), retry=retry,
        rate=options.pop("rate", None), on_dead=pop_option("on_dead", "release"), answers=ResponseStatusRules(**answers),
        breaker=BreakerSettings(pop_option("failures", 10)), batch=batch_of(pop_option("batch", 0)), dead=DeadLetterRetention(bytes_max=pop_option("bytes", 1 << 30)),
    )  # fmt: skip
    assert not options, f"unknown: {options}"
    return result


def batch_of(count):
    return BatchLimits("ndjson", count, linger_us=100_000) if count else None


def format_attempt(metadata):
    replayed = "replayed " if metadata.replay else ""
    return f"{replayed}{metadata.position}" + (
        f"#{metadata.attempt}" if metadata.attempt > 1 else ""
    )


class Scenario:
    """The state of one running script."""

    def __init__(self):
        self.consumers = []
        self.cluster = None
        self.node = None
        self.output = []
        self.seen = {}
        self.letters = set()

    def run(self, script):
        """Run the script and return it with the actual output of each event."""
        lines = []
        for line in script.splitlines():
            if line.startswith(">"):
                continue
            lines.append(line)
            words = line.partition("  #")[0].split()
            if words and not line.startswith("#"):
                self.output = []
                self.event(*words)
                lines += [f"> {line}" for line in self.output]
        return "\n".join(lines) + "\n"

    def event(self, kind, *words):
        if kind == "consumer":
            self.consumers.append(definition(words[0], words[1:]))
            return
        if self.cluster is None:
            self.cluster = Cluster(*self.consumers)
            self.lead()
        if kind == "accept":
            last_position = self.cluster.ledger.last_position
            bodies = [
                stored(b"%d" % (last_position + n), target.encode())
                for n, target in enumerate(words)
            ]
            self.cluster.accept(*bodies)
            self.advance(0)
        elif kind == "pass":
            self.advance(float(words[0]))
        elif kind in {"pause", "resume"}:
            self.cluster.append(
                PauseOrResumeConsumer(self.cluster.ledger.consumer_id(words[0]), kind)
            )
            self.advance(0)
        elif kind == "replay":
            number = int(words[0])
            self.cluster.append(
                ReplayDeadLetters(self.cluster.ledger.dead_letters[number].consumer, (number,))
            )
            self.advance(0)
        elif kind == "purge":
            self.cluster.append(PurgeDeadLetters("operator", (int(words[0]),)))
            self.letters.discard(int(words[0]))
            self.advance(0)
        elif kind == "leader":
            self.change_leader(leaves=words[0] == "leaves")
        else:
            assert words[0] == "answers", f"no such event: {kind}"
            self.respond(kind, *words[1:])

    def lead(self):
        self.node = Node(self.cluster)
        self.node.dispatcher.start_delivering()
        self.advance(0)

    def change_leader(self, *, leaves):
        dispatcher = self.node.dispatcher
        if leaves:
            dispatcher.propose_pending_progress()
            self.cluster.commit()
        self.cluster.leads = False
        dispatcher.stop_delivering()
        self.cluster.pending.clear()
        self.cluster.leads = True
        self.lead()

    def respond(self, name, which, kind):
        status, _, retry_after = kind.partition("@")
        response = (
            ConsumerResponse(
                int(status), float(retry_after) if retry_after else None, b"error text"
            )
            if status.isdigit()
            else AttemptFailure(FailureKind(status), own_text("error text"))
        )
        open_here = [each for each in self.node.open if each[2] == name]
        chosen = [each for each in open_here if which in ("all", str(each[0].position))]
        if not chosen:
            self.output.append(f"there is no attempt at {which}")
        for each in chosen if which == "all" else chosen[:1]:
            self.node.open.remove(each)
            each[1].callback(response)
        self.advance(0)

    def advance(self, seconds):
        """Advance the clock timer by timer, recording the output."""
        clock = self.cluster.clock
        until_s = clock.seconds() + seconds
        while True:
            clock.advance(0)
            self.show()
            dues = [call.getTime() for call in clock.getDelayedCalls()]
            if not dues or min(dues) > until_s:
                break
            clock.advance(max(0.0, min(dues) - clock.seconds()))
        clock.advance(max(0.0, until_s - clock.seconds()))

    def show(self):
        """Record new attempts and changes to letters and circuit breakers."""
        now = f"{self.cluster.clock.seconds():.2f}"
        attempts, self.node.attempts = self.node.attempts, []
        batches, self.node.batches = self.node.batches, []
        for name in dict.fromkeys(name for name, _, _ in attempts):
            requests = [
                f"[{' '.join(map(format_attempt, metadatas))}]"
                for receiver, metadatas in batches
                if receiver == name
            ] or [
                format_attempt(metadata) for receiver, _, metadata in attempts if receiver == name
            ]
            self.output.append(f"{now} {name} gets {' '.join(requests)}")
        kept = self.cluster.ledger.dead_letters
        for number in sorted(kept.keys() - self.letters):
            letter = kept[number]
            self.output.append(
                f"{now} {number} is a dead letter: position {letter.position}, {letter.reason} "
                f"{letter.status}, {letter.attempts} attempts, {letter.detail!r}"
            )
        for number in sorted(self.letters - kept.keys()):
            self.output.append(f"{now} dead letter {number} is gone")
        self.letters = set(kept)
        for progress in self.node.dispatcher.progress_of_consumers():
            breaker = f"is suspended: {progress.held}" if progress.held else "is not suspended"
            if self.seen.get(progress.name, "is not suspended") != breaker:
                left = f", {progress.held_for_s:.2f} s" if progress.held_for_s is not None else ""
                self.output.append(f"{now} {progress.name} {breaker}{left}")
                self.seen[progress.name] = breaker

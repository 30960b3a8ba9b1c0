"""Random configuration edits under load, rolled out in random order, with restarts and accidents.

Each round rolls one edit out to the nodes that are up. An accident may follow: a node is absent for
some rounds and returns with its outdated file, or it loses its file's tables, a variable or its
disk. A node may refuse to serve after an accident, but not break a promise (`tests.faults.promises`).

The seed decides the edits and their order. ``steps.log`` records them, and ``missing.jsonl`` every
request that did not arrive.
"""

from __future__ import annotations

import json
import re
import signal
import time
import tomllib
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from crowd.cli.toml_text import format_toml
from tests import released
from tests.checker import lines, longest_pause_s
from tests.faults.deployments import (
    FIRST,
    TYPES,
    Deployment,
    Subscription,
    random_edit,
    rollout_steps,
    with_bypassed_consumers,
)
from tests.faults.edit_traffic import Producers, Recipients
from tests.faults.nodes import READY_WITHIN_S, Ground
from tests.faults.promises import UPSTREAM, Promises
from tests.faults.stage import DELIVERED_WITHIN_S, Fault, Row, Stage
from tests.faults.storage import wait_until_voter
from tests.faults.waiting import FaultError, eventually

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

RATE_SHARE = 0.4
"""Of the run's rate. Each message has several consumers, and restarts need the processor too."""
ROLLING_RESTART_SHARE = 0.03
RESTART_SHARE = 0.03
"""Share of the nodes that are restarted in a rollout that otherwise reloads."""
ACCIDENT_SHARE = 0.15
FILTER_GRACE_S = 0.2
"""Time after a rollout in which the previous filter may still apply."""
FORCED_WITHIN_S = 15.0

VARIABLE = "CONSUMERS_URL"
RELOAD_RESULT = re.compile(r"configuration reload(?:ed| (?P<failure>failed.*))")


class Shells(Ground):
    """Loopback, where a node's environment has `VARIABLE` unless it is in `without_variable`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.without_variable: set[str] = set()

    def environment(self, name: str) -> Mapping[str, str]:
        url = f"http://{self.sink_host}:{self.sink_port}"
        return {} if name in self.without_variable else {VARIABLE: url}


class OldShells(Shells):
    """Runs 0.4.0, the last release in which an edit can lose messages."""

    VERSION = "0.4.0"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        released.unpack(directory / "released", self.VERSION)

    def environment(self, name: str) -> Mapping[str, str]:
        return {**super().environment(name), "PYTHONPATH": str(self.directory / "released")}


class EditStage(Stage):
    """A cluster and its operator, who records what each node's file promises."""

    ground: Shells

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.history = [FIRST]
        self.files = dict.fromkeys(self.names, FIRST)
        self.promises = Promises()
        self.recipients = Recipients(self.ground.sink_host, self.ground.sink_port)
        urls = {name: self.url(name) for name in self.names}
        self.producers = Producers(urls, self.ground.directory / "responses.jsonl")

    def begin(self) -> None:
        self.promises.begin_rollout(FIRST, 0)
        for name in self.names:
            self.write_file(name, FIRST)
            self.promises.files[name].begin_change(FIRST, 0)
        self.cluster.start()
        self.cluster.wait_ready()
        self.producers.start(
            self.rate * RATE_SHARE, self.rng.random(), lambda name: self.files[name].paths
        )

    def close(self) -> None:
        super().close()
        self.producers.close()
        self.recipients.close()

    def log_step(self, text: str) -> None:
        with (self.ground.directory / "steps.log").open("a", encoding="utf-8") as log:
            print(f"{time.time():.3f} round {self.rounds + 1}: {text}", file=log)

    def running(self) -> list[str]:
        return [name for name, node in self.cluster.nodes.items() if node.runs]

    def write_file(self, name: str, file: Deployment | None) -> None:
        """Replace a node's routes and consumers. None deletes them all."""
        path, url = self.cluster.nodes[name].config, self.recipients.url
        known = tomllib.loads(path.read_text("utf-8"))
        # With its default, the variable sends every consumer's messages to the wrong recipient.
        tables = file and file.tables(f"${{{VARIABLE}:-{url}/staging}}", f"{url}/{UPSTREAM}")
        content = {"node": known["node"], "cluster": known["cluster"], **(tables or {})}
        path.write_text(f"{format_toml(content)}\n# end\n", "utf-8")

    def reload(self, name: str) -> str | None:
        """Send SIGHUP; return the error if the node refuses its file."""
        self.log_step(f"reload {name}")
        node = self.cluster.nodes[name]
        offset = node.log_size()
        assert node.process is not None
        node.process.send_signal(signal.SIGHUP)
        result = eventually(
            f"{name} reloads", lambda: RELOAD_RESULT.search(node.read_log(offset)), READY_WITHIN_S
        )
        assert result is not None
        return result["failure"]

    def stop(self, name: str) -> None:
        """Stop a node if it runs, by SIGKILL or SIGTERM."""
        stop = self.rng.choice((self.cluster.kill, self.cluster.terminate))
        if self.cluster.nodes[name].runs:
            self.log_step(f"{stop.__name__} {name}")
            stop(name)

    def start(self, name: str) -> None:
        self.log_step(f"start {name}")
        self.note("starts")
        self.cluster.start(name)

    def start_and_wait(self, name: str) -> None:
        self.start(name)
        self.cluster.wait_ready(name)

    def roll_out(self, file: Deployment) -> None:
        """Give `file` to the running nodes in random order, and wait until they serve it."""
        self.history.append(file)
        self.log_step(f"roll out {file}")
        self.promises.begin_rollout(file, time.time())
        names = self.running()
        self.rng.shuffle(names)
        restart_share = 1 if self.rng.random() < ROLLING_RESTART_SHARE else RESTART_SHARE
        for name in names:
            self._load_file(name, file, by_restart=self.rng.random() < restart_share)
            self.pause(0.05, 0.3)
        for name in names:
            self._wait_until_served(name, file)
        self.promises.end_rollout(time.time() + FILTER_GRACE_S)
        time.sleep(FILTER_GRACE_S)

    def _load_file(self, name: str, file: Deployment, *, by_restart: bool) -> None:
        timeline = self.promises.files[name]
        self.write_file(name, file)
        if by_restart:
            self.stop(name)
            timeline.begin_change(file, time.time())
            timeline.end_change(time.time())
            self.files[name] = file
            self.start_and_wait(name)
            return
        timeline.begin_change(file, time.time())
        if failure := self.reload(name):
            raise FaultError(f"{name} refused a valid file: {failure}")
        timeline.end_change(time.time())
        self.files[name] = file

    def _wait_until_served(self, name: str, file: Deployment) -> None:
        """Without this, a cluster could pass by responding 503 to everything."""
        for number, path in enumerate(file.paths):
            message_type = TYPES[(self.rounds + number) % len(TYPES)]
            eventually(
                f"{name} serves {path} after the rollout",
                lambda p=path, t=message_type: self.producers.post(name, p, t) == 200,
                READY_WITHIN_S, every_s=0.1,
            )  # fmt: skip

    def account(self, row: Row, *, within_s: float = DELIVERED_WITHIN_S) -> None:
        self.producers.close()
        self.recipients.unavailable.clear()
        responses = list(lines([str(self.producers.log)]))
        acknowledged = [each for each in responses if 200 <= each["status"] < 300]
        promised, without_route = {}, 0
        for response in acknowledged:
            recipients = self.promises.recipients(response)
            without_route += recipients is None
            promised |= {(name, response["number"]): response for name in recipients or ()}
        try:
            missing = self._wait_for_deliveries(promised, within_s)
            # A dead letter of a removed route is restricted if that route's last filter excludes it.
            row.notes["missing before --force"] = len(missing)
            missing = self._wait_for_deliveries(promised, min(within_s, FORCED_WITHIN_S), "--force")
            self.cluster.same_ledgers(within_s)
        except FaultError as error:
            missing = promised.keys() - set(self.recipients.received)
            row.wrong.append(str(error))
        with (self.ground.directory / "missing.jsonl").open("w", encoding="utf-8") as log:
            for key in sorted(missing, key=lambda key: key[1]):
                print(json.dumps({"recipient": key[0], **promised[key]}), file=log)
        received = Counter(self.recipients.received)
        misdirected = sum(name == "staging" for name, _ in received)
        for count, description in (
            (len(missing), "promised deliveries never happened"),
            (without_route, "requests were acknowledged on a route that the node's file lacks"),
            (misdirected, "messages went to the default URL of a lost variable"),
        ):
            if count:
                row.wrong.append(f"{count} {description}")
        row.acknowledged, row.missing = len(acknowledged), len(missing)
        row.duplicates = received.total() - len(received)
        row.longest_pause_s = round(longest_pause_s([str(self.producers.log)]), 2)
        row.notes["promised deliveries"] = len(promised)
        row.notes["503"] = sum(each["status"] == 503 for each in responses)

    def _wait_for_deliveries(
        self, promised: Mapping[tuple[str, int], Any], within_s: float, *flags: str
    ) -> set[tuple[str, int]]:
        """Replay dead letters until every promise is kept or time is up; return the rest."""
        deadline_s = time.monotonic() + within_s
        while missing := promised.keys() - set(self.recipients.received):
            if time.monotonic() > deadline_s:
                break
            for name in sorted({name for name, _ in missing} - {UPSTREAM}):
                with suppress(FaultError):  # it fails if there is no dead letter
                    directory = str(self.cluster.directory)
                    self.crowd(
                        "dlq",
                        "replay",
                        "--all",
                        "--consumer",
                        name,
                        "--directory",
                        directory,
                        *flags,
                    )
            time.sleep(1)
        return missing


def edit_rounds(stage: Stage, rounds: int) -> None:
    """Roll out one random edit per round, and finally a file without filters."""
    assert isinstance(stage, EditStage)
    rng, absent = stage.rng, None
    for _ in range(rounds):
        if rng.random() < 0.3:
            consumers = sorted(stage.history[-1].consumers)
            stage.recipients.unavailable = set(rng.sample(consumers, rng.randint(0, 1)))
        edit, file = random_edit(rng, stage.history)
        stage.note(edit)
        stage.log_step(edit)
        file = with_bypassed_consumers(file, stage.history, stage.files.values())
        for step in rollout_steps(file, stage.history):
            stage.roll_out(step)
        if absent is None and rng.random() < ACCIDENT_SHARE:
            accident, name = rng.choice(list(ACCIDENTS)), rng.choice(stage.names)
            stage.note(accident)
            stage.log_step(f"{accident}: {name}")
            ACCIDENTS[accident](stage, name)
            absent = None if stage.cluster.nodes[name].runs else name
        elif absent is not None and rng.random() < 0.5:
            _return_with_outdated_file(stage, absent)
            absent = None
        stage.rounds += 1
    if absent is not None:
        _return_with_outdated_file(stage, absent)
    # A filter edit moves pending messages to the dead-letter queue, and a replay filters them again.
    unfiltered = dict.fromkeys(stage.promises.filters, Subscription())
    for step in rollout_steps(replace(stage.history[-1], consumers=unfiltered), stage.history):
        stage.roll_out(step)


def _return_with_outdated_file(stage: EditStage, name: str) -> None:
    if stage.rng.random() < 0.25:
        _lose_disk(stage, name)
    else:
        stage.start(name)
        _serve_for_a_while(stage, name)


def _serve_for_a_while(stage: EditStage, name: str) -> None:
    """Wait until a node exits or has joined, since it need not become ready. Then let it run."""
    node = stage.cluster.nodes[name]

    def is_decided() -> bool:
        return not node.runs or bool(stage.cluster.status(name).get(name, {}).get("leader"))

    eventually(f"{name} exits or finds a leader", is_decided, READY_WITHIN_S, every_s=0.1)
    stage.pause(0.5, 1.0)


def _lose_disk(stage: EditStage, name: str) -> None:
    stage.stop(name)
    stage.log_step(f"wipe {name}")
    stage.cluster.wipe(name)
    stage.start(name)
    _serve_for_a_while(stage, name)
    wait_until_voter(stage, name)
    # Until it has logged a file, the next edit would be on a new disk. With an outdated one, it may stay unready.
    if stage.files[name] == stage.history[-1]:
        stage.cluster.wait_ready(name)


def _empty_file(stage: EditStage, name: str) -> None:
    """Delete a file's routes and consumers, load it, and then restore it."""
    stage.write_file(name, None)
    if stage.rng.random() < 0.5:
        stage.reload(name)
        stage.pause(0.3, 0.6)
        stage.write_file(name, stage.files[name])
        stage.reload(name)
    else:
        _restart_with_accident(stage, name)
        stage.write_file(name, stage.files[name])
        stage.start_and_wait(name)
        wait_until_voter(stage, name)


def _lose_variable(stage: EditStage, name: str) -> None:
    stage.ground.without_variable.add(name)
    _restart_with_accident(stage, name)
    stage.ground.without_variable.clear()
    stage.start_and_wait(name)
    wait_until_voter(stage, name)


def _restart_with_accident(stage: EditStage, name: str) -> None:
    """Start a node, sometimes on a new disk, and stop it again unless it exits."""
    stage.stop(name)
    if stage.rng.random() < 0.3:
        stage.log_step(f"wipe {name}")
        stage.cluster.wipe(name)
    stage.start(name)
    _serve_for_a_while(stage, name)
    stage.stop(name)


ACCIDENTS = {
    "absence": EditStage.stop,
    "lost disk": _lose_disk,
    "emptied file": _empty_file,
    "lost variable": _lose_variable,
}

EDITS = Fault("edits", 20, edit_rounds, ground=Shells, stage=EditStage)
OLD_EDITS = replace(
    EDITS, name="edits-0.4", ground=OldShells, lack=lambda: released.lack(OldShells.VERSION),
    must_lose=True,
)  # fmt: skip

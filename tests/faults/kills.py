"""Process faults that need no privileges: kill -9, SIGSTOP and graceful restarts."""

from __future__ import annotations

import os
import signal
import threading
import time
from typing import TYPE_CHECKING

from tests.faults.nodes import now
from tests.faults.stage import Fault
from tests.faults.waiting import FaultError, eventually

if TYPE_CHECKING:
    from tests.faults.stage import Stage

STOPPED_S = 2.5
"""Longer than the maximum election timeout of 1.2 s, so that another node takes over."""

POSTS_WHILE_STOPPED = 8
"""Requests queued in a paused leader's sockets, which it reads first when it resumes."""

WATCHED_S = 1.5
"""How long a resumed leader is observed. It steps down within milliseconds, or never."""

STARVED_S = 0.09
STARVED_TURNS = 25
"""Gives a process a tenth of a CPU for 2.5 seconds."""

RACING_DELIVERIES_MAX = 1
"""A leader may be paused between its lease check and writing the request. That race is unavoidable,
and affects one message because messages are sent one at a time.
"""


def kill_rounds(stage: Stage, rounds: int) -> None:
    """Kill random nodes: the leader in every other round, and sometimes two or all.

    In every other round the consumer is blocked, so messages acknowledged before the kill can only
    be delivered from the nodes' disks.
    """
    for number in range(rounds):
        many = 3 if number % 7 == 6 else 2 if number % 4 == 3 else 1
        victims = stage.rng.sample(stage.names, many)
        if many == 1 and number % 2 == 0:
            victims = [stage.cluster.leader()]
        with stage.blocked_in_odd_rounds(number):
            stage.pause(0.3, 1.0)
            with stage.down(*victims):
                stage.cluster.kill(*victims)
                stage.pause(0.1, 1.0)
                stage.cluster.start(*victims)
        stage.note("killed", many)
        stage.traffic.wait_acknowledged(20)
        stage.rounds += 1


def pause_rounds(stage: Stage, rounds: int) -> None:
    """Pause the leader beyond the election timeout; it must step down when resumed.

    Requests wait in its sockets meanwhile. Each one that gets a 200 must be delivered with that id
    and body: a response from the stale leader would name another message's position. It must also
    deliver nothing, since the others have already delivered all messages that it knows. One
    duplicate per round is allowed (see `RACING_DELIVERIES_MAX`).
    """
    for _ in range(rounds):
        leader = stage.cluster.leader()
        url = stage.url(leader)
        others = stage.others(leader)
        term = stage.cluster.status(leader)[leader]["term"]
        with stage.traffic.outage(url):
            stage.cluster.stop(leader)
            begun_s = time.monotonic()
            try:
                posts = [
                    threading.Thread(
                        target=stage.traffic.post,
                        args=(url, f'{{"round": {stage.rounds}, "post": {number}}}'.encode()),
                        daemon=True,
                    )
                    for number in range(POSTS_WHILE_STOPPED)
                ]
                for post in posts:
                    post.start()
                successor = stage.cluster.leader(*others)
                time.sleep(max(0.0, begun_s + STOPPED_S - time.monotonic()))
            finally:
                woken = now()
                stage.cluster.wake(leader)
            leads_again = _watch(stage, leader, term)
            stage.cluster.wait_ready(leader)
        for post in posts:
            post.join(15)
        again = stage.traffic.second_deliveries(woken, leads_again or now())
        if again and stage.cluster.leader() == successor:
            stage.note("sent_in_the_making", len(again))
            if len(again) > RACING_DELIVERIES_MAX:
                raise FaultError(f"{leader} delivered {again} after it woke in {successor}'s term")
        stage.traffic.wait_acknowledged(20)
        stage.rounds += 1


def _watch(stage: Stage, name: str, term: int) -> float | None:
    """Wait until a resumed leader sees a newer term; return when it is re-elected, or None."""

    def sees_new_term() -> bool:
        status = stage.cluster.status(name).get(name)
        return status is not None and status["term"] > term and status["leader"] is not None

    eventually(f"{name} learns of its successor", sees_new_term, 5)
    until_s = time.monotonic() + WATCHED_S
    while time.monotonic() < until_s:
        if stage.cluster.status(name).get(name, {}).get("role") == "leader":
            return now()
        time.sleep(0.1)
    return None


def rolling_rounds(stage: Stage, rounds: int) -> None:
    """Restart each node gracefully in turn. No request may fail."""
    for _ in range(rounds):
        for name in stage.names:
            stage.cluster.terminate(name)
            stage.cluster.start(name)
            stage.cluster.wait_ready(name)
            stage.pause(0.2, 0.5)
        stage.rounds += 1


def worker_rounds(stage: Stage, rounds: int) -> None:
    """Kill, pause and starve one of the leader's workers, in turn.

    Only requests to the leader may fail meanwhile. Deliveries must continue.
    """
    for number in range(rounds):
        leader = stage.cluster.leader()
        pid = eventually("a ready worker", lambda name=leader: _busiest_worker(stage, name), 20)
        with stage.traffic.outage(stage.url(leader)):
            if number % 3 == 0:
                os.kill(pid, signal.SIGKILL)
                stage.note("killed")
            elif number % 3 == 1:
                _stop(pid, STOPPED_S)
                stage.note("stopped")
            else:
                for _ in range(STARVED_TURNS):
                    _stop(pid, STARVED_S)
                    time.sleep(STARVED_S / 9)
                stage.note("starved")
            before = stage.traffic.delivered()
            eventually(
                "further deliveries", lambda n=before: stage.traffic.delivered() > n + 20, 20
            )
            stage.cluster.wait_ready()
        stage.traffic.wait_acknowledged(20)
        stage.rounds += 1


def _busiest_worker(stage: Stage, name: str) -> int | None:
    """Return the pid of the node's ready worker with the most connections."""
    workers = stage.cluster.status(name).get(name, {}).get("workers", [])
    ready = [each for each in workers if each["ready"]]
    return max(ready, key=lambda each: each["connections"])["pid"] if ready else None


def _stop(pid: int, for_s: float) -> None:
    """Pause a process for `for_s` seconds."""
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(for_s)
    finally:
        os.kill(pid, signal.SIGCONT)


KILL = Fault("kill", 20, kill_rounds)
PAUSE = Fault("pause", 5, pause_rounds)
ROLLING = Fault("rolling", 4, rolling_rounds)
WORKERS = Fault("workers", 6, worker_rounds, extra={"node": {"workers": 2}})

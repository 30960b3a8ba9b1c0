"""The edits of `tests.faults.edits`, without processes: no guard stops the rollout of a valid file."""

from __future__ import annotations

import random

import pytest

from crowd.cli.toml_text import format_toml
from tests.faults.deployments import FIRST, random_edit, rollout_steps, with_bypassed_consumers
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import start

ROUNDS = 15
RESTART_SHARE = 0.1
ABSENCE_SHARE = 0.4
"""Chance per round that a member stops, or that the absent one returns with its outdated file."""


def text_of(file):
    return format_toml(file.tables("http://consumers", "http://upstream")) + "\n"


def roll_out(cluster, text, names, rng):
    for name in names:
        if rng.random() < RESTART_SHARE:
            cluster.restart(name, text)
        else:
            assert objection(cluster, text, name) == ""
            cluster.reload(name, text)
        cluster.sync()
    cluster.run(1)
    assert not any(cluster.proposers[name].route_gate.refused_paths() for name in names)


@pytest.mark.parametrize("seed", [0, 1, 2, 24, 45])
def test_running_members_load_and_serve_each_edit(seed):
    rng, cluster = random.Random(seed), start(text_of(FIRST))
    history, files, absent = [FIRST], dict.fromkeys(cluster.names, FIRST), None
    for _ in range(ROUNDS):
        _, edited = random_edit(rng, history)
        edited = with_bypassed_consumers(edited, history, files.values())
        names = [each for each in cluster.names if each != absent]
        rng.shuffle(names)
        for step in rollout_steps(edited, history):
            history.append(step)
            roll_out(cluster, text_of(step), names, rng)
        files |= dict.fromkeys(names, history[-1])
        if rng.random() >= ABSENCE_SHARE:
            continue
        if absent is None:
            absent = rng.choice(cluster.names)
            cluster.crash(absent)
            cluster.sync()
        else:
            cluster.start(absent).run(5)
            absent = None

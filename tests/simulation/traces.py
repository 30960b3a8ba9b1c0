"""Compare the simulation's traces with recorded hashes, to show that a refactoring changed no behaviour.

    .venv/bin/python -m tests.simulation.traces             # compare with traces.json
    .venv/bin/python -m tests.simulation.traces --record    # rewrite traces.json

Any change of behaviour may change the hashes, so no test depends on them: record before a
refactoring and compare after it.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import multiprocessing
import sys
from pathlib import Path

from tests.simulation import disasters
from tests.simulation.cluster import Cluster
from tests.simulation.plans import make_plan
from tests.simulation.run import COMMAND

RECORD = Path(__file__).with_name("traces.json")
DISASTERS = "disasters"
PROFILES = (
    "letters",
    "ordering",
    "keys",
    "replays",
    "waiting",
    "responses",
    "snapshots",
    "versions",
    "erased",
)
CASES = (*[(None, seed) for seed in range(6)], *[(name, 0) for name in PROFILES], (DISASTERS, 0))
"""Profile and seed: ordinary seeds, a profile for each major feature, and backup and restore."""


def run_case(case):
    """Return the command that prints a case's trace, the run's hash, and any violation.

    A trace has only faults, elections and connections. The hash also covers the number of events and
    the state of the random generator, which change with almost any extra message or timer.
    """
    profile, seed = case
    if profile == DISASTERS:
        command = f"python -m tests.simulation.disasters --seed {seed}"
        violation, scenario = disasters.run_seed(seed, keep_trace=True)
        world, counts = scenario.world, sorted(scenario.done.values())
        # Error messages name the temporary directory, which differs in every run.
        trace = world.trace_text.replace(str(scenario.folder), "")
    else:
        command = f"{COMMAND} --seed {seed}" + (f" --profile {profile}" if profile else "")
        cluster = Cluster(make_plan(seed, profile=profile))
        stats = cluster.run()
        world, violation, trace = cluster.world, stats.violation, stats.trace_sha256
        counts = [stats.acknowledged, stats.deliveries, stats.entries]
    state = json.dumps([trace, world.events, world.rng.random(), counts])
    return command, hashlib.sha256(state.encode()).hexdigest(), violation and str(violation)


def main():
    """Run as a command; return 1 if a trace differs or an invariant is violated."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--record", action="store_true", help=f"rewrite {RECORD.name}")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes")
    options = parser.parse_args()
    with multiprocessing.Pool(options.jobs) as pool:
        results = pool.map(run_case, CASES, chunksize=1)
    violations = [f"{command}: {violation}" for command, _, violation in results if violation]
    if violations:
        print(*violations, "nothing was recorded or compared: fix these violations first", sep="\n")
        return 1
    hashes = {command: sha256 for command, sha256, _ in results}
    if options.record:
        RECORD.write_text(json.dumps(hashes, indent=2) + "\n")
        print(f"recorded {len(hashes)} traces")
        return 0
    recorded = json.loads(RECORD.read_text())
    changed = [
        command for command in recorded | hashes if recorded.get(command) != hashes.get(command)
    ]
    for command in changed:
        print(f"differs: {command} --trace")
    print(f"{len(changed)} of {len(recorded | hashes)} traces differ")
    return 1 if changed else 0


if __name__ == "__main__":
    sys.exit(main())

"""Run simulation seeds, replay one, or shrink a failing one.

The exit status is 0 if no invariant was violated. Each violation is printed with the command that
reproduces its trace exactly.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import sys
import time
import traceback
from collections import Counter

import msgspec

from tests.simulation import plans
from tests.simulation.cluster import Cluster, RunResult
from tests.simulation.plans import make_plan

COMMAND = "tests/simulation/run"


def run_plan(plan, *, keep_trace=False, raise_errors=False):
    """Run a plan; return its statistics and its trace ("" unless `keep_trace`)."""
    cluster = Cluster(plan, keep_trace=keep_trace, raise_errors=raise_errors)
    return cluster.run(), cluster.world.trace_text if keep_trace else ""


def run_seed(work):
    """Run one (seed, profile, size); report a crash of the simulation as a violation."""
    seed, profile, size = work
    plan = make_plan(seed, profile=profile, size=size)
    try:
        return run_plan(plan)[0]
    except Exception as error:  # noqa: BLE001  must not abort the other seeds
        last = traceback.extract_tb(error.__traceback__)[-1]
        detail = f"Crashed: {error!r} at {last.filename}:{last.lineno}"
        return RunResult(seed=seed, profile=plan.profile, size=plan.size, violation=detail)


def run_seeds(seeds, *, jobs=1, profile=None, size=None):
    """Yield each seed's statistics in order, using `jobs` processes."""
    work = [(seed, profile, size) for seed in seeds]
    if jobs == 1:
        yield from map(run_seed, work)
        return
    with multiprocessing.Pool(jobs) as pool:
        yield from pool.imap(run_seed, work, chunksize=4)


def summary(runs, elapsed_s):
    """Return the aggregated statistics of many runs."""
    kinds = Counter()
    for run in runs:
        kinds.update(run.faults)
    count = max(1, len(runs))
    return {
        "seeds": len(runs),
        "violations": sum(run.violation is not None for run in runs),
        "simulated_hours": round(sum(run.simulated_s for run in runs) / 3600, 3),
        "clusters": dict(sorted(Counter(str(run.size) for run in runs).items())),
        "profiles": dict(sorted(Counter(run.profile for run in runs).items())),
        "faults": sum(kinds.values()),
        "faults_by_kind": {
            kind: kinds[kind]
            for kind in (*plans.KINDS, *plans.ADDED, *plans.TARGETED_KINDS)
            if kinds[kind]
        },
        "posted": sum(run.posted for run in runs),
        "acknowledged": sum(run.acknowledged for run in runs),
        "reused": sum(run.reused for run in runs),
        "replayed": sum(run.replayed for run in runs),
        "keys_evicted": sum(run.evicted for run in runs),
        "keys_expired": sum(run.expired for run in runs),
        "deliveries": sum(run.deliveries for run in runs),
        "duplicates": sum(run.duplicates for run in runs),
        "entries": sum(run.entries for run in runs),
        "elections": sum(run.elections for run in runs),
        "longest_unavailability_s": max((run.longest_wait_s for run in runs), default=0.0),
        "longest_healing_s": max((run.healed_s for run in runs), default=0.0),
        "cpu_s_a_seed": round(sum(run.cpu_s for run in runs) / count, 3),
        "elapsed_s": round(elapsed_s, 1),
    }


def report(run, out=sys.stdout):
    """Print a violation and the command that reproduces it."""
    out.write(
        f"seed {run.seed} ({run.profile}, {run.size} nodes): {run.violation}\n"
        f"  trace sha256 {run.trace_sha256}; replay: {COMMAND} --seed {run.seed} --trace\n"
    )
    out.flush()


def shrink(plan):
    """Remove faults while the same check still fails; return the plan and kept indexes."""
    violation = run_plan(plan)[0].violation
    if violation is None:
        return None, []
    check = violation.partition(":")[0]
    kept = list(range(len(plan.faults)))

    def fails(numbers):
        smaller = msgspec.structs.replace(plan, faults=tuple(plan.faults[p] for p in numbers))
        found = run_plan(smaller)[0].violation
        return found is not None and found.startswith(check)

    size = max(1, len(kept) // 2)
    while size:
        start = 0
        while start < len(kept):
            fewer = kept[:start] + kept[start + size :]
            if fails(fewer):
                kept = fewer
            else:
                start += size
        size //= 2
    return msgspec.structs.replace(plan, faults=tuple(plan.faults[p] for p in kept)), kept


def _numbers(text):
    return [int(number) for number in text.split(",") if number]


def _span(text):
    first, _, last = text.partition(":")
    return range(int(first), int(last))


def _run_single(options):
    """Replay one seed."""
    plan = make_plan(options.seed, profile=options.profile, size=options.size)
    if options.keep is not None:
        kept = tuple(plan.faults[number] for number in options.keep)
        plan = msgspec.structs.replace(plan, faults=kept)
    run, trace = run_plan(plan, keep_trace=options.trace, raise_errors=options.trace)
    sys.stdout.write(trace)
    print(json.dumps(msgspec.to_builtins(run), indent=1))
    return 0 if run.violation is None else 1


def _shrink(options):
    plan = make_plan(options.shrink, profile=options.profile, size=options.size)
    smaller, kept = shrink(plan)
    if smaller is None:
        print(f"seed {options.shrink} violates no invariant")
        return 0
    run = run_plan(smaller)[0]
    print(run.violation)
    for number, fault in zip(kept, smaller.faults, strict=True):
        print(f"  {number}: {fault}")
    numbers = ",".join(map(str, kept))
    print(f"replay: {COMMAND} --seed {options.shrink} --keep '{numbers}' --trace")
    return 1


def _run_range(options):
    began_s = time.monotonic()
    done = []
    results = run_seeds(
        options.seeds, jobs=options.jobs, profile=options.profile, size=options.size
    )
    for run in results:
        done.append(run)
        if run.violation is not None:
            report(run, sys.stderr if options.json else sys.stdout)
            if options.until_violation:
                break
        if len(done) % 500 == 0:
            sys.stderr.write(f"{len(done)} of {len(options.seeds)} seeds\n")
    found = summary(done, time.monotonic() - began_s)
    if options.json:
        found["violated"] = {str(run.seed): run.violation for run in done if run.violation}
        print(json.dumps(found))
    else:
        for name, value in found.items():
            counts = value.items() if isinstance(value, dict) else ()
            detail = ", ".join(f"{key} {count}" for key, count in counts) or value
            print(f"{name:26} {detail}")
    return 1 if found["violations"] else 0


def main(arguments=None):
    """Run the command and return the exit status."""
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__.partition("\n")[0])
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--seeds", type=_span, metavar="FIRST:LAST", help="run these; LAST excluded")
    mode.add_argument("--seed", type=int, metavar="N", help="run one seed")
    mode.add_argument("--shrink", type=int, metavar="N", help="minimize a failing seed's faults")
    parser.add_argument("--jobs", type=int, default=1, help="processes for --seeds")
    parser.add_argument("--trace", action="store_true", help="with --seed: print the trace")
    parser.add_argument("--keep", type=_numbers, help="with --seed: only these faults, by index")
    parser.add_argument(
        "--profile",
        choices=(*plans.PROFILES, plans.COMBINED, *plans.TARGETED_PROFILES),
        help="override the seed's value",
    )
    parser.add_argument("--size", type=int, choices=range(1, 6), help="override the seed's value")
    parser.add_argument("--json", action="store_true", help="print the statistics as JSON")
    parser.add_argument(
        "--until-violation", action="store_true", help="stop at the first violation"
    )
    options = parser.parse_args(arguments)
    if options.seed is not None:
        return _run_single(options)
    return _shrink(options) if options.shrink is not None else _run_range(options)


if __name__ == "__main__":
    sys.exit(main())

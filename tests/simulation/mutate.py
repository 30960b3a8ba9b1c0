"""Mutation testing: remove each safeguard from crowd and check that the simulation fails.

Each mutation replaces text in a temporary copy of the package. Seeds then run until one violates an
invariant, or the mutation's unit test is run. An undetected mutation means that the safeguard is
not shown to be needed or to work; `tests.simulation.mutations` gives the reason where one is known.

The unmodified package runs first, since a seed or test that already fails proves nothing.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.simulation.mutations import MUTATIONS

ROOT = Path(__file__).parents[2]
PARTS = ("crowd", "tests/integration", "tests/simulation", "tests/unit")
KNOWN_SEEDS = 100
"""Seed limit for a mutation with a known reason for going undetected."""
WITHIN_S = 900.0
"""A mutation may hang a run; the timeout counts as detection."""


def copy_tree(directory):
    """Copy the files that the simulation and the unit tests need."""
    for part in PARTS:
        shutil.copytree(ROOT / part, directory / part, ignore=shutil.ignore_patterns("__pycache__"))
    for settings in ("pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / settings, directory / settings)


def apply(mutation, directory):
    """Apply a mutation. Raise ValueError unless each old text occurs exactly once."""
    for file, old, new in ((mutation.file, mutation.old, mutation.new), *mutation.also):
        path = directory / file
        text = path.read_text("utf-8")
        if text.count(old) != 1:
            raise ValueError(f"{mutation.name}: its text occurs {text.count(old)} times in {file}")
        path.write_text(text.replace(old, new), "utf-8")


def run(directory, seeds, *, profile=None, size=None, jobs=1, until_violation=True):
    """Run seeds 0 to `seeds` - 1 on the package in `directory`; return {seed: violation}."""
    command = [sys.executable, "-m", "tests.simulation.run", "--json", "--jobs", str(jobs)]
    command += ["--seeds", f"0:{seeds}"]
    command += ["--profile", profile] if profile else []
    command += ["--size", str(size)] if size else []
    command += ["--until-violation"] if until_violation else []
    try:
        ended = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=WITHIN_S, check=False
        )
    except subprocess.TimeoutExpired:
        return {0: f"Timeout: did not finish within {WITHIN_S:g} s"}
    if ended.returncode not in (0, 1) or not ended.stdout:
        return {0: f"Crashed: {ended.stderr.strip().splitlines()[-1:]}"}
    violated = json.loads(ended.stdout.splitlines()[-1])["violated"]
    return {int(seed): detail for seed, detail in violated.items()}


def passes(test, directory):
    """Return whether a unit test passes in `directory`; raise ValueError if it cannot run."""
    command = [sys.executable, "-m", "pytest", "--tb=no", test]
    try:
        ended = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=WITHIN_S, check=False
        )
    except subprocess.TimeoutExpired:
        return False
    if ended.returncode not in (0, 1):
        raise ValueError(f"{test} cannot be run: {ended.stdout}{ended.stderr}")
    return ended.returncode == 0


def seeds_for(mutation):
    """Return the maximum number of seeds to run for a mutation."""
    return min(mutation.seeds, KNOWN_SEEDS) if mutation.alone else mutation.seeds


def try_one(mutation, jobs, unchanged):
    """Return (seeds until detection or None, the violation, elapsed seconds)."""
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="crowd-mutation-") as name:
        directory = Path(name)
        copy_tree(directory)
        apply(mutation, directory)
        violated = run(
            directory, seeds_for(mutation), profile=mutation.profile, size=mutation.size,
            jobs=jobs, until_violation=not unchanged,
        )  # fmt: skip
    new_failures = sorted(seed for seed in violated if seed not in unchanged)
    took_s = time.monotonic() - began_s
    return (
        (new_failures[0] + 1, violated[new_failures[0]], took_s)
        if new_failures
        else (None, "", took_s)
    )


def is_tested(mutation):
    """Return whether the mutation makes its test fail; raise ValueError if it already does."""
    with tempfile.TemporaryDirectory(prefix="crowd-mutation-") as name:
        directory = Path(name)
        copy_tree(directory)
        if not passes(mutation.test, directory):
            raise ValueError(f"{mutation.name}: its test fails without any mutation")
        apply(mutation, directory)
        return not passes(mutation.test, directory)


def noticed(mutation, jobs, failing):
    """Test a mutation; return two table cells: seeds needed, and the detector or ""."""
    if mutation.test:
        return "its test", f"`{mutation.test}`" if is_tested(mutation) else ""
    unchanged = failing.get((mutation.profile, mutation.size), frozenset())
    seeds, detail, _ = try_one(mutation, jobs, unchanged)
    where = f" ({mutation.profile})" if mutation.profile else ""
    if seeds is None:
        return f"not in {seeds_for(mutation)}{where}", mutation.alone
    return f"{seeds}{where}", detail if detail.startswith("Crashed") else detail.partition(":")[0]


def baseline(chosen, jobs):
    """Return, by (profile, size), the seeds that fail without any mutation."""
    failing = {}
    for mutation in chosen:
        if mutation.test:
            continue
        group = (mutation.profile, mutation.size)
        failing[group] = max(failing.get(group, 0), seeds_for(mutation))
    for (profile, size), seeds in failing.items():
        violated = run(ROOT, seeds, profile=profile, size=size, jobs=jobs, until_violation=False)
        failing[profile, size] = frozenset(violated)
        for seed, detail in violated.items():
            print(
                f"without any mutation, seed {seed} of {profile or 'mixed'}: {detail}", flush=True
            )
    return failing


def main(arguments=None):
    """Run the command; return 1 if a mutation went undetected without a known reason."""
    parser = argparse.ArgumentParser(
        prog="tests/simulation/mutate", description=__doc__.partition("\n")[0]
    )
    parser.add_argument("names", nargs="*", help="only mutations whose name contains one of these")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument(
        "--list", action="store_true", help="list the mutations and check their source text"
    )
    parser.add_argument(
        "--no-baseline", action="store_true", help="assume that no seed fails unmodified"
    )
    options = parser.parse_args(arguments)
    chosen = [
        mutation
        for mutation in MUTATIONS
        if not options.names or any(name in mutation.name for name in options.names)
    ]
    if options.list:
        return _list(chosen)
    failing = {} if options.no_baseline else baseline(chosen, options.jobs)
    missed = 0
    print(
        "| mutation | safeguard | seeds until detected | detected by |\n|---|---|---|---|",
        flush=True,
    )
    for mutation in chosen:
        result, by = noticed(mutation, options.jobs, failing)
        missed += not by
        print(
            f"| {mutation.name} | {mutation.guard} | {result} | {by or '**nothing**'} |", flush=True
        )
    print(f"\n{len(chosen)} mutations; {missed} undetected without a known reason")
    return 1 if missed else 0


def _test_exists(test):
    file, _, name = test.partition("::")
    path = ROOT / file
    return path.is_file() and f"def {name.partition('[')[0]}(" in path.read_text("utf-8")


def _list(chosen):
    wrong = 0
    for mutation in chosen:
        texts = ((mutation.file, mutation.old), *((file, old) for file, old, _ in mutation.also))
        found = max(abs((ROOT / f).read_text("utf-8").count(old) - 1) for f, old in texts) + 1
        lacks_test = bool(mutation.test) and not _test_exists(mutation.test)
        wrong += found != 1 or lacks_test
        detail = f"  FOUND {found} TIMES" * (found != 1) + "  TEST NOT FOUND" * lacks_test
        print(f"{mutation.name}: {mutation.guard}{detail}")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())

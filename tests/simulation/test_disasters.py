"""A few seeds of the disaster simulation; ``python -m tests.simulation.disasters`` runs more."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.disasters import run_seed


@pytest.mark.long
@pytest.mark.parametrize("seeds", [4, 20])
def test_invariants_hold(seeds):
    done = Counter()
    for seed in range(seeds):
        violation, scenario = run_seed(seed)
        assert violation is None, f"seed {seed}: {violation}"
        done += scenario.done
    assert all(done[name] for name in ("current", "restore", "recover", "replay")), done

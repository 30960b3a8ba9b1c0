"""A few seeds of the disaster simulation; ``python -m tests.simulation.disasters`` runs more."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.disasters import CATCH_UP_EVERY, run_seed


@pytest.mark.long
@pytest.mark.parametrize("seeds", [4, pytest.param(20, marks=pytest.mark.extended)])
def test_invariants_hold(seeds):
    done = Counter()
    for seed in range(seeds):
        violation, scenario = run_seed(seed)
        assert violation is None, f"seed {seed}: {violation}"
        done += scenario.done
    assert all(done[name] for name in ("current", "restore", "recover", "replay")), done
    assert done["rival clusters"] or seeds < 20, done


@pytest.mark.long
@pytest.mark.extended
def test_invariants_hold_when_only_a_catching_up_node_survives():
    done = Counter()
    for seed in range(CATCH_UP_EVERY - 1, 6 * CATCH_UP_EVERY, CATCH_UP_EVERY):
        violation, scenario = run_seed(seed)
        assert violation is None, f"seed {seed}: {violation}"
        done += scenario.done
    situations = (
        "restores past an incomplete backup", "recoveries without some messages",
        "recoveries that finish a relocation", "recoveries without some dead letters",
    )  # fmt: skip
    assert all(done[name] for name in situations), done

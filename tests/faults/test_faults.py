"""A short selection of faults for the test suite; `tests/faults/run` runs them all."""

import pytest

from tests.faults.edits import EDITS, OLD_EDITS
from tests.faults.kills import KILL, PAUSE, WORKERS
from tests.faults.operations import UPGRADE
from tests.faults.stage import play
from tests.faults.storage import FAILED_SYNC

pytestmark = [pytest.mark.processes, pytest.mark.long]


@pytest.mark.parametrize(
    ("fault", "rounds"), [(KILL, 3), (PAUSE, 1), (WORKERS, 3), (FAILED_SYNC, 2), (UPGRADE, 2)]
)
def test_acknowledged_messages_survive_faults(fault, rounds, tmp_path):
    """I1, I2 and I8 hold under load with kills, pauses, failed fsyncs, an upgrade and a downgrade."""
    row = play(fault, rounds, tmp_path / fault.name, seed=1)
    if row.skipped is not None:
        pytest.skip(row.skipped)
    assert row.wrong == []
    assert row.rounds == rounds
    assert row.acknowledged > 100
    assert row.missing == row.failed_on_live_nodes == 0


def test_configuration_edits_keep_every_promise(tmp_path):
    row = play(EDITS, 12, tmp_path / "edits", seed=1)
    assert (row.wrong, row.rounds, row.missing) == ([], 12, 0)
    assert row.notes["promised deliveries"] > 100


@pytest.mark.extended
def test_same_edits_lose_messages_in_0_4(tmp_path):
    row = play(OLD_EDITS, 12, tmp_path / "edits", seed=1)
    if row.skipped is not None:
        pytest.skip(row.skipped)
    assert row.missing > 0

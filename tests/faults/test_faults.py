"""A short selection of faults for the test suite; `tests/faults/run` runs them all."""

import pytest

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

"""In-memory cluster fixture for the Raft tests."""

import pytest

from tests.unit.replica.cluster import Cluster


@pytest.fixture
def cluster():
    """A bootstrapped three-member cluster with a leader, on a simulated clock."""
    made = Cluster().start().run(4)
    assert made.leader
    return made

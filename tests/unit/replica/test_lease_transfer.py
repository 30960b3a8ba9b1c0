"""The target of a leadership transfer delivers at once, so the old lease must end first."""

from tests.unit.node.configured_cluster import ConfiguredCluster


def test_lease_ends_when_the_transfer_starts():
    cluster = ConfiguredCluster().start().sync().run(2)
    engine = cluster.engines[cluster.leader]
    assert engine.lease.is_valid()
    engine._start_leadership_transfer()
    assert not engine.lease.is_valid()

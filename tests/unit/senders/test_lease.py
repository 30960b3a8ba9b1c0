"""The part of the leader's lease that is delegated to sender processes (I4)."""

from crowd.replica.delivery_lease import DELIVERY_LEASE_S
from tests.unit.replica.cluster import Cluster


def elected():
    cluster = Cluster().start().run(4)
    return cluster, cluster.engines[cluster.leader]


def test_only_a_leader_with_a_quorum_delegates_its_lease():
    cluster, leader = elected()
    now_s = cluster.clock.seconds()
    assert cluster.engines[cluster.followers[0]].lease.delegate() < now_s
    assert now_s + DELIVERY_LEASE_S / 2 < leader.lease.delegate() <= now_s + DELIVERY_LEASE_S
    cluster.wires.partition(cluster.leader)
    cluster.run(DELIVERY_LEASE_S + 0.01)
    assert leader.lease.delegate() < now_s


def test_i4_transfer_waits_for_the_lease_of_sender_processes():
    cluster, leader = elected()
    others = [cluster.engines[name] for name in cluster.followers]
    expires_s = leader.lease.delegate()
    leader.stopService()
    assert leader.lease.delegate() < 0
    cluster.run_until(lambda: any(engine.lease.is_valid() for engine in others))
    assert expires_s <= cluster.clock.seconds() < expires_s + DELIVERY_LEASE_S


def test_transfer_does_not_wait_for_sender_processes_that_were_killed():
    cluster, leader = elected()
    others = [cluster.engines[name] for name in cluster.followers]
    expires_s = leader.lease.delegate()
    leader.lease.end_delegation()
    leader.stopService()
    cluster.run_until(lambda: any(engine.lease.is_valid() for engine in others))
    assert cluster.clock.seconds() < expires_s

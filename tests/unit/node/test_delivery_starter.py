"""A new leader delivers once its file is applied, or after a limited time."""

from __future__ import annotations

import pytest
from twisted.internet.task import Clock

from crowd.node.delivery_starter import CONFIG_SYNC_TIMEOUT_S, DeliveryStarter


class Leader:
    """Also stands in for the dispatcher."""

    def __init__(self):
        self.clock, self.is_file_applied, self.is_delivering = Clock(), False, False
        self.is_held = False
        self.starter = DeliveryStarter(
            self.clock, self, lambda: self.is_file_applied, lambda: self.is_held
        )
        self.starter.on_leadership_changed(True)

    def delay_delivery(self, reason):
        self.delay_reason = reason

    def start_delivering(self):
        self.is_delivering = True

    def stop_delivering(self):
        self.is_delivering = False


@pytest.mark.parametrize("cause", ["applied", "timeout"])
def test_leader_delivers_after_its_file_is_applied_or_the_timeout(cause):
    leader = Leader()
    leader.starter.on_entries_applied()
    assert not leader.is_delivering
    if cause == "applied":
        leader.is_file_applied = True
        leader.starter.on_entries_applied()
    else:
        leader.clock.advance(CONFIG_SYNC_TIMEOUT_S)
    assert leader.is_delivering


def test_former_leader_stops_and_does_not_start_again():
    leader = Leader()
    leader.is_file_applied = True
    leader.starter.on_entries_applied()
    leader.starter.on_leadership_changed(False)
    leader.starter.on_entries_applied()
    leader.clock.advance(CONFIG_SYNC_TIMEOUT_S)
    assert not leader.is_delivering


def test_restored_cluster_waits_until_it_accepts_a_file():
    leader = Leader()
    leader.is_held = True
    leader.clock.pump([CONFIG_SYNC_TIMEOUT_S] * 5)
    assert not leader.is_delivering
    leader.is_held = False
    leader.clock.advance(CONFIG_SYNC_TIMEOUT_S)
    assert not leader.is_delivering  # the corrected file may not have committed
    leader.clock.advance(CONFIG_SYNC_TIMEOUT_S)
    assert leader.is_delivering


def test_leader_with_an_applied_file_waits_for_the_restored_node():
    leader = Leader()
    leader.is_file_applied = leader.is_held = True
    leader.starter.on_entries_applied()
    assert not leader.is_delivering
    leader.is_held = False
    leader.starter.on_entries_applied()
    assert leader.is_delivering


def test_leader_says_why_it_does_not_deliver():
    leader = Leader()
    leader.is_held = True
    assert "logging its configuration file" in leader.delay_reason
    leader.clock.advance(CONFIG_SYNC_TIMEOUT_S)
    assert "restored cluster" in leader.delay_reason

"""Members that can dial out but cannot be reached, because of a firewall or a wrong address."""

from __future__ import annotations

import pytest

from tests import released
from tests.faults import networks
from tests.faults.nodes import Cluster


class Network(networks.Network):
    """Network in which the nodes named in `older` run 0.1.0."""

    older = ""

    def environment(self, name):
        return {"PYTHONPATH": str(self.directory / "released")} if name in self.older else {}


@pytest.fixture
def cluster(tmp_path):
    if reason := networks.lack():
        pytest.skip(reason)
    network, nodes = Network(tmp_path), None
    try:
        nodes = Cluster(network)
        yield nodes
    finally:
        if nodes is not None:
            nodes.close()
        network.close()


def test_member_behind_inbound_firewall_dials_out(cluster):
    """Holds both at bootstrap and after a restart."""
    for caller in "ab":
        cluster.ground.refuse_calls(caller, "c")
    cluster.start()
    cluster.wait_ready()
    cluster.kill("c")
    cluster.start("c")
    cluster.wait_ready("c")
    cluster.kill("a")
    cluster.leader("b", "c")
    cluster.wait_ready("b", "c")


@pytest.mark.parametrize(("caller", "called"), ["ab", "ba"])
def test_0_1_member_is_dialed_if_it_cannot_dial_out(cluster, caller, called):
    """The old node accepts the unexpected connection. Without c, the two form the majority."""
    if reason := released.lack("0.1.0"):
        pytest.skip(reason)
    released.unpack(cluster.directory / "released", "0.1.0")
    released.use_old_names(cluster.nodes[caller].config)
    cluster.ground.older = caller
    cluster.ground.refuse_calls(caller, called)
    cluster.start()
    cluster.wait_ready()
    assert "format" not in cluster.status(caller)[caller], "the node runs 0.1.0"
    cluster.kill("c")
    for name in (caller, called):
        cluster.kill(name)
        cluster.start(name)
        cluster.wait_ready(caller, called)

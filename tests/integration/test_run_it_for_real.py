"""The production and disaster recovery guides, followed literally from a workstation that is not a node."""

from __future__ import annotations

import pytest

from tests.faults.nodes import ROOT
from tests.faults.traffic import Traffic
from tests.integration.cluster import eventually
from tests.integration.machines import Machines, blocks, lack

PAGE = blocks(ROOT / "docs/how-to/run-it-for-real.md")
RECOVERY = ROOT / "docs/how-to/backup.md"
API_PORT = 8080
SINGLE = """
cluster/install ~/crowd && export PATH=~/crowd/bin:$PATH
cat >leads.toml <<END
[node]
name = "leads"
admin = ":2106"
[[consumer]]
name = "api"
url = "http://10.0.0.20:8080"
END
tar -c . | ssh root@10.0.0.11 'tar -x && cluster/systemd/install leads.toml'
curl --retry 99 --retry-delay 1 --retry-all-errors -fsS http://10.0.0.11:2106/readyz
"""
WITHIN_S = 60.0


@pytest.fixture
def machines(tmp_path):
    if reason := lack():
        pytest.skip(reason)
    made = Machines(tmp_path)
    yield made
    made.close()


@pytest.fixture
def traffic(machines, tmp_path):
    made = Traffic(tmp_path, machines.sink_host, API_PORT)
    made.sink()
    yield made
    made.close()


def follow(machines, heading):
    return "".join(map(machines.type, PAGE[heading]))


def test_replacing_machines_one_by_one_loses_no_message(machines, traffic):
    follow(machines, "1. Generate the configuration")
    output = follow(machines, "2. Install the nodes")
    assert output.count("ready, commit") == 3
    assert "200 OK" in follow(machines, "3. Set up the load balancer")
    load = traffic.load([f"http://{machines.address('e')}"], rate=50)
    traffic.wait_acknowledged(50, WITHIN_S)
    same_address, another_address = PAGE["Replace a failed machine"]

    machines.kill("b")
    traffic.wait_acknowledged(50, WITHIN_S)
    machines.boot("b")
    machines.type(same_address)
    machines.kill("c")
    traffic.wait_acknowledged(50, WITHIN_S)
    machines.type(r"sed -i '/^\[nodes.c\]/,/^private_key/d' ~/leads/cluster.toml")
    machines.type(another_address)
    output = machines.type("crowd status --directory ~/leads")
    assert "members: a (voter), b (voter), d (voter)" in output
    traffic.wait_acknowledged(50, WITHIN_S)
    traffic.end_loads(load)
    figures = traffic.wait_delivered()
    assert figures["acknowledged"] > 200
    assert figures["missing"] == 0


def test_a_single_node_becomes_three_and_keeps_its_messages(machines, traffic):
    machines.type(SINGLE)
    url = f"http://{machines.address('a')}:2104"
    with traffic.held():
        assert traffic.post(url, b'{"n": 1}')[0] == 200
        machines.type(PAGE["2. Install the nodes"][0].partition("\n}\n")[0] + "\n}")
        machines.type("""sed -i '/^name = "leads"/d' leads.toml""")
        assert "c is now a voting member" in follow(machines, "Grow a single node to three")
        machines.kill("a")
        url = f"http://{machines.address('c')}:2104"
        eventually("the other nodes accept", lambda: traffic.post(url, b'{"n": 2}')[0] == 200)
    figures = traffic.wait_delivered()
    assert figures["acknowledged"] == 2
    assert figures["missing"] == 0


@pytest.mark.long
def test_cluster_is_restored_and_then_recovered_with_all_its_messages(machines, traffic):
    guide, url = blocks(RECOVERY), f"http://{machines.address('e')}"

    def post(number):
        eventually("a 200", lambda: traffic.post(url, b'{"n": %d}' % number)[0] == 200)

    def lose(*names):
        for name in names:
            machines.kill(name)
            machines.boot(name)

    for heading in (
        "1. Generate the configuration",
        "2. Install the nodes",
        "3. Set up the load balancer",
    ):
        follow(machines, heading)
    machines.type("""sed -i 's|^retain = .*|retain = "1 GiB"|' ~/leads/cluster.toml""")
    follow(machines, "Change the configuration")
    assert "1 GiB" in machines.type("ssh root@10.0.0.13 cat /etc/crowd/node.toml")
    new_shell = RECOVERY.read_text("utf-8").partition("```sh\n")[2].partition("```")[0]
    machines.type(f"unset -f put\n{new_shell}")
    with traffic.held():
        post(1)
        (back_up,) = guide["Back up"]
        assert "verified and current" in machines.type(back_up)

        lose("a", "b", "c")
        take_out, install, *others = guide["Restore after losing all nodes"]
        machines.type(take_out + install)
        machines.type(
            "curl --retry 99 --retry-delay 1 --retry-all-errors -fsS http://10.0.0.12:2106/readyz"
        )
        assert traffic.post(url, b'{"n": 0}')[0] == 503, "the empty cluster gets no requests"
        assert "Nothing was written" in machines.type(f"! {back_up}")
        assert "1 message for upstream" in "".join(map(machines.type, others))
        post(2)

        machines.type(back_up)
        lose("a", "b")
        output = "".join(map(machines.type, guide["Recover after losing quorum"]))
        assert "2 messages for upstream" in output
        post(3)
    assert "members: a (voter), b (voter), c (voter)" in machines.type(
        "crowd status --directory ~/leads"
    )
    figures = traffic.wait_delivered()
    assert (figures["acknowledged"], figures["missing"]) == (3, 0)

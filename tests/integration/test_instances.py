"""A list of instances on real processes: balancing, failover, and each address's reported state."""

import subprocess
import sys

import httpx

from tests.integration.cluster import Nodes, eventually, free_ports


def states(addresses):
    return [each["state"] for each in addresses]


def test_lost_instance_fails_no_request_and_is_reported_everywhere(tmp_path):
    ports = [free_ports(1) + 5, free_ports(1) + 6]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    tables = {
        "node": {"workers": 1, "access_log": str(tmp_path / "access.log")},
        "route": [
            {"path": "/leads", "response_from": "upstream"},
            {"path": "/<path:rest>", "store": False, "upstream": urls},
        ],
        "consumer": [{"name": "api", "url": urls, "idempotent": False}],
    }
    nodes = Nodes(tmp_path, size=1, extra=tables)
    try:
        (node,) = nodes.nodes.values()
        sinks = [nodes.sink(port) for port in ports]

        def post_to_both_routes():
            for path in ("/leads", "/login") * 4:
                assert nodes.post(node.name, path=path)[0] == 200

        def reported():
            status = httpx.get(f"{node.admin}/api/status").json()
            delivery = status["consumers"][0]["delivery"]
            return states(status["upstream_addresses"]), states(delivery["addresses"])

        eventually("the consumer", lambda: nodes.status()["nodes"][0]["consumers"])
        post_to_both_routes()
        sinks[0].kill()
        sinks[0].wait()
        post_to_both_routes()
        eventually("the failure", lambda: reported() == (["down", "up"], ["down", "up"]))

        address = f"127.0.0.1:{ports[0]}"
        metrics = httpx.get(f"{node.admin}/metrics").text
        assert f'crowd_upstream_address_up{{address="{address}"}} 0' in metrics
        assert f'crowd_consumer_address_up{{address="{address}",consumer="api"}} 0' in metrics
        overview = httpx.get(f"{node.admin}/api/cluster").json()
        assert states(overview["nodes"][0]["said"]["upstream_addresses"]) == ["down", "up"]
        assert overview["consumers"][0]["letters"]["dead"] == 0
        command = [sys.executable, "-m", "crowd.cli", "status", "--admin", node.admin]
        text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        assert f"  upstream {address}: down (Connection refused), in flight 0" in text
        assert f"    {address}: down (Connection refused), in flight 0" in text
        logged = f'"upstream":"127.0.0.1:{ports[1]}"'
        eventually("the access log", lambda: logged in (tmp_path / "access.log").read_text())

        nodes.sink(ports[0])
        eventually(
            "the recovery",
            lambda: post_to_both_routes() or not any("down" in each for each in reported()),
        )
    finally:
        nodes.close()

"""Run a cluster in the foreground, for use by another benchmark.

    python -m tests.bench.nodes DIRECTORY PORT WORKLOAD [--follower] [--sink-python PYTHON]
                                [--revision COMMIT]

Writes the URL of the leader, or of a `--follower`, to DIRECTORY/url, and exits on SIGTERM. The API
is the comparison benchmarks' counting sink, on PORT+5. `--sink-python` names an interpreter that
has its dependencies. `--revision` runs the nodes from that commit of this repository.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from crowd.cli.cluster_status import fetch_statuses_concurrently
from crowd.cli.commands.init import (
    NewClusterSettings,
    assign_node_names_and_ports,
    write_cluster_files,
)
from tests import released
from tests.integration.cluster import eventually

SINK = Path(__file__).parent / "peers/apps/sink.py"
KEY = b"a-key-for-benchmarks-alone"


class Workload(NamedTuple):
    nodes: int
    route: dict
    api_is_up: bool = True


WORKLOADS = {
    "accept": Workload(3, {}, api_is_up=False),
    "bearer": Workload(
        3,
        {"key": [{"name": "bench", "sha256": [hashlib.sha256(KEY).hexdigest()]}]},
        api_is_up=False,
    ),
    "deliver": Workload(3, {}),
    "read": Workload(1, {"reads": "proxy"}),
    "pass": Workload(1, {"store": False}),
    "wait": Workload(1, {"answer": "upstream"}),
}


def port_to_load(plan, *, follower):
    ports = {node.name: node.port for node in assign_node_names_and_ports(plan)}
    admins = [f"http://127.0.0.1:{port + 2}" for port in ports.values()]
    leader = eventually("a leader", lambda: fetch_statuses_concurrently(admins)["leader"])
    return next(port for name, port in ports.items() if (name != leader) == follower)


def main():
    """Start the cluster, wait for SIGTERM, and stop it."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("port", type=int)
    parser.add_argument("workload", choices=WORKLOADS)
    parser.add_argument("--sink-python", default=sys.executable)
    parser.add_argument("--revision")
    parser.add_argument("--follower", action="store_true")
    options = parser.parse_args()
    workload, source = WORKLOADS[options.workload], Path(__file__).parents[2]
    if options.revision:
        source = options.directory / "source"
        released.unpack(source, options.revision)
    api = f"http://127.0.0.1:{options.port + 5}"
    extra = {
        "route": [{"path": "/<path:rest>", "upstream": api, **workload.route}],
        "consumer": [] if options.workload == "pass" else [{"name": "api", "url": api}],
    }
    plan = NewClusterSettings(nodes=workload.nodes, port=options.port, extra=extra)
    twistd = [sys.executable, Path(sys.executable).with_name("twistd"), "-n", "--pidfile="]
    configs = write_cluster_files(options.directory / "nodes", plan)
    for config in configs if options.revision else ():
        released.use_old_names(config)
    commands = [[*twistd, "crowd", "--config", config] for config in configs]
    if workload.api_is_up:
        commands.append([options.sink_python, SINK, str(options.port + 5)])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    environment = os.environ | {"PYTHONPATH": str(source)}
    children = [subprocess.Popen(each, cwd=source, env=environment) for each in commands]
    try:
        port = port_to_load(plan, follower=options.follower and workload.nodes > 1)
        (options.directory / "url").write_text(f"http://127.0.0.1:{port}/leads")
        os.wait()
        sys.exit("a process of the cluster exited")
    except KeyboardInterrupt:
        pass
    finally:
        for child in children:
            child.kill()
            child.wait()


if __name__ == "__main__":
    main()

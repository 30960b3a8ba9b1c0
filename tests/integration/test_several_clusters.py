"""Three clusters behind one HAProxy, configured by `cluster/haproxy/several-clusters.cfg`.

A "host" is the three nodes that have the same name, one from each cluster.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections import defaultdict
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path

import pytest

from crowd.cli.cluster_files.configs import PORT_STRIDE
from tests.integration.cluster import Nodes, eventually, free_ports

FILE = Path(__file__).parents[2] / "cluster/haproxy/several-clusters.cfg"
SERVER = re.compile(r"10\.0\.0\.1(?P<host>\d):21(?P<cluster>\d)4 check port 21(?P=cluster)6")
CUSTOMERS = 24


class BalancedClusters:
    """Three clusters of three nodes, their shared consumer and the load balancer."""

    def __init__(self, directory, program):
        consumer = free_ports(1) + 5
        table = {"name": "api", "url": f"http://127.0.0.1:{consumer}", "order": "header:X-Customer"}
        self.clusters, self._process = [], None
        try:
            for name in ("one", "two", "three"):
                self.clusters.append(Nodes(directory / name, extra={"consumer": [table]}))
            self.clusters[0].sink(consumer)
            self.tags = [
                nodes.post("a")[1]["Crowd-Message-Id"].split("-")[0] for nodes in self.clusters
            ]
            self.port = free_ports(1)
            file = directory / "haproxy.cfg"
            file.write_text(self._adapted(FILE.read_text("utf-8")))
            self._process = subprocess.Popen([program, "-f", file])
            eventually(
                "all clusters", lambda: self._process.poll() or self._reaches() == set(self.tags)
            )
        except BaseException:
            self.close()
            raise

    def _adapted(self, text):
        """Substitute the node addresses and cluster tags, as a user of the file would."""
        ports = [nodes.plan.port for nodes in self.clusters]

        def server(found):
            port = ports[int(found["cluster"])] + PORT_STRIDE * (int(found["host"]) - 1)
            return f"127.0.0.1:{port} check port {port + 2}"

        text = SERVER.sub(server, text).replace("bind :80", f"bind 127.0.0.1:{self.port}")
        for number, tag in enumerate(self.tags, 1):
            text = text.replace(f"{number}" * 8, tag)
        return text

    def _reaches(self):
        try:
            return {self.post({"X-Customer": f"{n}"}, b"{}")[1][:8] for n in range(CUSTOMERS)}
        except OSError, KeyError:  # HAProxy is not listening yet, or no node is ready
            return set()

    def send(self, method, target, headers, body=None):
        connection = HTTPConnection("127.0.0.1", self.port, timeout=60)
        connection.request(method, target, body, headers)
        answer = connection.getresponse()
        result = answer.status, answer.headers, answer.read()
        connection.close()
        return result

    def post(self, headers, body, path="/leads"):
        """Post a message; return whether it was a duplicate, and its id."""
        status, response_headers, _ = self.send("POST", path, headers, body)
        if status != 200:
            raise KeyError(status)
        return "Idempotent-Replayed" in response_headers, response_headers["Crowd-Message-Id"]

    def post_until_accepted(self, headers, body):
        """Retry like a producer; return the message's id."""

        def attempt():
            try:
                return self.post(headers, body)[1]
            except OSError, KeyError:
                return None

        return eventually("a 200", attempt)

    def arrived(self):
        return [
            json.loads(line)
            for line in Path(self.clusters[0].sinks[0]).read_text("utf-8").splitlines()
        ]

    def close(self):
        if self._process is not None:
            self._process.terminate()
            self._process.wait()
        for nodes in self.clusters:
            nodes.close()


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    program = shutil.which("haproxy", path="/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin")
    if program is None:
        pytest.skip("found no haproxy")
    made = BalancedClusters(tmp_path_factory.mktemp("clusters"), program)
    yield made
    made.close()


def test_keys_ordered_streams_and_status_queries_stick_to_one_cluster(clusters):
    """All clusters receive traffic, and related requests always reach the same cluster."""
    first = [clusters.post({"Idempotency-Key": f"k-{n}"}, b"%d" % n) for n in range(CUSTOMERS)]
    assert {name[:8] for _, name in first} == set(clusters.tags)
    again = [clusters.post({"Idempotency-Key": f'"k-{n}"'}, b"%d" % n) for n in range(CUSTOMERS)]
    assert again == [(True, name) for _, name in first], "with quotes it is the same key"

    sent = defaultdict(list)
    for n in range(5 * CUSTOMERS):
        customer = f"customer {n % CUSTOMERS}"
        headers = {"X-Customer": customer, "Idempotency-Key": f"{n}"}
        sent[customer].append(clusters.post(headers, b"%d" % n)[1])
    wanted = set().union(*sent.values(), (name for _, name in first))
    eventually("all of it", lambda: wanted <= {each["id"] for each in clusters.arrived()})
    arrived = [each["id"] for each in clusters.arrived()]
    for ids in sent.values():
        assert len({name[:8] for name in ids}) == 1
        assert all(arrived.index(one) < arrived.index(later) for one, later in pairwise(ids))

    for name in wanted:
        status, _, body = clusters.send("GET", f"/.crowd/messages/{name}", {})
        assert (status, json.loads(body)["id"]) == (200, name)


def test_all_clusters_survive_the_loss_of_one_host(clusters):
    def post(prefix):
        keys = [f"{prefix}-{n}" for n in range(CUSTOMERS)]
        return [clusters.post_until_accepted({"Idempotency-Key": key}, b"{}") for key in keys]

    before = post("before")
    host = clusters.clusters[0].leader()
    for nodes in clusters.clusters:
        nodes.kill(host)
    after = post("after")
    assert {name[:8] for name in after} == set(clusters.tags)
    assert post("before") == before, "each key still reaches the cluster that knows it"
    wanted = {*before, *after}
    eventually("all messages", lambda: wanted <= {each["id"] for each in clusters.arrived()})

"""An etcd cluster with the default settings, loaded through etcd's JSON gateway."""

from __future__ import annotations

import base64
import json

from tests.bench.peers.client import call
from tests.bench.peers.processes import Processes
from tests.integration.cluster import free_ports

PUT_PATH = "/v3/kv/put"


class Etcd:
    """Counts as a system with one consumer that is always paused: its backlog is its keys."""

    api, consumers = None, 1

    def __init__(self, stack, nodes):
        self.processes = Processes()
        stack.callback(self.processes.close)
        base = free_ports(nodes)
        self._ports = {f"n{n}": base + 10 * n for n in range(nodes)}
        peers = {name: f"http://127.0.0.1:{port + 1}" for name, port in self._ports.items()}
        for name, port in self._ports.items():
            url = f"http://127.0.0.1:{port}"
            self.processes.start(
                name, "etcd", "--name", name, "--data-dir", name,
                "--listen-client-urls", url, "--advertise-client-urls", url,
                "--listen-peer-urls", peers[name], "--initial-advertise-peer-urls", peers[name],
                "--initial-cluster", ",".join(map("=".join, peers.items())),
            )  # fmt: skip
        self._leader()

    def _is_leader(self, name):
        status = json.loads(call(self._ports[name], "/v3/maintenance/status", b"{}"))
        return status.get("leader") == status["header"]["member_id"]

    def _leader(self):
        return self.processes.wait_for(
            "a leader", lambda: next(filter(self._is_leader, self._ports), None)
        )

    def port(self, *, follower):
        leader = self._leader()
        return next(port for name, port in self._ports.items() if (name != leader) == follower)

    def leader_pid(self):
        return self.processes.children[self._leader()].pid

    def backlog(self):
        all_keys = b'{"key": "AA==", "range_end": "AA==", "count_only": true}'
        response = call(self.port(follower=False), "/v3/kv/range", all_keys)
        return int(json.loads(response).get("count", 0))

    def pause(self):
        """Do nothing, because etcd does not deliver."""


def _new_pair(traffic):
    key, value = (base64.b64encode(each).decode() for each in (traffic.key(), traffic.body()))
    return {"key": key, "value": value}


def put(traffic):
    """Return a request that stores a body under a new key."""
    return traffic.request(target=PUT_PATH.encode(), body=json.dumps(_new_pair(traffic)).encode())


def put_if_absent(traffic):
    """Return the same as a transaction, which is etcd's equivalent of an idempotency key."""
    pair = _new_pair(traffic)
    absent = {"key": pair["key"], "target": "CREATE", "create_revision": "0"}
    body = json.dumps({"compare": [absent], "success": [{"request_put": pair}]})
    return traffic.request(target=b"/v3/kv/txn", body=body.encode())

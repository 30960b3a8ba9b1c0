"""Rolling upgrade and downgrade between released versions and this one, under load."""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import pytest
import requests
from flask import Flask, request

from crowd import __version__
from crowd.cli import main
from crowd.config.codec import STORED_OPTIONS
from crowd.config.placeholders import PLACEHOLDER_URL
from crowd.model.command import FORMAT
from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.released import COMMITS, lack, read_text, unpack, use_old_names

ROOT = Path(__file__).parents[2]
NEW_OPTION = "work_limit"
"""A consumer option that needs the newest log format of any option."""
CONSUMER = """
[[consumer]]
name = "{}"
url = "http://127.0.0.1:9"
work_limit = "1 s"
"""
PRODUCERS = 4


def unpack_or_skip(directory, version):
    """Return the source tree of a release."""
    if reason := lack(version):
        pytest.skip(reason)
    unpack(directory / "released", version)
    return directory / "released"


def last_release_below(log_format):
    """Return the newest release that does not support `log_format`."""
    for version in COMMITS:
        if reason := lack(version):
            pytest.skip(reason)
        source = read_text("crowd/model/command.py", version)
        if int(re.search(r"(?m)^FORMAT: Final = (\d+)", source)[1]) < log_format:
            return version
    raise AssertionError(f"every release supports log format {log_format}")


class Producers:
    """Steady load on the nodes in `healthy`. Any response other than 200 is recorded as a failure."""

    def __init__(self, nodes):
        self._nodes = nodes
        self.healthy = set(nodes.nodes)
        self.accepted, self.failures = set(), []
        self._in_flight, self._lock = Counter(), threading.Lock()
        self._running = True
        nodes.producers.append(self)
        self._threads = [
            threading.Thread(target=self._run, args=(n,), daemon=True) for n in range(PRODUCERS)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, number):
        for count in itertools.count(number):
            with self._lock:
                if not self._running:
                    return
                name = sorted(self.healthy)[count % len(self.healthy)]
                self._in_flight[name] += 1
            try:
                status, headers, body = self._nodes.post(name, b"%d %d" % (number, count))
                if status == 200:
                    self.accepted.add(headers["Crowd-Message-Id"])
                else:
                    self.failures.append((name, status, body))
            except OSError as error:
                self.failures.append((name, repr(error)))
            finally:
                with self._lock:
                    self._in_flight[name] -= 1
            time.sleep(0.02)

    def leave(self, name):
        """Drain a node, as a load balancer does before the node is stopped."""
        with self._lock:
            self.healthy.discard(name)
        eventually(f"no requests in flight at {name}", lambda: not self._in_flight[name])

    def wait_for_progress(self):
        """Wait until 20 more messages are accepted, and assert that none failed."""
        count = len(self.accepted)
        eventually("more is accepted", lambda: len(self.accepted) >= count + 20 or self.failures)
        assert not self.failures

    def stop(self):
        self._running = False
        for thread in self._threads:
            thread.join(30)


class Mixed(Nodes):
    """A local cluster in which each node can run a different source tree."""

    def __init__(self, *arguments, **settings):
        self.producers = []
        super().__init__(*arguments, **settings)
        for node in self.nodes.values():
            use_old_names(Path(node.config))

    def close(self):
        for producers in self.producers:  # after a failure, they would disturb later tests
            producers.stop()
        super().close()

    def launch(self, name, *trees):
        node = self.nodes[name]
        config = Path(node.config)
        with config.with_suffix(".log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, str(Path(sys.executable).with_name("twistd")), "-n", "--pidfile=",
                 "crowd", "--config", str(config)],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=config.parent,
                env=environment(*trees), start_new_session=True,
            )  # fmt: skip
        config.with_suffix(".pid").write_text(f"{process.pid}\n")
        self.nodes[name] = msgspec.structs.replace(node, pid=process.pid)
        return process

    def recreate(self, **trees):
        """Replace the cluster with a new one, whose first members run these trees or this one."""
        self.kill(*self.nodes)
        for name in self.nodes:
            shutil.rmtree(self.directory / "nodes" / name)
        for name in self.nodes:
            self.launch(name, trees.get(name, ROOT))
        eventually("the new cluster is ready", lambda: all(map(self.ready, self.nodes)))

    def log_formats(self):
        return {node["format"]["log"] for node in self.status()["nodes"] if "format" in node}

    def ready(self, name):
        parts = urlsplit(self.nodes[name].admin)
        connection = HTTPConnection(parts.hostname, parts.port, timeout=5)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def crowd(self, name, *arguments, status=0):
        """Run a command of the new version against one node and return its output."""
        where = ["--admin", self.nodes[name].admin]
        if arguments[0] != "status" and (arguments[0] == "dlq" or arguments[1] != "list"):
            where += ["--token-file", str(self.directory / "nodes" / name / "token")]
        done = subprocess.run(
            [sys.executable, "-m", "crowd.cli", *arguments, *where],
            env=environment(ROOT), capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == status, (done.stdout, done.stderr)
        return done.stdout + done.stderr


def environment(*trees):
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, trees))}


@pytest.fixture
def cluster(tmp_path):
    port = free_ports(1) + 5
    limits = {"limits": {"acknowledge_within": "30 s"}}  # tolerate a busy machine
    nodes = Mixed(tmp_path, upstream=f"http://127.0.0.1:{port}", extra=limits)
    nodes.sink(port)
    yield nodes
    nodes.close()


@pytest.mark.parametrize(
    "version", [None, pytest.param("0.1.0", marks=pytest.mark.extended)], ids=["previous", "first"]
)
def test_rolling_upgrade_is_reversible_until_new_option_is_used(cluster, version):
    """No request fails on a healthy node and nothing is lost. A new option prevents downgrade."""
    needed = STORED_OPTIONS[NEW_OPTION].since_format
    assert needed == max(each.since_format for each in STORED_OPTIONS.values())
    released = unpack_or_skip(cluster.directory, version or last_release_below(needed))
    new = [ROOT]
    cluster.recreate(a=released, b=released, c=released)
    producers = Producers(cluster)

    def replace(name, *trees):
        producers.leave(name)
        cluster.term(name)
        producers.wait_for_progress()
        cluster.launch(name, *trees)
        eventually(f"{name} is ready", lambda: cluster.ready(name))
        producers.healthy.add(name)
        producers.wait_for_progress()

    def use_in_file(name, consumer):
        config = Path(cluster.nodes[name].config)
        config.write_text(config.read_text("utf-8") + CONSUMER.format(consumer))

    audit = cluster.directory / "audit.toml"
    audit.write_text(CONSUMER.format("audit"))
    for trees in (new, [released]):
        for name in "abc":
            replace(name, *trees)
    assert __version__ not in {node.get("version") for node in cluster.status()["nodes"]}
    use_in_file("a", "started")
    for name in "ab":
        replace(name, *new)
        if name == "a":
            before_deferral = len(producers.accepted)
        output = cluster.crowd(name, "consumer", "apply", str(audit), status=1)
        assert f"option {NEW_OPTION} of consumer audit" in output
        assert "c runs an older version of crowd; upgrade it first" in output
        assert "c runs an older" in cluster.crowd(name, "format", "raise", "--yes", status=1)
        output = cluster.crowd(name, "status")
        assert "a downgrade is possible" in output
        assert (f"format upgrade pending: option {NEW_OPTION} of consumer started" in output) == (
            name == "a"
        )
    use_in_file("b", "reread")
    os.kill(cluster.nodes["b"].pid, signal.SIGHUP)
    refused = f"configuration reload failed: option {NEW_OPTION} of consumer reread"
    eventually("the file is refused", lambda: refused in cluster.log("b"))
    assert PLACEHOLDER_URL in cluster.crowd("c", "consumer", "list")
    deferred = len(producers.accepted) - before_deferral
    replace("c", *new)
    eventually(
        "a's file is applied", lambda: PLACEHOLDER_URL not in cluster.crowd("a", "consumer", "list")
    )
    listed = json.loads(cluster.crowd("a", "consumer", "list", "--json"))
    (started,) = (each for each in listed if each["name"] == "started")
    assert started["backlog"] > deferred > 0
    os.kill(cluster.nodes["b"].pid, signal.SIGHUP)
    eventually("b's file is applied", lambda: "reread" in cluster.crowd("a", "consumer", "list"))
    assert "consumer audit configured from" in cluster.crowd("c", "consumer", "apply", str(audit))
    assert "downgrade" not in cluster.crowd("c", "status")
    assert f"log format is now {FORMAT};" in cluster.crowd("a", "format", "raise", "--yes")
    index, _ = cluster.same_ledgers()
    assert index
    producers.leave("c")
    cluster.term("c")
    assert cluster.launch("c", released).wait(60) == 1, "the old version must not start"
    reason = "this version knows 1-1" if version else f"the log requires format [{needed}-{FORMAT}]"
    assert re.search(reason, cluster.log("c"))
    cluster.launch("c", *new)
    eventually("c is ready", lambda: cluster.ready("c"))
    producers.wait_for_progress()
    producers.stop()
    assert producers.failures == []

    def missing():
        lines = Path(cluster.sinks[0]).read_text("utf-8").splitlines()
        return producers.accepted - {json.loads(line)["id"] for line in lines}

    eventually("all that was accepted is delivered", lambda: not missing())


def test_new_cluster_starts_at_the_newest_format_of_its_first_members(tmp_path):
    released = unpack_or_skip(tmp_path, last_release_below(FORMAT))
    with closing(Mixed(tmp_path, upstream="http://127.0.0.1:9")) as nodes:
        assert nodes.log_formats() == {FORMAT}
        assert "log format" not in nodes.crowd("a", "status")
        nodes.recreate(c=released)
        assert nodes.log_formats() == {FORMAT - 1}
        assert nodes.post("c")[0] == 200
        nodes.same_ledgers()


def test_0_1_leader_forwards_upstream_response(tmp_path):
    """0.1.0 does not know such routes, so it also dead-letters a rejected write."""
    released = unpack_or_skip(tmp_path, "0.1.0")
    shop = Flask("shop")

    @shop.post("/orders")
    def order():
        return ("no", 422) if request.get_data() == b"bad" else ("made", 201)

    with serving(shop) as address:
        nodes = Mixed(tmp_path, upstream=address)
        try:
            nodes.recreate(a=released, b=released, c=released)
            nodes.term("c")
            config = Path(nodes.nodes["c"].config)
            text = config.read_text("utf-8")
            config.write_text(text.replace("[[route]]", '[[route]]\nanswer = "upstream"'))
            eventually("a or b leads", lambda: nodes.leader() != "c")
            nodes.launch("c", ROOT)
            eventually("c is ready", lambda: nodes.ready("c"))
            assert nodes.leader() != "c"
            made = nodes.post("c", b"good", "/orders")
            assert (made[0], made[2]) == (201, b"made")
            refused = nodes.post("c", b"bad", "/orders")
            assert (refused[0], refused[2]) == (422, b"no")
            eventually("a dead letter", lambda: nodes.status()["nodes"][2]["letters"] == 1)
            assert "runs an older crowd" in nodes.crowd("c", "consumer", "list")
            output = nodes.crowd("c", "why", refused[1]["Crowd-Message-Id"])
            assert "rejected it: HTTP 422. It is dead letter 1" in output  # from c's own ledger
        finally:
            nodes.close()


HTTP = 'url = "http://127.0.0.1:9"\n'
OAUTH2 = 'auth.oauth2 = { token_url = "https://127.0.0.1:9/t", client_id = "a", client_secret = "env:S" }'
FORMAT_3_CONSUMERS = {
    "option filter": HTTP + 'only = { "json:/type" = "invoice.*" }',
    "option exclude": HTTP + 'unless = { producer = "test" }',
    'order = "query:id"': HTTP + 'order = "query:id"',
    "option idempotent": HTTP + "idempotent = false",
    "option transform": HTTP + 'body = "json"',
    "option forward_headers": HTTP + 'pass_headers = ["X-Shop"]',
    "option auth.oauth2.token_url": HTTP + OAUTH2,
    'option key_format = "text" (the default; set "json" to keep the keys of 0.2.0)': 'url = "kafka://127.0.0.1:9"\nkafka.topic = "t"\norder = "json:/id"',
    "the sslmode": 'url = "postgresql://127.0.0.1:9/db?sslmode=require"\npostgresql.table = "t"\nauth = { user = "u", password = "env:S" }',
    "the list of hosts": 'url = "amqp://127.0.0.1:9,127.0.0.1:19"\namqp.queue = "q"\nauth = { user = "u", password = "env:S" }',
    "the AWS credential chain": 'url = "sqs://us-east-1/000000000000/q"\nsqs.endpoint = "http://127.0.0.1:9"',
}  # fmt: skip
FORMAT_3_ROUTES = {
    "option idempotency": 'idempotency = "json:/id"',
    "method GET": 'methods = ["GET"]',
}


def test_format_3_features_are_refused_until_the_last_0_2_member_is_upgraded(tmp_path, capsys):
    released = unpack_or_skip(tmp_path, "0.2.0")
    nodes = Mixed(tmp_path, upstream="http://127.0.0.1:9")
    blocker = "requires support from every member, but c runs an older version of crowd"

    def restart(name, tree):
        nodes.term(name)
        nodes.launch(name, tree)
        eventually(f"{name} is ready", lambda: nodes.ready(name))

    def fetch(path):
        return requests.get(nodes.nodes["a"].http + path, timeout=60)

    def apply(settings):
        file = tmp_path / "new.toml"
        file.write_text(f'[[consumer]]\nname = "new"\n{settings}\n')
        where = ["--admin", nodes.nodes["a"].admin, "--token-file", str(tmp_path / "nodes/a/token")]
        status = main(["consumer", "apply", str(file), *where])
        return status, " ".join("".join(capsys.readouterr()).split())

    try:
        nodes.recreate(c=released)
        with_filter = FORMAT_3_CONSUMERS["option filter"]
        eventually("a is connected to c", lambda: blocker in apply(with_filter)[1])
        for feature, settings in FORMAT_3_CONSUMERS.items():
            status, output = apply(settings)
            assert (status, f"{feature} of consumer new {blocker}" in output) == (1, True), (
                feature + output
            )
        config = Path(nodes.nodes["a"].config)
        original = config.read_text("utf-8")
        for feature, settings in FORMAT_3_ROUTES.items():
            config.write_text(f'{original}\n[[route]]\npath = "/new"\n{settings}\n')
            os.kill(nodes.nodes["a"].pid, signal.SIGHUP)
            refusal = f"{feature} of route /new {blocker}"
            eventually(refusal, lambda refusal=refusal: refusal in nodes.log("a"))
        assert nodes.post("c")[0] == 200
        # Unlike a reload, a restart cannot refuse the file. Its route is already committed.
        pixel = 'methods = ["GET", "POST"]\nidempotency = "query:id"'
        config.write_text(
            original.replace('reads = "proxy"\nupstream = "http://127.0.0.1:9"', pixel)
        )
        restart("a", ROOT)
        assert "needs log format 3" in fetch("/leads").json()["detail"]
        assert nodes.post("a")[0] == 200
        restart("c", ROOT)
        eventually("the filter is accepted", lambda: apply(with_filter)[0] == 0)
        assert fetch("/leads").headers["Content-Type"] == "image/gif"
    finally:
        nodes.close()

"""A cluster that one message has left in a crash loop under 0.3.0 recovers by upgrading."""

from __future__ import annotations

import shutil
from contextlib import closing, suppress
from pathlib import Path

import pytest
from flask import Flask, request

from tests.integration.applications import serving
from tests.integration.cluster import eventually
from tests.integration.test_versions import ROOT, Mixed
from tests.released import lack, unpack

EVENT = b'{"specversion":"1.0","type":"sale","source":"/till","id":"1","weight":1e999}'


def test_upgrading_node_by_node_ends_the_crash_loop(tmp_path):
    if reason := lack("0.3.0"):
        pytest.skip(reason)
    released, received, application = tmp_path / "released", [], Flask(__name__)
    unpack(released, "0.3.0")
    application.post("/<path:_>")(lambda _: received.append(request.data) or "")
    with serving(application) as url, closing(Mixed(tmp_path, upstream=url)) as cluster:
        cluster.kill(*cluster.nodes)
        for name, node in cluster.nodes.items():
            shutil.rmtree(tmp_path / "nodes" / name)
            with Path(node.config).open("a") as config:
                config.write(f'[[consumer]]\nname = "events"\nurl = "{url}"\n')
                config.write('form = "cloudevents-structured"\n')
        processes = {name: cluster.launch(name, released) for name in cluster.nodes}
        eventually("0.3.0 is ready", lambda: all(map(cluster.ready, cluster.nodes)))
        headers = {"Content-Type": "application/cloudevents+json"}
        with suppress(OSError):  # the leader may exit before the response is sent
            cluster.post("a", EVENT, headers=headers)

        def exited():
            return [name for name, process in processes.items() if process.poll() is not None]

        eventually("two leaders exit in turn", lambda: len(exited()) == 2)
        upgraded, old = exited()
        processes[upgraded] = cluster.launch(upgraded, ROOT)

        def restart_old_nodes_until_delivered():
            for name in exited():
                assert name != upgraded, cluster.log(name)
                processes[name] = cluster.launch(name, released)
            return any(b"crowdposition" in body for body in received)

        # One upgraded node is enough: old leaders exit until it wins an election.
        eventually("the event is delivered", restart_old_nodes_until_delivered, 180)
        for name in cluster.nodes.keys() - {upgraded}:
            processes[name].terminate()
            processes[name].wait(60)
            processes[name] = cluster.launch(name, ROOT)
            eventually(f"{name} is ready", lambda name=name: cluster.ready(name))
        assert cluster.post(old, b'{"later":true}')[0] == 200
        eventually("the next message", lambda: any(b'"data":{"later"' in each for each in received))
        assert any(body.startswith(EVENT[:-1] + b',"crowdposition"') for body in received)
        cluster.same_ledgers()
        assert not exited()

"""Warnings that operators see while the nodes' configuration files differ."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from crowd.cli import main
from crowd.config.loader import load_file
from tests.integration.cluster import Nodes, eventually, free_ports

CONFIG_POLL_WAIT_S = 1.0
"""Twice a second a node checks whether the log has its configuration, then stops proposing it."""


def ready(cluster, name, part):
    """Return the text of one check in a node's /readyz."""
    with urlopen(f"{cluster.nodes[name].admin}/readyz", timeout=60) as response:
        lines = response.read().decode().splitlines()
    return next(line.partition(": ")[2] for line in lines if line[4:].startswith(f"{part}: "))


def change(cluster, name, old, new):
    """Replace text in a node's configuration file and send SIGHUP."""
    file = Path(cluster.nodes[name].config)
    text = file.read_text("utf-8")
    assert old in text
    file.write_text(text.replace(old, new))
    os.kill(cluster.nodes[name].pid, signal.SIGHUP)


def test_config_drift_is_detected_for_readded_member(cluster, capsys):
    names = sorted(cluster.nodes)
    leader = cluster.leader()
    back = next(name for name in names if name != leader)
    others = ", ".join(name for name in names if name != back)
    change(cluster, back, 'name = "upstream"', 'name = "upstream"\nconcurrency = 1')

    def differs():
        detail = ready(cluster, leader, "configuration")
        groups = " / ".join(sorted((others, back)))
        return f"the configuration differs between these groups of nodes: {groups}" in detail

    eventually("the files differ", differs)
    time.sleep(CONFIG_POLL_WAIT_S)
    where = ["--directory", str(cluster.directory / "nodes")]
    assert main(["member", "remove", back, *where]) == 0, capsys.readouterr()
    assert ready(cluster, leader, "configuration").startswith(
        "all nodes have the same configuration"
    )
    assert main(["member", "add", back, cluster.nodes[back].peer, *where]) == 0, capsys.readouterr()
    eventually("the files differ again", differs, 10)


@pytest.fixture
def shop(tmp_path):
    """Three nodes that accept messages on /old for the running consumer `crm`."""
    port = free_ports(1) + 5
    crm = {"name": "crm", "url": f"http://127.0.0.1:{port}", "routes": ["/old"]}
    nodes = Nodes(tmp_path, extra={"route": [{"path": "/old"}], "consumer": [crm]})
    nodes.sink(port)
    yield nodes
    nodes.close()


def test_node_that_starts_with_a_bypassing_file_is_not_ready(shop, tmp_path, capsys):
    table = tmp_path / "audit.txt"
    table.write_text(
        '[[consumer]]\nname = "audit"\nurl = "http://127.0.0.1:9"\nroutes = ["/old"]\n'
    )
    assert (
        main(["consumer", "apply", str(table), "--directory", str(shop.directory / "nodes")]) == 0
    )
    shop.term("c")
    file = Path(shop.nodes["c"].config)
    file.write_text(file.read_text().replace("/old", "/new"))
    shop.start()

    def checks():
        try:
            urlopen(f"{shop.nodes['c'].admin}/readyz", timeout=5).close()
        except HTTPError as error:
            with error:
                return error.read().decode()
        except OSError:  # the port is not open yet
            pass
        return ""

    eventually("the file is withheld", lambda: "NOT file" in checks())
    assert "ok  accepting" in checks()
    assert main(["reload", str(shop.nodes["c"].pid)]) == 1
    assert "not applied" in capsys.readouterr().out
    assert main(["check", str(file)]) == 0
    assert "node c refused this file" in capsys.readouterr().err


def test_file_that_is_cut_inside_a_table_neither_reloads_nor_starts(shop, capsys):
    file, pid = Path(shop.nodes["c"].config), str(shop.nodes["c"].pid)
    cut = file.read_text() + '\n[[consumer]]\nname = "partner"\nurl = "http://127.0.0.1:9"\n'
    file.write_text(cut + 'routes = ["/old"]\n')
    assert main(["reload", pid]) == 0
    file.write_text(cut)
    assert main(["reload", pid]) == 1
    assert "may be truncated" in capsys.readouterr().err
    shop.term("c")
    assert main(["check", "--strict", str(file)]) == 1
    assert "may be truncated" in capsys.readouterr().err
    command = [Path(sys.executable).with_name("crowd"), "run", "--config", file]
    started = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert started.returncode
    assert "may be truncated" in started.stderr
    file.write_text(cut + "# end\n")
    shop.start()

    def is_serving():
        with suppress(ConnectionRefusedError):
            return shop.post("c", path="/old")[0] == 200

    eventually("the node serves", is_serving)


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.extended)])
def test_new_disk_proxies_only_after_it_has_reached_the_cluster(shop, workers):
    file = Path(shop.nodes["c"].config)
    config = load_file(file)
    route = f'\n[[route]]\npath = "/api"\nstore = false\nupstream = "{config.consumers[0].url}"\n'
    text = re.sub(r"(?m)^workers .*", "", file.read_text())
    file.write_text(text.replace("[node]\n", f"[node]\nworkers = {workers}\n") + route)
    assert main(["reload", str(shop.nodes["c"].pid)]) == 0

    def status():
        with suppress(ConnectionError):
            return shop.post("c", path="/api")[0]

    def status_without_quorum():
        node = shop.spawn("run", "--config", file)
        result = eventually("a response", status)
        node.terminate()
        node.wait(60)
        return result

    shop.term("c")
    shop.kill("a", "b")
    shutil.rmtree(config.node.directory)
    assert [status_without_quorum(), status_without_quorum()] == [503, 503]
    shop.start()
    eventually("the node proxies", lambda: status() == 200)
    shop.term("c")
    shop.kill("a", "b")
    assert status_without_quorum() == 200


def test_absent_member_does_not_feed_a_forced_table(shop, tmp_path, capsys):
    for name in shop.nodes:
        eventually("the first file", lambda name=name: shop.post(name, path="/old")[0] == 200)
    shop.term("c")
    for name in "ab":
        change(shop, name, 'path = "/old"', 'path = "/old"\nallow_from = ["192.0.2.0/24"]')

    def status():
        main(["status", "--admin", shop.nodes["a"].admin])
        return capsys.readouterr().out

    eventually("the restriction", lambda: "files: a 2, b 2, c 1" in status())
    file = tmp_path / "crm.txt"
    file.write_text(
        '[[consumer]]\nname = "crm"\nurl = "http://127.0.0.1:9"\ntransform.id = "json:/id"'
    )
    where = ["--directory", str(shop.directory / "nodes")]
    assert main(["consumer", "apply", "--force", str(file), *where]) == 0
    warnings = capsys.readouterr().err
    assert "crm may get requests that some of them reject" in warnings
    assert "crm can lose messages or parts of them" in warnings
    shop.start()
    eventually("the member's report", lambda: "node c responds 503" in status())
    assert shop.post("c", path="/old")[0] == 503


def test_member_keeps_refusing_after_a_filter_edit_and_its_peers_say_so(shop, capsys):
    def status():
        capsys.readouterr()
        main(["status", "--admin", shop.nodes["a"].admin])
        return capsys.readouterr().out

    file = Path(shop.nodes["c"].config)
    unfiltered = file.read_text()
    eventually("the first files", lambda: "files: a 1, b 1, c 1" in status())
    for name in shop.nodes:
        change(shop, name, 'name = "crm"', 'name = "crm"\nfilter."header:X" = ["one"]')
    eventually("the filter", lambda: "files: a 2, b 2, c 2" in status())
    shop.term("c")
    file.write_text(unfiltered)
    shop.start()
    eventually("the conflict", lambda: "node c responds 503" in status())
    change(shop, "a", '["one"]', '["one", "two"]')
    eventually("the edit", lambda: "revision 3 in force" in status())
    eventually("the member's report", lambda: status().count("node c responds 503") == 1)
    assert shop.post("c", path="/old")[0] == 503


def test_new_consumer_gets_a_warning_while_routes_differ(shop, tmp_path, capsys):
    for name in shop.nodes:
        eventually("the first file", lambda name=name: shop.post(name, path="/old")[0] == 200)
    change(shop, "a", "/old", "/new")
    eventually("the new route", lambda: shop.post("a", path="/new")[0] == 200)
    file = tmp_path / "late.txt"
    file.write_text('[[consumer]]\nname = "late"\nurl = "http://127.0.0.1:9"\nroutes = ["/new"]\n')
    assert main(["consumer", "apply", str(file), "--directory", str(shop.directory / "nodes")]) == 0
    assert "late may miss requests" in capsys.readouterr().err


def test_messages_on_renamed_route_are_delivered_during_the_rollout(shop, capsys):
    """One node loads the new file while the others keep serving the old path for a while."""
    newer, *older = sorted(shop.nodes)
    where = ["--directory", str(shop.directory / "nodes")]

    def crowd(*arguments):
        capsys.readouterr()
        assert main([*arguments, *where]) == 0, capsys.readouterr()
        return capsys.readouterr().out

    def status(*expected):
        output = crowd("status")
        return all(each in output for each in expected)

    def delivered_ids():
        lines = Path(shop.sinks[0]).read_text("utf-8").splitlines()
        return {json.loads(line)["id"] for line in lines}

    change(shop, newer, "/old", "/new")
    eventually("the new route", lambda: shop.post(newer, path="/new")[0] == 200)
    assert shop.post(newer, path="/old")[0] == 404
    accepted = {shop.post(name, path="/old")[1]["Crowd-Message-Id"] for name in older}
    eventually("the old path's messages are delivered", lambda: accepted <= delivered_ids())
    during = "revision 2 in force", f"{newer} 2, {older[0]} 1", "crm (/old)"
    eventually("both revisions and the kept route", lambda: status(*during))
    for name in older:
        change(shop, name, "/old", "/new")
    eventually("every file is logged", lambda: status("files: a 2, b 2, c 2"))
    eventually("the warning clears", lambda: not status("/old"))


def test_consumer_of_unknown_route_is_accepted_with_warning(shop, capsys):
    for name in shop.nodes:
        change(shop, name, "/old", "/new")
    for name in shop.nodes:
        eventually("the new file", lambda name=name: shop.post(name, path="/new")[0] == 200)
    file = shop.directory / "late.toml"
    file.write_text('[[consumer]]\nname = "late"\nurl = "http://127.0.0.1:9"\nroutes = ["/old"]\n')
    capsys.readouterr()
    where = ["--directory", str(shop.directory / "nodes")]
    assert main(["consumer", "apply", str(file), *where]) == 0
    warning = (
        "consumer late subscribes to /old, which this node's configuration file does not define"
    )
    assert warning in capsys.readouterr().out
    for name in shop.nodes:
        eventually(warning, lambda name=name: warning in ready(shop, name, "consumers"))
    assert main(["status", *where]) == 0
    assert warning in capsys.readouterr().out


def test_invalid_config_file_is_reported_until_fixed(shop, capsys):
    """The node keeps running, but would fail to restart."""
    leader = shop.leader()
    name = next(name for name in shop.nodes if name != leader)
    change(shop, name, 'path = "/old"', 'path = "old"')
    warning = "WARNING: the configuration file is invalid"
    eventually(warning, lambda: ready(shop, name, "configuration").startswith(warning))
    assert shop.post(name, path="/old")[0] == 200
    title = f"Node {name} failed to reload its configuration file"
    where = ["--admin", shop.nodes[leader].admin]

    def status():
        capsys.readouterr()
        assert main(["status", *where]) == 0
        return capsys.readouterr().out

    eventually(title, lambda: title in status())
    change(shop, name, 'path = "old"', 'path = "/old"')
    agree = "all nodes have the same configuration"
    eventually(agree, lambda: ready(shop, name, "configuration") == agree)
    eventually("the alert clears", lambda: title not in status())


def test_command_is_compared_with_the_schema(shop, tmp_path, capsys):
    (schema := tmp_path / "lead.json").write_text(
        '{"properties": {"state": {"enum": ["new", "won"]}}}'
    )
    table = '[[consumer]]\nname = "won"\nurl = "http://127.0.0.1:9"\nroutes = ["/s"]\nfilter."json:/state" = "won"\n'
    for node in shop.nodes.values():
        with Path(node.config).open("a", encoding="utf-8") as file:
            file.write(f'\n[[route]]\npath = "/s"\ncontent.schema = "{schema}"\n{table}')
        assert main(["reload", str(node.pid)]) == 0
    for name in shop.nodes:
        eventually(
            "the same file",
            lambda name=name: "all nodes have" in ready(shop, name, "configuration"),
        )
    file = Path(shop.nodes["a"].config)
    file.write_text(file.read_text("utf-8").replace("json:/state", "json:/status"), "utf-8")
    assert main(["reload", str(shop.nodes["a"].pid)]) == 1
    assert "consumer won reads /status" in capsys.readouterr().err
    (edited := tmp_path / "won.txt").write_text(table.replace("/state", "/status"))
    command = ["consumer", "apply", str(edited), "--directory", str(shop.directory / "nodes")]
    assert main(command) == 1
    assert "reads /status" in capsys.readouterr().err
    assert main([*command, "--force"]) == 0


@pytest.mark.parametrize("workers", [0, 1])
def test_returning_member_does_not_admit_a_revoked_network(shop, workers, capsys):
    url, paths = load_file(Path(shop.nodes["c"].config)).consumers[0].url, ("/old", "/api")
    for node in shop.nodes.values():
        text = re.sub(r"(?m)^workers .*", "", Path(node.config).read_text("utf-8"))
        text += f'\n[[route]]\npath = "/api"\nstore = false\nupstream = "{url}"\n'
        Path(node.config).write_text(
            text.replace("[node]\n", f"[node]\nworkers = {workers}\n"), "utf-8"
        )
        assert main(["reload", str(node.pid)]) == 0

    def restrict(name, pid):
        file = Path(shop.nodes[name].config)
        rule = r'\g<0>\nallow_from = ["192.0.2.0/24"]'
        file.write_text(re.sub(r'path = "/(old|api)"', rule, file.read_text("utf-8")), "utf-8")
        assert main(["reload", str(pid)]) == 0

    def status():
        main(["status", "--admin", shop.nodes["a"].admin])
        return " ".join(capsys.readouterr().out.split())

    def responses():
        with suppress(ConnectionError):
            return {shop.post("c", path=each)[0] for each in paths}

    for name in "ab":
        restrict(name, shop.nodes[name].pid)
    eventually("the warning", lambda: "node c still has access" in status())
    assert responses() == {200}
    shop.term("c")
    node = shop.spawn("run", "--config", shop.nodes["c"].config)
    eventually("the reason", lambda: "node c responds 503 on /api, /old" in status())
    eventually("closed routes", lambda: responses() == {503})
    restrict("c", node.pid)
    eventually("the restriction", lambda: responses() == {403})

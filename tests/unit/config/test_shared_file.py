"""One configuration file for all nodes, and the flags that override it."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.cli.admin_client import endpoints_from_config_directory
from crowd.config.loader import from_text, load_file
from crowd.config.shared_file import NodeSelection
from crowd.model.errors import ConfigurationError

SHARED = """
[cluster]
name = "x"
ca_file = "ca.pem"
[node]
data_dir = "/data"
workers = 2
[nodes.a]
peer_address = "10.0.0.1:2105"
certificate = "a.pem"
private_key = "a.key"
[nodes.b]
peer_address = "10.0.0.2:2115"
certificate = "b.pem"
private_key = "b.key"
directory = "/b"
listen = ":2114"
"""
B = """
node = { name = "b", data_dir = "/b", workers = 2, listen = ":2114" }
[cluster]
name = "x"
peers = { a = "10.0.0.1:2105", b = "10.0.0.2:2115" }
certificate = "b.pem"
private_key = "b.key"
ca_file = "ca.pem"
"""
API = ["--upstream", "http://127.0.0.1:9", "--store", "/leads"]


def load(text, *selection):
    return from_text(text, "f", ".", NodeSelection(*selection))


def test_selected_node_has_the_configuration_of_its_own_file():
    assert load(SHARED, "b") == load(B) == load(B, "b")
    assert load(SHARED, "a").node.directory == "/data"


def test_node_name_selects_a_node_unless_the_flag_does(monkeypatch):
    monkeypatch.setenv("NODE", "b")
    text = SHARED.replace("[node]", '[node]\nname = "${NODE}"')
    assert load(text) == load(B)
    assert load(text, "a") == load(SHARED, "a")


def test_flags_override_the_file():
    node = load(SHARED, "b", "/flag", (":1", "127.0.0.1:2"), ":3").node
    assert node.http == ("tcp:1", "tcp:2:interface=127.0.0.1")
    assert (node.directory, node.admin) == ("/flag", "tcp:3")


@pytest.mark.parametrize(
    ("text", "selection", "problem"),
    [
        (SHARED, (), "--node: found nothing; expected one of the file's nodes: a, b"),
        (SHARED, ("B",), "--node: found \"B\"; expected one of the file's nodes: a, b"),
        (B, ("a",), "--node: found \"a\"; expected \"b\", the file's node.name"),
        (B, (None, None, ("nowhere",)), '--listen: found ["nowhere"]'),
        (SHARED + "workers = -1", ("b",), "nodes.b.workers: found -1"),
        (SHARED + "port = 1", ("b",), "nodes.b.port: found an unknown key; did you mean listen?"),
        (SHARED + "data_dir = 'b'", ("b",), "nodes.b.directory: found both this key and its new"),
        (SHARED + "name = 'c'", ("b",), "nodes.b.name: found a value"),
        (SHARED + "[nodes.c]", ("b",), "nodes.c.peer_address: found nothing"),
        (SHARED.replace("2:2115", "1:2105"), ("b",), "nodes.*.peer_address: found {"),
        ("[nodes.a]\n[nodes.b]", ("b",), "cluster: found nothing; expected a table"),
        ("[[nodes]]\nname = 'a'", (), "nodes: found something else"),
    ],
)  # fmt: skip
def test_mistake_is_reported_where_it_was_made(text, selection, problem):
    with pytest.raises(ConfigurationError) as caught:
        load(text, *selection)
    (found,) = caught.value.problems
    assert found.startswith(f"f: {problem}")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_saved_on_windows_gives_the_same_configuration(tmp_path, encoding):
    (tmp_path / "f").write_bytes(SHARED.replace("\n", "\r\n").encode(encoding))
    assert load_file(tmp_path / "f", NodeSelection("b")) == from_text(B, "f", tmp_path)


def test_init_describes_the_same_nodes_in_either_layout(tmp_path, capsys):
    assert main(["init", str(tmp_path / "own"), *API]) == 0
    capsys.readouterr()
    assert main(["init", str(tmp_path / "shared"), "--single-file", *API]) == 0
    file = tmp_path / "shared/cluster.toml"
    assert capsys.readouterr() == (f"{file}\n", "")
    assert list(file.parent.glob("*.toml")) == [file]
    for name in "abc":
        text = (tmp_path / f"own/{name}.toml").read_text()
        text = text.replace("[node]\n", '[node]\nadmin_token = "file:admin.token"\n')
        own = from_text(text, "f", file.parent)
        assert load_file(file, NodeSelection(name)) == own


def test_init_adds_a_node_to_the_shared_file_and_renews_all(tmp_path, capsys):
    assert main(["init", str(tmp_path), "--single-file", *API]) == 0
    file = tmp_path / "cluster.toml"
    before = file.read_text() + '# mine\n[notify]\nurl = "${ONLY_ON_THE_NODES}"'
    file.write_text(before)
    assert main(["init", str(tmp_path), "--add", "D"]) == 1
    assert main(["init", str(tmp_path), "--add", "d"]) == 0
    assert main(["init", str(tmp_path), "--add", "d"]) == 1
    assert file.read_text().startswith(before)
    ports = [each.admin[-4:] for each in endpoints_from_config_directory(tmp_path)]
    assert ports == ["2106", "2116", "2126", "2136"]
    capsys.readouterr()
    assert main(["init", str(tmp_path), "--renew"]) == 0
    assert capsys.readouterr().out.split() == [str(tmp_path / f"{name}.pem") for name in "abcd"]


def test_data_directory_finds_its_address_in_the_shared_file(tmp_path):
    assert main(["init", str(tmp_path), "--single-file", *API]) == 0
    (tmp_path / "b").mkdir()
    (tmp_path / "b/token").touch()
    (endpoint,) = endpoints_from_config_directory(tmp_path / "b")
    assert endpoint.admin == "http://127.0.0.1:2116"


@pytest.mark.parametrize("command", [["recover"], ["repair", "--config"], ["restore", "missing"]])
def test_offline_commands_select_a_node(tmp_path, capsys, command):
    assert main(["init", str(tmp_path), "--single-file", *API]) == 0
    arguments = [*command, str(tmp_path / "cluster.toml")]
    assert main(arguments) == 1
    assert "--node: found nothing" in capsys.readouterr().err
    assert main([*arguments, "--node", "b"]) == 1
    expected = "missing" if "restore" in command else str(tmp_path / "b")
    assert expected in capsys.readouterr().err


TEMPLATE = """
node = { name = "NODE", directory = "/data" }
[cluster]
name = "x"
peers = { a = "10.0.0.1:2105", b = "10.0.0.2:2115" }
certificate = "/NODE.pem"
private_key = "/NODE.key"
authority = "ca.pem"
[[consumer]]
name = "api"
url = "http://api/NODE_DOWN"
"""


def test_template_of_the_old_image_gets_the_name_only_in_three_keys():
    expected = TEMPLATE.replace('"NODE"', '"b"').replace("/NODE.", "/b.")
    assert load(TEMPLATE, "b") == load(expected)


def test_placeholder_in_the_data_directory_is_an_error():
    with pytest.raises(ConfigurationError, match="no NODE, which is not replaced in this key"):
        load(TEMPLATE.replace("/data", "/data/NODE"), "b")


def test_init_sets_one_data_directory_only_for_nodes_on_different_hosts(tmp_path):
    init, flag = ["init", str(tmp_path)], ["--data-dir", "/data"]
    assert main([*init, "--single-file", *flag]) != 0
    assert main([*init, "--single-file", "--nodes", "1", "--host", "10.0.0.1", *flag]) == 0
    assert main([*init, "--add", "b", "--host", "10.0.0.2", *flag]) == 0
    for name in "ab":
        assert load_file(tmp_path / "cluster.toml", NodeSelection(name)).node.directory == "/data"

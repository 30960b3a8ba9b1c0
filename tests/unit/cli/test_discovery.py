"""Discovery of admin ports and tokens from options, the environment and the current directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from crowd.cli.admin_client import (
    DEFAULT_ADMIN_URL,
    AdminEndpoint,
    describe_connection_error,
    discover_endpoints,
)
from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError
from crowd.node.config_edits import digest_tables
from crowd.node.config_record import write_first_record
from crowd.storage.journal import DiskFileSystem

NODE = """
[node]
name = "leads"
directory = "leads-data"
admin = "tcp:{port}:interface=127.0.0.1"
[[route]]
path = "/leads"
"""


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CROWD_ADMIN", raising=False)
    monkeypatch.delenv("CROWD_TOKEN_FILE", raising=False)


def tokens(endpoints):
    return [
        (
            endpoint.admin,
            endpoint.token_file and endpoint.token_file.relative_to(Path.cwd()).as_posix(),
        )
        for endpoint in endpoints
    ]


def test_single_node_is_found_by_its_file_in_the_current_directory():
    """TOML files of other projects are ignored."""
    Path("leads.toml").write_text(NODE.format(port=2306), "utf-8")
    Path("pyproject.toml").write_text('[project]\nname = "x"\n', "utf-8")
    Path("broken.toml").write_text("[node", "utf-8")
    endpoints = discover_endpoints(None, None, None)
    assert tokens(endpoints) == [("http://127.0.0.1:2306", "leads-data/token")]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("crowd.toml", b"[[consumer]]\nrate = 2/s"),
        ("leads.toml", b"[node]\nadmin = :2306"),
        ("leads.toml", b'node.peer = ":2305"'),
        ("leads.toml", b"[node]\n# caf\xe9"),
        ("leads.toml", b'[node]\namdin = ":2306"\n[[route]]\npath = "/leads"'),
        ("leads.toml", b'[node]\nadmin = ":2306"\ndirectory = "data"\n[[routes]]\npath = "/a"'),
        ("cluster.toml", b'[cluster]\nname = "shop"\n[nodes]\na = { peer_address = 1 }'),
        ("cluster.toml", "[nodes.a]\n=".encode("utf-16")),
    ],
)
def test_invalid_file_of_a_node_is_reported_instead_of_using_the_default_port(
    name, content, capsys
):
    Path(name).write_bytes(content)
    with pytest.raises(ConfigurationError, match=name):
        discover_endpoints(None, None, None)
    Path("valid.toml").write_text(NODE.format(port=2306), "utf-8")
    assert len(discover_endpoints(None, None, None)) == 1
    assert f"skipping a node: {name}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("pyproject.toml", "[project]\nname ="),
        ("mise.toml", '[tools]\nnode = "22"\n[node]\ncompile = false'),
        ("mise.toml", "[node]\ncompile = false"),
        ("mise.toml", "[settings]\nnode.compile = false"),
        ("mise.toml", '[node]\nmirror_url = "unfinished'),
        ("chain.toml", '[node]\nname = "a"\ndata_dir = "b"\nseeds = []\n[rpc]\nport = 1'),
        ("hosts.toml", '[nodes.a]\nhost = "10.0.0.1"\nuser = "root"'),
    ],
)
def test_file_of_another_program_is_ignored(name, content, capsys):
    Path(name).write_text(content, "utf-8")
    assert discover_endpoints(None, None, None) == [AdminEndpoint(DEFAULT_ADMIN_URL, None)]
    assert not capsys.readouterr().err


def test_default_admin_port_is_used_without_a_configuration():
    assert discover_endpoints(None, None, None) == [AdminEndpoint(DEFAULT_ADMIN_URL, None)]


def record_node(directory, port):
    digests = digest_tables(from_text(NODE.format(port=port), "test"))
    write_first_record(DiskFileSystem(), directory, digests)


@pytest.mark.parametrize("port", [2106, 2306])
def test_data_directory_leads_only_to_its_own_node(port):
    Path("leads-data").mkdir()
    with pytest.raises(ConfigurationError, match="found no"):
        discover_endpoints(None, "leads-data", None)
    Path("leads-data/token").write_text("x", "utf-8")
    assert discover_endpoints(None, "leads-data", None) == [
        AdminEndpoint(DEFAULT_ADMIN_URL, Path("leads-data/token"))
    ]
    record_node("leads-data", port)
    url = f"http://127.0.0.1:{port}"
    assert discover_endpoints(None, "leads-data", None) == [
        AdminEndpoint(url, Path("leads-data/token"))
    ]
    Path("leads-data.toml").write_text("", "utf-8")  # the node got its address from --admin
    assert [each.admin for each in discover_endpoints(None, "leads-data", None)] == [url]


def test_options_take_precedence_over_the_environment(monkeypatch):
    monkeypatch.setenv("CROWD_ADMIN", "http://127.0.0.1:1")
    monkeypatch.setenv("CROWD_TOKEN_FILE", "own")
    Path("data").mkdir()
    Path("data/token").write_text("x", "utf-8")
    record_node("data", 2106)
    assert discover_endpoints(None, None, None) == [
        AdminEndpoint("http://127.0.0.1:1", Path("own"))
    ]
    assert discover_endpoints("http://127.0.0.1:2", None, "t") == [
        AdminEndpoint("http://127.0.0.1:2", Path("t"))
    ]
    assert discover_endpoints(None, "data", None) == [AdminEndpoint(DEFAULT_ADMIN_URL, Path("own"))]


def test_token_from_the_environment_is_not_used_for_several_nodes(monkeypatch):
    monkeypatch.setenv("CROWD_TOKEN_FILE", "a/token")
    for name, port in (("a", 2306), ("b", 2316)):
        text = NODE.format(port=port).replace("leads-data", name)
        Path(f"{name}.toml").write_text(text, "utf-8")
    tokens_here = [("http://127.0.0.1:2306", "a/token"), ("http://127.0.0.1:2316", "b/token")]
    assert tokens(discover_endpoints(None, None, None)) == tokens_here
    assert [each.token_file for each in discover_endpoints(None, None, "t")] == [Path("t")] * 2


def test_refused_connection_to_the_default_port_suggests_directory_flag():
    refused = ConnectionRefusedError(111, "Connection refused")
    assert "or --directory DIR" in describe_connection_error(refused, DEFAULT_ADMIN_URL)
    assert describe_connection_error(refused, "http://127.0.0.1:21202") == "Connection refused"
    assert describe_connection_error(TimeoutError("timed out"), DEFAULT_ADMIN_URL) == "timed out"

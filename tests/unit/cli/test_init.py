"""`crowd init` writes valid configurations and certificates for a cluster."""

from __future__ import annotations

import tomllib
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.cli import main
from crowd.cli.cluster_files.certificates import renew_node_certificates
from crowd.cli.cluster_files.configs import (
    NewClusterSettings,
    assign_node_names_and_ports,
    deep_merge,
)
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.cli.cluster_files.new_node import write_new_node_files
from crowd.cli.node_configs import load_token_sources_by_admin_url
from crowd.cli.toml_text import format_toml
from crowd.config.loader import load_file
from crowd.config.shared_file import NodeSelection
from crowd.model.errors import ConfigurationError, CrowdError, DataDirectoryError
from crowd.peers.tls import MutualTLS


def test_three_nodes_agree_about_each_other(tmp_path):
    files = write_cluster_files(tmp_path, NewClusterSettings(upstream="http://127.0.0.1:8080"))
    assert [file.name for file in files] == ["a.toml", "b.toml", "c.toml"]
    a, b, c = map(load_file, files)
    assert a.cluster.peers == b.cluster.peers == c.cluster.peers
    assert a.cluster.peers["c"] == "127.0.0.1:2125"
    assert a.file_hash == b.file_hash == c.file_hash
    assert c.node.http == ("tcp:2124:interface=127.0.0.1",)
    assert c.node.admin == "tcp:2126:interface=127.0.0.1"
    assert [consumer.name for consumer in a.consumers] == ["upstream"]
    (route,) = a.routes
    assert (route.path, route.reads, route.upstream) == (
        "/<path:rest>", "proxy", "http://127.0.0.1:8080",
    )  # fmt: skip
    assert (tmp_path / "a.key").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "authority.key").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(("free_gib", "retained_h"), [(0, 0), (39, 0), (40, 24)])
def test_retention_is_one_day_only_if_the_disk_is_large_enough(tmp_path, free_gib, retained_h):
    """The backlog may need 20 GiB. The user must still be able to append a [limits] table."""
    files = write_cluster_files(tmp_path / "new", NewClusterSettings(), free_bytes=free_gib << 30)
    for file in files:
        file.write_text(file.read_text("utf-8") + '[limits]\nbody = "2 MiB"\n', "utf-8")
        assert load_file(file).limits.retention_us == retained_h * 3_600_000_000
        assert ('retain = "10240 MiB"' in file.read_text("utf-8")) == bool(retained_h)
    assert load_file(
        write_new_node_files(tmp_path / "new", "d", "127.0.0.1", None)
    ).limits.retention_us == (retained_h * 3_600_000_000)


def test_nodes_on_separate_hosts_use_the_same_ports(tmp_path):
    plan = NewClusterSettings(hosts=("10.0.0.1", "10.0.0.2", "10.0.0.3"))
    configuration = load_file(write_cluster_files(tmp_path, plan)[1])
    assert configuration.cluster.peers["b"] == "10.0.0.2:2105"
    assert configuration.node.http == ("tcp:2104",)


def test_nodes_with_ipv6_hosts_listen_on_ipv6(tmp_path):
    hosts = ("2001:db8::1", "2001:db8::2", "::1")
    files = write_cluster_files(tmp_path, NewClusterSettings(hosts=hosts))
    b, c = (load_file(file).node for file in files[1:])
    assert (b.http, b.peer) == (("tcp6:2104",), "tcp6:2105")
    assert (c.http, c.peer) == ((r"tcp6:2104:interface=\:\:1",), r"tcp6:2105:interface=\:\:1")


def test_nothing_is_overwritten(tmp_path):
    (tmp_path / "b.key").write_text("precious")
    with pytest.raises(DataDirectoryError, match=r"b\.key: file already exists"):
        write_cluster_files(tmp_path, NewClusterSettings())
    assert [path.name for path in tmp_path.iterdir()] == ["b.key"]


@pytest.mark.parametrize(
    ("plan", "problem"),
    [
        (NewClusterSettings(nodes=0), "--nodes"),
        (NewClusterSettings(nodes=10), "--nodes"),
        (NewClusterSettings(hosts=("h1", "h2")), "--host"),
        (NewClusterSettings(port=65_530), "--port"),
    ],
)
def test_invalid_plan_is_rejected(plan, problem):
    with pytest.raises(ValueError, match=problem):
        assign_node_names_and_ports(plan)


@pytest.mark.parametrize(
    "plan",
    [
        NewClusterSettings(cluster="A b"),
        NewClusterSettings(upstream="x"),
        NewClusterSettings(hosts=("a b",)),
    ],
)
def test_invalid_values_raise_configuration_error_and_write_nothing(tmp_path, plan):
    with pytest.raises(ConfigurationError, match="expected"):
        write_cluster_files(tmp_path / "new", plan)
    assert not (tmp_path / "new").exists()


def test_user_settings_are_merged_but_do_not_override_node_names(tmp_path):
    extra = {
        "limits": {"body": "2 MiB"},
        "node": {"name": "zzz"},
        "route": [{"path": "/leads"}],
    }
    configuration = load_file(write_cluster_files(tmp_path, NewClusterSettings(extra=extra))[0])
    assert configuration.limits.body_bytes == 2 * 2**20
    assert configuration.node.name == "a"
    assert [route.path for route in configuration.routes] == ["/leads"]


@pytest.fixture
def cluster(tmp_path):
    """Return the directory of a three-node cluster with a consumer and a custom limit."""
    extra = {"limits": {"body": "2 MiB"}, "consumer": [{"name": "crm", "url": "http://crm/"}]}
    write_cluster_files(tmp_path, NewClusterSettings(cluster="leads", extra=extra))
    return tmp_path


def test_added_node_lists_all_peers_and_copies_their_settings(cluster):
    """The files of the existing nodes are not modified."""
    before = {path.name: path.read_bytes() for path in cluster.iterdir()}
    path = write_new_node_files(cluster, "d", "10.0.0.4", 2104)
    assert path == cluster / "d.toml"
    a, d = load_file(cluster / "a.toml"), load_file(path)
    assert d.node.name == "d"
    assert d.node.http == ("tcp:2104",)
    assert d.cluster.name == "leads"
    assert d.cluster.peers == {**a.cluster.peers, "d": "10.0.0.4:2105"}
    assert (d.file_hash, d.limits) == (a.file_hash, a.limits)
    assert d.node.directory == str(cluster / "d")
    after = {path.name: path.read_bytes() for path in cluster.iterdir()}
    assert {name: after[name] for name in before} == before
    assert after.keys() - before.keys() == {"d.toml", "d.pem", "d.key"}
    assert (cluster / "d.key").stat().st_mode & 0o777 == 0o600


def test_added_node_certificate_is_signed_by_the_cluster_ca(cluster):
    """Its certificate and key pass the same check against the CA that a node runs."""
    write_new_node_files(cluster, "d", "127.0.0.1", 2134)
    for name in "ad":
        configuration = load_file(cluster / f"{name}.toml").cluster
        MutualTLS(
            None,
            cluster="leads",
            name=name,
            certificate=(cluster / configuration.certificate).read_bytes(),
            private_key=(cluster / configuration.private_key).read_bytes(),
            authority=(cluster / configuration.authority).read_bytes(),
        )


def test_nodes_can_be_added_one_after_the_other(cluster):
    """The second new node lists the first as a peer."""
    write_new_node_files(cluster, "d", "127.0.0.1", 2134)
    e = load_file(write_new_node_files(cluster, "e", "::1", 2144))
    assert sorted(e.cluster.peers) == ["a", "b", "c", "d", "e"]
    assert e.cluster.peers["e"] == "[::1]:2145"


@pytest.mark.parametrize(
    ("name", "host", "port", "problem"),
    [
        ("b", "127.0.0.1", 2134, "node b already exists"),
        ("D", "127.0.0.1", 2134, "node.name"),
        ("../d", "127.0.0.1", 2134, "node.name"),
        ("d", "a b", 2134, "cluster.peers"),
        ("d", "127.0.0.1", 2114, "cluster.peers"),  # node b's port
        ("d", "d.leads.crowd", 2134, "names under .crowd are reserved for node identities"),
        ("d", "127.0.0.1", 0, "--port"),
        ("d", "127.0.0.1", 65_534, "--port"),
    ],
)
def test_invalid_node_is_not_added(cluster, name, host, port, problem):
    """The error names the problem, and nothing is written."""
    before = sorted(cluster.iterdir())
    with pytest.raises((ValueError, CrowdError)) as raised:
        write_new_node_files(cluster, name, host, port)
    assert problem in str(raised.value)
    assert sorted(cluster.iterdir()) == before


@pytest.mark.parametrize("file", ["d.toml", "d.pem", "d.key"])
def test_adding_a_node_overwrites_nothing(cluster, file):
    """An existing .toml file fails even earlier, because it is read as a node's configuration."""
    (cluster / file).write_text("precious")
    with pytest.raises(CrowdError, match=f"{file}: (found|file already exists)"):
        write_new_node_files(cluster, "d", "127.0.0.1", 2134)
    assert (cluster / file).read_text() == "precious"
    assert len(list(cluster.glob("d.*"))) == 1


@pytest.mark.parametrize("file", ["authority.pem", "authority.key"])
def test_adding_a_node_requires_the_ca_certificate_and_key(cluster, file):
    """The CA key should be stored elsewhere, so the error must name the missing file."""
    (cluster / file).rename(cluster / "elsewhere")
    with pytest.raises(
        DataDirectoryError, match=rf"{file}: cannot read the cluster CA: No such file.*restore"
    ):
        write_new_node_files(cluster, "d", "127.0.0.1", 2134)
    (cluster / file).write_text("no PEM")
    with pytest.raises(
        DataDirectoryError, match=r"cannot sign a certificate for d with .*authority"
    ):
        write_new_node_files(cluster, "d", "127.0.0.1", 2134)
    assert not list(cluster.glob("d.*"))


def test_adding_a_node_requires_exactly_one_cluster_in_the_directory(tmp_path, cluster):
    """Covers no cluster, two clusters, and a single node without a [cluster] table."""
    with pytest.raises(
        DataDirectoryError, match=r"found no configuration; expected .* one cluster"
    ):
        write_new_node_files(tmp_path / "none", "d", "127.0.0.1", 2134)
    text = (cluster / "c.toml").read_text()
    (cluster / "c.toml").write_text(text.replace('"leads"', '"orders"'))
    with pytest.raises(
        DataDirectoryError, match=r"found leads and orders; expected .* one cluster"
    ):
        write_new_node_files(cluster, "d", "127.0.0.1", 2134)
    (cluster / "c.toml").write_text("")
    with pytest.raises(DataDirectoryError, match=r"c\.toml: found no \[cluster\] table"):
        write_new_node_files(cluster, "d", "127.0.0.1", 2134)


def test_a_node_is_added_on_the_command_line(cluster, capsys):
    """`crowd init DIR --add NAME` prints the file's path, and fails when it is repeated."""
    arguments = ["init", str(cluster), "--add", "d", "--host", "10.0.0.4", "--port", "2104"]
    assert main(arguments) == 0
    assert capsys.readouterr().out == f"{cluster / 'd.toml'}\n"
    assert load_file(cluster / "d.toml").cluster.peers["d"] == "10.0.0.4:2105"
    assert main(arguments) == 1
    assert "node d already exists" in capsys.readouterr().err
    assert main(["init", str(cluster), "--add", "e", "--host", "h1", "--host", "h2"]) == 2
    assert "--host: found 2 values; expected 1" in capsys.readouterr().err


def test_a_node_that_is_added_gets_the_next_ports_of_its_host(tmp_path):
    """On a new host it gets the default ports."""
    write_cluster_files(tmp_path, NewClusterSettings())
    for name, host, peer in (("d", "127.0.0.1", 2135), ("e", "10.0.0.9", 2105)):
        assert main(["init", str(tmp_path), "--add", name, "--host", host]) == 0
        assert load_file(tmp_path / f"{name}.toml").cluster.peers[name] == f"{host}:{peer}"


TEXT = st.text(st.characters(exclude_categories=("Cs",)), max_size=8)
INLINE = st.recursive(
    st.one_of(st.booleans(), st.integers(-(2**62), 2**62), st.floats(allow_nan=False), TEXT),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=6,
)
TABLE = st.dictionaries(TEXT, INLINE, max_size=4)


@given(st.dictionaries(TEXT, INLINE | TABLE | st.lists(TABLE, min_size=1, max_size=3), max_size=5))
def test_toml_output_round_trips(content):
    assert tomllib.loads(format_toml(content)) == content


@pytest.mark.parametrize("nodes", [{}, False, [{}], {"a": 1}])
def test_toml_output_round_trips_if_nodes_holds_no_node_tables(nodes):
    assert tomllib.loads(format_toml({"nodes": nodes})) == {"nodes": nodes}


def test_merge_recurses_into_tables_and_replaces_other_values():
    under = {"a": {"x": 1, "y": [1]}, "b": 1, "c": {"z": 1}}
    over = {"a": {"y": [2]}, "b": {"x": 2}, "d": 4}
    assert deep_merge(under, over) == {
        "a": {"x": 1, "y": [2]},
        "b": {"x": 2},
        "c": {"z": 1},
        "d": 4,
    }


def test_certificates_are_renewed_with_the_current_ca(tmp_path):
    write_cluster_files(tmp_path, NewClusterSettings())
    write_cluster_files(tmp_path / "next", NewClusterSettings())
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir() if path.is_file()}
    assert [path.name for path in renew_node_certificates(tmp_path)] == ["a.pem", "b.pem", "c.pem"]
    changed = {
        name for name, content in before.items() if (tmp_path / name).read_bytes() != content
    }
    assert changed == {f"{name}.{kind}" for name in "abc" for kind in ("pem", "key")}
    assert (tmp_path / "a.key").stat().st_mode & 0o777 == 0o600
    # During CA rotation both CAs are trusted, and the new one is listed first.
    authority = (tmp_path / "next/authority.pem").read_bytes() + before["authority.pem"]
    (tmp_path / "authority.pem").write_bytes(authority)
    with pytest.raises(DataDirectoryError, match="cannot sign a certificate for a"):
        renew_node_certificates(tmp_path)
    (tmp_path / "authority.key").write_bytes((tmp_path / "next/authority.key").read_bytes())
    renew_node_certificates(tmp_path)
    files = {"certificate": tmp_path / "b.pem", "private_key": tmp_path / "b.key"}
    credentials = {key: path.read_bytes() for key, path in files.items()}
    MutualTLS(None, cluster="crowd", name="b", authority=authority, **credentials)
    assert not list(tmp_path.glob("*.new"))


@pytest.mark.parametrize("layout", [[], ["--single-file"]])
def test_admin_address_applies_to_every_new_node(tmp_path, layout):
    init = ["init", str(tmp_path), "--admin", ":2106"]
    assert main([*init, *layout, "--nodes", "2", "--host", "10.0.0.1", "--host", "10.0.0.2"]) == 0
    assert main([*init, "--add", "c", "--host", "10.0.0.3"]) == 0
    urls = load_token_sources_by_admin_url(tmp_path.glob("*.toml"))
    assert sorted(urls) == [f"http://10.0.0.{number}:2106" for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [(["--admin", ":2106"], "one --host per node"), (["--nodes", "1", "--admin", "x"], "admin")],
)
def test_unusable_admin_address_writes_nothing(tmp_path, capsys, arguments, problem):
    assert main(["init", str(tmp_path), *arguments]) == 2
    assert problem in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


HOSTS = ["--host", "10.0.0.11", "--host", "10.0.0.12", "--host", "10.0.0.13"]


def test_retention_of_remote_nodes_does_not_depend_on_this_disk(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1 << 40))
    for name, hosts in (("remote", HOSTS), ("local", [])):
        assert main(["init", str(tmp_path / name), *hosts]) == 0
        assert bool(load_file(tmp_path / name / "a.toml").limits.retention_us) == (name == "local")


@pytest.mark.parametrize(
    ("flags", "routes"),
    [([], ["/<path:rest>"]), (["--store", "/a", "--store", "/b"], ["/a", "/b"])],
)
def test_consumer_does_not_receive_routes_added_later(tmp_path, flags, routes):
    assert main(["init", str(tmp_path), "--upstream", "http://api", *flags]) == 0
    with (tmp_path / "a.toml").open("a") as file:
        file.write('[[route]]\npath = "/later"\n')
    (consumer,) = load_file(tmp_path / "a.toml").consumer_settings
    assert list(consumer.routes) == routes


@pytest.mark.parametrize("layout", [[], ["--single-file"]])
def test_added_node_trusts_the_same_proxy(tmp_path, layout):
    assert main(["init", str(tmp_path), *HOSTS, *layout, "--trusted-proxy", "10.0.0.15"]) == 0
    path = write_new_node_files(tmp_path, "d", "10.0.0.14", None)
    (network,) = load_file(path, NodeSelection("d")).node.trusted_proxies
    assert network.startswith("10.0.0.15")


@pytest.mark.parametrize(
    ("layout", "table"),
    [([], "[node]"), (["--single-file"], "[node]"), (["--single-file"], "[nodes.a]")],
)
def test_added_node_forms_no_new_cluster_if_the_first_does_not(tmp_path, layout, table):
    assert main(["init", str(tmp_path), *HOSTS, *layout]) == 0
    first = min(tmp_path.glob("*.toml"))
    first.write_text(first.read_text().replace(table, f'{table}\ninitial_state = "existing"'))
    path = write_new_node_files(tmp_path, "d", "10.0.0.14", None)
    assert not load_file(path, NodeSelection("d")).node.may_bootstrap


@pytest.mark.parametrize(
    ("layout", "table"),
    [("a.toml", "node"), ("cluster.toml", "node"), ("cluster.toml", "nodes")],
)
@pytest.mark.parametrize(
    ("hosts", "listen", "host", "expected"),
    [
        (HOSTS, "tls:0.0.0.0:2443", "10.0.0.14", "tls:tcp:2443"),
        (HOSTS, "tls:10.0.0.11:2443", "10.0.0.14", "tls:tcp:2443:interface=10.0.0.14"),
        ([], "tls:tcp:2107:interface=127.0.0.1", "127.0.0.1", "tls:tcp:2137:interface=127.0.0.1"),
    ],
)
def test_added_node_also_serves_https(tmp_path, layout, table, hosts, listen, host, expected):
    flags = ["--single-file"] if layout == "cluster.toml" else []
    assert main(["init", str(tmp_path), *hosts, *flags]) == 0
    content = tomllib.loads((tmp_path / layout).read_text())
    content["node"]["tls"] = {"certificate": "tls.pem", "private_key": "tls.key"}
    for each in content.get("nodes", {}).values():
        del each["listen"]
    for each in content["nodes"].values() if table == "nodes" else [content["node"]]:
        each["listen"] = [listen]
    (tmp_path / layout).write_text(format_toml(content))
    node = load_file(write_new_node_files(tmp_path, "d", host, None), NodeSelection("d")).node
    assert (node.http, node.tls.private_key) == ((expected,), str(tmp_path / "tls.key"))


@pytest.mark.parametrize("flags", [[], ["--single-file"]])
@pytest.mark.parametrize("last_line", ["", "# end", "# end\r\n\r\n"])
def test_adding_a_node_keeps_the_end_marker_last(tmp_path, flags, last_line):
    assert main(["init", str(tmp_path), *flags]) == 0
    for each in tmp_path.glob("*.toml"):
        each.write_text(each.read_text() + last_line)
    text = write_new_node_files(tmp_path, "d", "127.0.0.1", None).read_text()
    assert text.endswith("\n# end\n") == text.count("# end") == bool(last_line)

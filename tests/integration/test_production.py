"""The production and disaster recovery guides, followed literally from a workstation that is not a node."""

from __future__ import annotations

import os
import ssl
from collections import Counter
from pathlib import Path

import pytest

from crowd import __version__
from tests import released
from tests.checker import lines
from tests.faults.nodes import ROOT
from tests.faults.traffic import Traffic
from tests.integration.cluster import eventually
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.integration.machines import Machines, blocks, download_wheels, lack
from tests.integration.single_node import Authority

GUIDES = ROOT / "docs/operate"
PAGE = blocks(GUIDES / "production.md")
CERTIFICATES = blocks(GUIDES / "certificates.md")
MEMBERSHIP = blocks(GUIDES / "membership.md")
(INSTALL,) = PAGE["2. Install the nodes"]
DEPLOY = "cluster/deploy ~/leads\n"
READY = "curl --retry 99 --retry-delay 1 --retry-all-errors -fsS http://10.0.0.11:2106/readyz"
PID = "ssh root@$host cat /etc/crowd.number"
RECOVERY = GUIDES / "backup.md"
API_PORT = 8080
SINGLE = """
cluster/install ~/crowd && export PATH=~/crowd/bin:$PATH
echo Thanks >thanks.txt
cat >leads.toml <<END
[node]
name = "leads"
admin = ":2106"
[[route]]
path = "/leads"
response.file = "thanks.txt"  # the installer must copy it
[[consumer]]
name = "upstream"
url = "http://10.0.0.20:8080"
END
tar -c . | ssh root@10.0.0.11 'tar -x && cluster/systemd/install leads.toml'
curl --retry 99 --retry-delay 1 --retry-all-errors -fsS http://10.0.0.11:2106/readyz
"""
FILES = """
mkdir -p ~/files/secrets
echo '{"required": ["message"]}' >~/files/lead.schema.json
echo '<p>Thanks' >~/files/thanks.html
echo hush >~/files/secrets/postgresql
cp -r ~/files/* ~/leads
"""
DEFINITIONS = """
sed -i -E '/^\\[\\[(route|consumer)/,/^$/d' ~/leads/FILE
cat >>~/leads/FILE <<END
[[route]]
path = "/leads"
content.schema = "lead.schema.json"
reply.file = "thanks.html"
[[consumer]]
name = "upstream"
url = "http://10.0.0.20:8080"
[[consumer]]
name = "table"
url = "postgresql://10.0.0.20:{port}/postgres"
postgresql.table = "leads"
auth = {{ user = "crowd", password = "file:/etc/crowd/secrets/postgresql" }}
only = {{ "json:/shop" = "a23*" }}
END
"""
"""Replaces the routes and consumers of FILE, using names that 0.3.0 also accepts."""
WITHIN_S = 60.0


@pytest.fixture(scope="module")
def wheels(tmp_path_factory):
    return download_wheels(tmp_path_factory.mktemp("packages"), "0.4.0", released.PREVIOUS)


@pytest.fixture
def machines(request, tmp_path):
    if reason := lack():
        pytest.skip(reason)
    has_packages = getattr(request, "param", None) == "with packages"
    made = Machines(tmp_path, request.getfixturevalue("wheels") if has_packages else None)
    yield made
    made.close()


@pytest.fixture
def traffic(machines, tmp_path):
    made = Traffic(tmp_path, machines.sink_host, API_PORT)
    made.sink()
    yield made
    made.close()


@pytest.fixture
def database(machines, tmp_path):
    """A PostgreSQL server that the machines can reach, and that requires their password."""
    if reason := PostgreSQLServer.lack():
        pytest.skip(reason)
    server = PostgreSQLServer(tmp_path)
    server.settings = (f"listen_addresses=127.0.0.1,{machines.sink_host}",)
    try:
        server.start()
        server.make("leads")
        with Path(server.data, "pg_hba.conf").open("a") as rules:
            rules.write("host all all samenet scram-sha-256\n")
        server.query("ALTER ROLE crowd PASSWORD 'hush'")
        server.query("SELECT pg_reload_conf()")
        yield server
    finally:
        server.close()


def follow(machines, heading):
    return "".join(map(machines.type, PAGE[heading]))


def upgrade_block(text):
    """Return the one block of commands on the Upgrading page that contains `text`."""
    pages = GUIDES / "upgrading.md", GUIDES.parent / "reference/versions.md"
    sections = [section for page in pages for section in blocks(page).values()]
    (found,) = (block for section in sections for block in section if text in block)
    return found


def on_nodes(machines, commands, names="abc"):
    """Repeat the guide's `commands` with its variables set to each node."""
    hosts = {name: machines.address("a" if name == "leads" else name) for name in names}
    return "".join(machines.type(f"node={name} host={hosts[name]}\n{commands}") for name in names)


def install_cluster(machines):
    assert "deployed; ready: a, b, c" in machines.type(INSTALL)


def post_until_accepted(traffic, url, body):
    """Return the ID that the message gets."""

    def attempt():
        status, headers = traffic.post(url, body)
        return status == 200 and {k.lower(): v for k, v in headers.items()}["crowd-message-id"]

    return eventually("a 200", attempt)


def replace_node_c_with_d(machines, update_balancer=None):
    change_members, update_files = MEMBERSHIP["Replace a failed machine"]
    machines.type(r"sed -i '/^\[nodes.c\]/,/^private_key/d' ~/leads/cluster.toml")
    machines.type(change_members)
    machines.type("sed -i s/10.0.0.13/10.0.0.14/ cluster/haproxy/*.cfg")
    machines.type(update_balancer or PAGE["3. Set up the load balancer"][0])
    machines.type(update_files)
    compare = "ssh root@$host cat /etc/crowd/cluster.toml | cmp - ~/leads/cluster.toml"
    on_nodes(machines, compare, "abd")
    output = machines.type("crowd status --directory ~/leads")
    assert "members: a (voter), b (voter), d (voter)" in output


@pytest.mark.extended
def test_replacing_machines_one_by_one_loses_no_message(machines, traffic):
    follow(machines, "1. Generate the configuration")
    install_cluster(machines)
    follow(machines, "3. Set up the load balancer")
    assert "200 OK" in follow(machines, "4. Test failover")
    keys = machines.type("ssh root@10.0.0.12 'cd /etc/crowd && ls *.key'")
    assert keys.split() == ["b.key"]
    machines.type(READY)
    follow(machines, "5. Before you go live")
    load = traffic.load([f"http://{machines.address('e')}"], rate=50)
    traffic.wait_acknowledged(50, WITHIN_S)

    machines.kill("b")
    traffic.wait_acknowledged(50, WITHIN_S)
    machines.boot("b")
    machines.type(DEPLOY)
    machines.kill("c")
    traffic.wait_acknowledged(50, WITHIN_S)
    replace_node_c_with_d(machines)
    traffic.wait_acknowledged(50, WITHIN_S)
    traffic.end_loads(load)
    figures = traffic.wait_delivered()
    assert figures["acknowledged"] > 200
    assert figures["missing"] == 0


@pytest.mark.skipif(
    "CROWD_TEST_UPGRADE" not in os.environ, reason="set CROWD_TEST_UPGRADE=1; takes minutes"
)
def test_cluster_of_0_3_is_upgraded_changed_and_repaired_under_load(machines, traffic, database):
    if reason := released.lack("0.3.0"):
        pytest.skip(reason)
    old_tree = machines.unpack_release("0.3.0")
    old_page = blocks(old_tree / "docs" / "how-to" / "run-it-for-real.md")
    definitions = DEFINITIONS.format(port=database.port)
    machines.type(f"cd {old_tree}\n{old_page['1. Generate the configuration'][0]}{FILES}")
    for name in "abc":
        machines.type(definitions.replace("FILE", f"{name}.toml"))
        # That installer does not copy the files that a configuration refers to.
        machines.type(
            f"rsync -r --chmod=D755,F644 ~/files/ root@{machines.address(name)}:/etc/crowd"
        )
    machines.type(old_page["2. Install the nodes"][0] + "cd -")
    follow(machines, "3. Set up the load balancer")
    url = f"http://{machines.address('e')}"
    assert __version__ not in machines.type("curl -fsS http://10.0.0.11:2106/api/status")
    load = traffic.load([url], rate=50)
    traffic.wait_acknowledged(100, WITHIN_S)
    excluded = post_until_accepted(traffic, url, b'{"message": "before", "shop": "b"}')

    upgrade, generate = upgrade_block("cluster/deploy"), upgrade_block("crowd init")
    machines.type(upgrade + upgrade_block("crowd status"))
    assert f'version="{__version__}"' in machines.type("curl -s http://10.0.0.13:2106/metrics")
    machines.type(
        generate + definitions.replace("FILE", "cluster.toml") + "cp -r ~/files/* ~/leads"
    )
    machines.type(DEPLOY)

    pids = on_nodes(machines, PID)
    machines.type(f"""sed -i 's/"a23\\*"/["a23*", "b"]/' ~/leads/cluster.toml\n{DEPLOY}""")
    shown = "crowd consumer show table --directory ~/leads"
    eventually("the new filter", lambda: '"b"' in machines.type(shown))
    assert on_nodes(machines, PID) == pids
    included = post_until_accepted(traffic, url, b'{"message": "after", "shop": "b"}')

    machines.kill("c")
    traffic.wait_acknowledged(100, WITHIN_S)
    replace_node_c_with_d(machines)
    traffic.wait_acknowledged(100, WITHIN_S)
    traffic.end_loads(load)
    assert traffic.post(url, b'{"shop": "no message"}')[0] == 422
    post = "curl -s -H 'Content-Type: application/json' -d '{\"message\": 1}' http://10.0.0.14:2104/leads"
    assert "<p>Thanks" in machines.type(post)
    figures = traffic.wait_delivered()
    assert figures["missing"] == 0
    expected = {each["id"] for each in lines(traffic.load_logs) if each["status"] == 200} - {
        excluded
    }
    assert included in expected
    eventually("every row", lambda: expected <= {row.id for row in database.had("leads")})
    assert excluded not in {row.id for row in database.had("leads")}
    print(figures, Counter(each["status"] for each in lines(traffic.load_logs)))


def node_state(machines, names="abc"):
    """Return each node's process ID, release and files."""
    files = "find /etc/crowd/ -type f | sort | xargs sha256sum"
    return on_nodes(machines, f"{PID}; ssh root@$host 'readlink /opt/crowd; {files}'", names)


def issue_certificate(machines, authority, days):
    """Put a new HTTPS certificate in the operator's directory, and return it."""
    certificate, key = authority.issue("shop", machines.address("e"), days=days)
    machines.type(f"cp {certificate} ~/leads/tls.pem; cp {key} ~/leads/tls.key")
    return Path(certificate).read_text()


def enable_https(machines, authority):
    issue_certificate(machines, authority, days=30)
    page = (GUIDES / "certificates.md").read_text("utf-8")
    table = page.partition("```toml\n[node]\n")[2].partition("```")[0]
    machines.type(f"cat >~/table <<END\n{table}END")
    machines.type(
        """sed -i -e '/^listen = /d' -e "/^\\[node\\]/r $HOME/table" ~/leads/cluster.toml"""
    )
    return machines.type(CERTIFICATES["Enable HTTPS"][0])


def push_broken_files(machines):
    """Each mistake is refused with its cause, before any node changes."""
    before = node_state(machines)
    machines.type("cp -a ~/leads ~/good")
    secret = '[[consumer]]\\nname = "x"\\nurl = "http://10.0.0.20:8080"\\nauth.bearer = "%s"\\n'
    for mistake, cause in {
        "echo '[[route' >>cluster.toml": "invalid TOML",
        r"sed -i '/^\[\[route/,/^$/d; /^\[\[consumer/,/^$/d' cluster.toml": "truncated",
        "rm tls.key": "tls.key",
        "cp b.key tls.key": "private key of node b",
        "echo nonsense >c.key": "cluster.private_key",
        f"printf '{secret}' file:/etc/absent >>cluster.toml": "/etc/absent",
        "sed -i s,/var/lib/crowd,/opt/empty, cluster.toml": "expected /var/lib/crowd",
    }.items():
        output = machines.type(f"(cd ~/leads && {mistake})\n! {DEPLOY}")
        assert cause in output, mistake
        assert "No node was changed" in output, mistake
        machines.type("cp -a ~/good/. ~/leads")
    assert node_state(machines) == before

    # Only a start reveals that the node may not open a privileged port.
    output = machines.type(f"sed -i s/0.0.0.0:2443/0.0.0.0:443/ ~/leads/cluster.toml\n! {DEPLOY}")
    assert output.count("did not start") == 1
    changed = set(node_state(machines).splitlines()) - set(before.splitlines())
    assert [line.isdecimal() for line in changed] == [True], "one new PID, and no new file"
    machines.type("cp -a ~/good/. ~/leads && rm -r ~/good")


@pytest.mark.skipif(
    "CROWD_TEST_UPGRADE" not in os.environ, reason="set CROWD_TEST_UPGRADE=1; takes minutes"
)
@pytest.mark.parametrize(
    ("first_version", "machines"),
    [("this", "without pip"), ("0.4.0", "with packages"), (released.PREVIOUS, "with packages")],
    indirect=["machines"],
)
def test_no_request_fails_during_any_deployment(machines, traffic, tmp_path, first_version):
    if first_version == "this":
        follow(machines, "1. Generate the configuration")
        install_cluster(machines)
    elif reason := released.lack(first_version):
        pytest.skip(reason)
    else:
        old_tree = machines.unpack_release(first_version)
        old_page = blocks(old_tree / "docs/operate/production.md")
        machines.type(f"cd {old_tree}\n{old_page['1. Generate the configuration'][0]}")
        *earlier, last = old_page["2. Install the nodes"]
        if earlier:  # 0.4.0 is installed on each node by hand
            on_nodes(machines, earlier[-1])
        machines.type(f"{last}cd -")
    follow(machines, "3. Set up the load balancer")
    url = f"http://{machines.address('e')}"
    post_until_accepted(traffic, url, b'{"first": true}')
    load = traffic.load([url], "--seconds", "7200", rate=50)
    traffic.wait_acknowledged(50, WITHIN_S)

    if first_version != "this":
        assert f'version="{first_version}"' in machines.type(
            "curl -s http://10.0.0.13:2106/metrics"
        )
        print(machines.type(upgrade_block("cluster/deploy")))
    versions = machines.type("curl -s 'http://10.0.0.1[1-3]:2106/metrics'")
    assert versions.count(f'version="{__version__}"') == 3

    authority = Authority(tmp_path, "authority")
    print(enable_https(machines, authority))
    keys = machines.type("ssh root@10.0.0.12 'cd /etc/crowd && ls *.key'")
    assert keys.split() == ["b.key", "tls.key"]
    post = f"curl -fsS --cacert {authority.file} -d 1 https://10.0.0.15/leads"
    machines.type(f"{post} --retry 9 --retry-all-errors")

    pids = on_nodes(machines, PID)
    renewed = issue_certificate(machines, authority, days=90)
    print(machines.type(CERTIFICATES["Renew the HTTPS certificate"][0]))
    for _ in range(6):  # the load balancer rotates through the nodes
        assert ssl.get_server_certificate((machines.address("e"), 443)) == renewed

    machines.type("echo '<p>Thanks' >~/leads/thanks.html")
    machines.type("""sed -i '/^path = ".leads"/a response.file = "thanks.html"' ~/leads/*.toml""")
    print(machines.type(DEPLOY))
    assert machines.type("curl -fsS -d 1 'http://10.0.0.1[1-3]:2104/leads'").count("Thanks") == 3
    assert on_nodes(machines, PID) == pids

    push_broken_files(machines)

    # A machine that dies takes its requests in flight with it, so this one is shut down first.
    machines.type("ssh root@10.0.0.13 systemctl stop crowd")
    machines.kill("c")
    assert "--node" in machines.type(f"! {DEPLOY}")
    restart = "sed -i '/^retain = /d; /^admin_token = /a retain = \"1 GiB\"' ~/leads/cluster.toml"
    refusal = machines.type(f"{restart}\n! cluster/deploy ~/leads --node a --node b --wait 2s")
    assert "waiting for c to be ready" in refusal
    replace_node_c_with_d(machines, CERTIFICATES["Enable HTTPS"][0].partition("\n")[2])
    assert machines.type("\n".join([post] * 6)).count("Thanks") == 6

    traffic.wait_acknowledged(100, WITHIN_S)
    traffic.end_loads(load)
    figures = traffic.wait_delivered()
    statuses = Counter(each["status"] for each in lines(traffic.load_logs[1:]))
    print(figures, statuses)
    assert figures["missing"] == 0
    assert set(statuses) == {200}, [e for e in lines(traffic.load_logs[1:]) if e["status"] != 200]


@pytest.mark.extended
def test_failed_installation_leaves_the_node_as_it_was(machines):
    machines.type(SINGLE)
    state = "ssh root@10.0.0.11 'readlink /opt/crowd; ls /opt/crowd-releases /etc/crowd; cat /etc/crowd/*.toml'"
    before, pid = machines.type(state), on_nodes(machines, PID, "a")

    def fails(arguments, prefix=""):
        output = machines.type(
            f"! ssh root@10.0.0.11 '{prefix} cluster/systemd/install {arguments}'"
        )
        machines.type(READY)
        return output

    assert "never overwritten" in fails("leads.toml", "echo [limits] >>leads.toml;")
    assert "exit status 1" in fails("", "cp cluster/install saved; echo exit 1 >cluster/install;")
    other = r"mv saved cluster/install; echo node.admin_token=\"file:none\" >/etc/crowd/x;"
    assert "cannot load the token" in fails("/etc/crowd/x", other)
    other = r"echo node.data_dir=\"/srv/empty\" >/etc/crowd/x;"
    assert "expected /var/lib/crowd" in fails("/etc/crowd/x", other)
    in_place = r'cp /etc/crowd/node.toml saved; sed -i "/^name = .leads/a data_dir = \"/opt/empty\"" /etc/crowd/node.toml;'
    assert "expected /var/lib/crowd" in fails("", in_place)
    other = r"cat saved >/etc/crowd/node.toml; echo node.data_dir=\"/var/lib/crowd\" >/etc/crowd/x;"
    assert "found the node single; expected leads" in fails("/etc/crowd/x", other)
    assert on_nodes(machines, PID, "a") == pid
    # Only a start reveals that the node may not open a privileged port.
    other = r"echo node.name=\"leads\" >>/etc/crowd/x; echo node.listen=\":80\" >>/etc/crowd/x;"
    assert "did not start" in fails("/etc/crowd/x", other)
    machines.type("ssh root@10.0.0.11 rm /etc/crowd/x")
    assert machines.type(state) == before

    for _ in range(2):
        machines.type("ssh root@10.0.0.11 cluster/systemd/install")
    assert len(machines.type("ssh root@10.0.0.11 ls /opt/crowd-releases").split()) == 2
    assert machines.type("ssh root@10.0.0.11 cat /etc/crowd/node.toml").strip() in machines.type(
        "cat leads.toml"
    )


def test_reload_fails_if_the_node_rejects_the_file_and_data_can_be_moved(machines):
    machines.type(SINGLE)

    def on_node(commands):
        return machines.type(f"ssh root@10.0.0.11 '{commands}'")

    on_node("test -d /var/log/crowd")
    on_node(r'(echo "[limits]"; echo backlog = \"30 GiB\") >>/etc/crowd/node.toml')
    assert "reloaded" in on_node("systemctl reload crowd")
    assert "restart this node to apply the change of limits.backlog" in machines.type(READY)
    assert "warning: restart this node" in machines.type(
        "crowd status --admin http://10.0.0.11:2106"
    )
    on_node("echo API=10.0.0.20 >/etc/crowd/environment")
    on_node(r'sed -i "s|//.*:8080|//\${API}:8080|" /etc/crowd/node.toml')
    assert "the node rejected the file" in on_node("! systemctl reload crowd")

    on_node("systemctl stop crowd && mv /var/lib/crowd /opt/moved")
    on_node(r'sed -i "/^name = .leads/a data_dir = \"/opt/moved\"" /etc/crowd/node.toml')
    on_node("cluster/systemd/install")
    assert "restart this node" not in machines.type(READY)
    drop_in = on_node("cat /etc/systemd/system/crowd.service.d/*")
    assert "[Unit]\nRequiresMountsFor=/opt/moved\n" in drop_in

    # An upgrade while the disk is not mounted must not start the node on an empty directory.
    on_node("systemctl stop crowd && mv /opt/moved /opt/unmounted")
    assert "/opt/moved does not exist" in on_node("! cluster/systemd/install")
    on_node("test ! -e /opt/moved && mv /opt/unmounted /opt/moved")

    # The installer of 0.3.0 writes a unit that ignores the drop-in.
    on_node("sed -i s/node.toml/leftover.toml/ /etc/systemd/system/crowd.service.d/*")
    on_node("sed -i s/.CROWD_ARGS$// /etc/systemd/system/crowd.service")
    assert "--config /etc/crowd/node.toml" in on_node("cluster/systemd/install")


@pytest.mark.extended
@pytest.mark.parametrize("has_cluster_table", [True, False])
def test_a_single_node_becomes_three_and_keeps_its_messages(machines, traffic, has_cluster_table):
    (generate,) = PAGE["1. Generate the configuration"]
    add_files, add_members, renew, add_all = MEMBERSHIP["Grow a single node to three"]
    if has_cluster_table:
        machines.type(generate.partition(" --host 10.0.0.12")[0] + " --nodes 1")
        machines.type(DEPLOY)
    else:
        machines.type(SINGLE)
    with traffic.held():
        assert traffic.post(f"http://{machines.address('a')}:2104", b'{"n": 1}')[0] == 200
        if has_cluster_table:
            machines.type(add_files)
        else:
            rename = r"""sed -i -E 's/^\[nodes.a\]/[nodes.leads]/; s/"a\./"leads./' ~/leads/cluster.toml"""
            machines.type(f"{generate}{rename}\n{renew}")
        output = machines.type(add_members if has_cluster_table else add_all)
        assert "c is now a voting member" in output
        assert "[nodes.c]" in machines.type("ssh root@10.0.0.11 cat /etc/crowd/cluster.toml")
        machines.kill("a")
        post_until_accepted(traffic, f"http://{machines.address('c')}:2104", b'{"n": 2}')
    figures = traffic.wait_delivered()
    assert figures["acknowledged"] == 2
    assert figures["missing"] == 0


@pytest.mark.long
@pytest.mark.extended
def test_cluster_is_restored_and_then_recovered_with_all_its_messages(machines, traffic):
    guide, url = blocks(RECOVERY), f"http://{machines.address('e')}"

    def post(number):
        eventually("a 200", lambda: traffic.post(url, b'{"n": %d}' % number)[0] == 200)

    def lose(*names):
        for name in names:
            machines.kill(name)
            machines.boot(name)

    follow(machines, "1. Generate the configuration")
    install_cluster(machines)
    follow(machines, "3. Set up the load balancer")
    follow(machines, "5. Before you go live")
    machines.type(
        """sed -i '/^retain = /d; /^admin_token = /a retain = "1 GiB"' ~/leads/cluster.toml"""
    )
    machines.type(DEPLOY)
    assert "1 GiB" in machines.type("ssh root@10.0.0.13 cat /etc/crowd/cluster.toml")
    new_shell = RECOVERY.read_text("utf-8").partition("```sh\n")[2].partition("```")[0]
    machines.type(new_shell)
    with traffic.held():
        post(1)
        (back_up,) = guide["Back up"]
        (put_back,) = guide["After a restore or recovery"]
        assert "verified and current" in machines.type(back_up)
        assert machines.type(f"{back_up.strip()} >/dev/null").strip() == "", "cron would mail this"

        lose("a", "b", "c")
        take_out, *others = guide["Restore after losing all nodes"]
        machines.type(take_out)
        install_cluster(machines)
        assert "(7)" in machines.type(f"! curl -sS -d 0 {url}/leads"), "the connection is refused"
        assert "Nothing was written" in machines.type(f"! {back_up}")
        assert "1 message for upstream" in "".join(map(machines.type, [*others, put_back]))
        post(2)

        machines.type(back_up)
        lose("a", "b")
        *recover, install = guide["Recover after losing quorum"]
        assert "2 messages for upstream" in "".join(map(machines.type, recover))
        machines.type(install + put_back)
        post(3)
    assert "members: a (voter), b (voter), c (voter)" in machines.type(
        "crowd status --directory ~/leads"
    )
    figures = traffic.wait_delivered()
    assert (figures["acknowledged"], figures["missing"]) == (3, 0)

"""The configuration in docs/receive/reverse-proxy.md on three nodes, in front of real applications.

Tests with the `front` fixture run through crowd and through nginx, and expect the same results.
"""

import asyncio
import hashlib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path

import aiohttp
import httpx
import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually, free_ports, listens
from tests.integration.pass_through_apps import PASSWORD
from tests.integration.proxies import PLACES

ROOT = Path(__file__).parents[2]
MIB = 1 << 20
LOGGED_IN = {"Authorization": "yes"}
NGINX = """
daemon off; master_process off; pid {0}/pid; error_log {0}/errors;
events {{}}
http {{
    access_log off; client_body_temp_path {0}/a; proxy_temp_path {0}/b; fastcgi_temp_path {0}/c;
    uwsgi_temp_path {0}/d; scgi_temp_path {0}/e;
    map $http_upgrade $connection_upgrade {{ default upgrade; '' close; }}
    server {{
        listen 127.0.0.1:{1};
        client_max_body_size 0;
        location / {{
            proxy_pass {2}; proxy_http_version 1.1; proxy_buffering off; proxy_request_buffering off;
            proxy_set_header Host $http_host;
            proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $connection_upgrade;
        }}
    }}
}}
"""


class Applications:
    """The process that runs `pass_through_apps`."""

    def __init__(self, directory):
        self.directory, self.port = directory, free_ports(1) + 5
        self.url = f"http://127.0.0.1:{self.port}"
        self.start()

    def start(self):
        module = "tests.integration.pass_through_apps"
        command = [sys.executable, "-m", module, str(self.port), self.directory]
        self._process = subprocess.Popen(command, cwd=ROOT)
        eventually("the applications", lambda: listens(self.port))

    def stop(self):
        self._process.kill()
        self._process.wait()

    def seen(self, what):
        return httpx.get(f"{self.url}/seen").json()[what]


def guide_configuration(apps):
    page = (ROOT / "docs/receive/reverse-proxy.md").read_text("utf-8")
    text = re.search(r"```toml\n(.*?)```", page, re.DOTALL)[1]
    return tomllib.loads(text.replace("http://127.0.0.1:8080", apps.url))


@pytest.fixture(scope="module")
def apps(tmp_path_factory):
    running = Applications(tmp_path_factory.mktemp("apps"))
    yield running
    running.stop()


@pytest.fixture(scope="module")
def nodes(apps, tmp_path_factory):
    running = Nodes(tmp_path_factory.mktemp("nodes"), extra=guide_configuration(apps))
    yield running
    running.close()


@pytest.fixture(params=["crowd", "nginx"])
def front(request, apps, nodes, tmp_path):
    """The URL of a proxy in front of the applications."""
    if request.param == "crowd":
        yield nodes.nodes["a"].http
        return
    program, port = shutil.which("nginx", path=PLACES), free_ports(1)
    if program is None:
        pytest.skip("nginx is not installed")
    (tmp_path / "nginx.conf").write_text(NGINX.format(tmp_path, port, apps.url))
    with subprocess.Popen([program, "-p", tmp_path, "-e", "errors", "-c", "nginx.conf"]) as nginx:
        try:
            eventually("nginx", lambda: listens(port))
            yield f"http://127.0.0.1:{port}"
        finally:
            nginx.terminate()


def log_in(client, password):
    client.get("/admin/login/")
    form = {"username": "ada", "password": password, "next": "/admin/"}
    form["csrfmiddlewaretoken"] = client.cookies["csrftoken"]
    return client.post("/admin/login/", data=form)


def upload(url, mebibytes, *, chunked):
    """Upload `mebibytes` MiB; return the digest of the data and the one that the API computed."""
    block, digest = random.Random(1).randbytes(MIB), hashlib.sha256()
    for _ in range(mebibytes):
        digest.update(block)
    headers = LOGGED_IN if chunked else {**LOGGED_IN, "Content-Length": str(mebibytes * MIB)}
    body = (block for _ in range(mebibytes))
    response = httpx.put(f"{url}/upload", content=body, headers=headers, timeout=120)
    return digest.hexdigest(), response.json()


def resident_mib(pid, line):
    return int(re.search(rf"{line}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def test_django_admin_login_and_upload(front):
    with httpx.Client(base_url=front, headers={"Origin": front}, timeout=60) as client:
        wrong = log_in(client, "wrong")
        assert "Please enter the correct username and password" in wrong.text
        right = log_in(client, PASSWORD)
        assert (right.status_code, right.headers["location"]) == (302, "/admin/")
        assert "Site administration" in client.get("/admin/").text
        content = random.Random(1).randbytes(5 * MIB)
        form = {"csrfmiddlewaretoken": client.cookies["csrftoken"]}
        response = client.post("/admin/upload/", data=form, files={"file": content})
        assert response.text == hashlib.sha256(content).hexdigest()


def test_get_of_the_stored_path_reaches_the_api_with_its_host(front):
    assert httpx.get(f"{front}/leads").json() == {"host": front.removeprefix("http://")}


def test_websocket(front):
    async def talk():
        async with (
            aiohttp.ClientSession() as session,
            session.ws_connect(f"{front}/ws", protocols=["echo"]) as ws,
        ):
            for size in (1, 200, 3 * MIB):
                data = random.Random(size).randbytes(size)
                await ws.send_bytes(data)
                assert await ws.receive_bytes(timeout=60) == data
            await ws.send_bytes(b"bye")
            return ws.protocol, (await ws.receive(timeout=60)).data

    assert asyncio.run(talk()) == ("echo", 4000)


def test_open_stream_is_counted(nodes):
    node = nodes.nodes["b"]

    def reports(count):
        sample = f'crowd_pass_through_in_flight{{kind="stream"}} {count}.0'
        return sample in httpx.get(f"{node.admin}/metrics").text

    with httpx.stream("GET", f"{node.http}/events"):
        eventually("the stream's slot", lambda: reports(1))
    eventually("the slot's release", lambda: reports(0))


def test_event_stream_in_response_to_a_post_is_not_buffered(front):
    events = []
    with httpx.stream("POST", f"{front}/events", content="a b c", timeout=60) as response:
        for line in filter(None, response.iter_lines()):
            events.append(line)
            httpx.post(f"{front}/acknowledge")
    assert events == ["data: a", "data: b", "data: c"]


@pytest.mark.parametrize("chunked", [False, True])
def test_upload_larger_than_any_limit_of_stored_routes(front, chunked):
    sent, received = upload(front, 70, chunked=chunked)
    assert received == sent


def test_client_that_sends_everything_first_reads_an_early_rejection(nodes):
    for _ in range(20):  # the API's close races with the next write to it
        client = HTTPConnection(nodes.nodes["a"].http.removeprefix("http://"), timeout=60)
        client.request("PUT", "/upload", bytes(8 * MIB))
        response = client.getresponse()
        assert (response.status, response.read()) == (401, b"log in first")
        client.close()


@pytest.mark.long
def test_git_push_and_clone_of_50_mb(front, apps, tmp_path):
    def git(*arguments, cwd=tmp_path):
        identity = ["-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
        command = ["git", *identity, *arguments]
        return subprocess.run(command, cwd=cwd, check=True, capture_output=True, timeout=120).stdout

    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    name, content = f"{tmp_path.name}.git", random.Random(1).randbytes(50_000_000)
    git("init", "--bare", "--initial-branch=main", name, cwd=apps.directory)
    git("init", "--initial-branch=main")
    (tmp_path / "large").write_bytes(content)
    git("add", "large")
    git("commit", "-m", "Add a large file")
    git("push", f"{front}/git/{name}", "main")
    git("clone", f"{front}/git/{name}", "clone")
    assert git("rev-parse", "HEAD", cwd=tmp_path / "clone") == git("rev-parse", "HEAD")
    assert (tmp_path / "clone/large").read_bytes() == content


@pytest.mark.long
def test_upload_of_1_gib_in_bounded_memory(front, nodes):
    pid = nodes.nodes["a"].pid
    before = resident_mib(pid, "VmRSS")
    sent, received = upload(front, 1024, chunked=False)
    peak = resident_mib(pid, "VmHWM")
    print(f"{front}: node a had {before:.1f} MiB before, and {peak:.1f} MiB at its peak")
    assert received == sent
    assert peak - before < 32


def test_outage_stores_leads_and_fails_logins(apps, nodes):
    apps.stop()
    try:
        for name in nodes.nodes:
            assert nodes.post(name, name.encode())[0] == 200
            assert nodes.post(name, f"password={PASSWORD}".encode(), "/admin/login/")[0] == 502
    finally:
        apps.start()
    eventually("the leads", lambda: set(apps.seen("leads")) == set(nodes.nodes))
    files = [path for path in nodes.directory.rglob("*") if path.is_file()]
    assert [path for path in files if PASSWORD.encode() in path.read_bytes()] == []


def test_node_that_starts_without_a_quorum_passes_requests_through(nodes):
    nodes.kill(*nodes.nodes)
    directory, url = nodes.directory / "nodes", nodes.nodes["a"].http
    port = int(url.rpartition(":")[2])
    eventually("the killed node's port to close", lambda: not listens(port))
    command = [
        Path(sys.executable).with_name("twistd"),
        "-n",
        "--pidfile=",
        "crowd",
        "-c",
        "a.toml",
    ]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as alone:
        try:
            eventually("the node", lambda: listens(port))
            sent, received = upload(url, 2, chunked=True)
            assert (received, nodes.post("a")[0]) == (sent, 503)
        finally:
            alone.kill()
    nodes.up()


@pytest.mark.parametrize("workers", [0, 2])
def test_reload_and_shutdown_close_streams_in_an_orderly_way(apps, tmp_path, workers):
    """The node has only pass-through routes. A reload changes `/ws`, and leaves `/events` alone."""
    route = {"store": False, "upstream": apps.url}
    routes = [{"path": "/<path:rest>", **route}, {"path": "/ws", "timeout": "77 s", **route}]
    single = Nodes(tmp_path, size=1, extra={"node": {"workers": workers}, "route": routes})
    node, file = single.nodes["a"], tmp_path / "nodes/a.toml"
    closed_before = len(apps.seen("close_codes"))

    async def talk():
        async with aiohttp.ClientSession(node.http) as session, session.get("/events") as events:
            assert await events.content.readline() == b"data: hello\n"
            for signal_number in (signal.SIGHUP, signal.SIGTERM):
                async with session.ws_connect("/ws", protocols=["echo"]) as ws:
                    assert not events.content.is_eof()
                    file.write_text(file.read_text().replace("77 s", "78 s"))
                    os.kill(node.pid, signal_number)
                    assert (await ws.receive(timeout=60)).data == 1001
                await asyncio.to_thread(
                    eventually, "the reload", lambda: "route /ws changed" in single.log("a")
                )
            assert await events.content.read() == b"\n"  # raises if the response is incomplete

    try:
        asyncio.run(talk())
        eventually("both Close frames", lambda: len(apps.seen("close_codes")) == closed_before + 2)
        assert 1006 not in apps.seen("close_codes")  # 1006 means that the connection was dropped
        eventually("the node's end", lambda: "stopped" in single.log("a"))
        assert "Traceback" not in single.log("a")
    finally:
        single.close()


def test_reload_closes_a_stream_whose_path_gets_a_guard(apps, tmp_path):
    routes = [{"path": "/<path:rest>", "store": False, "upstream": apps.url}]
    single = Nodes(tmp_path, size=1, extra={"route": routes})
    node, file = single.nodes["a"], tmp_path / "nodes/a.toml"
    guarded = '[[route]]\npath = "/events"\nallow_from = ["192.0.2.0/24"]\n'
    try:
        with httpx.stream("GET", f"{node.http}/events", timeout=60) as events:
            file.write_text(file.read_text().replace("[[route]]", f"{guarded}[[route]]"))
            os.kill(node.pid, signal.SIGHUP)
            assert events.read() == b"data: hello\n\n"
        assert httpx.get(events.url, timeout=60).status_code == 403
    finally:
        single.close()


def test_reload_ends_a_revoked_clients_read_on_a_stored_route(apps, tmp_path):
    routes = [{"path": "/events", "reads": "proxy", "upstream": apps.url}]
    single = Nodes(tmp_path, size=1, extra={"route": routes})
    node, file = single.nodes["a"], tmp_path / "nodes/a.toml"
    guarded = '[[route]]\nallow_from = ["192.0.2.0/24"]'
    try:
        with httpx.stream("GET", f"{node.http}/events", timeout=40) as events:
            file.write_text(file.read_text().replace("[[route]]", guarded))
            os.kill(node.pid, signal.SIGHUP)
            with pytest.raises(httpx.ReadError):
                events.read()
    finally:
        single.close()


@pytest.fixture(params=[0, 1], ids=["no workers", "workers"])
def missed_revocation(apps, tmp_path, request):
    """A cluster whose member c is stopped, and lacks the `allow_from` of the others."""
    routes = [{"path": "/events", "store": False, "upstream": apps.url}]
    cluster = Nodes(tmp_path, size=3, extra={"node": {"workers": request.param}, "route": routes})
    try:
        for node in cluster.nodes.values():  # this waits until its first file is committed
            assert main(["reload", str(node.pid)]) == 0
        cluster.term("c")
        cluster.leader()
        for node in map(cluster.nodes.get, "ab"):
            file, path = Path(node.config), 'path = "/events"'
            file.write_text(
                file.read_text("utf-8").replace(path, f'{path}\nallow_from = ["192.0.2.0/24"]'),
                "utf-8",
            )
            assert main(["reload", str(node.pid)]) == 0
        yield cluster
    finally:
        cluster.close()


def first_response_of_c(cluster, client):
    def open_stream():
        with suppress(httpx.ConnectError):
            return client.send(request, stream=True)

    request = client.build_request("GET", f"{cluster.nodes['c'].http}/events")
    cluster.spawn("run", "--config", cluster.nodes["c"].config)
    return eventually("a response", open_stream)


def test_returning_member_proxies_nothing_for_a_revoked_client(missed_revocation):
    with httpx.Client(timeout=60) as client:
        assert first_response_of_c(missed_revocation, client).status_code == 503


def test_stream_ends_once_its_node_learns_of_a_revocation(missed_revocation):
    cluster = missed_revocation
    cluster.kill("a", "b")
    with httpx.Client(timeout=60) as client:
        events = first_response_of_c(cluster, client)
        assert events.status_code == 200
        cluster.spawn("run", "--config", cluster.nodes["a"].config)
        cluster.spawn("run", "--config", cluster.nodes["b"].config)
        assert events.read() == b"data: hello\n\n"
        assert client.get(events.url).status_code == 503

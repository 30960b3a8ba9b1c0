"""Admission checks on real nodes, exercised with real HTTP clients and a real browser."""

from __future__ import annotations

import asyncio
import hmac
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

import aiohttp
import httpx
import pytest
import requests
from standardwebhooks import Webhook

from crowd.cli.dev.local_cluster import NodeNotReadyError
from tests.integration.applications import serving
from tests.integration.browser import LACK, Browser
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.pages import CHROMIUM, Pages

ROOT = Path(__file__).parents[2]
KEY, OTHER = "crowd_one", "crowd_two"
BODY = '{"message": "this is a lead message"}'


def route(path="/leads", **policy):
    return {"path": path, "methods": ["POST"], **policy}


def keys(**named):
    return [
        {"name": name, "sha256": [sha256(key.encode()).hexdigest()]} for name, key in named.items()
    ]


def sent(nodes):
    """Return the requests that the consumer has received."""
    return [json.loads(line) for line in Path(nodes.sinks[0]).read_text("utf-8").splitlines()]


@pytest.fixture
def pages(tmp_path):
    served = Pages(tmp_path / "browser")
    yield served
    served.close()


@pytest.fixture
def open_node(tmp_path):
    """Return a function that starts one node with the given routes and a recording consumer."""
    opened = []

    def start(*routes):
        consumer = free_ports(1) + 5
        nodes = Nodes(
            tmp_path, size=1, upstream=f"http://127.0.0.1:{consumer}", extra={"route": [*routes]}
        )
        opened.append(nodes)
        nodes.sink(consumer)
        return nodes

    yield start
    for nodes in opened:
        nodes.close()


def curl(url, *arguments):
    command = ["curl", "-sS", "-o", "/dev/null", "-w", "%{http_code}", "--data", BODY]
    done = subprocess.run([*command, *arguments, url], capture_output=True, check=True, timeout=60)
    return int(done.stdout)


def node_fetch(url, headers):
    script = (
        f"fetch({json.dumps(url)}, {{method: 'POST', body: {json.dumps(BODY)}, "
        f"headers: {json.dumps(headers)}}}).then(response => console.log(response.status))"
    )
    done = subprocess.run(["node", "-e", script], capture_output=True, check=True, timeout=60)
    return int(done.stdout)


async def with_aiohttp(url, headers):
    async with (
        aiohttp.ClientSession() as session,
        session.post(url, data=BODY, headers=headers) as response,
    ):
        await response.read()
        return response.status


def test_api_keys_are_checked_for_real_clients(open_node):
    """Every client is accepted with a valid key and rejected otherwise. Keys are not forwarded."""
    nodes = open_node(
        route(key=keys(shop=KEY, other=OTHER), key_from=["bearer", "basic", "header:X-Api-Key"])
    )
    url = nodes.nodes["a"].http + "/leads"

    def statuses(key):
        bearer, own = {"Authorization": f"Bearer {key}"}, {"X-Api-Key": key}
        found = [
            curl(url, "-H", f"Authorization: Bearer {key}"),
            curl(url, "-u", f"shop:{key}"),
            requests.post(url, BODY, headers=bearer, timeout=60).status_code,
            requests.post(url, BODY, auth=("shop", key), timeout=60).status_code,
            httpx.post(url, content=BODY, headers=own).status_code,
            httpx.post(url, content=BODY, auth=("shop", key)).status_code,
            asyncio.run(with_aiohttp(url, own)),
            asyncio.run(with_aiohttp(url, bearer)),
        ]
        if shutil.which("node"):
            found.append(node_fetch(url, bearer))
        return found

    accepted = statuses(KEY)
    assert set(accepted) == {200}
    assert set(statuses("crowd_unknown")) == {401}
    assert requests.post(url, BODY, timeout=60).status_code == 401
    assert requests.post(url, BODY, auth=("shop", OTHER), timeout=60).status_code == 401
    large = requests.post(url, "x" * 900_000, timeout=60, headers={"Expect": "100-continue"})
    assert large.status_code == 401
    eventually("all are delivered", lambda: len(sent(nodes)) == len(accepted))
    for request in sent(nodes):
        names = {name.lower() for name, _ in request["headers"]}
        assert not names & {"authorization", "x-api-key"}
    assert KEY not in nodes.log("a")


def test_revoked_key_is_rejected_after_sighup(open_node):
    """Also checks that `crowd check` prints the configured keys."""
    nodes = open_node(route(key=keys(shop=KEY, other=OTHER)))
    node = nodes.nodes["a"]
    url, file = node.http + "/leads", Path(node.config)
    assert curl(url, "-H", f"Authorization: Bearer {OTHER}") == 200
    text = file.read_text("utf-8")
    file.write_text(text.replace(keys(other=OTHER)[0]["sha256"][0], "0" * 64))
    os.kill(node.pid, signal.SIGHUP)
    eventually(
        "the revoked key is rejected",
        lambda: curl(url, "-H", f"Authorization: Bearer {OTHER}") == 401,
    )
    assert curl(url, "-H", f"Authorization: Bearer {KEY}") == 200
    assert "policy of route /leads changed" in nodes.log("a")
    command = [sys.executable, "-m", "crowd.cli", "check", "--all", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert 'route[/leads].key[shop].name = "shop"' in done.stdout


def test_webhook_signature_is_verified_across_secret_rotation(open_node, tmp_path):
    """The secret comes from a file that is replaced while the node runs."""
    secret = tmp_path / "github"
    secret.write_text("It's a Secret to Everybody\n")
    nodes = open_node(route(signature={"form": "github", "secrets": [f"file:{secret}"]}))
    node = nodes.nodes["a"]
    own = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"

    responses = []

    def post(signature):
        headers = {"X-Hub-Signature-256": f"sha256={signature}"}
        responses.append(
            requests.post(node.http + "/leads", "Hello, World!", headers=headers, timeout=60)
        )
        return responses[-1]

    assert post(own).status_code == 200
    assert post("0" * 64).json()["type"] == "/problems/wrong-signature"
    secret.write_text("another one")
    os.kill(node.pid, signal.SIGHUP)
    eventually("the old secret is rejected", lambda: post(own).status_code == 403)
    assert post(hmac.digest(b"another one", b"Hello, World!", "sha256").hex()).status_code == 200
    secret.write_text("")
    os.kill(node.pid, signal.SIGHUP)
    eventually("the reload error in the log", lambda: "cannot load the secret" in nodes.log("a"))
    emptied = hmac.digest(b"another one", b"Hello, World!", "sha256").hex()
    eventually("the emptied secret is revoked", lambda: post(emptied).status_code == 503)
    log = nodes.log("a")
    assert "Everybody" not in log
    assert "another one" not in log
    nodes.term("a")
    with pytest.raises(NodeNotReadyError, match="github: cannot load the secret"):
        nodes.up()
    accepted = sum(response.status_code == 200 for response in responses)
    eventually("delivery of the signed requests", lambda: len(sent(nodes)) == accepted)
    names = [{name for name, _ in request["headers"]} for request in sent(nodes)]
    assert all("X-Hub-Signature-256" in each for each in names)


def test_rate_limit_survives_the_rotation_of_a_secret(open_node, tmp_path):
    secret = tmp_path / "github"
    secret.write_text("old secret")
    signature = {"type": "github", "secrets": [f"file:{secret}"]}
    node = open_node(route(signature=signature, rate="1/h")).nodes["a"]

    def post(key):
        headers = {"X-Hub-Signature-256": "sha256=" + hmac.digest(key, b"x", "sha256").hex()}
        return requests.post(node.http + "/leads", "x", headers=headers, timeout=60).status_code

    assert post(b"old secret") == 200
    secret.write_text("new secret")
    os.kill(node.pid, signal.SIGHUP)
    eventually("the old secret is rejected", lambda: post(b"old secret") == 403)
    assert post(b"new secret") == 429


def test_invalid_requests_are_rejected_before_storage(open_node, tmp_path):
    """Covers the media type, JSON syntax, schema, body size and rate limit."""
    schema = tmp_path / "lead.json"
    schema.write_text('{"required": ["message"], "properties": {"message": {"type": "string"}}}')
    content = {"types": ["application/json"], "schema": str(schema), "body": "64 KiB"}
    nodes = open_node(
        route(content=content), route("/slow", rate={"limit": "1/min", "by": "address"})
    )
    url = nodes.nodes["a"].http

    def post(body, kind="application/json", path="/leads"):
        return requests.post(url + path, body, headers={"Content-Type": kind}, timeout=60)

    assert post(BODY).status_code == 200
    assert post("{", "text/plain").status_code == 415
    malformed = post('{"message": "x",}')
    assert (malformed.status_code, malformed.json()["offset"]) == (400, 16)
    other = post('{"message": 5}')
    assert (other.status_code, other.json()["pointer"]) == (422, "/message")
    assert post("x" * 70_000).status_code == 413
    assert curl(url + "/leads", "-H", "Content-Type: application/json") == 200
    early = [post(BODY, path="/slow") for _ in range(2)]
    assert [response.status_code for response in early] == [200, 429]
    assert 0 < int(early[1].headers["Retry-After"]) <= 60
    metrics = requests.get(nodes.nodes["a"].admin + "/metrics", timeout=60).text
    for reason in ("unsupported-type", "malformed-body", "schema-mismatch", "body-too-large"):
        assert f'crowd_door_refused_total{{reason="{reason}"}} 1.0' in metrics
    eventually("delivery of the valid requests", lambda: len(sent(nodes)) == 3)


needs_browser = pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")

SCRIPT = """
const url = "%s";
const json = {"Content-Type": "application/json", "Authorization": "Bearer %s"};
async function post(options, path = "/leads") {
    try {
        const response = await fetch(url + path, {method: "POST", ...options});
        const body = await response.json();
        return [response.status, body.type || body.status, response.headers.has("Crowd-Message-Id")];
    } catch (error) {
        return [0, error.name, false];
    }
}
async function found() {
    const form = new FormData();
    form.append("a", "b");
    return {
        json: await post({headers: json, body: '{"a": 1}'}),
        anonymous: await post({headers: {"Content-Type": "application/json"}, body: "{}"}),
        method: await post({headers: json, method: "PUT", body: "{}"}),
        open: await post({body: form}, "/open"),
        alive: await post({body: "kept", keepalive: true}, "/open"),
        closed: await post({body: "{}"}, "/closed"),
        beacon: navigator.sendBeacon(url + "/open", "from a beacon"),
    };
}
"""


@pytest.mark.alone
@needs_browser
def test_cors_allows_only_configured_origin_in_browser(open_node, pages):
    """A page on an allowed origin can post and read responses and errors; other origins cannot."""
    cors = {"origins": [f"http://127.0.0.1:{pages.port}"], "headers": ["*"]}
    nodes = open_node(
        route(cors=cors, key=keys(shop=KEY)), route("/open", cors=cors), route("/closed")
    )
    url = nodes.nodes["a"].http
    mine = pages.run(SCRIPT % (url, KEY))
    assert mine == {
        "json": [200, "OK", True],
        "anonymous": [401, "/problems/no-credential", False],
        "method": [0, "TypeError", False],  # the preflight denies the method
        "open": [200, "OK", True],
        "alive": [200, "OK", True],
        "closed": [0, "TypeError", False],  # stored anyway: simple requests have no preflight
        "beacon": True,
    }
    eventually("delivery of the beacon", lambda: len(sent(nodes)) == 5)
    theirs = pages.run(SCRIPT % (url, KEY), host="localhost")
    assert theirs.pop("beacon")  # sent, but rejected
    assert {status for status, _, _ in theirs.values()} == {0}
    eventually("delivery from the route without CORS", lambda: len(sent(nodes)) == 6)


@pytest.mark.alone
@pytest.mark.skipif(LACK is not None, reason=str(LACK))
def test_html_form_post_redirects_to_thanks_page(open_node, tmp_path):
    """A real browser submits the form in docs/receive/browsers.md from another host."""
    form = re.search(
        r"^<form.*?</form>",
        (ROOT / "docs/receive/browsers.md").read_text(),
        re.MULTILINE | re.DOTALL,
    )[0]

    def shop(environ, start_response):
        start_response("200 OK", [("Content-Type", "text/html")])
        page = "We call you back" if environ["PATH_INFO"] == "/thanks" else form
        return [page.encode()]

    with serving(shop) as url:
        nodes = open_node(route("/call-me", thanks=f"{url}/thanks"))
        form = form.replace("https://crowd.example", nodes.nodes["a"].http)
        browser = Browser(tmp_path / "browser")
        try:
            browser.open(url.replace("127.0.0.1", "localhost"))
            browser.type("input", "ada@example.org")
            browser.click("button")
            eventually("thanks", lambda: browser.text() == "We call you back")
        finally:
            browser.close()
    eventually("the form", lambda: len(sent(nodes)) == 1)
    (got,) = sent(nodes)
    assert got["sha256"] == sha256(b"email=ada%40example.org").hexdigest()


def test_slow_body_validation_does_not_block_other_producers(open_node):
    """While the validation process is suspended, only the request with a large body waits."""
    nodes = open_node(route(content={"json": True}))
    node = nodes.nodes["a"]
    url = node.http + "/leads"

    def post(body):
        return httpx.post(url, content=body, timeout=60).status_code

    large = b"[%s]" % b",".join([b"1"] * 100_000)
    assert post(large) == 200
    assert post(large + b"x") == 400
    (checker,) = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split()
    os.kill(int(checker), signal.SIGSTOP)
    with ThreadPoolExecutor(1) as threads:
        posted = threads.submit(post, large)
        for _ in range(10):
            assert post(b"{}") == 200
        assert not posted.done()
        os.kill(int(checker), signal.SIGCONT)
        assert posted.result() == 200
    os.kill(int(checker), signal.SIGKILL)
    eventually("a new validation process", lambda: post(large) == 200)


def test_standard_webhooks_signature_verifies_with_renamed_headers(open_node, tmp_path):
    """Signs with the Standard Webhooks library. Svix and others only rename its headers."""
    text = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
    secret = tmp_path / "secret"
    secret.write_text(text)
    acme = {"header": "Acme-Signature", "id": "Acme-Id", "timestamp": "Acme-Timestamp"}
    forms = {
        "Webhook": {"form": "standard"},
        "Svix": {"form": "svix"},
        "Acme": {"form": "standard", **acme},
    }
    routes = [
        route(f"/{name}", signature={"secrets": [f"file:{secret}"], **form})
        for name, form in forms.items()
    ]
    node = open_node(*routes).nodes["a"]
    now = datetime.now(UTC)
    signature = Webhook(text).sign("msg_1", now, BODY)

    def post(path, prefix):
        parts = {"Id": "msg_1", "Timestamp": str(int(now.timestamp())), "Signature": signature}
        headers = {f"{prefix}-{part}": value for part, value in parts.items()}
        return requests.post(f"{node.http}/{path}", BODY, headers=headers, timeout=60).status_code

    assert [post(name, name) for name in forms] == [200, 200, 200]
    assert [post(name, "Other") for name in forms] == [403, 403, 403]

"""Sends the same requests through two versions of crowd, and lists what they deliver differently.

Each version is a real node, which is observed only through its ports. Both get one file, made from
the examples of the older version's manual. Each example has a path prefix, such as ``/e7``, so that
the examples do not affect each other. Only what needs another server, or slows delivery, is removed.
"""

from __future__ import annotations

import gzip
import json
import os
import re
import socket
import socketserver
import subprocess
import sys
import threading
import tomllib
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from hashlib import sha256
from http.client import HTTPResponse
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple
from urllib.request import urlopen

from crowd.cli.toml_text import format_toml
from crowd.config import aliases
from tests.integration.cluster import eventually, free_ports

API_KEY = b"crowd_differential"
SECRET = "whsec_" + "B" * 32

_TOML_BLOCK = re.compile(r"^( *)```toml\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
_DEFAULT_ROUTES = [
    {"path": "/leads", "methods": ["GET", "POST", "PUT", "DELETE"]},
    {"path": "/shops/<shop>"},
    {"path": "/readings", "bulk": True},
]
_CATCH_ALL = {"path": "/<path:rest>", "store": False, "upstream": ""}
_CONSUMER_KEYS = {
    "batch", "exclude", "filter", "format", "forward_headers", "gzip", "headers", "idempotent",
    "keep_host", "order", "pass_headers", "path", "signing_secrets", "transform",
}  # fmt: skip
"""The options that decide what an HTTP consumer receives."""
_GUARDS = {"allow_from", "content", "key", "rate", "signature"}

_MESSAGE_ID = re.compile(rb"[0-9a-f]{8}-[0-9a-f]{16}")
_VOLATILE = re.compile(
    rb"%b|\d{4}-\d\d-\d\dT[\d:.]+Z|(?<=\"crowdposition\":)\"?\d+\"?" % _MESSAGE_ID.pattern
)
_VOLATILE_HEADERS = {
    b"ce-crowdposition", b"crowd-position", b"crowd-position-first", b"crowd-position-last",
    b"crowd-through", b"webhook-timestamp",
}  # fmt: skip
"""Headers with a value from the cluster's identity, its log or the clock."""


class Example(NamedTuple):
    """Routes and consumers as TOML tables with today's names, without prefixes and URLs."""

    routes: list[dict]
    consumers: list[dict]

    @property
    def is_guarded(self):
        return bool(_GUARDS & self.routes[0].keys())


class Request(NamedTuple):
    method: bytes
    target: bytes
    headers: list[tuple[bytes, bytes]]
    body: bytes

    def header(self, name):
        return b", ".join(value for each, value in self.headers if each.lower() == name)

    def serialize(self):
        lines = b"".join(b"%b: %b\r\n" % each for each in self.headers)
        head = b"%b %b HTTP/1.1\r\n%b" % (self.method, self.target, lines)
        return b"%bContent-Length: %d\r\n\r\n%b" % (head, len(self.body), self.body)


class Case(NamedTuple):
    """A request to the route `route` of an example, perhaps in another spelling."""

    example: Example
    route: dict
    request: Request


class Outcome(NamedTuple):
    """A node's status for a case, and its deliveries by (receiver, index in a bulk request)."""

    status: int
    deliveries: dict[tuple[str, int], Request]


class Difference(NamedTuple):
    """One `part` of a delivery that changed: "line", "body", a header's name, or "delivery" itself.

    `consumer` is None for an upstream. `status` is the newer version's response to the producer.
    """

    case: Case
    consumer: dict | None
    status: int
    part: str
    old: bytes | None
    new: bytes | None


def examples_in(texts):
    """Return the distinct examples in TOML texts, completed with default routes or a consumer."""
    examples = []
    for text in texts:
        content = aliases.with_new_names(tomllib.loads(text))
        routes, consumers = content.get("route", []), content.get("consumer", [])
        if not (routes or consumers) or isinstance(routes, dict):
            continue
        routes = [_without_other_servers(each) for each in routes] or _DEFAULT_ROUTES
        consumers = [{key: each[key] for key in each.keys() & _CONSUMER_KEYS} for each in consumers]
        example = Example(routes, consumers or [{}])
        if example not in examples:
            examples.append(example)
            if example.is_guarded:  # also as in front of an application
                examples.append(example._replace(routes=[*routes, _CATCH_ALL]))
    return examples


def manual_blocks(tree):
    pages = [tree / "README.md", *sorted((tree / "docs").rglob("*.md"))]
    texts = (page.read_text("utf-8") for page in pages)
    return [dedent(block[2]) for text in texts for block in _TOML_BLOCK.finditer(text)]


def _without_other_servers(route):
    route = {key: value for key, value in route.items() if key not in {"certificate", "jwt"}}
    if "key" in route:
        route["key"] = [route["key"][0] | {"sha256": [sha256(API_KEY).hexdigest()]}]
    if route.pop("signature", {}).get("type") == "github":
        route["signature"] = {"type": "github", "secrets": ["env:SECRET"]}
    if route.get("bulk"):
        route.pop("response", None)  # only the default response lists each message's id
    if "rate" in route:
        route["rate"] = {"limit": "10000/s"}
    if "allow_from" in route:
        route["allow_from"] = ["127.0.0.0/8"]
    if "content" in route:
        route["content"] = {key: each for key, each in route["content"].items() if key != "schema"}
    return route


def _configuration(examples, port, sink_url):
    """Return a file with the names that every release accepts."""
    routes, consumers = [], []
    for number, example in enumerate(examples):
        own = [each | {"path": f"/e{number}{each['path']}"} for each in example.routes]
        routes += [each | {"upstream": sink_url} if "upstream" in each else each for each in own]
        stored = [each["path"] for each in own if each.get("store", True)]
        consumers += [
            _consumer_table(options, f"e{number}-{index}", sink_url) | {"routes": stored}
            for index, options in enumerate(example.consumers)
            if stored
        ]
    http, admin = (f"tcp:{each}:interface=127.0.0.1" for each in (port, port + 2))
    return format_toml({
        "node": {"directory": "data", "http": [http], "admin": admin},
        "route": [aliases.with_old_keys(each, "route") for each in routes],
        "consumer": [aliases.with_old_keys(each, "consumer") for each in consumers],
    })  # fmt: skip


def _consumer_table(options, name, sink_url):
    consumer = options | {"name": name, "url": f"{sink_url}/{name}"}
    if "path" in options:
        consumer |= {"url": sink_url, "path": f"/{name}{options['path']}"}
    if "order" in options:
        consumer["on_dead"] = "release"
    if "headers" in options:
        consumer["headers"] = {
            header: "env:SECRET" if value.startswith(("env:", "file:")) else value
            for header, value in options["headers"].items()
        }
    if "signing_secrets" in options:
        consumer["signing_secrets"] = ["env:SECRET"]
    if "batch" in options:  # which messages share a batch depends on timing
        batch_format = options["batch"].get("format", "ndjson")
        old_format = aliases.old_value("consumer.batch.format", batch_format)
        consumer["batch"] = {"format": old_format, "count": 1}
    return consumer


class _Sink(socketserver.StreamRequestHandler):
    """Records requests without interpreting them. Its response also satisfies a ``_bulk`` client."""

    def handle(self):
        with suppress(ConnectionError):
            while line := self.rfile.readline():
                method, target, _ = line.split(b" ")
                lines = iter(lambda: self.rfile.readline().rstrip(b"\r\n"), b"")
                pairs = (each.partition(b":") for each in lines)
                request = Request(method, target, [(n, v.strip(b" ")) for n, _, v in pairs], b"")
                body = self.rfile.read(int(request.header(b"content-length") or 0))
                self.server.received.append(request._replace(body=body))
                reply = b'{"errors":false,"items":[{"index":{"status":201}}]}'
                head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(reply)
                self.wfile.write(head if method == b"HEAD" else head + reply)


class _SinkServer(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 512


@contextmanager
def _running_sink():
    with _SinkServer(("127.0.0.1", 0), _Sink) as server:
        server.received = []
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def _running_node(tree, directory, text):
    directory.mkdir()
    (directory / "node.toml").write_text(text, "utf-8")
    twistd = Path(sys.executable).with_name("twistd")
    with (directory / "node.log").open("wb") as log:
        process = subprocess.Popen(
            [sys.executable, twistd, "-n", "--pidfile=", "crowd", "--config", "node.toml"],
            stdout=log, stderr=log, cwd=directory,
            env=os.environ | {"PYTHONPATH": str(tree), "SECRET": SECRET},
        )  # fmt: skip
    try:
        yield process
    except Exception as error:
        error.add_note((directory / "node.log").read_text("utf-8", "replace")[-3_000:])
        raise
    finally:
        process.kill()
        process.wait()


def _admin_page(process, port, path):
    assert process.poll() is None, "the node has exited"
    try:
        with urlopen(f"http://127.0.0.1:{port + 2}{path}", timeout=60) as response:
            return response.read()
    except OSError:
        return None


def _send(port, request):
    """Return the status of the response, and the ids of the messages that were stored."""
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection:
        with suppress(ConnectionError):  # rejected before its end
            connection.sendall(request.serialize())
        with HTTPResponse(connection, method=request.method.decode()) as response:
            response.begin()
            first = response.getheader("Crowd-Message-Id", "").encode()
            body = response.read()
    listed = _MESSAGE_ID.findall(body) if b'"ids"' in body else []
    return response.status, listed or _MESSAGE_ID.findall(first)


def run_on_each(trees, directory, examples, cases):
    """Return, for each source tree, the `Outcome` of each case on a node that runs it."""
    port = free_ports(len(trees))
    with ThreadPoolExecutor() as pool:
        runs = [
            pool.submit(_run, tree, directory / f"node-{n}", port + 10 * n, examples, cases)
            for n, tree in enumerate(trees)
        ]
    return [each.result() for each in runs]


def _run(tree, directory, port, examples, cases):
    with _running_sink() as sink:
        sink_address = f"127.0.0.1:{sink.server_address[1]}"
        text = _configuration(examples, port, f"http://{sink_address}")
        with _running_node(tree, directory, text) as process:

            def is_drained():
                consumers = json.loads(_admin_page(process, port, "/api/consumers"))["consumers"]
                return not any(each["backlog"] for each in consumers)

            eventually("a node that is ready", lambda: _admin_page(process, port, "/readyz"))
            responses = _send_all(port, cases)
            eventually("empty backlogs", is_drained)
    return _outcomes(responses, sink.received, sink_address.encode())


def _send_all(port, cases):
    """Send each example's requests in order, so that the same one of two duplicates is stored."""
    numbers_by_example, responses = defaultdict(list), [None] * len(cases)
    for number, case in enumerate(cases):
        numbers_by_example[id(case.example)].append(number)

    def send_in_order(numbers):
        for number in numbers:
            request = cases[number].request
            headers = [*request.headers, (b"X-Case", b"%d" % number)]
            responses[number] = _send(port, request._replace(headers=headers))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(send_in_order, numbers_by_example.values()))
    return responses


def _outcomes(responses, received, sink_address):
    outcomes = [Outcome(status, {}) for status, _ in responses]
    origins = {}
    for number, (_, ids) in enumerate(responses):
        for index, message_id in enumerate(ids):  # a duplicate gets the id of its original
            origins.setdefault(_position_of(message_id), (number, index))
    for request in received:
        if consumer := re.match(rb"/e\d+-(\d+)", request.target):
            position = int(request.header(b"crowd-position-first") or 0)
            number, index = origins[position or _position_of(request.header(b"crowd-message-id"))]
            key = consumer[1].decode(), index
        else:
            number, key = int(request.header(b"x-case")), ("upstream", 0)
        outcomes[number].deliveries[key] = _without_volatile_values(request, sink_address)
    return outcomes


def _position_of(message_id):
    return int(message_id.partition(b"-")[2], 16)


def _without_volatile_values(request, sink_address):
    def clean(name, value):
        is_own_signature = name == b"webhook-signature" and value.startswith(b"v1,")
        if name in _VOLATILE_HEADERS or is_own_signature:
            return b"*"
        return _VOLATILE.sub(b"*", value).replace(sink_address, b"sink")

    body = request.body
    if request.header(b"content-encoding") == b"gzip":
        with suppress(OSError, EOFError):
            body = gzip.decompress(body)
    headers = [
        (name, clean(name.lower(), value))
        for name, value in request.headers
        if name.lower() != b"content-length"
    ]
    return request._replace(headers=headers, body=_VOLATILE.sub(b"*", body))


def differences(cases, old_outcomes, new_outcomes):
    """Yield each way in which a delivery of the older version is missing or changed in the newer."""
    for case, before, after in zip(cases, old_outcomes, new_outcomes, strict=True):
        for key, old in before.deliveries.items():
            consumer = None if key[0] == "upstream" else case.example.consumers[int(key[0])]
            if (new := after.deliveries.get(key)) is None:
                yield Difference(case, consumer, after.status, "delivery", old.body, None)
                continue
            old_parts, new_parts = _parts(old), _parts(new)
            for part in sorted(old_parts.keys() | new_parts.keys()):
                values = old_parts.get(part), new_parts.get(part)
                if values[0] != values[1]:
                    yield Difference(case, consumer, after.status, part, *values)


def _parts(request):
    names = {name.lower() for name, _ in request.headers}
    headers = {name.decode("latin-1"): request.header(name) for name in names}
    return headers | {"line": b"%b %b" % (request.method, request.target), "body": request.body}

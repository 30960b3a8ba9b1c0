"""Runs the examples of the HTTP consumers' pages in docs/deliver/ against one real node."""

from __future__ import annotations

import json
import os
import re
import shlex
import sqlite3
import subprocess
import sys
import threading
import tomllib
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from crowd.config.loader import from_text
from tests.integration.cluster import eventually, free_ports, listens, replace_ports
from tests.integration.single_node import Single

GUIDES = Path(__file__).parents[2] / "docs/deliver"
PAGES = "\n".join(
    (GUIDES / f"{name}.md").read_text("utf-8")
    for name in ("http-consumers", "retries", "duplicates", "authentication", "filters", "ordering")
)
NODE = '[node]\ndata_dir = "data"\n'
LEAD = {"name": "Ada", "shop": "berlin"}
SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
DJANGO = {
    "settings": """
SECRET_KEY = "x"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "urls"
INSTALLED_APPS = ["store"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "store.db"}}
""",
    "urls": """
from django.urls import path
from store.models import leads

urlpatterns = [path("leads", leads)]
""",
    "serve": """
import sys

import django
from django.core.management import call_command

django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)
call_command("runserver", sys.argv[1], use_reloader=False)
""",
    "store/__init__": "",
    "store/models": """
import json
from django.db import models, transaction
from django.http import HttpResponse
from django.views.decorators.csrf import csrf_exempt

class Lead(models.Model):
    name = models.TextField()
    shop = models.TextField()

""",
}


def examples(language):
    """Return the pages' code blocks in one language, in order."""
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGES, re.DOTALL | re.MULTILINE)


VERIFICATION, FLASK, DJANGO_VIEW = examples("python")


class Consumer(BaseHTTPRequestHandler):
    """Records requests. If `behind` is set, forwards them there and drops the first response."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.got.append(
            SimpleNamespace(line=self.requestline, headers=self.headers, body=body)
        )
        status = 200
        if self.server.behind:
            application = HTTPConnection("127.0.0.1", self.server.behind, timeout=60)
            application.request("POST", self.path, body, dict(self.headers))
            status = application.getresponse().status
            application.close()
            self.server.done += status == 204
            if self.server.done == 1:
                self.close_connection = True
                return
        answer = b'{"errors": false}' if status == 200 else b""
        self.send_response(status)
        if answer:
            self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, format, *args):  # noqa: A002  http.server's name
        """Suppress request logging."""


class PageNode(Single):
    """A node with every configuration on the pages that needs no remote host."""

    def __init__(self, directory, consumers, tables):
        self.port = free_ports(1)
        self.directory = directory
        self.file = directory / "crowd.toml"
        ports = f"""[node]
http = ["tcp:{self.port}:interface=127.0.0.1"]
admin = "tcp:{self.port + 2}:interface=127.0.0.1"
"""
        text = "\n".join([NODE, *tables]).replace("[node]\n", ports)
        text = text.replace("/etc/crowd", str(directory))
        for name, server in consumers.items():
            found = rf'(name = "{name}"\nurl = "http://127\.0\.0\.1:)[0-9]+'
            text, count = re.subn(found, rf"\g<1>{server.server_port}", text)
            assert count == 1, name
        self.file.write_text(text)
        self.start()


def serve(stack, behind=0):
    """Start a consumer that stops when `stack` closes."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Consumer)
    server.got, server.behind, server.done = [], behind, 0
    threading.Thread(target=server.serve_forever, daemon=True).start()
    stack.callback(server.server_close)
    stack.callback(server.shutdown)
    return server


def run(stack, directory, *command):
    """Start an application that stops when `stack` closes."""
    environment = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(directory)}
    with (directory / f"{command[0]}.log").open("wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *command], cwd=directory, stdout=log, stderr=log,
            env=os.environ | environment,
        )  # fmt: skip
    stack.callback(process.wait, 60)
    stack.callback(process.terminate)


def spam_trap():
    (table,) = (text for text in examples("toml") if "form:website" in text)
    return table


@pytest.fixture(scope="module")
def consumers(tmp_path_factory):
    """Post the example lead, and return the pages' consumers once each has received it."""
    directory = tmp_path_factory.mktemp("deliver")
    (directory / "secret").write_text(SECRET)
    (directory / "password").write_text("open sesame")
    (directory / "api.py").write_text(FLASK)
    (directory / "store").mkdir()
    for name, text in DJANGO.items():
        code = text + DJANGO_VIEW if name == "store/models" else text
        (directory / f"{name}.py").write_text(code)
    store = '[[consumer]]\nname = "store"\nurl = "http://127.0.0.1:1"\n'
    tables = [text for text in examples("toml") if "https://" not in text] + [store]
    tables.remove(spam_trap())  # it takes forms, not JSON
    names = [table["name"] for table in tomllib.loads("\n".join(tables))["consumer"]]
    with ExitStack() as stack:
        flask = free_ports(2) + 4
        behind = {"api": flask, "store": flask + 1}
        (command,) = re.findall(r"`(flask .*?)`", PAGES)
        run(stack, directory, *shlex.split(command.replace("8080", str(flask))))
        run(stack, directory, "serve", str(flask + 1))
        found = {name: serve(stack, behind.get(name, 0)) for name in names}
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("API_KEY", "k")
            node = PageNode(directory, found, tables)
        stack.callback(node.close)
        for port in behind.values():
            eventually("an application", lambda port=port: listens(port))
        (post,) = (text for text in examples("sh") if text.startswith("curl"))
        post = post.replace("2104", str(node.port))
        assert subprocess.check_output(["sh", "-c", post]) == b'{"status": "OK"}'
        for name, server in found.items():
            times = 2 if name in behind else 1
            eventually(
                f"{name} has it", lambda server=server, times=times: len(server.got) >= times
            )
        eventually("both are done", lambda: all(found[name].done == 2 for name in behind))
        yield SimpleNamespace(**found, directory=directory, node=node)


def test_spam_trap_drops_only_the_form_that_fills_it_in(tmp_path):
    with ExitStack() as stack:
        leads = serve(stack)
        tables = ['[[route]]\npath = "/leads"\n', spam_trap()]
        node = PageNode(tmp_path, {"leads": leads}, [*tables, 'order = "all"\n'])
        stack.callback(node.close)
        for form in ("name=bot&website=spam.example", "name=Ada&website="):
            command = ["curl", "-s", "-d", form, f"http://127.0.0.1:{node.port}/leads"]
            assert subprocess.check_output(command) == b'{"status": "OK"}'
        eventually("the lead arrives", lambda: leads.got)
        assert [request.body for request in leads.got] == [b"name=Ada&website="]


def test_delivered_request_matches_documented_example(consumers):
    """Compares line by line, ignoring ports, curl's version, the message id and the cluster's tag."""
    request = consumers.api.got[0]
    lines = [request.line, *(f"{name}: {value}" for name, value in request.headers.items())]
    text = "\n".join([*lines, "", request.body.decode(), ""])
    text = replace_ports(text, {consumers.api.server_port: 8080, consumers.node.port: 2104})
    (expected,) = examples("http")
    changing = re.compile(
        r"(curl/|Crowd-(?:Message-Id|Accepted-At|Definition): )\S+|\b[0-9a-f]{8}(?=/)"
    )
    assert changing.sub(r"\1", text) == changing.sub(r"\1", expected)


@pytest.mark.parametrize(("name", "table"), [("api", "leads"), ("store", "store_lead")])
def test_example_applications_deduplicate_redelivery(consumers, name, table):
    """The first responses of the Flask and Django applications were dropped."""
    first, second = (request.headers for request in getattr(consumers, name).got)
    assert first["Crowd-Message-Id"] == second["Crowd-Message-Id"]
    assert (first["Crowd-Attempt"], second["Crowd-Attempt"]) == ("1", "2")
    with closing(sqlite3.connect(consumers.directory / f"{name}.db")) as db:
        assert db.execute(f"SELECT name, shop FROM {table}").fetchall() == [(*LEAD.values(),)]


def test_a_signature_is_verified_as_shown(consumers):
    (got,) = consumers.signed.got
    request = SimpleNamespace(get_data=lambda: got.body, headers=got.headers)
    exec(VERIFICATION, {"secret": SECRET, "request": request})
    got.body += b" "
    with pytest.raises(Exception, match="No matching signature"):
        exec(VERIFICATION, {"secret": SECRET, "request": request})


def test_batches_and_logins_arrive_as_the_page_says(consumers):
    (batch,), (bulk,), (login,) = (
        consumers.warehouse.got,
        consumers.search.got,
        consumers.intern.got,
    )
    assert (batch.line, batch.headers["Crowd-Batch"]) == ("POST /load HTTP/1.1", "1")
    assert json.loads(batch.body) == LEAD
    assert bulk.line == "POST /leads/_bulk HTTP/1.1"
    assert len(bulk.body.splitlines()) == 2
    assert login.headers["Authorization"].startswith("Basic ")
    assert login.headers["X-Api-Key"] == "k"


def test_transform_and_forward_headers_work_as_shown(consumers):
    (converted,), (withheld,) = consumers.sales.got, consumers.agency.got
    source = {"Campaign": "ad", "Client": withheld.headers["User-Agent"]}
    assert json.loads(converted.body) == {"Name": "Ada", "Source": source}
    assert (withheld.headers["X-Source"], withheld.headers["Accept"]) == ("crowd", None)


def test_all_example_configurations_are_valid():
    """Parses all of them together, including those with TLS."""
    assert len(from_text("\n".join(examples("toml")), "the page").consumers) >= 12

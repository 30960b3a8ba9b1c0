"""Caddy and Traefik in front of a node, configured as in docs/operate/load-balancers.md."""

from __future__ import annotations

import re
import shutil
import subprocess
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.integration.applications import serving
from tests.integration.cluster import eventually, free_ports, replace_ports
from tests.integration.single_node import Single

PAGE = (Path(__file__).parents[2] / "docs/operate/load-balancers.md").read_text()


def example(name, node):
    """Return the page's example for a load balancer, with `node` as its only backend."""
    text = re.search(rf"^## {name}\n.*?```\w*\n(.*?)```", PAGE, re.MULTILINE | re.DOTALL)[1]
    text = re.sub(r',? ?(\{ url: "http://)?10\.0\.0\.1[23]:2104(" \})?', "", text)
    text = text.replace("10.0.0.11", "127.0.0.1")
    return replace_ports(text, {2104: node.port, 2106: node.port + 2})


def caddy(directory, node, port):
    text = example("Caddy", node).replace("crowd.example", f"http://crowd.example:{port}")
    own = f"{{\n admin off\n storage file_system {directory}\n default_bind 127.0.0.1\n}}\n"
    (directory / "Caddyfile").write_text(own + text)
    return ["run", "--config", str(directory / "Caddyfile")]


def traefik(directory, node, port):
    (directory / "crowd.yml").write_text(example("Traefik", node))
    return [
        f"--entrypoints.web.address=127.0.0.1:{port}",
        f"--providers.file.filename={directory}/crowd.yml",
    ]


def post(port, body):
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    headers = {"Host": "crowd.example", "X-Forwarded-For": "9.9.9.9", "SCRIPT_NAME": "/forged"}
    connection.request("POST", "/leads", body, headers)
    status = connection.getresponse().status
    connection.close()
    return status


@pytest.mark.parametrize("arguments", [caddy, traefik])
def test_documented_balancer_config_forwards_requests_to_node(tmp_path, arguments):
    """The balancer probes the node, forwards the client address and recovers after a restart."""
    program = shutil.which(arguments.__name__)
    if program is None:
        pytest.skip(f"{arguments.__name__} is not installed")
    received = []

    def api(environ, start_response):
        body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        forwarded = environ["HTTP_X_FORWARDED_FOR"], environ["HTTP_X_FORWARDED_HOST"]
        received.append((body, forwarded))
        start_response("200 OK", [("Content-Length", "0")])
        return []

    with serving(api) as url:
        trusting = 'http = ["tcp:PORT:interface=127.0.0.1"]\ntrusted_proxies = ["127.0.0.1"]'
        more = f'[[consumer]]\nname = "shop"\nurl = "{url}"'
        node = Single(tmp_path, trusting, more)
        port = free_ports(1)
        running = subprocess.Popen([program, *arguments(tmp_path, node, port)], cwd=tmp_path)
        try:
            eventually("an accepted request", lambda: _is_accepted(port, b"first"))
            node.kill()
            node.start()
            eventually(
                "an accepted request after the restart", lambda: _is_accepted(port, b"second")
            )
            eventually(
                "both delivered", lambda: {body for body, _ in received} == {b"first", b"second"}
            )
            assert {forwarded for _, forwarded in received} == {
                ("127.0.0.1, 127.0.0.1", "crowd.example")
            }
            # Werkzeug's server drops a header with an underscore, so look at what the node stored.
            stored = b"".join(each.read_bytes() for each in tmp_path.rglob("*") if each.is_file())
            assert (b"X-Forwarded-Host" in stored, b"/forged" in stored) == (True, False)
        finally:
            running.terminate()
            running.wait()
            node.close()


def _is_accepted(port, body):
    try:
        return post(port, body) == 200
    except OSError:  # not listening yet
        return False

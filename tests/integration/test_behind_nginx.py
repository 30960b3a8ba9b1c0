"""A Flask application behind nginx and a node sees the producer's address, host and scheme."""

from __future__ import annotations

import shutil
import subprocess
from http.client import HTTPConnection

import pytest
from flask import Flask, request, url_for
from werkzeug.middleware.proxy_fix import ProxyFix

from tests.integration.applications import serving
from tests.integration.cluster import eventually, free_ports, listens
from tests.integration.single_node import Single

# Matches docs/operate/load-balancers.md.
NGINX = """
daemon off; user root root; pid {0}/pid; error_log {0}/errors;
events {{}}
http {{
    access_log off; client_body_temp_path {0}/a; proxy_temp_path {0}/b; fastcgi_temp_path {0}/c;
    uwsgi_temp_path {0}/d; scgi_temp_path {0}/e;
    server {{
        listen 127.0.0.1:{1};
        location / {{
            proxy_pass http://unix:{0}/crowd;
            proxy_http_version 1.1;
            proxy_set_header Host $http_host;
            proxy_set_header X-Forwarded-For $remote_addr;
            proxy_set_header X-Forwarded-Proto https;
            proxy_set_header X-Forwarded-Host $http_host;
            proxy_set_header Forwarded "";
        }}
    }}
}}
"""
FORGED = {
    "X-Forwarded-For": "9.9.9.9", "X-Forwarded-Host": "other.example", "X-Forwarded-Proto": "ftp",
    "X_Forwarded_For": "9.9.9.9", "Forwarded": "for=9.9.9.9;host=other.example",
}  # fmt: skip


@pytest.fixture
def application():
    """Return the URL of an application that reports its external URL and the client address."""
    app = Flask("shop")

    @app.route("/links")
    def links():
        path = request.headers["Forwarded"], request.headers["Via"]
        return " ".join((url_for("links", _external=True), request.remote_addr, *path))

    app.wsgi_app = ProxyFix(app.wsgi_app, x_for=1, x_proto=1, x_host=1)
    with serving(app) as address:
        yield address


def get_links(port):
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("GET", "/links", headers={"Host": "shop.example", **FORGED})
    found = connection.getresponse().read().decode()
    connection.close()
    return found


def test_forwarded_headers_are_trusted_only_from_trusted_proxy(tmp_path, application):
    """Links use the scheme that nginx reports, or the connection's scheme if nginx is bypassed."""
    program = shutil.which("nginx", path="/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin")
    if program is None:
        pytest.skip("nginx is not installed")
    node = Single(
        tmp_path,
        f"""
        http = ["tcp:PORT:interface=127.0.0.1", "unix:{tmp_path}/crowd:mode=600"]
        trusted_proxies = ["unix"]
        """,
        f'[[route]]\npath = "/links"\nreads = "proxy"\nupstream = "{application}"',
    )
    port = free_ports(1)
    configuration = tmp_path / "nginx.conf"
    configuration.write_text(NGINX.format(tmp_path, port))
    running = subprocess.Popen([program, "-p", tmp_path, "-e", "errors", "-c", configuration])
    try:
        eventually("nginx", lambda: running.poll() is not None or listens(port))
        for front_port, scheme in ((port, "https"), (node.port, "http")):
            element = f"for=127.0.0.1;host=shop.example;proto={scheme}"
            expected = f"{scheme}://shop.example/links 127.0.0.1 {element} 1.1 crowd"
            assert get_links(front_port) == expected
    finally:
        running.terminate()
        running.wait()
        node.close()

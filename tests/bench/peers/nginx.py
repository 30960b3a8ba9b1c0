"""nginx with one worker: as the API behind every system, and as a reverse proxy to compare with."""

from __future__ import annotations

from tests.bench.peers.client import call
from tests.bench.peers.processes import Processes
from tests.integration.cluster import free_ports

_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events { worker_connections 8192; }
http {
    access_log off;
    keepalive_requests 1000000000;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    %s
}
"""
# The 503 stalls a system that does not deliver the request's headers, which fails its round.
_API = """
server {
    listen 127.0.0.1:%d backlog=4096;
    default_type application/json;
    location = /status { stub_status; }
    location / {
        if ($http_referer = "") { return 503; }
        add_header Cache-Control no-store;
        add_header X-Request-Id $connection-$connection_requests;
        return 200 '{"id":"$connection-$connection_requests","note":"$http_user_agent"}';
    }
}
"""
_PROXY = """
upstream api { server 127.0.0.1:%d; keepalive 256; keepalive_requests 1000000000; }
server {
    listen 127.0.0.1:%d backlog=4096;
    location / {
        proxy_pass http://api;
        proxy_http_version 1.1;
        proxy_set_header Connection "";
        proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
    }
}
"""


def _start(processes, servers):
    config = processes.directory / "nginx.conf"
    config.write_text(_CONFIG % servers)
    processes.start("nginx", "nginx", "-e", "stderr", "-p", processes.directory, "-c", config)


class Api:
    """An API that only responds 200, never twice alike, and counts requests."""

    def __init__(self, stack):
        self.processes, self.port, self._status_calls = Processes(), free_ports(1), 0
        stack.callback(self.processes.close)
        _start(self.processes, _API % self.port)
        self.processes.wait_for("the API", lambda: self.received() == 0)

    def received(self):
        """Return the number of requests so far, excluding those of this method."""
        counters = call(self.port, "/status").splitlines()[2]  # accepts, handled, requests
        self._status_calls += 1
        return int(counters.split()[2]) - self._status_calls


class NginxProxy:
    """A reverse proxy that keeps its connections to the API alive."""

    def __init__(self, stack):
        self.api, self.processes = Api(stack), Processes()
        stack.callback(self.processes.close)
        self._port = free_ports(1)
        _start(self.processes, _PROXY % (self.api.port, self._port))
        headers = {"Referer": "https://shop.example"}
        self.processes.wait_for("nginx", lambda: call(self._port, "/", headers=headers))

    def port(self, *, follower):
        return self._port

    def leader_pid(self):
        return self.processes.children["nginx"].pid

"""A scripted admin port on a real socket, and the documents that nodes serve about themselves."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer


def status(name="a", *, members="a", leader="a", applied=9, **fields):
    """Return ``/api/status``. The default is a healthy single-node cluster."""
    return {
        "name": name, "role": "leader" if name == leader else "follower", "standing": "voter", "leader": leader,
        "term": 1, "version": "0.2.0", "applied_index": applied, "commit_index": applied, "last_index": applied,
        "members": {each: {"votes": True} for each in members},
        "format": {"members": dict.fromkeys(members, 2)},
        "digest": {"index": 0, "sha256": ""}, "digests": {}, "now": {"index": applied, "sha256": ""},
    } | fields  # fmt: skip


def peer(name, *, applied=9, connected=True, age_s=0.1, **report):
    """Return one of the ``nodes`` of ``/api/cluster``."""
    report = {"applied_index": applied, "erasing": False, "unerased_entries": 0} | report
    return {"name": name, "connected": connected, "age_s": age_s, "said": report}


class FakeAdmin:
    """Responds from `routes`: by path, a JSON value or a function that returns one."""

    def __init__(self, routes):
        self.routes, self.posted = routes, []
        fake = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                found = fake.routes.get(self.path)
                self.send_response(404 if found is None else 200)
                self.end_headers()
                self.wfile.write(json.dumps(found() if callable(found) else found).encode())

            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                fake.posted.append(json.loads(body or b"null"))
                self.do_GET()

            def log_message(self, *_):
                pass

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        self.admin = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


def use_fake_time(monkeypatch):
    """Make `time.sleep` advance `time.monotonic` instead of waiting; return the clock as a list of one."""
    clock = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: clock[0])
    monkeypatch.setattr("time.sleep", lambda seconds: clock.__setitem__(0, clock[0] + seconds))
    return clock

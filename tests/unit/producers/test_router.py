"""Routing of requests to handlers, and handling of handler failures."""

from __future__ import annotations

import pytest
from klein import Klein
from twisted.internet.defer import Deferred, fail
from twisted.logger import globalLogPublisher

from crowd.http.server.headers import classify_headers
from crowd.http.server.request import Request
from crowd.http.server.response import make_reply
from crowd.producers.router import KleinRouter


class _Connection:
    client = b"192.0.2.7"
    scheme = b"http"
    date_header = b"Date: now\r\n"

    def __init__(self) -> None:
        self.wires: list[bytes] = []

    def send_response(self, request: Request, wire: bytes) -> None:
        assert request.finished
        self.wires.append(wire)


def _request(method: bytes, target: bytes) -> Request:
    headers = [(b"Host", b"a.test:2104")]
    connection = _Connection()
    return Request(connection, method, target, headers, classify_headers(headers), b"", 0, True)


def _respond(request: Request, text: str) -> None:
    request.reply(make_reply(200, (), text.encode()))


@pytest.fixture
def app() -> Klein:
    return Klein()


@pytest.fixture
def handle(app):
    def run(method: bytes, target: bytes) -> Request:
        request = _request(method, target)
        KleinRouter(app).handle(request)
        return request

    return run


@pytest.fixture
def logged():
    events: list[dict[str, object]] = []
    globalLogPublisher.addObserver(events.append)
    yield events
    globalLogPublisher.removeObserver(events.append)


def test_handlers_may_respond_synchronously_or_later(app, handle):
    later: Deferred[str] = Deferred()

    @app.route("/now/<name>", methods=["POST"])
    def now(request):
        _respond(request, "now")

    @app.route("/later")
    def wait(request):
        return later.addCallback(lambda text: _respond(request, text))

    assert handle(b"POST", b"/now/a%20b?q=1").connection.wires == [
        b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nDate: now\r\nConnection: keep-alive\r\n\r\nnow"
    ]
    waiting = handle(b"GET", b"/later")
    assert not waiting.finished
    later.callback("at last")
    assert waiting.connection.wires[0].endswith(b"at last")


@pytest.mark.parametrize("name", ["endpoint", "request", "instance", "self"])
@pytest.mark.parametrize("converter", ["string", "int"])
def test_path_variable_may_be_named_like_a_parameter_of_klein(app, handle, name, converter):
    app.route(f"/hooks/<{converter}:{name}>")(lambda request: _respond(request, "here"))
    assert handle(b"GET", b"/hooks/1").connection.wires[0].startswith(b"HTTP/1.1 200 ")


def test_handler_failure_returns_500_and_is_logged(app, handle, logged):
    """The details go to the log and never to the producer."""

    @app.route("/raise")
    def page(request):
        raise RuntimeError("secret")

    @app.route("/late")
    def late(request):
        return fail(RuntimeError("secret"))

    for path, count in ((b"/raise", 1), (b"/late", 2)):
        (wire,) = handle(b"GET", path).connection.wires
        assert wire.startswith(b"HTTP/1.1 500 ")
        assert b"secret" not in wire
        failures = [event for event in logged if event.get("log_failure")]
        assert len(failures) == count


def test_unknown_host_gets_421(app):
    """The port, case and a trailing dot are ignored."""
    app.route("/page")(lambda request: _respond(request, "here"))
    router = KleinRouter(app, [b"a.test", b"[::1]"])
    for host, status in (
        (b"a.test", 200), (b"A.Test:2104", 200), (b"a.test.", 200), (b"[::1]:2104", 200),
        (b"b.test", 421), (b"x.a.test", 421), (b"a.test.b", 421), (b"127.0.0.1", 421), (b"", 421),
    ):  # fmt: skip
        request = _request(b"POST", b"/page")
        request.fields.host = host
        router.handle(request)
        assert request.connection.wires[0].startswith(b"HTTP/1.1 %d " % status), host
        reply = router.routing_error_response(b"POST", b"/page", host)
        assert (None if reply is None else reply.status) == (None if status == 200 else 421)

"""`crowd load` measures what producers would see. Its counts are checked against a sink's."""

from __future__ import annotations

import json
import socket

import pytest

from crowd.cli import main
from crowd.cli.dev.epoll_loop import READ, EpollLoop
from crowd.cli.dev.load import (
    LoadGenerator,
    LoadTarget,
    LoadTestSettings,
    build_request_template,
    parse_target,
)
from crowd.cli.dev.load_stats import LoadStats, RequestOutcome, format_report
from crowd.cli.dev.sink import HTTPSinkServer, SinkResponseSettings


def run(plan_of, sink_plan, *, log=None, sink_log=None):
    """Run load against a real sink on one event loop. `plan_of(target)` returns the load plan."""
    loop = EpollLoop()
    sink = HTTPSinkServer(loop, sink_plan, log=sink_log)
    load = LoadGenerator(
        loop, plan_of(parse_target(f"http://127.0.0.1:{sink.port}/leads")), log=log
    )
    load.start()
    loop.call_at(loop.now_s() + 20, loop.stop)
    loop.run()
    report = load.finish()
    sink.close()
    loop.close()
    return report, sink


def test_closed_loop_sends_exactly_the_requested_count():
    report, sink = run(
        lambda target: LoadTestSettings((target,), rate=0, requests=300, connections=4),
        SinkResponseSettings(),
    )
    assert (report.requests, report.succeeded, report.failed) == (300, 300, 0)
    assert sink.statuses == {200: 300}
    assert report.success_ratio == 1


def test_an_open_loop_sends_at_its_rate():
    report, _ = run(
        lambda target: LoadTestSettings((target,), rate=400, seconds=0.25), SinkResponseSettings()
    )
    assert report.succeeded == 100


def test_latency_counts_from_when_a_request_was_due():
    """One connection at 20 ms per request cannot sustain 100/s, and the latency must show it."""
    report, _ = run(
        lambda target: LoadTestSettings((target,), rate=100, seconds=0.2, connections=1),
        SinkResponseSettings(delay_s=0.02),
    )
    assert report.succeeded == 20
    assert report.max_ms > 150


def test_failures_are_counted_by_status(tmp_path):
    log = tmp_path / "load.log"
    report, _ = run(
        lambda target: LoadTestSettings((target,), rate=0, requests=10, connections=1),
        SinkResponseSettings(status=503),
        log=str(log),
    )
    assert (report.succeeded, report.failed, report.statuses) == (0, 10, {"503": 10})
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert len(lines) == 10
    assert set(lines[0]) == {"time", "id", "status", "latency", "url"}


def test_numbered_requests_all_arrive_at_the_sink(tmp_path):
    log = tmp_path / "sink.log"
    run(
        lambda target: LoadTestSettings(
            (target,), rate=0, requests=20, connections=3, numbered=True
        ),
        SinkResponseSettings(),
        sink_log=str(log),
    )
    records = [json.loads(line) for line in log.read_text().splitlines()]
    numbers = [int(dict(record["headers"])["X-Load-Number"]) for record in records]
    assert sorted(numbers) == list(range(1, 21))


def test_a_node_that_is_down_fails_no_request():
    """Requests go to the nodes that accept connections, while the other node is retried."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        dead = taken.getsockname()[1]
    target = parse_target(f"http://127.0.0.1:{dead}/leads")
    report, _ = run(
        lambda alive: LoadTestSettings((target, alive), rate=0, requests=50, connections=4),
        SinkResponseSettings(),
    )
    assert (report.succeeded, report.failed) == (50, 0)
    assert report.urls[target.url] == {"succeeded": 0, "failed": 0}


def test_run_ends_promptly_if_every_connection_is_refused():
    """The report includes the connection error."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        dead = taken.getsockname()[1]
    target = parse_target(f"http://127.0.0.1:{dead}/leads")
    plan = LoadTestSettings((target,), rate=100, seconds=0.2, connections=2, timeout_s=3_600)
    report, _ = run(lambda _: plan, SinkResponseSettings())
    assert (report.unsent, report.failed) == (20, 20)
    assert report.connection_errors == ("Connection refused",)


def test_response_timeout_counts_as_a_failure():
    report, _ = run(
        lambda target: LoadTestSettings(
            (target,), rate=0, requests=1, connections=1, timeout_s=0.1
        ),
        SinkResponseSettings(delay_s=5),
    )
    assert (report.failed, report.errors) == (1, {"no answer in time": 1})


def test_broken_connection_fails_its_request_in_flight():
    loop = EpollLoop()
    listener = socket.create_server(("127.0.0.1", 0))
    target = parse_target(f"http://127.0.0.1:{listener.getsockname()[1]}/")
    load = LoadGenerator(loop, LoadTestSettings((target,), rate=0, requests=1, connections=1))
    load.start()

    def accept(_):
        accepted, _address = listener.accept()

        def break_it(_):
            accepted.recv(1 << 16)
            loop.unwatch(accepted.fileno())
            accepted.close()

        loop.watch(accepted.fileno(), READ, break_it)

    loop.watch(listener.fileno(), READ, accept)
    loop.call_at(loop.now_s() + 10, loop.stop)
    loop.run()
    report = load.finish()
    listener.close()
    loop.close()
    assert report.errors == {"connection closed": 1}
    assert report.statuses == {"0": 1}


def test_keep_alive_connection_is_reused():
    """Producers reuse connections. One connection per request would measure connection setup."""
    loop = EpollLoop()
    listener = socket.create_server(("127.0.0.1", 0))
    target = parse_target(f"http://127.0.0.1:{listener.getsockname()[1]}/")
    load = LoadGenerator(loop, LoadTestSettings((target,), rate=0, requests=5, connections=1))
    load.start()
    accepted = []

    def accept(_):
        connection, _address = listener.accept()
        accepted.append(connection)

        def respond(_):
            if connection.recv(1 << 16):
                connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            else:
                loop.unwatch(connection.fileno())

        loop.watch(connection.fileno(), READ, respond)

    loop.watch(listener.fileno(), READ, accept)
    loop.call_at(loop.now_s() + 10, loop.stop)
    loop.run()
    report = load.finish()
    for each in (listener, *accepted):
        each.close()
    loop.close()
    assert (report.succeeded, len(accepted)) == (5, 1)


def test_host_name_is_resolved_once_and_not_at_each_reconnection():
    """The sink listens on an address that only the injected resolver returns."""
    lookups = []

    def resolve(host):
        lookups.append(host)
        return "127.0.0.2"

    loop = EpollLoop()
    sink = HTTPSinkServer(loop, SinkResponseSettings(), host="127.0.0.2")
    target = parse_target(f"http://localhost:{sink.port}/")
    plan = LoadTestSettings(
        (target,), rate=0, requests=10, connections=2, headers=(("Connection", "close"),)
    )
    load = LoadGenerator(loop, plan, resolve=resolve)
    load.start()
    loop.call_at(loop.now_s() + 10, loop.stop)
    loop.run()
    report = load.finish()
    sink.close()
    loop.close()
    assert (report.succeeded, lookups) == (10, ["localhost"])


def test_unresolvable_host_is_reported_before_the_run(monkeypatch, capsys):
    def fail(_host):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "gethostbyname", fail)
    assert main(["load", "--url", "http://localhost:1/"]) == 1
    assert "cannot resolve localhost: Name or service not known" in capsys.readouterr().err


def test_request_bytes_match_the_plan():
    target = LoadTarget("http://h:1/a?b", "h", 1, "h:1", "/a?b")
    plan = LoadTestSettings(
        (target,), body=b"xyz", method="PUT", headers=(("content-type", "text/plain"),)
    )
    head, rest = build_request_template(plan, target)
    assert head == (
        b"PUT /a?b HTTP/1.1\r\nHost: h:1\r\ncontent-type: text/plain\r\nContent-Length: 3\r\n\r\nxyz"
    )
    assert rest == b""


@pytest.mark.parametrize("url", ["https://h/", "h:80", "http://", "http://h/ a", "http://h/é"])
def test_unsupported_url_is_rejected(url):
    with pytest.raises(ValueError, match="expected a URL"):
        parse_target(url)


def test_the_longest_pause_is_the_longest_time_without_a_success():
    stats = LoadStats(["http://a"])
    stats.record_start_time(10.0)
    for now_s, status in ((10.5, 200), (11.0, 503), (13.0, 200), (13.1, 200)):
        stats.record_outcome(0, RequestOutcome(now_s, 0.001, status, None, None))
    stats.mark_end_of_sending(14.0)
    report = stats.build_report(99.0)
    assert report.longest_pause_s == 2.5
    assert report.seconds == 4.0
    assert any("2.5 s" in line for line in format_report(report))

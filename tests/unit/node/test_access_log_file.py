"""The access log's writer: rotation, and loss that is limited, counted and logged."""

from __future__ import annotations

from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent

from crowd.node.access_log_file import CLOSE_TIMEOUT_S, QUEUE_BYTES_MAX, AccessLogFile


class Thread:
    """Runs jobs only when the test says so, like a stalled disk."""

    def __init__(self):
        self.jobs = []

    def submit(self, job, on_result):
        self.jobs.append((job, on_result))

    def run(self):
        while self.jobs:
            job, on_result = self.jobs.pop(0)
            try:
                result = job()
            except OSError as error:
                result = error
            on_result(result)


def test_renamed_file_gets_lines_until_it_is_reopened(tmp_path):
    thread, path = Thread(), tmp_path / "access.log"
    log = AccessLogFile(Clock(), thread, str(path))
    log.add_lines(b"1\n")
    thread.run()
    rotated = path.rename(tmp_path / "rotated")
    log.add_lines(b"2\n")
    log.reopen()
    log.add_lines(b"3\n")
    thread.run()
    assert (rotated.read_bytes(), path.read_bytes()) == (b"1\n2\n", b"3\n")


def test_stalled_output_drops_lines_and_does_not_delay_shutdown(tmp_path):
    clock, thread = Clock(), Thread()
    log = AccessLogFile(clock, thread, str(tmp_path / "access.log"))
    for _ in range(6):
        log.add_lines(b"x" * (QUEUE_BYTES_MAX // 4 - 1) + b"\n")
    assert log.dropped_lines == 1
    flushed = log.flush()
    assert not flushed.called
    clock.advance(CLOSE_TIMEOUT_S)
    assert flushed.called
    with capturedLogs() as events:
        thread.run()
    assert "dropped 1 lines" in formatEvent(*events)


def test_unwritable_file_is_reported_once_and_used_when_it_becomes_writable(tmp_path):
    thread, path = Thread(), tmp_path / "missing" / "access.log"
    log = AccessLogFile(Clock(), thread, str(path))
    with capturedLogs() as events:
        log.reopen()
        log.add_lines(b"1\n2\n")
        thread.run()
    assert "FileNotFoundError" in formatEvent(*events)
    path.parent.mkdir()
    log.add_lines(b"3\n")
    thread.run()
    assert (log.dropped_lines, path.read_bytes()) == (2, b"3\n")


def test_standard_output_gets_all_lines(capfdbinary):
    thread, lines = Thread(), b"a" * 5000 + b"\n" + b"line\n" * 2000
    AccessLogFile(Clock(), thread, "/dev/stdout").add_lines(lines)
    thread.run()
    assert capfdbinary.readouterr().out == lines

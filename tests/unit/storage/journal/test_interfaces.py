"""Contract tests for the file system and writer interfaces, run on real and fake versions."""

from __future__ import annotations

import os
import queue
import threading

import pytest

from crowd.model.errors import DataDirectoryError
from crowd.storage.journal import DiskFileSystem, IoThread
from tests.unit.storage.journal.fakes import FaultyFileSystem, ManualWriter


@pytest.fixture(params=["disk", "fake"])
def system(request, tmp_path):
    filesystem = DiskFileSystem() if request.param == "disk" else FaultyFileSystem()
    directory = f"{tmp_path}/deep/er"
    filesystem.make_directory(directory)
    filesystem.make_directory(directory)
    return filesystem, directory


def test_read_returns_written_bytes_and_is_short_only_at_eof(system):
    filesystem, directory = system
    file = filesystem.open(f"{directory}/one", create=True)
    file.write(b"hello", 3)
    file.sync()
    file.drop_page_cache()
    assert file.read(100, 0) == b"\0\0\0hello"
    assert file.read(2, 3) == b"he"
    assert file.read(2, 8) == b""
    file.close()
    again = filesystem.open(f"{directory}/one")
    assert again.size() == 8
    again.close()


def test_allocate_appends_zeros_and_truncate_shortens(system):
    filesystem, directory = system
    file = filesystem.open(f"{directory}/one", create=True)
    file.write(b"abc", 0)
    file.allocate(10)
    assert file.read(100, 0) == b"abc" + bytes(7)
    file.allocate(5)
    assert file.size() == 10
    file.truncate(2)
    assert file.read(100, 0) == b"ab"
    file.close()


def test_create_empties_existing_file(system):
    filesystem, directory = system
    for content in (b"older and longer", b"new"):
        file = filesystem.open(f"{directory}/one", create=True)
        assert file.size() == 0
        file.write(content, 0)
        file.close()


def test_list_rename_and_remove(system):
    filesystem, directory = system
    for name in ("b", "a", "c"):
        filesystem.open(f"{directory}/{name}", create=True).close()
    filesystem.rename(f"{directory}/c", f"{directory}/a")
    filesystem.sync_directory(directory)
    assert filesystem.list_directory(directory) == ["a", "b"]
    filesystem.remove(f"{directory}/a")
    assert filesystem.list_directory(directory) == ["b"]
    with pytest.raises(FileNotFoundError):
        filesystem.open(f"{directory}/a")
    with pytest.raises(FileNotFoundError):
        filesystem.remove(f"{directory}/a")
    with pytest.raises(FileNotFoundError):
        filesystem.rename(f"{directory}/a", f"{directory}/b")
    filesystem.make_directory(f"{directory}/below")
    filesystem.open(f"{directory}/below/d", create=True).close()
    assert "d" not in filesystem.list_directory(directory)
    assert filesystem.list_directory(f"{directory}/below") == ["d"]


def test_lock_is_exclusive_and_error_names_holder(system):
    filesystem, directory = system
    lock = filesystem.lock(f"{directory}/lock")
    with pytest.raises(DataDirectoryError, match=f"process {os.getpid()}"):
        filesystem.lock(f"{directory}/lock")
    lock.close()
    filesystem.lock(f"{directory}/lock").close()


class QueueReactor:
    """Minimal reactor: a queue of calls that the test runs."""

    def __init__(self) -> None:
        self.calls: queue.Queue = queue.Queue()

    def callFromThread(self, call, /, *args):  # noqa: N802
        self.calls.put((call, args))

    def callLater(self, delay, call, /, *args):  # noqa: N802
        self.calls.put((call, args))

    def finish(self, count):
        for _ in range(count):
            call, args = self.calls.get(timeout=120)
            call(*args)


class Threaded:
    def __init__(self) -> None:
        self.reactor = QueueReactor()
        self.writer = IoThread(self.reactor)

    def finish(self, count):
        self.reactor.finish(count)


class Manual:
    def __init__(self) -> None:
        self.writer = ManualWriter()

    def finish(self, count):
        self.writer.finish()


@pytest.fixture(params=[Threaded, Manual])
def writing(request):
    made = request.param()
    yield made
    made.writer.close()


def test_jobs_run_in_order_and_report_in_reactor(writing):
    done, reported = [], []
    for number in range(20):
        writing.writer.submit(lambda n=number: done.append(n) or n, reported.append)
    assert reported == []
    writing.finish(20)
    assert done == reported == list(range(20))


def test_failed_job_reports_error_and_next_job_runs(writing):
    reported = []
    writing.writer.submit(lambda: 1 // 0, reported.append)
    writing.writer.submit(lambda: 7, reported.append)
    writing.finish(2)
    assert isinstance(reported[0], ZeroDivisionError)
    assert reported[1] == 7


def test_soon_defers_call_to_next_turn(writing):
    seen = []
    writing.writer.call_soon(lambda: seen.append(1))
    assert seen == []
    writing.finish(1)
    assert seen == [1]


def test_close_waits_for_submitted_jobs_and_rejects_new_ones(writing):
    done = []
    writing.writer.submit(lambda: done.append(1), lambda _: None)
    writing.writer.close()
    assert done == [1]
    with pytest.raises(RuntimeError):
        writing.writer.submit(lambda: None, lambda _: None)


def test_no_thread_before_the_first_job():
    """`twistd` forks after the service is built, so no thread may exist yet."""
    before = threading.active_count()
    threaded = Threaded()
    assert threading.active_count() == before
    seen: list[int] = []
    threaded.writer.submit(threading.get_ident, seen.append)
    threaded.finish(1)
    assert seen != [threading.get_ident()]
    threaded.writer.close()
    assert threading.active_count() == before

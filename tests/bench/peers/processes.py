"""Child processes of a benchmark, and their CPU time (Linux, proc(5))."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.integration.cluster import eventually

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
LOG_TAIL_LINES = 10


class BenchmarkError(Exception):
    """A system did not start, or did not complete its work."""


class Processes:
    """A temporary directory and the processes that use it. `close` removes both."""

    def __init__(self):
        self.directory = Path(tempfile.mkdtemp(prefix="crowd-bench-"))
        self.children = {}

    def start(self, name, *command, **options):
        """Start a process in its own process group, with its output in NAME.log."""
        if not shutil.which(command[0]):
            raise BenchmarkError(f"{command[0]} is not installed; run tests/bench/peers/setup")
        with (self.directory / f"{name}.log").open("wb") as log:
            self.children[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True, **{"cwd": self.directory, **options},
            )  # fmt: skip

    def wait_for(self, what, condition, within_s=60.0):
        """Return the first true result of `condition`, which may raise OSError meanwhile."""

        def probe():
            self.check_running()
            with contextlib.suppress(OSError):
                return condition()

        try:
            return eventually(what, probe, within_s)
        except AssertionError as error:
            raise BenchmarkError(str(error)) from None

    def check_running(self):
        for name, child in self.children.items():
            if child.poll() is not None:
                lines = (self.directory / f"{name}.log").read_text(errors="replace").splitlines()
                tail = "\n".join(lines[-LOG_TAIL_LINES:])
                raise BenchmarkError(f"{name} exited with status {child.returncode}:\n{tail}")

    def cpu_s(self):
        return sum(tree_cpu_s(child.pid) for child in self.children.values())

    def close(self):
        for child in self.children.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


def cpu_s(pid):
    """Return the user and system time of a process, or of the thread "PID/task/TID"."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def main_thread_cpu_s(pid):
    return cpu_s(f"{pid}/task/{pid}")


def descendants_cpu_s(pid):
    """Return the CPU time of the running descendants of a process."""
    children = []
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has exited
            children += listing.read_text().split()
    return sum(map(tree_cpu_s, children))


def tree_cpu_s(pid):
    return cpu_s(pid) + descendants_cpu_s(pid)


def machine_busy_s():
    """Return the time that all CPUs spent on processes or lost to the hypervisor."""
    ticks = Path("/proc/stat").read_text().split()[1:9]
    user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, ticks)
    return (user + nice + system + irq + softirq + steal) / TICKS_PER_S

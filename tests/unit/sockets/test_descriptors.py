"""File descriptor reserve for files and peer connections."""

from __future__ import annotations

import subprocess
import sys

TAKE_ALL = """
import os, resource, socket
from crowd.sockets import descriptors
resource.setrlimit(resource.RLIMIT_NOFILE, (100, {limit}))
descriptors.raise_open_file_soft_limit()
assert descriptors.open_file_soft_limit() == {limit}
watch, sockets = descriptors.DescriptorMonitor(), []
assert watch.may_resume_accepting() and not watch.should_pause_accepting()
while not watch.should_pause_accepting():
    sockets.append(socket.socket())
assert not watch.may_resume_accepting()
few = len(sockets)
while not descriptors.is_near_open_file_limit():
    sockets.append(socket.socket())
assert few < len(sockets) or {limit} <= 512
files = []
try:
    while True:
        files.append(os.open("/dev/null", os.O_RDONLY))
except OSError:
    assert descriptors.is_near_open_file_limit()
print(len(sockets), len(files))
"""


def used(limit):
    done = subprocess.run(
        [sys.executable, "-c", TAKE_ALL.format(limit=limit)],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return map(int, done.stdout.split())


def test_connections_leave_descriptor_reserve_for_files():
    sockets, files = used(1024)
    assert files == 192
    assert sockets > 800


def test_half_of_low_descriptor_limit_is_reserved_for_files():
    sockets, files = used(128)
    assert files == 64
    assert sockets > 32

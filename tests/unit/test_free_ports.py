"""Concurrent test processes never share a port, even one that is not listening yet."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.integration.cluster import free_ports, replace_ports


def test_process_whose_search_starts_at_the_same_port_gets_another_range():
    own = free_ports(3)
    script = (
        "import os; from tests.integration.cluster import free_ports; "
        f"os.getpid = lambda: {os.getpid()}; print(free_ports(3))"
    )
    other = subprocess.check_output([sys.executable, "-c", script], cwd=Path(__file__).parents[2])
    assert int(other) != own


def test_port_that_contains_another_is_replaced_once():
    ports = {2104: 21060, 2106: 21062}
    text = replace_ports("127.0.0.1:2104 health_port 2106", ports)
    assert text == replace_ports(text, ports) == "127.0.0.1:21060 health_port 21062"

"""A process with a large stack rejects deeply nested JSON like any other."""

import resource
import subprocess
import sys

import pytest

from tests.faults.nodes import ROOT

PARSE = """
import msgspec
from crowd.node.stack_limit import limit_recursion_in_c
limit_recursion_in_c()
msgspec.json.decode(b"[" * 10_000 + b"]" * 10_000)
msgspec.json.decode(b"[" * 400_000 + b"]" * 400_000, type=msgspec.Raw)
"""


@pytest.mark.parametrize("limit", ["8192", "262144", "unlimited"])
def test_deep_json_is_rejected_whatever_the_size_of_the_stack(limit):
    if resource.getrlimit(resource.RLIMIT_STACK)[1] != resource.RLIM_INFINITY:
        pytest.skip("the stack has a hard limit")
    command = ["sh", "-c", f'ulimit -s {limit} && exec "$0" -c "$1"', sys.executable, PARSE]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert "line 6" in result.stderr
    assert "RecursionError" in result.stderr

"""Seeded property test: consumers get the same bytes as from crowd 0.4.0 (I9), and the trace."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests import released
from tests.unit.delivery import wire

TRACE = re.compile(
    r"X-Crowd-Trace: 0123abcd/1, 0123abcd/c[0-9a-f]{8}\r\n"
    r"Crowd-Definition: 0123abcd-[0-9]+-[0-9a-f]{8}\r\n"
)
SEEDS = range(5)
SECRETS = {"TOKEN": "t" * 40, "SIGNING_SECRET": "whsec_" + "QUJD" * 8}


def writes_of(tree):
    output = subprocess.check_output(
        [sys.executable, "-P", wire.__file__, *map(str, SEEDS)],
        cwd=tree, env=os.environ | SECRETS | {"PYTHONPATH": str(tree)},
    )  # fmt: skip
    source, writes = json.loads(output)
    assert Path(source).is_relative_to(tree)
    return writes


@pytest.mark.long
def test_requests_equal_those_of_0_4_0(tmp_path):
    if reason := released.lack("0.4.0"):
        pytest.skip(reason)
    released.unpack(tmp_path, "0.4.0")
    for new, old in zip(writes_of(Path(__file__).parents[3]), writes_of(tmp_path), strict=True):
        assert len({port for port, _ in old}) == len(wire.CONSUMERS)
        assert len(old) > wire.MESSAGES * len(wire.CONSUMERS)
        for (port, request), expected in zip(new, old, strict=True):
            before, after = TRACE.split(request)
            assert [port, before + after] == expected

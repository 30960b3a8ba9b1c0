"""Sphinx builds the documentation site without warnings, as docs/build does."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.long
@pytest.mark.skipif(not find_spec("furo"), reason="needs what docs/build installs")
def test_site_builds_without_warnings(tmp_path):
    sphinx = [
        sys.executable,
        "-m",
        "sphinx",
        "--fail-on-warning",
        "--quiet",
        "-c",
        "docs/site",
        ".",
    ]
    made = subprocess.run(
        [*sphinx, tmp_path], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert (made.returncode, made.stderr) == (0, "")
    front = (tmp_path / "index.html").read_text("utf-8")
    for page in (
        "docs/start/install.html",
        "docs/operate/logging.html",
        "docs/internals/architecture.html",
    ):
        assert f'href="{page}"' in front
        assert (tmp_path / page).exists()
    groups = re.findall(r'class="caption-text">(\w+)<', front)
    assert groups == ["Start", "Receive", "Deliver", "Operate", "Reference", "Internals"]
    # status codes are searchable
    assert '"_503":' in (tmp_path / "searchindex.js").read_text("utf-8")

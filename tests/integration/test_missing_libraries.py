"""A node on a machine that lacks the client library for a consumer's destination."""

from __future__ import annotations

from pathlib import Path

import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually

ROOT = Path(__file__).parents[2]

WITHOUT = """
import importlib.util
found = importlib.util.find_spec
importlib.util.find_spec = lambda name, *rest: None if name == {!r} else found(name, *rest)
"""
"""Source of a ``sitecustomize`` module that hides one library at interpreter startup."""


@pytest.mark.parametrize(
    ("url", "options", "library", "error"),
    [
        (
            "postgresql://127.0.0.1:9/shop", {"postgresql": {"table": "leads"}}, "asyncpg",
            "PostgreSQL requires the asyncpg package; run pip install 'crowd-door[postgresql]'",
        ),
    ],
)  # fmt: skip
def test_missing_library_is_reported_by_why_and_check(
    tmp_path, monkeypatch, capfd, url, options, library, error
):
    (tmp_path / "sitecustomize.py").write_text(WITHOUT.format(library))
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    nodes = Nodes(tmp_path, size=1, extra={"consumer": [{"name": "a", "url": url, **options}]})
    try:
        status, headers, _ = nodes.post("a")
        assert status == 200
        where = ("--directory", str(tmp_path / "nodes"))

        def is_reported():
            capfd.readouterr()
            main(["why", headers["Crowd-Message-Id"], *where])
            return error in capfd.readouterr().out

        eventually("why names the library", is_reported)
        nodes.spawn("check", str(tmp_path / "nodes" / "a.toml")).wait()
        assert f"a.toml: consumer a: {error}" in capfd.readouterr().err
    finally:
        nodes.close()

"""The command and metric reference pages match the code."""

from __future__ import annotations

import pytest

from tests import tables


@pytest.mark.parametrize("name", tables.PAGES)
def test_reference_tables_match_the_code(name):
    """Regenerate the tables with `python -m tests.tables`."""
    page = (tables.REFERENCE / name).read_text("utf-8")
    assert page == tables.PAGES[name](page)


def test_each_command_has_its_table():
    page = (tables.REFERENCE / "commands.md").read_text("utf-8")
    for name in tables.COMMANDS:
        assert tables.command_rows(name) in page


def test_shared_options_are_documented_before_the_commands():
    page = (tables.REFERENCE / "commands.md").read_text("utf-8")
    common, _ = page.split("\n## `crowd run`")
    rows = [line for line in common.splitlines() if line.startswith("| `--")]
    for typed, words in tables.shared_options():
        assert [row for row in rows if row.startswith(f"| `{typed}` | ") and words in row]

"""The configuration reference matches the code."""

from __future__ import annotations

import re

from tests import reference


def test_reference_page_matches_the_key_definitions():
    """Regenerate the page with `python -m tests.reference`."""
    page = reference.PAGE.read_text("utf-8")
    assert page == reference.regenerate(page)


def test_page_of_old_names_matches_the_alias_table():
    page = reference.RENAMED_PAGE.read_text("utf-8")
    assert page == reference.regenerate_renamed(page)
    assert "| `route` | `many` | `bulk` |" in page


def test_every_key_has_a_description():
    keys = reference.read_keys()
    assert len(keys) > 150
    assert [key for key, entry in keys.items() if not entry.description.strip()] == []


def test_regeneration_keeps_handwritten_text():
    page = "# Title\n\nWords.\n\n## `[limits]`: bounds\n\nMore words.\n\n### `limits.gone`\nOld.\n"
    written = reference.regenerate(page + "".join(f"## `[{table}]`\n" for table in TABLES))
    assert written.startswith(
        "# Title\n\nWords.\n\n## `[limits]`: bounds\n\nMore words.\n\n### `limits.max_body_size`\n"
    )
    assert "limits.gone" not in written
    assert re.search(
        r"^Default `\"1 MiB\"`; from `\"1 B\"` to `\"16 MiB\"`\.$", written, re.MULTILINE
    )


TABLES = ("node", "nodes", "cluster", "notify", "route", "consumer")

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


def test_page_opens_with_a_short_list_of_existing_options():
    first_section = reference.PAGE.read_text("utf-8").split("\n## ")[1]
    listed = re.findall(r"^\| \[`(.*?)`\]", first_section, re.MULTILINE)
    assert listed == list(reference.ESSENTIAL)
    assert set(listed) <= set(reference.read_keys())
    assert 20 <= len(listed) <= 30


def test_only_essential_and_required_options_lack_the_advanced_mark():
    page = reference.PAGE.read_text("utf-8")
    texts = dict(re.findall(r"^### `(.*)`\n(?=(?:###.*\n)*((?:.+\n)+))", page, re.MULTILINE))
    assert list(texts) == list(reference.read_keys())  # each keeps its heading, and so its anchor
    unmarked = {key for key, text in texts.items() if not text.startswith("*Advanced.*")}
    assert unmarked >= {*reference.ESSENTIAL, "cluster.name", "route.key.sha256"}
    assert all("\nRequired" in texts[key] for key in unmarked - set(reference.ESSENTIAL))
    assert "route.handshake.type" not in unmarked  # required, but only by an advanced table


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

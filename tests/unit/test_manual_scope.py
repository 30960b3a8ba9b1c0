"""A user of the manual needs neither crowd's history nor its internals.

Log formats and older releases are explained only in `PAGES_ABOUT_VERSIONS`.
Behavior that users rely on is specified in docs/reference/, not in docs/internals/.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"
GROUPS = ("start", "receive", "deliver", "operate", "reference")
PAGES_ABOUT_VERSIONS = {"operate/upgrading.md", "reference/versions.md", "reference/older-names.md"}
PAGES = sorted(
    {path.relative_to(DOCS).as_posix() for group in GROUPS for path in (DOCS / group).glob("*.md")}
    - PAGES_ABOUT_VERSIONS
)

HISTORY = re.compile(
    r"(?<![-\w])(?<!access )log\s+formats?\b|\bformats?\s+[1-9]\b"
    r"|(?<![\d.])0\.[1-3]\.\d+(?![\d.]*\d)"
    r"|\b(crowd|releases?|versions?|runs?)\s+0\.[1-3]\b"
    r"|\b(older|earlier|previous)\s+(members?|nodes?|leaders?|versions?|releases?)\b"
    r"|\b(member|node|leader)\b[^.|]{0,20}\btoo\s+old\b"
    r"|\b(every\s+member|all\s+(members|nodes))\s+(must\s+)?supports?\b"
    r"|\bdowngrad|\bcrowd\s+format\s+raise\b(?!`\])|\bneeds?\s+every\s+member\b",
    re.IGNORECASE,
)

REPORTS_OF_THE_FORMAT = re.compile(
    r"^## `crowd format`\n(?:(?!## ).*\n)*"  # the command
    r"|^\| `(?:format|crowd_log_format)` \|.*"  # the field of /api/status, and the metric
    r"|^versions: .*",  # the line of `crowd status`
    re.MULTILINE,
)

DESIGN_PAGES = {
    "README.md", "architecture.md", "decisions", "glossary.md", "guarantees.md", "relocation.md",
    "requests.md", "speed.md",
}  # fmt: skip
"""What a page may link to in docs/internals/: how crowd works and how it was measured."""


def mentions_of_history(text):
    prose = re.sub(r"\]\([^)]*\)", "]", REPORTS_OF_THE_FORMAT.sub("", text))
    return [match[0] for match in HISTORY.finditer(prose)]


def links_to_internal_details(text):
    return sorted(set(re.findall(r"\]\([./]*internals/([^/#)]+)", text)) - DESIGN_PAGES)


@pytest.mark.parametrize(
    "text",
    [
        "It needs log\nformat 4.", "raised to [format 3](upgrading.md)", "as in 0.2.0.",
        "an erasure in release 0.2", "while an older member is present", "a member is down or too old",
        "once every member supports it", "before downgrading", "Run `crowd format raise` once.",
        "## `crowd format`\n\nText.\n\n## `crowd why`\n\nNeeds log format 2.\n",
    ],
)  # fmt: skip
def test_mention_of_history_is_recognized(text):
    assert mentions_of_history(text)


@pytest.mark.parametrize(
    "text",
    [
        "`--log-format json`", "10.0.1.0/24 and 127.0.0.1",
        "tried 0.3 s later", "See [Upgrading](upgrading.md#downgrading).",
        "## `crowd format`\n\nRaises the log format, which prevents a downgrade.\n",
    ],
)  # fmt: skip
def test_similar_text_is_not_taken_for_history(text):
    assert mentions_of_history(text) == []


def test_only_links_to_design_pages_are_allowed():
    text = "[a](../internals/http.md#reads), [b](../internals/speed.md#more-cores)"
    assert links_to_internal_details(text) == ["http.md"]


def test_every_group_has_pages():
    assert {page.split("/")[0] for page in PAGES} == set(GROUPS)


@pytest.mark.parametrize("page", PAGES)
def test_page_mentions_no_log_format_or_older_release(page):
    """Move such a note to docs/operate/upgrading.md."""
    assert mentions_of_history((DOCS / page).read_text("utf-8")) == []


@pytest.mark.parametrize("page", PAGES)
def test_page_links_to_internals_only_for_design(page):
    """Move the behavior that the page refers to into docs/reference/."""
    assert links_to_internal_details((DOCS / page).read_text("utf-8")) == []

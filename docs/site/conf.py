"""Sphinx configuration for docs/build. The pages are plain Markdown and do not depend on it."""

from __future__ import annotations

import posixpath
import re
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from sphinx.search.en import SearchEnglish

if TYPE_CHECKING:
    from sphinx.application import Sphinx

ROOT = Path(__file__).parents[2]

project = "crowd"
html_title = "crowd"
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "tests/bench/**.md"]
exclude_patterns = [".*", "build"]
extensions = ["myst_parser"]
myst_heading_anchors = 6  # the same anchors as on code hosts
smartquotes = False  # would corrupt pasted commands
suppress_warnings = [
    "myst.header",  # pages may skip heading levels
    "misc.highlighting_failure",  # multi-line examples
]
html_theme = "furo"
html_static_path = ["style.css"]
html_css_files = ["style.css"]
html_search_scorer = str(Path(__file__).with_name("search.js"))
html_copy_source = False
html_show_copyright = False


def toctree(entries: list[str], *options: str) -> str:
    return "\n".join(["", "```{toctree}", ":glob:", ":hidden:", *options, "", *entries, "```", ""])


def sidebar() -> str:
    """Return one table of contents for each group of docs/README.md, with its pages in order."""
    index = (ROOT / "docs/README.md").read_text("utf-8")
    groups = []
    for section in index.split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        entries = [f"{title} <{posixpath.normpath(f'/docs/{page}')}>" for title, page in links]
        groups.append(toctree(entries, f":caption: {section.splitlines()[0]}"))
    return "".join(groups)


def list_pages(_: Sphinx, page: str, source: list[str]) -> None:
    """Add the tables of contents, and point directory links at the directory's README."""
    text = re.sub(r"(\]\([\w./-]+/)\)", r"\1README.md)", source[0])
    if page == "README":
        text += sidebar()
    elif page == "docs/README":
        text = "---\norphan: true\n---\n" + text  # the sidebar already shows its content
    elif page == "docs/internals/README":
        text += toctree(["*"])
    elif page == "docs/internals/decisions/README":
        text += toctree(["*"]).replace(":hidden:", ":maxdepth: 1")
    elif page == "tests/bench/README":
        text += toctree(["*/README"])
    source[0] = text


class EnglishWithNumbers(SearchEnglish):
    """Indexes numbers such as status codes, with the prefix that search.js uses."""

    def split(self, text: str) -> list[str]:
        return [f"_{word}" if word.isdigit() else word for word in super().split(text)]


def add_front_page(app: Sphinx, failure: Exception | None) -> None:
    """Use the README as the index page."""
    if not failure:
        shutil.copyfile(app.outdir / "README.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    app.add_search_language(EnglishWithNumbers)
    app.connect("source-read", list_pages)
    app.connect("build-finished", add_front_page)

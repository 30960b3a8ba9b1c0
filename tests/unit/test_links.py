"""Every relative link, `#heading` anchor and documentation page named in code exists."""

from __future__ import annotations

import re
from collections import Counter
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
MADE = {"build", "dist", "crowd-data"}
BLOCK = re.compile(r"^( *)```.*?^\1```", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\(([^)\s#:]*)(?:#([^)\s]*))?\)")  # a colon marks an external link
PAGE = re.compile(r"(?<![\w/.-])docs/[\w/.-]+\.md")


def files(*endings):
    for top in sorted(ROOT.iterdir()):
        if top.name not in MADE and not top.name.startswith(".") and top.suffix != ".egg-info":
            found = sorted(top.rglob("*")) if top.is_dir() else [top]
            yield from (path for path in found if path.is_file() and path.suffix in endings)


@cache
def headings(page):
    """Return a page's heading anchors, as code hosts and docs/site/conf.py generate them."""
    found = Counter()
    for line in re.findall(r"^#+ +(.+)", BLOCK.sub("", page.read_text("utf-8")), re.MULTILINE):
        title = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", line).strip().lower()
        name = re.sub(r"[^\w\- ]", "", title).replace(" ", "-")
        found[name] += 1
        if found[name] > 1:
            found[f"{name}-{found[name] - 1}"] += 1
    return found


def test_relative_links_and_anchors_resolve():
    lost = []
    for page in files(".md"):
        for target, heading in LINK.findall(BLOCK.sub("", page.read_text("utf-8"))):
            destination = (page.parent / target).resolve() if target else page
            if not destination.exists() or (heading and heading not in headings(destination)):
                lost.append(f"{page.relative_to(ROOT)}: {target}#{heading}")
    assert lost == []


def test_doc_pages_named_in_code_exist():
    lost = [
        f"{path.relative_to(ROOT)}: {page}"
        for path in files(".py", ".js", ".html", ".toml", ".yml", ".yaml", ".service", ".json", "")
        for page in PAGE.findall(path.read_text("utf-8", "replace"))
        if not (ROOT / page).exists()
    ]
    assert lost == []


def test_index_lists_each_page_of_the_manual_once():
    """docs/README.md also defines the site's sidebar."""
    docs = ROOT / "docs"
    listed = [target for target, _ in LINK.findall((docs / "README.md").read_text("utf-8"))]
    pages = [str(page.relative_to(docs)) for page in docs.glob("*/*.md")]
    assert sorted(page for page in listed if not page.startswith(("internals/", "../"))) == sorted(
        page for page in pages if not page.startswith("internals/")
    )

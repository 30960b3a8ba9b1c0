"""Every TOML block of the manual has only current names, and passes the schema and a strict check.

A block that demonstrates a warning says so in a comment that contains "warning".
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from textwrap import dedent

import pytest

from crowd.cli import main
from crowd.cli.toml_text import format_toml
from crowd.config import aliases, successors
from crowd.config.file_schema import file_schema

jsonschema_rs = pytest.importorskip("jsonschema_rs")

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
BLOCK = re.compile(r"^( *)```toml\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
VALIDATOR = jsonschema_rs.validator_for(file_schema())
TABLES = file_schema()["properties"]
BLOCKS = [
    pytest.param(dedent(block[2]), id=f"{page.name}:{text.count(chr(10), 0, block.start()) + 1}")
    for page in PAGES
    for text in [page.read_text("utf-8")]
    for block in BLOCK.finditer(text)
]


def as_file(block):
    """Complete an excerpt with the tables that the surrounding page supplies."""
    content = tomllib.loads(block.replace('sha256 = ["..."]', f'sha256 = ["{"5e" * 32}"]'))
    if loose := {key: content.pop(key) for key in list(content) if key not in TABLES}:
        if loose.keys() <= TABLES["consumer"]["items"]["properties"].keys():
            content["consumer"] = [{"name": "excerpt", "url": "https://api.example"} | loose]
        else:
            content["route"] = [{"path": "/excerpt"} | loose]
    if isinstance(content.get("route"), dict):  # only [[route.key]]
        content["route"] = [{"path": "/excerpt"} | content["route"]]
    if "route" not in content:
        paths = {path for each in content.get("consumer", ()) for path in each.get("routes", ())}
        if paths:
            content["route"] = [{"path": path} for path in sorted(paths)]
    content.setdefault("consumer", [{"name": "api", "url": "https://api.example"}])
    return content


def old_names(value, path=""):
    for table in value if isinstance(value, list) else [value]:
        for key, each in table.items() if isinstance(table, dict) else ():
            full = f"{path}.{key}".lstrip(".")
            is_old_value = isinstance(each, str) and each in aliases.RENAMED_VALUES.get(full, ())
            is_superseded = full.removeprefix("consumer.") in successors.PREDECESSORS.values()
            if key in aliases.RENAMED_KEYS.get(path, ()) or is_old_value or is_superseded:
                yield full
            yield from old_names(each, full)


def test_blocks_are_found():
    assert len(BLOCKS) >= 40


@pytest.mark.parametrize("block", BLOCKS)
def test_block_is_current_and_valid(block, tmp_path, capsys):
    content = as_file(block)
    assert list(old_names(content)) == []
    VALIDATOR.validate(content)
    for name in re.findall(r'\b(?:schema|file) = "([^/"][^"]*)"', block):
        (tmp_path / name).write_text("{}")
    (tmp_path / "node.toml").write_text(format_toml(content))
    flags = [] if re.search("#.*warning", block) else ["--strict"]
    assert main(["check", *flags, str(tmp_path / "node.toml")]) == 0, capsys.readouterr().err

"""stage.py FILE DIR NODE: copy a node's configuration, and the files that it refers to, to DIR.

The copy names its node and data directory, so that commands such as `crowd restore` need no flags.
Runs before crowd is installed, so it uses only the standard library.
"""  # noqa: INP001  a script

import re
import shutil
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

DATA_DIR = "/var/lib/crowd"
PATH_KEYS = {
    "certificate", "private_key", "ca_file", "client_ca_file", "authority", "client_authority",
    "schema", "file",
}  # fmt: skip
USER_TABLES = {"consumer", "headers", "upstream_headers", "peers"}
"""Tables that have no relative paths, but may have a key of the same name."""


def relative_paths(table: dict[str, Any]) -> Iterator[str]:
    for key, value in table.items():
        if key in PATH_KEYS and isinstance(value, str):
            if not value.startswith(("/", "${")):
                yield value
        elif key not in USER_TABLES:
            for each in value if isinstance(value, list) else [value]:
                yield from relative_paths(each) if isinstance(each, dict) else ()


def with_node_settings(text: str, settings: dict[str, str]) -> str:
    """Return `text` with `settings` in [node], and without any other data directory."""
    lines, table = [], ""
    replaced = "|".join(["directory", *settings])
    for line in text.splitlines():
        if header := re.match(r"\s*\[+\s*([\w.\"-]+)\s*\]", line):
            table = header[1]
        if not (re.match(r"node$|nodes\.", table) and re.match(rf"\s*({replaced})\s*=", line)):
            lines.append(line)
    start = next((n for n, line in enumerate(lines) if re.match(r"\s*\[\s*node\s*\]", line)), None)
    if start is None:
        start = len(lines)
        lines.append("[node]")
    lines[start + 1 : start + 1] = [f'{key} = "{value}"' for key, value in settings.items()]
    return "\n".join(lines) + "\n"


def stage(file: Path, directory: Path, name: str) -> None:
    data = file.read_bytes()
    text = data.decode("utf-16" if data[:2] in {b"\xff\xfe", b"\xfe\xff"} else "utf-8-sig")
    content = tomllib.loads(text)
    nodes = content.pop("nodes", {})
    name = name or content.get("node", {}).get("name", next(iter(nodes)) if len(nodes) == 1 else "")
    if nodes and name not in nodes:
        raise ValueError(f"give the node to install as the second argument: {', '.join(nodes)}")
    for path in relative_paths(content | {"own": nodes.get(name, {})}):
        if ".." in Path(path).parts:
            raise ValueError(f"{path} is outside the file's directory; use an absolute path")
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file.parent / path, directory / path)
    text = with_node_settings(text, {"data_dir": DATA_DIR} | ({"name": name} if nodes else {}))
    tomllib.loads(text)  # fails if [node] was written as an inline table
    (directory / "node.toml").write_text(text, "utf-8")


if __name__ == "__main__":
    try:
        stage(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3])
    except (OSError, ValueError) as error:
        sys.exit(f"{sys.argv[1]}: {error}; nothing was changed")

"""Generates docs/reference/configuration.md from the declarations in `crowd.config.options`.

    python -m tests.reference

Each `[table]` heading on the page is followed by that table's keys. Text before the first heading,
and before the first key of a table, is handwritten and preserved.
`tests/unit/config/test_reference.py` checks that the page is current. The tables of keys and values
in older-names.md come from `crowd.config.aliases`.
"""

from __future__ import annotations

import re
from inspect import cleandoc
from itertools import groupby
from pathlib import Path

from crowd.config import aliases, destinations, options, toml_values, value_types  # noqa: F401 - destinations add keys
from crowd.config.schema import SubtableSchema
from crowd.config.table_reader import REQUIRED

PAGE = Path(__file__).parents[1] / "docs/reference/configuration.md"
RENAMED_PAGE = PAGE.with_name("older-names.md")

TABLES = {
    "node": [options.NODE],
    "nodes": [options.MEMBER],
    "cluster": [options.CLUSTER],
    "limits": [options.LIMITS, options.IDEMPOTENCY_LIMITS],
    "notify": [options.NOTIFY],
    "route": [options.ROUTE, options.ADMISSION],
    "consumer": [options.CONSUMER],
}


def walk(prefix, table):
    """Yield the dotted name and declaration of each key that a file may set in `table`."""
    for name, entry in table.known.items():
        if isinstance(entry, SubtableSchema):
            if entry.description:
                yield f"{prefix}.{name}", entry
            yield from walk(f"{prefix}.{name}", entry)
        elif entry.is_settable and not entry.is_superseded:
            yield f"{prefix}.{name}", entry


def read_keys():
    """Return the declaration of every key by its dotted name, in the order of the page."""
    return dict(
        pair
        for name, tables in TABLES.items()
        for table in tables
        for pair in walk(name.replace("nodes", "nodes.NAME"), table)
    )


def describe_values(option):
    """Describe a key's valid values, omitting what the page's introduction or the default shows."""
    if option.type in (
        value_types.FLAG,
        value_types.NAME,
        value_types.CONSUMER_NAME,
        value_types.LOCAL_PATH,
    ):
        return ""
    if option.default and option.type in (value_types.SIZE, value_types.DELAY):
        return ""
    text = re.sub("^a (size|duration|number|whole number) (?=from )", "", option.type.expected)
    if isinstance(option.default, list):
        text = text.removeprefix("an array of ")
    if option.default and option.default is not REQUIRED:  # the default serves as the example
        text = re.sub(r' such as (\[".*?"\]|"tcp:2104")', "", text)
    return re.sub(r'\[".*?"\]|\{.*?\}|"[^"]*"', lambda found: f"`{found[0]}`", text)


def describe_default_and_values(option):
    values = describe_values(option)
    if option.default is None or callable(option.default):  # the description explains the latter
        default = ""
    elif option.default is REQUIRED:
        default = "Required"
    else:
        toml = f"`{toml_values.format_value(option.default)}`"
        if values.startswith("`") and toml in values:
            return values.replace(toml, f"{toml} (default)", 1) + "."
        default = "Default " + re.sub(r"(?<=`)\d{5,}", lambda found: f"{int(found[0]):_}", toml)
    text = "; ".join(filter(None, [default, values]))
    return text and f"{text[0].upper()}{text[1:]}."


def describe(entry):
    """Return a key's documentation, with its default inserted after the first paragraph."""
    first, *rest = cleandoc(entry.description).split("\n\n")
    facts = "" if isinstance(entry, SubtableSchema) else describe_default_and_values(entry)
    return "\n\n".join([f"{first}\n{facts}".strip(), *rest])


def heading(key):
    return f"### `{key}`\n"


def link(key):
    return f"[`{key}`](#{key.replace('.', '')})"


def regenerate(page):
    """Return the page with its keys regenerated."""
    keys = read_keys()
    # A description shared by several keys appears under the last one.
    last_key = {entry.description: key for key, entry in keys.items()}
    described_at = {key: last_key[entry.description] for key, entry in keys.items()}
    parts = []
    for section in re.split(r"^(?=## )", page, flags=re.MULTILINE):
        parts.append(re.split(r"^### ", section, maxsplit=1, flags=re.MULTILINE)[0])
        table = re.match(r"## `\[+(\w+)", section)
        in_table = [key for key in keys if table and key.startswith(f"{table[1]}.")]
        for is_described_here, group in groupby(in_table, lambda key: described_at[key] == key):
            run = list(group)
            if is_described_here:
                parts += [f"{heading(key)}{describe(keys[key])}\n\n" for key in run]
            else:
                links = ", ".join(link(described_at[key]) for key in run)
                parts.append(f"{''.join(map(heading, run))}Same as {links}.\n\n")
    return "".join(parts).rstrip() + "\n"


def regenerate_renamed(page):
    """Return older-names.md with its tables of keys and values regenerated."""
    for head, renamed in (("in table", aliases.RENAMED_KEYS), ("of key", aliases.RENAMED_VALUES)):
        quote = '"' if renamed is aliases.RENAMED_VALUES else ""
        rows = "".join(
            f"| `{where}` | `{quote}{old}{quote}` | `{quote}{new}{quote}` |\n"
            for where, names in renamed.items()
            for old, new in names.items()
        )
        page = re.sub(rf"(\| {head} .*\n.*\n)(\|.*\n)*", rf"\g<1>{rows}", page)
    return page


if __name__ == "__main__":
    RENAMED_PAGE.write_text(regenerate_renamed(RENAMED_PAGE.read_text("utf-8")), "utf-8")
    PAGE.write_text(regenerate(PAGE.read_text("utf-8")), "utf-8")

"""Generates docs/reference/configuration.md from the declarations in `crowd.config.options`.

    python -m tests.reference

Each `[table]` heading on the page is followed by that table's keys. Text before the first heading,
and before the first key of a table, is handwritten and preserved. `ESSENTIAL` fills the table that
opens the page, and decides which keys are marked as advanced.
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

ESSENTIAL = {
    "node.data_dir": "keep messages on a durable, dedicated disk",
    "node.initial_state": "keep a wrong path or a missing volume from starting an empty cluster",
    "node.listen": "choose where producers connect; the default is every IPv4 interface",
    "node.tls": "encrypt requests, unless a load balancer does",
    "node.trusted_proxies": "see clients' addresses behind a load balancer",
    "node.admin": "let health checks and Prometheus reach the node, on a private network",
    "node.retain": "keep delivered messages, so that you can find and replay them",
    "limits.max_body_size": "accept your senders' largest requests",
    "limits.backlog": "fit your longest outage, and your disks",
    "limits.idempotency_window": "recognize retries for as long as your senders make them",
    "notify.url": "be alerted without Prometheus",
    "route.path": "choose the requests that crowd accepts",
    "route.store": "pass logins, searches and streams through without storing them",
    "route.upstream": "name the API that serves those requests",
    "route.response_from": "return your API's response instead of crowd's 200",
    "route.key": "require an API key; a route is open by default",
    "route.signature": "require a webhook provider's signature",
    "route.idempotency": "discard a provider's retries by their event ID",
    "route.rate": "keep one producer from filling the backlog",
    "consumer.url": "name the service, queue or database that receives messages",
    "consumer.routes": "limit what it receives; the default is every route",
    "consumer.forward_headers": "withhold clients' cookies and tokens from a third party",
    "consumer.concurrency": "stay within the service's capacity",
    "consumer.timeout": "wait for its slowest response; a timeout can cause a duplicate",
    "consumer.idempotent": "avoid repeating writes at an API that does not deduplicate",
    "consumer.order": "deliver related messages in order",
    "consumer.backlog": "fit this consumer's longest outage",
    "consumer.on_redirect.success": "name the pages to which a successful form is redirected",
    "consumer.dead_letter.max_age": "keep dead letters until you have reviewed them",
}
"""The keys that every operator should consider, each with the reason to set it."""

ADVANCED_MARK = "*Advanced.* "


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


def is_advanced(key, keys):
    """Return whether a key is neither essential nor required by a table that is not advanced."""
    if key in ESSENTIAL:
        return False
    if isinstance(keys[key], SubtableSchema) or keys[key].default is not REQUIRED:
        return True
    table = key.rpartition(".")[0]
    return table in keys and is_advanced(table, keys)


def heading(key):
    return f"### `{key}`\n"


def link(key):
    return f"[`{key}`](#{key.replace('.', '')})"


def replace_rows(page, head, rows):
    """Replace the rows of the table whose header starts with `head`."""
    return re.sub(rf"(\| {re.escape(head)} .*\n.*\n)(\|.*\n)*", rf"\g<1>{rows}", page)


def regenerate(page):
    """Return the page with its keys regenerated."""
    keys = read_keys()
    # A description shared by several keys appears under the last one.
    last_key = {entry.description: key for key, entry in keys.items()}
    described_at = {key: last_key[entry.description] for key, entry in keys.items()}
    marks = {key: ADVANCED_MARK if is_advanced(key, keys) else "" for key in keys}
    rows = "".join(f"| {link(key)} | {reason} |\n" for key, reason in ESSENTIAL.items())
    page = replace_rows(page, "option | set it to", rows)
    parts = []
    for section in re.split(r"^(?=## )", page, flags=re.MULTILINE):
        parts.append(re.split(r"^### ", section, maxsplit=1, flags=re.MULTILINE)[0])
        table = re.match(r"## `\[+(\w+)", section)
        in_table = [key for key in keys if table and key.startswith(f"{table[1]}.")]
        runs = groupby(in_table, lambda key: (described_at[key] == key, marks[key]))
        for (is_described_here, mark), group in runs:
            run = list(group)
            if is_described_here:
                parts += [f"{heading(key)}{mark}{describe(keys[key])}\n\n" for key in run]
            else:
                links = ", ".join(link(described_at[key]) for key in run)
                parts.append(f"{''.join(map(heading, run))}{mark}Same as {links}.\n\n")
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
        page = replace_rows(page, head, rows)
    return page


if __name__ == "__main__":
    RENAMED_PAGE.write_text(regenerate_renamed(RENAMED_PAGE.read_text("utf-8")), "utf-8")
    PAGE.write_text(regenerate(PAGE.read_text("utf-8")), "utf-8")

"""Selectors that an older leader would misread need log format 4."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.model.command import ApplyConfig
from crowd.replica.format_version import required_log_format

FILE = """
[node]
directory = "data"
[[route]]
path = "/a"
{route}
[[consumer]]
name = "crm"
url = "http://127.0.0.1:1"
{consumer}
"""
USES = (
    ("consumer", 'filter = { "SELECTOR" = "x" }'),
    ("consumer", 'exclude = { "SELECTOR" = "x" }'),
    ("consumer", 'order = "SELECTOR"'),
    ("consumer", 'transform = { a = { b = "SELECTOR" } }'),
    ("route", 'idempotency = "SELECTOR"'),
)


@pytest.mark.parametrize(("table", "line"), USES)
@pytest.mark.parametrize(
    ("selector", "is_new"),
    [("json:/a/*/b", True), ("form-json:payload/a", True), ("json:/a*", False), ("form:*", False)],
)
def test_star_step_and_json_in_a_form_field_need_format_4(table, line, selector, is_new):
    lines = {"route": "", "consumer": "", table: line.replace("SELECTOR", selector)}
    parsed = from_text(FILE.format(**lines), "node.toml")
    command = ApplyConfig("a", parsed.file_hash, parsed.routes, parsed.consumers)
    version, feature = required_log_format(command)
    assert (version == 4, f"the selector {selector} of {table}" in feature) == (is_new, is_new)

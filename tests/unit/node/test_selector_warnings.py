"""Warnings about selectors that do not see what their author expects."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.node.selector_warnings import selector_warnings
from tests.unit.node.test_kept_keys import check

KEY = f'key = [{{ name = "shop", sha256 = ["{"a" * 64}"] }}]\n'
JWT = 'jwt = { issuer = "https://login.example", audience = "a" }\n'
GET = 'methods = ["GET", "POST"]'
PROXIES = 'trusted_proxies = ["10.0.0.0/8"]'


def warnings(consumer, route="", node=""):
    text = f"""
[node]
{node}
[[route]]
path = "/a"
{route}
[[route]]
path = "/b"
[[consumer]]
name = "crm"
url = "http://127.0.0.1:1"
{consumer}
"""
    return list(selector_warnings(from_text(text, "node.toml")))


@pytest.mark.parametrize(
    ("consumer", "route", "warning"),
    [
        ('filter = { "header:X-Forwarded-For" = "127.*" }', "", "only on delivery"),
        ('transform = { a = "header:X-Forwarded-Proto" }', "", "only on delivery"),
        ('filter = { "json:/alerts[*]/sev" = "a" }', "", "brackets are part of a key"),
        ('filter = { "json:/a" = "a", "form:b" = "b" }', "", "both JSON and a form"),
        ('order = "header:Crowd-Message-Id"', "", "only on delivery"),
        ('filter = { "header:Transfer-Encoding" = "*" }', "", "removes that header"),
        ('filter = { "header:Authorization" = "*" }', KEY, "removes the API key"),
        ('order = "header:Authorization"', JWT, "removes the token"),
        ('filter = { "query:k" = "*" }', KEY + 'key_from = ["query:k"]', "removes the API key"),
        ('order = "header:Webhook-Id"', "bulk = true", "splits a bulk request"),
        ('headers = { X-Shop = "a" }\norder = "header:X-Shop"', "", "not the consumer's `headers`"),
        ('exclude = { "form:website" = "*" }', "", 'filter = { "form:website" = "" }'),
        ('exclude = { "json:/*/test" = true }', "", "drops the whole message"),
        ('filter = { "form:level" = "ERROR" }', GET, "query:level"),
        ('filter = { "form:level" = "ERROR", "query:level" = "ERROR" }', GET, "dead letter"),
        ('exclude = { "form:level" = "INFO" }\norder = "query:level"', GET, "query:level"),
        ("", 'idempotency = "header:Keep-Alive"', "route /a: idempotency selects"),
    ],
)
def test_selector_that_misses_its_value_gets_one_warning(consumer, route, warning):
    assert [warning in each for each in warnings(consumer, route)] == [True]


@pytest.mark.parametrize(
    ("consumer", "route", "node"),
    [
        ('filter = { "header:X-Forwarded-For" = "10.*" }', "", PROXIES),
        ('filter = { "header:Crowd-Producer" = "shop", "header:Host" = "a" }', KEY, ""),
        ('order = "header:Crowd-Subject"', JWT, ""),
        ('filter = [{ "form:level" = "ERROR" }, { "query:level" = "ERROR" }]', GET, ""),
        ('filter = { "form:level" = "ERROR" }\nroutes = ["/b"]', GET, ""),
        ('routes = ["/b"]\nfilter = { "header:Authorization" = "*" }', KEY, ""),
        ('filter = [{ "form:website" = "" }, { "json:/*/a" = 1 }]', "", ""),
        ('exclude = { "form:email" = "*@shop.example" }', "", ""),
    ],
)
def test_selector_that_works_gets_no_warning(consumer, route, node):
    assert warnings(consumer, route, node) == []


@pytest.mark.parametrize(
    ("pointer", "count"),
    [("/data/*/id", 1), ("/data/0/id", 1), ("/data/id", 0), ("/data/0a", 0), ("/id", 0)],
)
def test_selector_into_the_array_that_bulk_splits_gets_a_warning(pointer, count):
    found = warnings(f'filter = {{ "json:{pointer}" = 1 }}', 'bulk = "json:/data"')
    assert [each.endswith("select json:/id instead") for each in found] == [True] * count


@pytest.mark.parametrize("record", [{}, {"kept_keys": None}], ids=["current", "0.4.0"])
@pytest.mark.parametrize("other", ["", ', { "query:level" = "x" }'])
def test_upgrade_warns_that_a_form_field_in_the_query_is_kept(tmp_path, record, other):
    text = '[[route]]\npath = "/a"\n[[consumer]]\nname = "c"\nurl = "http://api.test"\n'
    text += f'filter = [{{ "form:level" = "ERROR" }}{other}]\n'
    found = check(tmp_path, text, text, **record)
    assert any("query:level" in each for each in found) == bool(record and not other)

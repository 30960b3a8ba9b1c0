"""Warnings of `crowd check` about redirects."""

from __future__ import annotations

import pytest

from crowd.config.loader import load_with_defaults_and_warnings
from tests.unit.node.test_kept_keys import API, PAGE_WARNING, check

SHOP, STATIC = "http://127.0.0.1:8080", "http://127.0.0.1:8081"
CRM = f'[[consumer]]\nname = "crm"\nurl = "{STATIC}"\n'


@pytest.mark.parametrize(
    ("page", "later_upstream", "consumer", "is_warned"),
    [
        ("/later", SHOP, "", True),
        ("/other?a=1", STATIC, "", True),
        (f"{SHOP}/later", STATIC, "", True),
        ("/later", STATIC, "", False),
        ("https://static.example/later", SHOP, "", False),
        ("/later", SHOP, 'routes = ["/leads"]', False),
    ],
)
def test_page_that_is_down_with_the_forms_consumer(
    tmp_path, page, later_upstream, consumer, is_warned
):
    file = tmp_path / "node.toml"
    file.write_text(f"""
        [[route]]
        path = "/orders"
        redirect = "{page}"
        [[route]]
        path = "/leads"
        [[route]]
        path = "/later"
        store = false
        upstream = "{later_upstream}"
        [[route]]
        path = "/<path:rest>"
        store = false
        upstream = "{SHOP}"
        [[consumer]]
        name = "shop"
        url = "{SHOP}/hooks"
        {consumer}
    """)
    warnings = load_with_defaults_and_warnings(str(file)).warnings
    assert sum(each.startswith("route[/orders].redirect") for each in warnings) == is_warned


@pytest.mark.parametrize(
    ("route", "consumers", "record", "is_warned"),
    [
        ('response_from = "upstream"', CRM, None, True),
        ('redirect = "https://static.example/"', "", None, True),
        ('response_from = "upstream"', CRM, {}, False),
        ('response_from = "upstream"', f'on_redirect.failure = "/login"\n{CRM}', None, False),
        ('response_from = "upstream"', "", None, True),
        ('response_from = "upstream"', 'on_redirect.success = ["none"]', None, True),
        ('response_from = "upstream"', 'on_redirect.success = ["none", "/thanks"]', None, False),
        ("", "", None, False),
    ],
)
def test_upgrade_from_0_4_0_warns_of_login_redirects(tmp_path, route, consumers, record, is_warned):
    text = f'[[route]]\npath = "/a"\n{route}\n{API}{consumers}'
    warnings = check(tmp_path, text, text, kept_keys=record)
    assert sum("on_redirect.failure" in each for each in warnings) == is_warned


@pytest.mark.parametrize(
    ("option", "record", "is_warned"),
    [
        ("", None, True),
        ('on_redirect.success = ["/thanks"]', None, True),
        ("", {}, False),
        ('on_redirect.success = ["none"]', None, False),
        ("forward_headers = []", None, True),
        ('batch.format = "ndjson"', None, False),
    ],
)
@pytest.mark.parametrize("scheme", ["http:", "HTTP:"])
def test_upgrade_from_0_4_0_warns_of_copies_for_pages(tmp_path, scheme, option, record, is_warned):
    text = f'[[route]]\npath = "/a"\n{API}{option}'.replace("http:", scheme)
    warnings = check(tmp_path, text, text, ignored=(), kept_keys=record)
    assert sum(PAGE_WARNING in each for each in warnings) == is_warned

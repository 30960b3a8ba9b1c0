"""Configuration of consumers that write to a PostgreSQL table."""

from __future__ import annotations

import pytest

from crowd.config.destinations.postgresql import POSTGRESQL, parse_database_url
from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError

TABLE = 'postgresql.table = "leads"'


def consumer(lines=TABLE, url="postgresql://db.example/shop"):
    text = f'[[consumer]]\nname = "leads"\nurl = "{url}"\n{lines}'
    return from_text(text, "node.toml").consumers[0]


def problems(*arguments, **more):
    with pytest.raises(ConfigurationError) as raised:
        consumer(*arguments, **more)
    return str(raised.value)


@pytest.mark.parametrize(
    ("url", "found"),
    [
        (POSTGRESQL.example_url, ("db.example", 5432, "shop")),
        ("postgresql://[::1]:5433/Caf%C3%A9%2F1", ("::1", 5433, "Café/1")),
    ],
)
def test_a_url_names_host_port_and_database(url, found):
    assert parse_database_url(consumer(url=url).url) == found


@pytest.mark.parametrize(
    "url",
    [
        "postgresql:", "postgresql://", "postgresql:///shop", "postgresql://host", "postgresql://host/",
        "postgresql://host:0/a", "postgresql://host:99999/a", "postgresql://a,b/shop", "postgresql://host/a/b",
        "postgresql://user:word@host/a", "postgresql://host/a?sslmode=on", "postgresql://host/%FF",
    ],
)  # fmt: skip
def test_invalid_database_url_is_rejected(url):
    assert "expected a URL" in problems(url=url)


def test_table_name_is_required_and_may_include_a_schema():
    assert "the name of a table" in problems("")
    for name in ("a.b.c", 'a\\"b', "", ".a", "a" * 64):
        assert "the name of a table" in problems(f'postgresql.table = "{name}"')
    options = consumer('postgresql = { table = "Sales.Léads", tls = true }').options
    assert options == (("postgresql.table", '"Sales.Léads"'), ("postgresql.tls", "true"))


def test_options_of_other_destination_types_are_rejected():
    assert "only to HTTP consumers" in problems(f'path = "/a"\n{TABLE}')
    assert "does not apply to http:" in problems(url="http://127.0.0.1")


def test_file_is_valid_without_asyncpg_and_install_hint_is_given(monkeypatch):
    monkeypatch.setattr("crowd.config.destinations.destination.find_spec", lambda _: None)
    consumer()
    expected = "PostgreSQL requires the asyncpg package; run pip install 'crowd-door[postgresql]'"
    assert POSTGRESQL.error_text_if_library_missing == expected

"""`crowd consumer show` prints a table that gives the same definition when pasted into a file."""

from __future__ import annotations

import json
import tomllib

import pytest

from crowd.admin.auth import REDACTED
from crowd.cli.consumer_display import format_consumer
from crowd.config.codec import decode_consumer
from crowd.config.consumer_table import format_table
from crowd.config.definition_json import definition_to_json, redact_definition
from crowd.config.loader import from_text, load_with_defaults_and_warnings
from crowd.config.options import CONSUMER
from crowd.config.replays import build_replay_consumer
from tests.unit.config.consumer_samples import HTTP, KAFKA, OPTIONS, file_of, parse, sample_files

LATER_OPTIONS = [
    "burst_concurrency = 100",
    'retry.max_duration = "24 h"',
    'retry.max_duration = "90 min"',
    'default_charset = "ISO-8859-1"',
    'work_limit = "200 ms"',
    'on_redirect = { success = ["/thanks/*", "https://pay.example/**?*"], failure = "/login?*" }',
    'path = "/$${NAME}"\nheaders.X-A = "${NAME}"\nheaders.X-Key = "file:/$${NAME}"',
    r'filter."json:/a" = "\u001b[2J\"\\ é"',
]
"""Add a line for each new option."""


@pytest.fixture(scope="module")
def definitions():
    files = sample_files(OPTIONS + LATER_OPTIONS)
    files.append(file_of(KAFKA, 'kafka.timestamp = "acceptance"'))
    return [from_text(text, "a").consumers[0] for text in files]


def shown(definition, /, **state):
    """Return what the command prints for the admin API's JSON."""
    consumer = {"name": definition.name, "definition": definition_to_json(definition)}
    consumer |= {"paused": False, "backlog": 0, "letters": {}, "delivery": None} | state
    return "\n".join(format_consumer(json.loads(json.dumps(consumer))))


def test_shown_table_gives_the_same_definition(definitions):
    for definition in definitions:
        text = shown(definition, backlog=3, delivery={"last_error": "a\nname = 1"})
        assert from_text(text, "pasted").consumers == (definition,), text


def test_samples_show_every_option(definitions):
    lines = [line for each in definitions for line in format_table(decode_consumer(each))]
    offered = {
        key
        for key, each in CONSUMER.options_by_key()
        if each.is_settable and not each.is_superseded
    }
    assert offered <= {line.partition(" = ")[0] for line in lines}


def test_table_has_the_manuals_names_and_no_defaults():
    old = parse(
        HTTP, 'retry = { most = "600 s", for = "2 h" }', 'tls.authority = "/ca"', 'from = "beginning"',
        "concurrency = 32", "breaker.failure_ratio = 0.9",
    )  # fmt: skip
    assert tomllib.loads(shown(old))["consumer"] == [
        {
            "name": "a",
            "url": "https://api.example/v1",
            "from": "earliest",
            "retry": {"max_interval": "10 min", "max_duration": "2 h"},
            "breaker": {"failure_ratio": 0.9},
            "tls": {"ca_file": "/ca"},
        }
    ]


def test_route_with_a_percent_sign_survives():
    route = '[[route]]\npath = "/a%2520b"\n'
    (definition,) = from_text(route + file_of(HTTP, 'routes = "/a%2520b"'), "a").consumers
    assert from_text(route + shown(definition), "pasted").consumers == (definition,)


def test_options_of_a_replay_are_comments():
    text = shown(build_replay_consumer(parse(HTTP), "r", (), "5/s", 1, 9))
    assert "# replay.through = 9" in text.splitlines()
    assert not from_text(text, "pasted").consumer_settings[0].is_replay


def test_redacted_table_has_a_warning():
    assert "WARNING" in shown(parse(HTTP), redacted=True)
    assert "WARNING" not in shown(parse(HTTP), redacted=False)


@pytest.mark.parametrize(
    ("lines", "key"),
    [
        ([HTTP, 'retry.max_elapsed_time = "1 d"'], "retry.max_elapsed_time"),
        ([HTTP, 'retry.for = "24 h"'], "retry.for"),
        ([HTTP, "breaker.ratio = 0.9"], "breaker.ratio"),
        ([HTTP, "breaker.failures = 10"], "breaker.failures"),
        ([HTTP, 'pass_headers = "Content-Type"'], "pass_headers"),
        (
            ['url = "postgresql://a/b"\npostgresql.table = "t"\ntls.ca_file = "/a"', "postgresql.tls = false"],
            "postgresql.tls",
        ),
    ],
)  # fmt: skip
def test_value_that_acts_as_not_set_keeps_its_effect_and_gets_a_warning(tmp_path, lines, key):
    (tmp_path / "a.toml").write_text(file_of(*lines))
    checked = load_with_defaults_and_warnings(tmp_path / "a.toml")
    assert checked.configuration.consumers == (parse(lines[0]),)
    assert [each.partition(" ")[0] for each in checked.warnings] == [f"consumer[a].{key}"]


def test_redacted_constant_header_is_shown_with_a_placeholder():
    definition = parse(HTTP, 'headers = { X-Source = "private", X-Key = "env:K" }')
    fields = redact_definition(definition_to_json(definition), REDACTED)
    (table,) = tomllib.loads(shown(definition, definition=fields, redacted=True))["consumer"]
    assert table["headers"] == {"X-Source": "(requires the admin token)", "X-Key": "env:K"}


@pytest.mark.parametrize("batch", ["", "batch = {}", "batch.count = 7"])
def test_table_destination_shows_no_batch_format(batch):
    definition = parse('url = "postgresql://a/b"', 'postgresql.table = "t"', batch)
    text = shown(definition)
    assert "batch.format" not in text
    assert from_text(text, "pasted").consumers == (definition,)

"""`crowd schema` and the annotated example."""

from __future__ import annotations

import json
import tomllib

import pytest

from crowd.cli import main
from crowd.config.file_schema import file_schema
from tests import reference
from tests.unit.config.test_aliases import CONSUMER, NEW, OLD
from tests.unit.config.test_shared_file import SHARED

jsonschema_rs = pytest.importorskip("jsonschema_rs")

EXAMPLE = reference.PAGE.with_name("example.toml")
VALIDATOR = jsonschema_rs.validator_for(file_schema())


def test_command_prints_a_valid_schema_with_descriptions_and_defaults(capsys):
    assert main(["schema"]) == 0
    schema = json.loads(capsys.readouterr().out)
    jsonschema_rs.meta.validate(schema)
    limits = schema["properties"]["limits"]["properties"]
    assert limits["max_body_size"]["default"] == "1 MiB"
    assert limits["max_body_size"]["description"].startswith("Maximum size of a request body.")
    assert limits["body"]["deprecated"]


def test_schema_accepts_every_default():
    for key, entry in reference.read_keys().items():
        default = getattr(entry, "default", None)
        if isinstance(default, str | int | float | list | dict):
            assert jsonschema_rs.is_valid(dict(entry.type.json_schema), default), key


@pytest.mark.parametrize(
    "text", [OLD, NEW, SHARED, CONSUMER + "retry.attempts = 3\nwhen_full = '${A}'"]
)
def test_schema_accepts_valid_files_in_either_spelling(text):
    VALIDATOR.validate(tomllib.loads(text))


@pytest.mark.parametrize(
    "text",
    [
        "node.port = 1",
        "nodes.a.port = 1",
        "[[consumer]]\nname = 'a'",
        CONSUMER + "concurrency = 0",
        CONSUMER + "when_full = 'drop'",
        CONSUMER + "replay.of = 'a'",
    ],
)
def test_schema_rejects_mistakes(text):
    assert not VALIDATOR.is_valid(tomllib.loads(text))


def test_example_passes_the_schema_and_the_strict_check():
    VALIDATOR.validate(tomllib.loads(EXAMPLE.read_text("utf-8")))
    assert main(["check", "--strict", str(EXAMPLE)]) == 0

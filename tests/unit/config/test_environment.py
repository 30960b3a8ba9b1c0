"""``${NAME}`` in configuration values."""

from __future__ import annotations

import random
from contextlib import suppress

import msgspec
import pytest

from crowd.config.codec import decode_consumer
from crowd.config.environment import InterpolationError, expand_variables
from crowd.config.files import read_toml_file
from crowd.config.loader import (
    from_text,
    load_with_defaults_and_warnings,
    read_consumer,
    read_consumer_tables,
)
from crowd.model.errors import ConfigurationError
from crowd.node.notify_url import with_resolved_url

VARIABLES = {"A": "north", "EMPTY": "", "NESTED": "${A}"}
CONSUMER = '[[consumer]]\nname = "a"\nurl = "http://a"\n'


@pytest.fixture(autouse=True)
def _environment(monkeypatch):
    monkeypatch.setenv("A", "north")
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.delenv("UNSET", raising=False)


@pytest.mark.parametrize(
    ("text", "expanded"),
    [
        ("/${A}/${A:-x}", "/north/north"),
        ("${UNSET:-http://a:1}", "http://a:1"),
        ("${EMPTY:-x}${EMPTY}${UNSET:-}", "x"),
        ("${NESTED}", "${A}"),
        ("$${UNSET} $A $$ ${1}", "${UNSET} $A $$ ${1}"),
    ],
)
def test_syntax(text, expanded):
    assert expand_variables(text, VARIABLES.get) == expanded


def test_random_text_is_expanded_or_reported():
    rng = random.Random(45)
    for _ in range(2_000):
        text = "".join(rng.choices(["$", "{", "}", ":-", "A", "B", "${", "${A}"], k=6))
        with suppress(InterpolationError):
            assert expand_variables(text, VARIABLES.get) == text or "${" in text


def test_variables_work_in_urls_addresses_names_users_and_paths():
    text = """
        node = { name = "${A}", listen = ":${UNSET:-81}", data_dir = "/srv/${A}" }
        [[consumer]]
        name = "${A}"
        url = "${UNSET:-amqp}://${A}"
        amqp.queue = "${A}"
        auth = { user = "${A}", password = "file:/run/${A}" }
    """
    literal = text.replace("${A}", "north").replace("${UNSET:-81}", "81")
    expanded = msgspec.structs.replace(from_text(text, "f"), consumer_variables=(), variables=())
    assert expanded == from_text(literal.replace("${UNSET:-amqp}", "amqp"), "f")


def test_unset_variable_is_one_error_that_names_it():
    with pytest.raises(ConfigurationError) as caught:
        from_text(CONSUMER.replace("http://a", "${UNSET}"), "f")
    (problem,) = caught.value.problems
    assert problem.startswith("f: consumer[a].url: found ${UNSET}, but the environment variable")


@pytest.mark.parametrize("line", ['auth.bearer = "${A}"', 'headers.X-Token = "${A}"'])
def test_variable_cannot_put_a_secret_into_the_log(monkeypatch, line):
    monkeypatch.setenv("A", "env:B")
    with pytest.raises(ConfigurationError, match="reference"):
        from_text(CONSUMER + line, "f")


@pytest.mark.parametrize("variable", ["${A}", "${env:A}", "${env:A:-x}", "${A-x}"])
@pytest.mark.parametrize(
    "text",
    [
        CONSUMER + 'filter = { "json:/a" = "${A}" }',
        CONSUMER + 'exclude = [{ "json:/${A}" = "a" }]',
        CONSUMER + 'order = "json:/${A}"',
        CONSUMER + 'transform.a = "json:/${A}"',
        CONSUMER + 'headers.X-Source = "${A}"',
        CONSUMER + 'path = "/${A-default}"',
        '[[route]]\npath = "/${A}"',
        '[[route]]\npath = "/a"\nresponse.body = "${A}"',
    ],
)
def test_selectors_patterns_and_bodies_stay_literal_with_a_warning(tmp_path, text, variable):
    (tmp_path / "f").write_text(text.replace("${A}", variable))
    configuration, _, (warning,), *_ = load_with_defaults_and_warnings(tmp_path / "f")
    assert "literal" in warning
    assert "north" not in repr(configuration)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (CONSUMER + 'path = "/${env:A}"', "contains a literal ${"),
        (CONSUMER + 'headers.X-Team = "${env:A:-hush}"', '${env:A}, which is used literally in this key; to read a variable, write "env:NAME"'),
        ('node.admin = "${EMPTY}:31002"', "node.admin uses the environment variable EMPTY, which is empty"),
        ('node.data_dir = "${EMPTY}/crowd"', "write ${EMPTY:-} if it may be empty"),
        ('node.data_dir = "~/crowd"', "write ${HOME}"),
        ('node.data_dir = "${UNSET:-~/crowd}"', "write ${HOME}"),
        ('node.data_dir = "$HOME/crowd"', "write ${NAME}"),
        (CONSUMER + 'path = "/{$tenant}"', "write ${NAME}"),
        (CONSUMER + 'auth.bearer = "file:/run/$A/token"', "write ${NAME}"),
        ('notify.url = "http://a/$TOKEN"', "write ${NAME}"),
    ],
)  # fmt: skip
def test_likely_mistake_is_valid_with_one_warning(tmp_path, text, expected):
    (tmp_path / "f").write_text(text)
    (warning,) = load_with_defaults_and_warnings(tmp_path / "f").warnings
    assert expected in warning


@pytest.mark.parametrize(
    "line", ['concurrency = "${UNSET:-4}"', 'concurrency = "${UNSET}"', 'keep_host = "${A}"']
)
def test_variable_in_a_number_or_boolean_is_explained(line):
    with pytest.raises(ConfigurationError, match="variables work only in text settings"):
        from_text(CONSUMER + line, "f")


def test_admin_api_does_not_reveal_the_environment_of_the_node():
    table = {"name": "a", "url": "http://a/${A}", "auth": {"user": "${A}", "password": "env:P"}}
    consumer = read_consumer(table, "request body", None)
    assert consumer.url == "http://a/${A}"
    assert decode_consumer(consumer).auth.user == "${A}"


def test_applied_consumer_is_expanded_by_the_command(tmp_path):
    (tmp_path / "f").write_text(CONSUMER + 'path = "/${A}/$${A}"')
    assert read_consumer_tables(read_toml_file(tmp_path / "f"), "f")[0]["path"] == "/north/${A}"


def test_applied_consumer_names_the_defaults_that_it_used(tmp_path):
    (tmp_path / "f").write_text(CONSUMER + 'path = "/${A:-x}/${CROWD_UNSET:-y}"')
    warnings = []
    read_consumer_tables(read_toml_file(tmp_path / "f"), "f", warnings.append)
    (warning,) = warnings
    assert "uses the default of ${CROWD_UNSET}" in warning


def test_notify_url_may_be_a_secret_that_only_the_node_reads(monkeypatch):
    notify = from_text('notify.url = "env:UNSET"', "f").notify
    with pytest.raises(ConfigurationError, match=r"notify\.url: env:UNSET: .* is not set"):
        with_resolved_url(decode_consumer(notify))
    monkeypatch.setenv("UNSET", "hooks.example/s3cret")
    with pytest.raises(ConfigurationError, match="expected a URL") as caught:
        with_resolved_url(decode_consumer(notify))
    assert "s3cret" not in str(caught.value)
    monkeypatch.setenv("UNSET", "https://hooks.example/s3cret?a=1\n")
    written = from_text('notify.url = "https://hooks.example/s3cret?a=1"', "f").notify
    assert with_resolved_url(decode_consumer(notify)) == decode_consumer(written)

"""The codec between a consumer's settings and its stored definition."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
from msgspec.structs import replace

from crowd.config.codec import STORED_OPTIONS, decode_consumer, encode_consumer
from crowd.config.loader import from_text, read_consumer
from crowd.config.options import CONSUMER
from crowd.config.replays import build_replay_consumer, erase_replay_search_text
from crowd.config.settings import value_of
from crowd.model.command import ApplyConfig, decode_command, encode_command
from tests import released
from tests.unit.config.consumer_samples import HTTP, KAFKA, parse, sample_files

LOGGED_BY_RELEASE = """
import json, sys
from crowd.config.loader import from_text
from crowd.model.command import ApplyConfig, encode_command
files = [from_text(text, "a") for text in json.load(sys.stdin)]
commands = [ApplyConfig("a", each.file_hash, each.routes, each.consumers) for each in files]
print(json.dumps([encode_command(each).hex() for each in commands]))
"""


@pytest.fixture(scope="module")
def logged_by_release(tmp_path_factory):
    """The log entry, including the file hash, that release 0.4.0 writes for each sample file."""
    if reason := released.lack("0.4.0"):
        pytest.skip(reason)
    tree, files = tmp_path_factory.mktemp("release"), sample_files()
    released.unpack(tree, "0.4.0")
    printed = subprocess.run(
        [sys.executable, "-c", LOGGED_BY_RELEASE],
        cwd=tree, input=json.dumps(files), capture_output=True, text=True, check=True,
    )  # fmt: skip
    return dict(zip(files, map(bytes.fromhex, json.loads(printed.stdout)), strict=True))


def test_file_has_the_log_entry_and_hash_of_the_release(logged_by_release):
    for text, entry in logged_by_release.items():
        file = from_text(text, "a")
        command = ApplyConfig("a", file.file_hash, file.routes, file.consumers)
        assert encode_command(command) == entry, text


def test_released_log_entry_decodes_and_encodes_to_the_same_bytes(logged_by_release):
    for text, entry in logged_by_release.items():
        command = decode_command(entry)
        settings = decode_consumer(command.consumers[0])
        assert not settings.unsupported
        assert encode_command(replace(command, consumers=(encode_consumer(settings),))) == entry, (
            text
        )


def test_replay_round_trips_even_after_its_text_is_erased():
    replay = build_replay_consumer(parse(HTTP), "r", (), "5/s", 1, 9, "secret", only_filtered=True)
    settings = decode_consumer(replay)
    assert (settings.replay.of, settings.replay.through, settings.replay.text) == ("a", 9, "secret")
    assert (settings.backlog_bytes, settings.backlog_messages) == (None, None)
    for each in (replay, erase_replay_search_text(replay)):
        assert encode_consumer(decode_consumer(each)) == each


@pytest.mark.parametrize(
    ("key", "value", "parsed"),
    [
        ("breaker.failure_ratio", "0.9", 0.9),
        ("breaker.consecutive_failures", "10", 10),
        ("retry.max_duration", '"24 h"', 86_400_000_000),
        ("retry.max_attempts", "3", 3),
        ("forward_headers", "[]", ()),
    ],
)
def test_explicit_value_differs_from_not_set(key, value, parsed):
    assert value_of(decode_consumer(parse(HTTP)), key) is None
    assert value_of(decode_consumer(parse(HTTP, f"{key} = {value}")), key) == parsed


def test_stored_ratio_opens_an_older_leaders_breaker_after_the_same_failures():
    stored = parse(HTTP, "breaker.failure_ratio = 0.9").breaker.ratio
    assert stored != 0.9
    for seen in range(1, 51):
        assert all((failed >= stored * seen) == (failed >= 0.9 * seen) for failed in range(51))


def test_key_format_is_set_only_where_it_applies():
    def key_format(*lines):
        return decode_consumer(parse(*lines)).key_format

    assert key_format(KAFKA, 'order = "json:/id"') == "text"
    assert key_format(KAFKA, 'order = "json:/id"', 'key_format = "json"') == "json"
    assert key_format(KAFKA) is key_format(HTTP, 'order = "json:/id"') is None


def test_absent_option_has_its_declared_default():
    settings = decode_consumer(parse(HTTP))
    for key in STORED_OPTIONS.keys() - {"key_format"}:
        assert value_of(settings, key) == CONSUMER.option(key).parsed_default, key


@pytest.mark.parametrize(
    "pair",
    [("later", "true"), ("answers.done", '"all"'), ("answers.done", "no JSON"), ("origins", "1")],
)
def test_option_of_a_newer_version_is_reported_and_kept(pair):
    definition = replace(parse(HTTP), options=(pair,))
    settings = decode_consumer(definition)
    assert [(each.name, each.json) for each in settings.unsupported] == [pair]
    assert replace(settings, unsupported=()) == decode_consumer(parse(HTTP))
    assert encode_consumer(settings) == definition


@pytest.mark.parametrize("url", ["http://api.test", "HTTP://api.test", "Https://api.test"])
def test_consumer_is_an_api_whatever_the_case_of_its_scheme(url):
    settings = decode_consumer(read_consumer({"name": "api", "url": url}, "file", ()))
    assert settings.gets_unmodified_request

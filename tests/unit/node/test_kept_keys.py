"""An edit does not silently change the idempotency key that an API receives."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace
from twisted.logger import capturedLogs

from crowd.cli.commands.check import check_file
from crowd.config.loader import from_text, load_file, load_with_defaults_and_warnings
from crowd.node.config_edits import digest_tables
from crowd.node.config_record import write_first_record
from crowd.node.reload import ConfigReloader
from crowd.producers.shared_keys import inherit_kept_keys, kept_keys
from crowd.storage.journal import DiskFileSystem
from tests.unit.node.configured_cluster import ConfiguredCluster
from tests.unit.producers.test_key_scope import api_keys

KEEP_A = 'keep_idempotency_keys = ["a"]\n'
PAGE_WARNING = "gets an HTML page with 200"
"""Part of the warning that most HTTP consumers get after 0.4.0."""
API = '[[consumer]]\nname = "api"\nurl = "http://stored.test"\n'


def passed(names, path="/pay", host="api"):
    route = f'[[route]]\npath = "{path}"\nstore = false\nupstream = "http://{host}.test"\n'
    return route + api_keys(*names)


def stored(names):
    return f'{API}[[route]]\npath = "/pay"\n{api_keys(*names)}'


class Node:
    def __init__(self, directory, text):
        self.path = directory / "node.toml"
        self.path.write_text(text)
        loaded = load_with_defaults_and_warnings(self.path)
        self.reloader = ConfigReloader(None, self.path, loaded, self._apply)

    async def _apply(self, configuration):
        self.kept = kept_keys(configuration)

    def reload(self, text):
        self.path.write_text(text)
        self.reloader.reload()
        return self.reloader.file_warnings(["a"])


@pytest.mark.parametrize(
    ("before", "after", "kept"),
    [
        (passed("a"), passed("ab"), {"/pay": {"a": True, "b": False}}),
        (stored("a"), stored("ab"), {"/pay": {"a": True, "b": False}}),
        (passed("ab"), passed("a"), {"/pay": {"a": False}}),
        (passed("a"), passed("a") + passed("b", "/b"), {"/pay": {"a": True}, "/b": {"b": False}}),
        (passed("a") + passed("b", "/b"), passed("a"), {"/pay": {"a": False}}),
    ],
)
def test_reload_keeps_the_keys_of_existing_producers(tmp_path, before, after, kept):
    node = Node(tmp_path, before)
    for text in (after, after + 'timeout = "5 s"'):
        (warning,) = node.reload(text)
        assert node.kept == kept
    # The warning's remedy gives the same keys after a restart, and ends the warning.
    remedy = warning[warning.index("keep_idempotency_keys") :]
    declared = after.replace('path = "/pay"\n', f'path = "/pay"\n{remedy}\n')
    assert (node.reload(declared), node.kept, kept_keys(load_file(node.path))) == ([], kept, kept)


def test_reload_that_joins_two_apis_replaces_the_keys_at_once_and_warns(tmp_path):
    node = Node(tmp_path, passed("a") + passed("b", "/b", "other"))
    with capturedLogs() as events:
        assert node.reload(passed("a") + passed("b", "/b")) == []
    assert node.kept == {"/pay": {"a": False}, "/b": {"b": False}}
    assert sum("from now on" in each.get("warning", "") for each in events) == 2


def test_no_sequence_of_reloads_lets_two_producers_share_a_key():
    rng, running = random.Random(1), from_text(passed("a"), "test")
    for _ in range(200):
        hosts = {
            path: rng.choice("xy") for path in rng.sample(["/1", "/2", "/3"], rng.randint(1, 3))
        }
        text = "".join(
            passed(rng.sample("abc", rng.choice([1, 1, 2])), path, host)
            for path, host in hosts.items()
        )
        running = inherit_kept_keys(running, from_text(text, "test"))
        keepers = {
            (hosts[path], name)
            for path, decisions in kept_keys(running).items()
            for name in decisions
            if decisions[name]
        }
        assert len(keepers) == len(dict(keepers)), text


def check(directory, text, last=None, ignored=(PAGE_WARNING,), **record):
    """Return the warnings for `text`, on a node that loaded `last`."""
    if last:
        digests = replace(digest_tables(from_text(last, "last")), **record)
        write_first_record(DiskFileSystem(), str(directory), digests)
    (path := directory / "node.toml").write_text(f'[node]\ndata_dir = "{directory}"\n{text}')
    verdict = check_file(str(path))
    assert not verdict.problems
    return [each for each in verdict.warnings if not any(text in each for text in ignored)]


@pytest.mark.parametrize(
    ("text", "last", "is_warned"),
    [
        (passed("a"), None, False),
        (passed("ab"), None, True),
        (passed("ab") + "keep_idempotency_keys = []", None, False),
        (passed("ab") + 'keep_idempotency_keys = ["a", "b"]', None, True),
        (passed("a") + 'keep_idempotency_keys = ["b"]', None, True),
        (passed("ab") + KEEP_A, passed("a"), False),
        (passed("a"), passed("ab"), True),
        (stored("ab"), None, False),
        (stored("ab"), stored("a"), True),
        (stored("abc"), stored("ab"), False),
    ],
)
def test_check_warns_before_a_key_changes_or_collides(tmp_path, text, last, is_warned):
    warnings = check(tmp_path, text, last)
    assert ["keep_idempotency_keys" in each for each in warnings] == [True] * is_warned


def test_node_warns_of_a_producer_that_was_added_while_it_was_stopped():
    cluster = ConfiguredCluster().start().sync()
    name = cluster.followers[0]
    cluster.reload(name, stored("a")).run(3)
    with capturedLogs() as events:
        cluster.restart(name, stored("ab"))
    assert [KEEP_A.strip() in each["warning"] for each in events if "warning" in each] == [True]


@pytest.mark.parametrize(
    ("route", "consumer", "record", "is_warned"),
    [
        ('response_from = "upstream"', "", None, True),
        ('response_from = "upstream"', "", {}, False),
        ('response_from = "upstream"', "burst_concurrency = 9", None, False),
        ('response_from = "upstream"', "concurrency = 9", None, False),
        ("", "", None, False),
    ],
)
def test_upgrade_from_0_4_0_warns_of_a_lost_burst(tmp_path, route, consumer, record, is_warned):
    text = f'[[route]]\npath = "/a"\n{route}\n{API}{consumer}'
    warnings = check(tmp_path, text, text, kept_keys=record)
    others = [each for each in warnings if "on_redirect.failure" not in each]
    assert ["burst_concurrency" in each for each in others] == [True] * is_warned


@pytest.mark.parametrize(
    ("route", "record", "is_warned"),
    [
        ("bulk = true", None, True),
        ("bulk = true", {}, False),
        ("bulk = true\ncontent.json = true", None, False),
    ],
)
def test_upgrade_from_0_4_0_warns_of_unchecked_bulk_requests(tmp_path, route, record, is_warned):
    text = f'[[route]]\npath = "/a"\n{route}\n{API}'
    warnings = check(tmp_path, text, text, kept_keys=record)
    assert ["content.json" in each for each in warnings] == [True] * is_warned


@pytest.mark.parametrize(
    ("scheme", "setting", "record", "is_warned"),
    [
        ("https", "", None, True),
        ("https", "", {}, False),
        ("https", "keepalive = true", None, False),
        ("https", "keepalive = false", None, False),
        ("http", "", None, False),
    ],
)
def test_upgrade_from_0_4_0_warns_of_keepalive(tmp_path, scheme, setting, record, is_warned):
    text = f'[[route]]\npath = "/a"\nstore = false\nupstream = "{scheme}://api.test"\n{setting}\n'
    warnings = check(tmp_path, text, text, kept_keys=record)
    assert ["keepalive" in each for each in warnings] == [True] * is_warned


@pytest.mark.parametrize(
    ("selector", "record", "is_warned"),
    [("json:/type", None, True), ("json:/type", {}, False), ("header:X-Type", None, False)],
)
def test_upgrade_from_0_4_0_warns_of_kept_batches(tmp_path, selector, record, is_warned):
    text = f'[[route]]\npath = "/a"\n{API}filter."{selector}" = "paid"'
    warnings = check(tmp_path, text, text, kept_keys=record)
    assert ["`exclude`" in each for each in warnings] == [True] * is_warned

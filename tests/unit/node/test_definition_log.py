"""The log names each change of a definition once, with its source and its old and new values."""

from __future__ import annotations

import re

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.config import options
from crowd.config.replays import build_replay_consumer
from crowd.model.command import NO_FILE_HASH, ApplyConfig
from crowd.node.definition_diff import changed_options
from tests.unit.node.configured_cluster import ConfiguredCluster, file, parse
from tests.unit.node.test_revisions import start, submit
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS

WHEN = re.compile(r" \(entry \d+, 20\d\d-\d\d-\d\dT\d\d:\d\d:\d\dZ\)")
ONLY_LEADS = """
[[route]]
path = "/leads"
[[route]]
path = "/new"
[[consumer]]
name = "crm"
url = "http://crm"
routes = ["/leads"]
"""
NEW = '[[consumer]]\nname = "new"\nurl = "http://new"\nroutes = ["/new"]\n'


def logged(action):
    """Return the changes that are logged during `action`, without their index and time."""
    with capturedLogs() as events:
        action()
    return [WHEN.sub("", formatEvent(each), 1) for each in events if "change" in each]


def test_each_change_is_logged_with_its_source():
    cluster = ConfiguredCluster(1)
    assert logged(lambda: cluster.start().sync()) == [
        "routes added by the configuration file of node a: /leads",
        'consumer crm added by the configuration file of node a: url "http://crm"',
        'consumer audit added by the configuration file of node a: url "http://audit"',
        "limits changed by the configuration file of node a: idempotency_keys from 500000 to 1000",
    ]
    assert logged(lambda: cluster.apply(file(crm=9))) == [
        "consumer crm changed by an operator's command on node a: concurrency from 1 to 9"
    ]
    assert logged(lambda: cluster.reload("a", file(method="PUT")).sync()) == [
        'route /leads changed by the configuration file of node a: methods from ["POST"] to ["PUT"]'
    ]
    assert logged(lambda: cluster.remove("crm")) == [
        'consumer crm removed by an operator\'s command: url "http://crm"'
    ]


def test_added_consumer_is_logged_with_every_url():
    cluster = ConfiguredCluster(1).start().sync()
    more = '[[consumer]]\nname = "api"\nurl = ["http://a/token", "http://b/token"]\n'
    (line,) = logged(lambda: cluster.reload("a", file(more=more)).sync())
    assert line.endswith('url "http://a/…", "http://b/…"')


def test_restart_logs_only_the_changes_that_the_node_missed():
    cluster = ConfiguredCluster().start().sync().apply(file(crm=9))
    name = cluster.followers[0]
    cluster.crash(name)
    cluster.apply(file(crm=8))
    (line,) = logged(lambda: cluster.start(name).sync())
    assert line.endswith("concurrency from 9 to 8")


def test_changes_in_a_snapshot_are_not_attributed_to_the_next_command():
    cluster = ConfiguredCluster(checkpoint_growth=FREQUENT_CHECKPOINTS)
    cluster.files = dict.fromkeys(cluster.names, file(audit=None))
    name = cluster.start().sync().followers[0]
    cluster.crash(name)
    cluster.apply(file(crm=9, audit=None)).compact()
    assert logged(lambda: cluster.start(name).sync()) == [
        "consumer crm changed by earlier entries that this node received as a snapshot: concurrency from 1 to 9"
    ]


def test_replay_is_not_logged():
    cluster = ConfiguredCluster(1).start().sync()
    replay = build_replay_consumer(parse(file()).consumers[0], "r", (), "1/s", 1, 1, "ana@example")
    cluster.engines["a"].housekeeper.propose_until(
        "replay",
        lambda ledger: bool(ledger.removed_consumers),
        lambda: ApplyConfig("a", NO_FILE_HASH, (), (replay,)),
    )
    assert logged(lambda: cluster.run_until(lambda: cluster.ledger.removed_consumers)) == []


def describe(old, new):
    head = '[[consumer]]\nname = "c"\n'
    texts = (head + ("" if text.startswith("url") else 'url = "https://c"\n') + text for text in (old, new))  # fmt: skip
    before, after = (parse(text).consumers[0] for text in texts)
    return "; ".join(map(str, changed_options(options.CONSUMER, before, after)))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("", 'timeout = "120 s"', 'timeout from "15 s" to "2 min"'),
        ("", 'dead.bytes = "1536 MiB"', 'dead_letter.max_bytes from "1 GiB" to "1536 MiB"'),
        ("", 'retry.schedule = ["1 s", "1 h"]', 'retry.schedule from [] to ["1 s", "1 h"]'),
        ('only = { "json:/type" = ["a.*"] }', "", 'filter from { "json:/type" = ["a.*"] } to (not set)'),
        ("", 'on_dead_letter = "block"\norder = "all"', 'order from "none" to "all"; on_dead_letter from "continue" to "block"'),
        ("", 'from = "earliest"', 'from from "latest" to "earliest"'),
        ("", 'forward_headers = ["X-Shop"]', 'forward_headers from (not set) to ["X-Shop"]'),
        ("", "retry.max_attempts = 3", "retry.max_attempts from (not set) to 3"),
        ("", "retry.attempts = 3", "retry.attempts from (not set) to 3"),  # has no successor's meaning
        ("", "breaker.failure_ratio = 0.9", "breaker.failure_ratio from (not set) to 0.9"),
        ("breaker.consecutive_failures = 10", "breaker.failures = 9", "breaker.consecutive_failures from 10 to 9"),
        ('url = "http://a/secret"', 'url = "void:"', 'url from "http://a/…" to "void:"'),
        ('url = "http://a/secret"', 'url = "http://a/secret2"', "url in a part that may be secret"),
        ('url = "http://a"', 'url = ["http://a", "http://b"]', 'url from "http://a" to ["http://a", "http://b"]'),
        ("", 'retry.max_duration = "24 h"', 'retry.max_duration from (not set) to "1 d"'),
        ("", 'path = "/hook?token=secret&next=http://b"', 'path from (not set) to "…"'),
        ('auth.bearer = "env:A"', 'auth.bearer = "file:/b"', 'auth.bearer from "env:A" to "file:/b"'),
    ],
)  # fmt: skip
def test_values_are_shown_as_in_the_file(old, new, expected):
    assert describe(old, new) == expected


@pytest.mark.parametrize(
    "text",
    [
        'auth = { user = "hunter2", password = "env:P" }',
        'auth.oauth2 = { token_url = "https://t/hunter2?a=hunter2", client_id = "i", client_secret = "env:S" }',
        'headers = { X-Team = "hunter2", X-Hook = "https://hunter2.example", X-To = "void:hunter2" }',
        'url = "postgresql://db/hunter2"\npostgresql.table = "t"',
    ],
)
def test_possible_secrets_are_not_shown(text):
    shown = describe("", text)
    assert shown
    assert "hunter2" not in shown


@pytest.mark.parametrize(
    ("complete", "expected"),
    [
        (ONLY_LEADS + NEW, ["new"]),
        (ONLY_LEADS.replace('["/leads"]', '["/leads", "/new"]'), ["crm"]),
        (ONLY_LEADS + NEW + 'from = "earliest"\n', []),
        (ONLY_LEADS + "concurrency = 3\n", []),
    ],
    ids=["new consumer", "new subscription", "from earliest", "still no consumer"],
)
def test_first_consumer_of_a_route_names_the_messages_that_it_misses(complete, expected):
    cluster = start(ONLY_LEADS, 1)
    submit(cluster, "a", "/new")
    with capturedLogs() as events:
        cluster.run(1).reload("a", complete).sync()
    warned = [(each["name"], each["path"], each["earlier"]) for each in events if "earlier" in each]
    assert warned == [(name, "/new", "1 earlier message") for name in expected]
    # Without an end, the replay would repeat the messages that the consumer has received since.
    assert all(each["until"].endswith("0002") for each in events if "earlier" in each)

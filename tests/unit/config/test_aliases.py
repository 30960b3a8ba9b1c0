"""Old and new spellings have the same effect, and unknown keys get one suggestion."""

from __future__ import annotations

import tomllib

import pytest

from crowd.config import aliases
from crowd.config.files import read_toml_file
from crowd.config.loader import from_text, read_consumer, read_consumer_tables
from crowd.model.command import ApplyConfig
from crowd.model.errors import ConfigurationError
from crowd.replica.format_version import required_log_format
from tests import reference

OLD = """
[node]
name = "a"
directory = "data"
http = ["tcp:2104:interface=127.0.0.1", "haproxy:tls:tcp:2443", "tcp6:2204"]
admin = "tcp6:2106:interface=\\\\:\\\\:1"
balancers = ["10.0.0.0/8"]
hosts = ["a.example"]
trusted_proxies = ["unix"]
proxy_field = "Forwarded"
log_level = "warn"
tls = { certificate = "c", private_key = "k", client_authority = "ca" }
[cluster]
name = "x"
peers = { a = "h:1" }
certificate = "c"
private_key = "k"
authority = "ca"
[limits]
body = "2 MiB"
acknowledge_within = "7 s"
idle = "11 s"
reads = 3
pass_through = 4
streams = 5
[notify]
url = "https://n/x"
secrets = ["env:S"]
tls.authority = "/ca"
reach.allow = ["10.0.0.0/8"]
[[route]]
path = "/a"
many = true
thanks = "/t"
sorry = "/s"
reply.body = "ok"
rate.limit = "10/s"
signature = { form = "github", secrets = ["env:S"] }
handshake.form = "slack"
content = { body = "1 KiB", decoded = "2 KiB", head = "3 KiB", fields = 9 }
[[route]]
path = "/b"
answer = "upstream"
reads = "proxy"
upstream = "https://api"
tls.authority = "/ca"
reach.deny = []
[[consumer]]
name = "a"
url = "https://api"
routes = ["/a"]
from = "beginning"
order = "path"
on_dead = "hold"
form = "cloudevents-structured"
batch.form = "bulk"
only = { "json:/form" = "bulk" }
unless = { "json:/dead" = "hold" }
body = { form = "json:/a", dead = { for = "json:/b" } }
answers = { done = ["409"], dead = ["422"], retry = ["4xx"], hold = ["401"] }
retry = { first = "2 s", most = "3 s", factor = 4, for = "5 s", asked_most = "6 s" }
breaker = { first = "7 s", most = "8 s" }
dead = { for = "9 d", bytes = "10 MiB" }
secrets = ["env:S"]
tls.authority = "/ca"
reach.allow = ["10.0.0.0/8"]
[[consumer]]
name = "b"
url = "https://api"
from = "now"
on_dead = "release"
"""
NEW = """
[node]
name = "a"
data_dir = "data"
listen = ["127.0.0.1:2104", "haproxy:tls:0.0.0.0:2443", "[::]:2204"]
admin = "[::1]:2106"
balancers = "10.0.0.0/8"
allowed_hosts = "a.example"
trusted_proxies = "unix"
client_ip_header = "Forwarded"
log_level = "WARNING"
tls = { certificate = "c", private_key = "k", client_ca_file = "ca" }
[cluster]
name = "x"
peers = { a = "h:1" }
certificate = "c"
private_key = "k"
ca_file = "ca"
[limits]
max_body_size = "2 MiB"
ack_timeout = "7 s"
idle_timeout = "11 s"
max_reads = 3
max_proxy_requests = 4
max_streams = 5
[notify]
url = "https://n/x"
signing_secrets = "env:S"
tls.ca_file = "/ca"
egress.allow = ["10.0.0.0/8"]
[[route]]
path = "/a"
bulk = true
redirect = "/t"
error_redirect = "/s"
response.body = "ok"
rate = "10/s"
signature = { type = "github", secrets = "env:S" }
handshake.type = "slack"
content = { max_body_size = "1 KiB", max_decoded_size = "2 KiB", max_header_size = "3 KiB", max_headers = 9 }
[[route]]
path = "/b"
response_from = "upstream"
reads = "proxy"
upstream = "https://api"
tls.ca_file = "/ca"
egress.deny = []
[[consumer]]
name = "a"
url = "https://api"
routes = "/a"
from = "earliest"
order = "path"
on_dead_letter = "block"
format = "cloudevents-structured"
batch.format = "elasticsearch"
filter = { "json:/form" = "bulk" }
exclude = { "json:/dead" = "hold" }
transform = { form = "json:/a", dead = { for = "json:/b" } }
on_status = { success = [409], dead_letter = 422, retry = "4xx", open_breaker = [401] }
retry = { initial_interval = "2 s", max_interval = "3 s", multiplier = 4, max_elapsed_time = "5 s", max_retry_after = "6 s" }
breaker = { initial_interval = "7 s", max_interval = "8 s" }
dead_letter = { max_age = "9 d", max_bytes = "10 MiB" }
signing_secrets = ["env:S"]
tls.ca_file = "/ca"
egress.allow = ["10.0.0.0/8"]
[[consumer]]
name = "b"
url = "https://api"
from = "latest"
on_dead_letter = "continue"
"""
HASH_OF_0_3 = "cac3e2ab30768dd779180a0a90910151615ff6503891095c1718ce9e4c0fe773"
"""The file hash that crowd 0.3.0 computes for `OLD`."""

CONSUMER = '[[consumer]]\nname = "a"\nurl = "http://a"\n'
QUEUE = '[[consumer]]\nname = "a"\nurl = "amqp://a"\namqp.queue = "a"\n'


def problems(text):
    with pytest.raises(ConfigurationError) as caught:
        from_text(text, "f")
    return caught.value.problems


def consumer_of(text):
    (consumer,) = from_text(text, "f").consumers
    return consumer


def log_format(text):
    return required_log_format(ApplyConfig("a", bytes(32), (), (consumer_of(text),)))[0]


def test_both_spellings_give_the_same_configuration_and_the_released_hash():
    assert from_text(NEW, "f") == from_text(OLD, "f")
    assert from_text(NEW, "f").file_hash.hex() == HASH_OF_0_3


def test_the_compared_files_use_every_alias():
    def keys(value, path):
        for table in value if isinstance(value, list) else [value]:
            for key, each in table.items() if isinstance(table, dict) else ():
                yield path, key
                new = aliases.RENAMED_KEYS.get(path, {}).get(key, key)
                yield from keys(each, f"{path}.{new}".lstrip("."))

    renamed = {(path, old) for path, names in aliases.RENAMED_KEYS.items() for old in names}
    assert renamed <= set(keys(tomllib.loads(OLD), ""))


def test_no_old_name_is_also_a_current_key():
    current = [f"{key}." for key in reference.read_keys()]
    for path, names in aliases.RENAMED_KEYS.items():
        assert not [key for old in names for key in current if key.startswith(f"{path}.{old}.")]


def test_admin_api_accepts_both_spellings():
    old, new = (tomllib.loads(text)["consumer"][0] for text in (OLD, NEW))
    assert read_consumer(new, "body", None) == read_consumer(old, "body", None)


def test_applied_consumers_are_sent_with_the_names_that_older_nodes_know(tmp_path):
    (tmp_path / "new.toml").write_text(NEW)
    assert (
        read_consumer_tables(read_toml_file(tmp_path / "new.toml"), "f")
        == tomllib.loads(OLD)["consumer"]
    )


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (
            '[node]\nhttp = ["tcp:1"]\nlisten = ":1"',
            "f: node.http: found both this key and its new name, listen; expected only listen",
        ),
        (
            CONSUMER + 'dead.for = "1 d"\ndead_letter.max_bytes = "1 GiB"',
            "f: consumer[a].dead: found both this key and its new name, dead_letter; expected only dead_letter",
        ),
        (
            CONSUMER + "retry = { attempts = 3, max_attempts = 3 }",
            "f: consumer[a].retry.attempts: found 3; expected no value, because retry.max_attempts replaces it",
        ),
    ],
)
def test_both_spellings_in_one_table_are_an_error(text, problem):
    assert problems(text) == (problem,)


@pytest.mark.parametrize("key", ["dead.for", "dead.max_age", "dead_letter.for"])
def test_problem_names_the_key_as_it_was_written(key):
    (problem,) = problems(f'{CONSUMER}{key} = "soon"')
    assert problem.startswith(f'f: consumer[a].{key}: found "soon"')


@pytest.mark.parametrize(
    ("text", "suggestion"),
    [
        ("[Node]", "[node]"),
        ("[[routes]]", "[[route]]"),
        ("[node]\nport = 1", "listen"),
        ("[node]\nretention = '1 d'", "limits.retention"),
        ("[node]\ndata-dir = 'a'", "data_dir"),
        ("[node]\ndirectry = 'a'", "data_dir"),
        ("[limits]\nclient_max_body_size = 1", "max_body_size"),
        ("[[route]]\npath = '/'\nproxy_pass = 'a'", "upstream"),
        (CONSUMER + "TIMEOUT = '1 s'", "timeout"),
        (CONSUMER + "retries = 3", "retry.max_attempts"),
        (CONSUMER + "retry.max_backoff = '1 s'", "max_interval"),
        (CONSUMER + "'auto.offset.reset' = 'earliest'", "from"),
        (CONSUMER + "bootstrap.servers = 'a'", "url"),
    ],
)
def test_unknown_key_gets_one_suggestion(text, suggestion):
    (problem,) = problems(text)
    assert f"found an unknown key; did you mean {suggestion}?" in problem


def test_unknown_key_without_a_similar_one_gets_no_guess():
    (problem,) = problems(CONSUMER + "zebra = 1")
    assert problem.endswith("found an unknown key; expected one that `crowd schema` lists")


@pytest.mark.parametrize(
    ("table", "new", "old"),
    [
        (CONSUMER, 'forward_headers = ["Content-Type"]', "pass_headers = []"),
        (CONSUMER, 'forward_headers = "User-Agent"', 'pass_headers = ["User-Agent"]'),
        (QUEUE, 'forward_headers = ["Content-Type"]', ""),
        (QUEUE, "forward_headers = []", "pass_headers = []"),
        (CONSUMER, "breaker.failure_ratio = 0.5", "breaker.ratio = 0.5"),
        (CONSUMER, "breaker.failure_ratio = 0.9", "breaker.ratio = 0.8999999999999999"),
        (CONSUMER, "breaker.consecutive_failures = 9", "breaker.failures = 9"),
    ],
)
def test_successor_is_stored_as_the_old_option_with_the_same_meaning(table, new, old):
    assert consumer_of(table + new) == consumer_of(table + old)


@pytest.mark.parametrize(
    ("text", "version"),
    [
        (CONSUMER + "breaker.consecutive_failures = 10", 4),
        (CONSUMER + "retry.max_attempts = 3", 4),
        (CONSUMER + 'headers = { X-Source = "crowd", X-Key = "env:K" }', 4),
        (CONSUMER + 'headers = { X-Key = "env:K" }', 2),
        (CONSUMER.replace('"a"', '"crm_api"'), 4),
    ],
)
def test_what_0_3_cannot_do_waits_for_log_format_4(text, version):
    assert log_format(text) == version


@pytest.mark.parametrize(
    "header",
    ['Authorization = "Bearer s3"', 'X-Api-Key = "s3"', 'X-A = "file:s3"', 'X-A = "ENV:s3"', 'X-A = "s3\\r\\nB: c"'],
)  # fmt: skip
def test_credential_or_mistyped_reference_is_not_accepted_as_a_constant_header(header):
    (problem,) = problems(f"{CONSUMER}headers = {{ {header} }}")
    assert "s3" not in problem


def test_endpoint_string_is_not_mistaken_for_host_and_port():
    node = from_text('node.listen = ["tcp:80", "unix:80", "localhost:81", 82]', "f").node
    assert node.http == ("tcp:80", "unix:80", "tcp:81:interface=127.0.0.1", "tcp:82")

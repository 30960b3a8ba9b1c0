"""Two producers' idempotency keys do not collide, or change, without a warning."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs

from crowd.config.loader import from_text
from crowd.model.warning import WarningKind
from crowd.node.key_warnings import cluster_key_warnings
from crowd.producers.shared_keys import kept_keys
from crowd.storage.journal.opening import LOCK_NAME
from tests.unit.node.test_kept_keys import KEEP_A, Node, check, passed, stored
from tests.unit.producers.test_key_scope import api_keys

KEEP_NONE = "keep_idempotency_keys = []\n"


def producer_of(name, url, more=""):
    """Return a route that only the producer `name` uses, and its consumer."""
    route = f'[[route]]\npath = "/{name}"\n{more}{api_keys(name)}'
    return route + f'[[consumer]]\nname = "{name}"\nurl = "{url}"\nroutes = ["/{name}"]\n'


def two_apis(first="http://first.test", second="http://second.test"):
    return producer_of("a", first) + producer_of("b", second)


@pytest.mark.parametrize(
    ("first", "second", "are_kept"),
    [
        ("http://api.test", "http://API.test:80/", False),
        ("https://api.test/v1", "https://api.test:443/v1", False),
        ("http://localhost:8080", "http://127.0.0.1:8080", False),
        ("http://[::1]", "http://127.0.0.1", False),
        ("http://127.0.0.1:8080", "http://127.0.0.1:8081", True),
        ("http://127.0.0.1", "http://127.0.0.10", True),
    ],
)
def test_spellings_of_one_url_are_one_api(first, second, are_kept):
    decisions = kept_keys(from_text(two_apis(first, second), "test"))
    assert decisions == {"/a": {"a": are_kept}, "/b": {"b": are_kept}}


def test_two_paths_of_one_host_are_reported_until_the_routes_declare_their_keys(tmp_path):
    (warning,) = check(tmp_path, two_apis("http://api.test/v1", "http://api.test/v2"))
    assert "keep_idempotency_keys" in warning
    declared = (
        producer_of(name, f"http://api.test/{name}", f'keep_idempotency_keys = ["{name}"]\n')
        for name in "ab"
    )
    assert not check(tmp_path, "".join(declared))


def test_collision_at_a_consumer_that_an_operator_applied_is_reported():
    own = from_text(two_apis(), "test")
    applied = from_text(two_apis(second="http://first.test"), "test").consumer_settings
    assert [each.kind for each in cluster_key_warnings(own, applied)] == [WarningKind.KEYS_COLLIDE]
    assert not list(cluster_key_warnings(own, own.consumer_settings))


def test_consumer_that_receives_no_keys_does_not_change_them_on_a_reload(tmp_path):
    node = Node(tmp_path, two_apis())
    node.reload(two_apis() + '[[consumer]]\nname = "c"\nurl = "http://c"\nforward_headers = []\n')
    assert node.kept == {"/a": {"a": True}, "/b": {"b": True}}


@pytest.mark.parametrize(
    ("last", "text", "is_warned"),
    [
        (passed("a"), passed("ab") + KEEP_NONE, True),
        (passed("a") + KEEP_NONE, passed("b") + KEEP_NONE, True),
        (passed("a"), passed("b"), False),
        (passed("a") + KEEP_NONE, passed("ab") + KEEP_NONE, False),
    ],
)
def test_declared_change_and_renamed_producer_are_reported(tmp_path, last, text, is_warned):
    assert len(check(tmp_path, text, last)) == is_warned
    node = Node(tmp_path, last)
    with capturedLogs() as events:
        node.reload(text)
    assert sum("runs twice" in each.get("warning", "") for each in events) == is_warned


@pytest.mark.parametrize(("declaration", "is_warned"), [(KEEP_NONE, True), (KEEP_A, False)])
def test_upgrade_from_a_release_that_replaced_no_key_is_reported(tmp_path, declaration, is_warned):
    assert not check(tmp_path, passed("a") + declaration)
    (tmp_path / LOCK_NAME).touch()
    assert len(check(tmp_path, passed("a") + declaration)) == is_warned


OPEN = '[[route]]\npath = "/open"\n'
OPEN_PROXY = OPEN + 'store = false\nupstream = "http://api.test"\n'


@pytest.mark.parametrize(
    ("text", "is_warned"),
    [
        (OPEN_PROXY + passed("a"), True),
        (OPEN_PROXY + producer_of("a", "http://api.test"), True),
        (OPEN + stored("a"), True),
        (OPEN + stored("ab"), False),
        (OPEN + stored("a").replace("url =", "forward_headers = []\nurl ="), False),
        (OPEN_PROXY + passed("a") + KEEP_A, False),
        (OPEN_PROXY + passed("a") + KEEP_NONE, False),
        (OPEN_PROXY + passed("a", host="other"), False),
        (OPEN_PROXY + 'methods = []\nreads = "proxy"\n' + passed("a"), False),
    ],
)
def test_undeclared_keys_at_the_api_of_an_open_route_are_reported(tmp_path, text, is_warned):
    warnings = check(tmp_path, text)
    assert ["/open" in x and "keep_idempotency_keys" in x for x in warnings] == [True] * is_warned

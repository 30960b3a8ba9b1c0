"""`crowd reload` says when a valid file did not take effect."""

from __future__ import annotations

import os
import signal

import pytest
from twisted.internet.task import Clock

from crowd.cli import main
from crowd.model.errors import ConfigurationError, RouteNotReplicatedError, UpgradeRequiredError
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.config_warnings import ConfigMonitor
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_reload import FILE, MORE, Node
from tests.unit.node.test_revisions import post, roll_out, start
from tests.unit.node.test_route_edits import keys, table


@pytest.fixture
def node(tmp_path):
    (tmp_path / "node.toml").write_text(FILE)
    node = Node(tmp_path / "node.toml")
    previous = signal.signal(signal.SIGHUP, lambda *_: node.reload.reload())
    yield node
    signal.signal(signal.SIGHUP, previous)


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (WarningKind.CONSUMER_OVERRIDDEN, "crowd consumer apply"),
        (WarningKind.ROUTE_REFUSED, "responds 503"),
        (WarningKind.ROUTE_REFUSED, "crowd consumer apply"),
        (WarningKind.CONSUMER_REMOVED_ELSEWHERE, ""),  # a normal step of a rollout
        (WarningKind.ROUTE_WITHOUT_CONSUMER, "no consumer"),
        (WarningKind.DUPLICATE, "one destination"),
        (WarningKind.ROUTE_DIVERTED, "dead letters"),
        (WarningKind.SUBSCRIPTION_KEPT, ""),  # a normal step of a rollout
    ],
)
def test_file_that_the_cluster_falls_short_of_is_reported(node, capsys, kind, expected):
    node.reload.cluster_warnings = lambda: [ConfigWarning(kind, "", "", "")]
    assert main(["reload", str(os.getpid())]) == 0
    printed = capsys.readouterr().err
    assert (expected in printed, bool(printed)) == (True, bool(expected))


def test_503_of_another_member_is_reported(node, capsys):
    warning = ConfigWarning(WarningKind.ROUTE_REFUSED_ELSEWHERE, "", "", "")
    node.reload.member_refusals = lambda _: [warning]
    assert main(["reload", str(os.getpid())]) == 0
    assert "other members respond 503" in capsys.readouterr().err


def test_rollback_is_reported(node, capsys):
    node.reload.rollbacks = lambda _: ["consumer crm returns to its table of revision 1"]
    assert main(["reload", str(os.getpid())]) == 0
    assert "returns to an earlier table" in capsys.readouterr().err


SHARED = table('exclude.producer = "hr"')


@pytest.mark.parametrize("others", ["", "b", "bc"])
@pytest.mark.parametrize(
    ("new", "is_refused"),
    [
        (keys(shop=1) + table(), True),
        (keys(shop=1) + SHARED, False),
        (keys(shop=1, hr=2) + table(), False),
    ],
    ids=["key and exclusion", "key", "exclusion"],
)
def test_predicted_503s_are_those_of_the_members_without_the_edit(new, is_refused, others):
    old = keys(shop=1, hr=2) + SHARED
    cluster = roll_out(start(old), new, f"{others}a")
    monitor = ConfigMonitor(cluster.engines["a"], cluster.proposers["a"])
    predicted = [each.why.split()[1] for each in monitor.refusals_of_members_with(parse(old))]
    actual = [x for x in "bc" if post(cluster, x, "/k") is RouteNotReplicatedError]
    assert predicted == actual == [x for x in "bc" if is_refused and x not in others]


def test_reload_without_a_quorum_ends_with_a_warning(node, capsys):
    node.reload.reactor = clock = Clock()
    node.reload.is_committed = lambda: False
    signal.signal(signal.SIGHUP, lambda *_: (node.reload.reload(), clock.pump([0.05] * 70)))
    assert main(["reload", str(os.getpid())]) == 0
    assert "not committed" in capsys.readouterr().err


def test_withheld_file_is_reported_without_a_readable_record(node, capsys):
    node.reload.path.write_text(FILE + MORE)
    node.refusal = ConfigurationError(("it undoes a command",))
    assert main(["reload", str(os.getpid())]) == 1
    assert "its log says why" in capsys.readouterr().err


def test_file_that_needs_an_absent_member_is_reported(node, capsys):
    node.reload.path.write_text(FILE + MORE)
    node.refusal = UpgradeRequiredError(("c is unreachable",))
    assert main(["reload", str(os.getpid())]) == 1
    assert "unreachable or too old" in capsys.readouterr().err


@pytest.mark.parametrize("has_file", [True, False])
def test_credential_that_was_not_replaced_is_reported(node, capsys, has_file):
    if not has_file:
        node.reload.path = None
    for is_valid in (False, True):
        node.reload.reload_files = lambda is_valid=is_valid: is_valid
        assert main(["reload", str(os.getpid())]) == 0
        assert ("previous one stays in use" in capsys.readouterr().err) != is_valid


@pytest.mark.parametrize("is_refused", [False, True])
def test_reload_of_a_file_that_stays_withheld_does_not_blame_the_quorum(node, capsys, is_refused):
    node.reload.is_refused = lambda: is_refused
    node.reload.reactor = clock = Clock()
    node.reload.is_committed = lambda: False
    node.reload.cluster_warnings = lambda: [ConfigWarning(WarningKind.FILE_WITHHELD, "", "", "")]
    signal.signal(signal.SIGHUP, lambda *_: (node.reload.reload(), clock.pump([0.05] * 70)))
    assert main(["reload", str(os.getpid())]) == int(is_refused)
    assert "still withholds" in capsys.readouterr().err


@pytest.mark.parametrize("content", [None, "", "valid"])
def test_unusable_secret_of_a_consumer_is_reported(node, capsys, tmp_path, content):
    secret = tmp_path / "bearer"
    if content is not None:
        secret.write_text(content)
    node.reload.path.write_text(FILE + f'auth.bearer = "file:{secret}"')
    assert main(["reload", str(os.getpid())]) == 0
    assert ("is unusable" in capsys.readouterr().err) == (content != "valid")


@pytest.mark.parametrize(
    "table",
    [
        '[notify]\nurl = "https://h"\n',
        '[[route]]\npath = "/j"\n[route.jwt]\nissuer = "https://h"\naudience = "x"\n',
    ],
)
def test_empty_ca_file_of_another_service_is_reported(node, capsys, tmp_path, table):
    (tmp_path / "ca.pem").touch()
    node.reload.path.write_text(f'{FILE}{table}tls.ca_file = "{tmp_path}/ca.pem"')
    assert main(["reload", str(os.getpid())]) == 0
    assert "is unusable" in capsys.readouterr().err

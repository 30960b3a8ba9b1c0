"""Alerts and advice follow a warning's kind, not its wording."""

from __future__ import annotations

import msgspec
import pytest

from crowd.config.loader import load_with_defaults_and_warnings
from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure, ConsumerResponse
from crowd.delivery.status import DeliveryProgress, with_result_codes
from crowd.http.client.failure import FailureKind
from crowd.model.errors import ConfigurationError, UpgradeRequiredError
from crowd.model.warning import ReadinessCheck, WarningKind
from crowd.node.alerts import consumer_alerts, local_node_alerts
from crowd.node.readiness import check_configuration
from tests.unit.delivery import rig
from tests.unit.replica.cluster import Cluster


@pytest.fixture(scope="module")
def engine():
    cluster = Cluster().start().run(4)
    return cluster.engines[cluster.leader]


@pytest.mark.parametrize(
    ("kind", "detail", "alerts"),
    [
        (WarningKind.RELOAD_FAILED, "reworded", [("CrowdMessagesUnclaimed", "crowd check FILE")]),
        (
            WarningKind.RELOAD_NEEDS_UPGRADE,
            "reworded",
            [("CrowdMessagesUnclaimed", "crowd status")],
        ),
        (WarningKind.CERTIFICATE_EXPIRING, "reworded", [("CrowdCertificateEnds", "")]),
        (WarningKind.CERTIFICATE_EXPIRED, "reworded", [("CrowdCertificateEnds", "")]),
        (WarningKind.ISSUER_DOWN, "reworded", [("CrowdIssuerDown", "")]),
        (None, "WARNING: only looks like one", []),
    ],
)
def test_node_alerts_follow_the_kind(engine, kind, detail, alerts):
    found = local_node_alerts(engine, [ReadinessCheck("configuration", True, detail, kind)])
    assert [(each.name, each.command) for each in found] == alerts


@pytest.mark.parametrize(
    ("file_warnings", "failure", "kind", "prefixes"),
    [
        ([], None, None, 0),
        (["a", "b"], None, WarningKind.RESTART_NEEDED, 2),
        ([], UpgradeRequiredError, WarningKind.RELOAD_NEEDS_UPGRADE, 1),
        (["a"], ConfigurationError, WarningKind.RELOAD_FAILED, 2),
    ],
)
def test_readyz_keeps_a_prefix_on_each_warning_about_the_file(
    file_warnings, failure, kind, prefixes
):
    check = check_configuration(file_warnings, failure, "drift")
    assert (check.is_ok, check.warning, check.text.count("WARNING: ")) == (True, kind, prefixes)
    assert check.text.startswith("WARNING: " if kind else "drift")
    assert check.text.endswith("drift")


@pytest.mark.parametrize(
    ("line", "needs_environment"),
    [('url = "${CROWD_TEST_UNSET}"', True), ('url = "an environment variable"', False)],
)
def test_only_an_unset_variable_calls_for_a_new_environment(tmp_path, line, needs_environment):
    (tmp_path / "node.toml").write_text(f'[[consumer]]\nname = "c"\n{line}\n')
    with pytest.raises(ConfigurationError) as raised:
        load_with_defaults_and_warnings(tmp_path / "node.toml")
    assert raised.value.needs_environment is needs_environment


def progress_after(result):
    node = rig.Node(rig.Cluster(rig.consumer("c")), respond=lambda *_: result)
    node.dispatcher.start_delivering()
    node.cluster.accept(b"1")
    return node.dispatcher.progress_of_consumers()[0]


@pytest.mark.parametrize(
    ("result", "code", "text_in_release_4"),
    [
        (ConsumerResponse(503), 503, "answered 503"),
        (ConsumerResponse(401, token_error="x"), 401, "answered 401, and crowd cannot get an access token"),
        (CONFIRMED, "confirmed", "confirmed"),
        (AttemptFailure(FailureKind.TOKEN, "x"), "token", "token: it responded 500"),
    ],
)  # fmt: skip
def test_old_and_new_leaders_give_the_same_result_codes(result, code, text_in_release_4):
    fields = msgspec.to_builtins(progress_after(result))
    assert fields.pop("result_codes") == (code,)
    old = msgspec.convert(fields | {"answers": [[text_in_release_4, 0.0]]}, DeliveryProgress)
    assert with_result_codes(old).result_codes == (code,)


def test_breaker_alert_follows_the_result_code():
    report = msgspec.structs.replace(
        progress_after(AttemptFailure(FailureKind.TOKEN, "x")),
        troubles={"held": ""},
        last_answer="reworded",
    )
    (alert,) = consumer_alerts(report, dead_letter_count=0, backlog_age_s=0.0)
    assert "access token" in alert.title

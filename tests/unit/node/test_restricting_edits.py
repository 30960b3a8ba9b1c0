"""One edit cannot both restrict a route and send more of it."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.model.command import MarkMessagesFilteredOut
from crowd.model.errors import CrowdError
from tests.unit.cli.test_apply_plan import plan
from tests.unit.delivery.test_old_layouts import BULK, CLAIM, PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import RELOAD, RESTART, post, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys
from tests.unit.node.test_selector_edits import ROUTE

SHOP = CLAIM + 'jwt.claims.org = "shop"'
ONE, TWO = (f"{PLAIN}allow_from = {x}" for x in (["10.0.0.1"], ["10.0.0.1", "10.0.0.2"]))
BOTH, REDUCED = crm() + crm("", "new", "new"), crm('transform.a = "json:/a"')
OTHER, ELSEWHERE = PLAIN.replace("/in", "/other"), 'routes = ["/other"]\n'
each_restriction = pytest.mark.parametrize(
    ("wide", "tight"),
    [
        (CLAIM, SHOP),
        (CLAIM, CLAIM + 'jwt.scopes = ["write"]'),
        (CLAIM + "jwt.forward_token = true", CLAIM + "jwt.forward_token = false"),
        (TWO, ONE),
        (PLAIN, PLAIN + 'methods = ["PUT"]'),
        (PLAIN, BULK),
        (ROUTE, keys(shop=1)),
        (keys(shop=1, hr=2), keys(shop=1)),
    ],
    ids=["claim", "scope", "token", "address", "method", "bulk", "first key", "revocation"],
)


@each_restriction
def test_new_consumer_takes_a_second_edit(wide, tight):
    cluster = start(wide + crm())
    assert "this file restricts" in objection(cluster, tight + BOTH)
    assert not objection(cluster, tight + crm('timeout = "1 s"') + OTHER + crm(ELSEWHERE, "x", "x"))
    assert not objection(roll_out(cluster, tight + crm()), tight + BOTH)


@each_restriction
def test_relaxation_takes_one(wide, tight):
    assert not objection(start(tight + crm()), wide + BOTH)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (REDUCED, crm()),
        (crm("forward_headers = []"), crm()),
        (crm(), crm(host="vendor")),
        (crm(ELSEWHERE) + OTHER, crm() + OTHER),
        (crm('filter."query:a" = "b"'), crm('filter."query:a" = ["b", "c"]')),
    ],
    ids=["transform", "headers", "destination", "routes", "filter"],
)
def test_consumer_may_change_first(old, new):
    cluster = start(TWO + old)
    assert "by allow_from" in objection(cluster, ONE + new)
    assert not objection(roll_out(cluster, TWO + new), ONE + new)


def test_schema_and_transform_may_gain_a_field(tmp_path):
    (path := tmp_path / "schema.json").write_text('{"properties": {"ssn": false}}')
    checked, cluster = f'{PLAIN}content.schema = "{path}"', start(PLAIN + REDUCED)
    assert "content.schema" in objection(cluster, checked + crm())
    assert not objection(cluster, checked + REDUCED + 'transform.b = "json:/b"')


@pytest.mark.parametrize("old", [REDUCED, crm()], ids=["replaced", "first"])
def test_transform_keeps_the_old_field_until_the_schema_is_rolled_out(old):
    checked, new = PLAIN + "content.json = true", crm('transform.b = "json:/b"')
    cluster, both = start(PLAIN + old), new + 'transform.a = "json:/a"'
    assert "could omit" in objection(cluster, checked + new)
    assert not objection(roll_out(cluster, PLAIN + both), checked + both)
    assert "could omit" in objection(cluster, checked + new)
    assert not objection(roll_out(cluster, checked + both), checked + new)


@pytest.mark.parametrize("load", [RESTART, replace_disk])
@each_restriction
def test_start_waits_until_no_member_serves_the_previous_file(wide, tight, load):
    cluster = start(wide + crm())
    load(cluster, "c", tight + BOTH).run(5)
    cluster.restart("b", tight + BOTH).run(5)
    assert "new" not in cluster.in_force()
    assert [bool(refused(cluster, each)) for each in "abc"] == [False, True, True]
    assert restored(cluster.ledger).withheld_files.snapshot_state()
    assert "new" in cluster.restart("a", tight + BOTH).sync().in_force()
    assert not any(refused(cluster, each) for each in "abc")


def test_start_waits_for_the_backlog():
    cluster = start(TWO + crm(name="shop"), 1)
    assert post(cluster, "a", "/in") is True
    assert refused(cluster.restart("a", ONE + crm("", "vendor", "shop")).run(5), "a") == ["/in"]
    assert cluster.engines["a"].try_propose(MarkMessagesFilteredOut(1, ((1, 1),)))
    assert post(cluster.sync(), "a", "/in") is True


@pytest.mark.parametrize(
    "new", [REDUCED + crm("", "new", "new"), crm()], ids=["consumer", "fields"]
)
def test_command_does_not_apply_the_table_of_a_refused_file(new):
    cluster = start(TWO + REDUCED)
    with pytest.raises(CrowdError, match="does not accept"):
        plan(cluster, ONE + new)
    assert ["crm"] in plan(cluster, TWO + new)


def test_member_that_returns_to_the_previous_file_counts_again():
    cluster = start(TWO + crm())
    for name, text in zip("aabc", (ONE + BOTH, TWO + crm(), ONE + BOTH, ONE + BOTH), strict=True):
        cluster.restart(name, text).run(5)
    assert "new" not in cluster.in_force()
    assert not refused(cluster.apply(ONE + BOTH).sync(), "b")


def test_second_edit_waits_for_the_first_on_every_member():
    cluster = roll_out(start(TWO + crm()), ONE + crm(), "ab")
    assert "file of c admits" in objection(cluster, ONE + BOTH)
    assert not objection(roll_out(cluster, ONE + crm(), "c"), ONE + BOTH)


def test_rollback_is_checked_but_catching_up_is_not():
    vendor = ONE + crm(host="vendor")
    cluster = roll_out(start(vendor), TWO + crm())
    assert "by allow_from" in objection(cluster, vendor)
    assert not objection(cluster.apply(vendor), vendor)
    roll_out(roll_out(cluster, vendor, "ab"), ONE + crm(), "ab")
    assert not objection(cluster, ONE + crm(), "c")


def test_check_names_the_edit(tmp_path, capsys):
    check(tmp_path, ONE + BOTH, last=TWO + crm())
    main(["check", str(tmp_path / "node.toml")])
    assert "restricts /in by allow_from, and edits consumer new" in capsys.readouterr().err


BEFORE, REVOKED = keys(shop=1, hr=2), keys(shop=1)
WIDE = ROUTE.replace("/k", "/<any>")
SIGNED = ROUTE + 'signature = { type = "github", secrets = ["env:A"] }\n'


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (BEFORE + REDUCED, REVOKED + REDUCED + 'transform.b = "json:/b"'),
        (BEFORE + crm(), REVOKED.replace("/k", "/v2") + crm(host="vendor")),
        (WIDE + crm(), WIDE + REVOKED + BOTH),
        (CLAIM + crm(), CLAIM.replace('"i"', '"j"') + BOTH),
        (REVOKED + crm(), REVOKED.replace(ROUTE, SIGNED) + BOTH),
        (PLAIN + crm(), BULK + crm(host="vendor")),
        (BEFORE + crm(), keys(shop=1, hr=3) + BOTH),
        (WIDE + crm(), ROUTE + BOTH),
        (SIGNED + crm(), SIGNED.replace("env:A", "env:B") + BOTH),
        (CLAIM + 'jwt.claim_to_headers.mail = "Crowd-Claim-Mail"' + crm(), CLAIM + BOTH),
        (ROUTE + crm(), REVOKED + crm('signing_secrets = ["env:A"]')),
        (BEFORE + crm(), REVOKED + crm('when_full = "skip"')),
        (CLAIM + crm('headers.X-Org = "env:A"'), SHOP + crm('headers.X-Org = "env:B"')),
    ],
    ids=[
        "field",
        "renamed route",
        "specific route",
        "issuer",
        "signature",
        "envelope",
        "one key",
        "narrower path",
        "secret",
        "claim header",
        "signing",
        "skip",
        "tenant",
    ],
)
def test_indirect_forms_are_refused_too(old, new):
    assert "this file restricts" in objection(start(old), new)


def test_another_producers_consumer_does_not_delay_a_revocation():
    assert not objection(start(BEFORE + crm()), REVOKED + BOTH + 'filter.producer = "shop"')


@pytest.mark.parametrize("wide", [ROUTE, BEFORE], ids=["open", "revoked"])
@pytest.mark.parametrize("old", ["", 'auth.bearer = "env:A"'], ids=["first", "another"])
def test_new_credential_is_not_given_to_requests_that_its_file_rejects(wide, old):
    cluster = start(wide + crm(old))
    assert "by authentication" in objection(cluster, REVOKED + crm('auth.bearer = "env:B"'))
    assert not objection(cluster, REVOKED + crm(old))


def test_waiting_members_can_load_the_same_file():
    cluster, last = start(TWO + crm()), ONE + BOTH + "concurrency = 2"
    for name, text in zip("abc", (last, ONE + BOTH, ONE + BOTH), strict=True):
        cluster.restart(name, text).run(5)
    for name in "bc":
        assert not objection(cluster, last, name)
        cluster.reload(name, last).run(1)
    assert cluster.sync().in_force()["new"] == 2


@each_restriction
def test_command_waits_for_the_last_member_too(wide, tight):
    cluster = roll_out(start(wide + crm()), tight + crm(), "ab")
    with pytest.raises(CrowdError, match="different checks"):
        plan(cluster, tight + crm(host="vendor"))
    assert plan(roll_out(cluster, tight + crm(), "c"), tight + crm(host="vendor")) == [["crm"]]


def test_node_remembers_the_file_of_a_member_that_misses_many_edits():
    cluster = start(TWO + crm())
    for number in range(1, 12):
        roll_out(cluster, ONE + crm(f"concurrency = {number}"), "a")
    assert "by allow_from" in objection(cluster, ONE + BOTH)


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_rollback_of_a_producer_and_a_wrong_url_does_not_wait(load):
    cluster = roll_out(start(REVOKED + crm()), BEFORE + crm(host="wrong"))
    assert not objection(cluster, REVOKED + crm())
    ledger = roll_out(cluster, REVOKED + crm(), load=load).ledger
    assert ledger.producer_names.has_kept_exclusion(ledger.consumers[1], "hr")


def test_rollback_waits_if_its_filter_selects_the_removed_producer():
    named = 'filter.producer = ["shop", "h*"]'
    cluster = roll_out(start(REVOKED + crm(named)), BEFORE + crm(named, "wrong"))
    assert "by authentication" in objection(cluster, REVOKED + crm(named))


@pytest.mark.parametrize("when_full", ["", 'when_full = "skip"\n'])
def test_pace_counts_if_the_consumer_skips(when_full):
    new = ONE + crm(when_full + "backlog_messages = 10")
    assert ("by allow_from" in objection(start(TWO + crm(when_full)), new)) == bool(when_full)


def test_order_does_not_read_a_field_that_earlier_messages_may_lack():
    cluster, checked = start(PLAIN + crm('order = "json:/a"')), PLAIN + "content.json = true"
    assert "reorder" in objection(cluster, checked + crm('order = "json:/b"'))
    assert not objection(cluster, checked + crm('order = "all"'))

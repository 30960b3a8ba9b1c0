"""One reload cannot both restrict a route and send more of it."""

from __future__ import annotations

import pytest

from crowd.cli import main
from tests.unit.delivery.test_old_layouts import BULK, CLAIM, PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import replace_disk, roll_out, start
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


def test_node_that_starts_with_the_file_serves():
    assert refused(replace_disk(start(TWO + crm()), "c", ONE + BOTH).run(5), "c") == []


def test_check_names_the_edit(tmp_path, capsys):
    check(tmp_path, ONE + BOTH, last=TWO + crm())
    main(["check", str(tmp_path / "node.toml")])
    assert "restricts /in by allow_from, and edits consumer new" in capsys.readouterr().err


BEFORE, REVOKED = keys(shop=1, hr=2), keys(shop=1)
WIDE = ROUTE.replace("/k", "/<any>")
BATCHED = crm('batch.format = "ndjson"')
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
    ],
    ids=["field", "renamed route", "specific route", "issuer", "signature", "envelope"],
)
def test_indirect_forms_are_refused_too(old, new):
    assert "this file restricts" in objection(start(old), new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (crm('headers.X-Token = "env:A"'), crm('headers.X-Token = "env:B"')),
        (
            BATCHED + 'headers.X-Token = "env:A"',
            BATCHED + 'headers.X-Token = "env:B"\nbatch.count = 7',
        ),
        (crm(), BOTH + 'filter.producer = "shop"'),
    ],
    ids=["rotation", "rotation and pace", "another producer's consumer"],
)
def test_unrelated_edit_does_not_delay_a_revocation(old, new):
    assert not objection(start(BEFORE + old), REVOKED + new)

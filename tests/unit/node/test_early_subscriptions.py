"""A consumer cannot rely on a restriction before every member has it."""

from __future__ import annotations

import pytest

from tests.unit.delivery.test_old_layouts import CLAIM, PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import roll_out, start

WIDE, TIGHT = CLAIM + crm(), CLAIM + 'jwt.claims.org = "shop"' + crm()
NEW, OTHER = crm("", "new", "new"), PLAIN.replace("/in", "/other")
ELSEWHERE = OTHER + NEW + 'routes = ["/other"]'


@pytest.mark.parametrize("before", ["", ELSEWHERE], ids=["new consumer", "new route"])
def test_subscription_waits_for_the_last_member(before):
    cluster, new = start(WIDE + before), TIGHT + OTHER + NEW
    assert "`jwt.claims`" in objection(cluster, new)
    assert "member c admits on /in" in objection(roll_out(cluster, TIGHT + before, "ab"), new)
    assert not objection(roll_out(cluster, TIGHT + before, "c"), new)


def test_member_that_missed_a_relaxation_adds_no_consumer():
    assert "`jwt.claims`" in objection(roll_out(start(TIGHT), WIDE, "bc"), TIGHT + NEW)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (TIGHT, WIDE + NEW),
        (WIDE, TIGHT + ELSEWHERE),
        (WIDE, TIGHT + 'timeout = "1 s"'),
        (WIDE, CLAIM + 'methods = ["POST", "PUT"]' + crm() + NEW),
    ],
)
def test_other_edits_need_not_wait(old, new):
    assert not objection(start(old), new)


def test_schema_does_not_replace_a_transform_at_once(tmp_path):
    (path := tmp_path / "schema.json").write_text('{"properties": {"ssn": false}}')
    checked, reduced = f'{PLAIN}content.schema = "{path}"', crm('transform.a = "json:/a"')
    cluster = start(PLAIN + reduced)
    assert "`content.schema`" in objection(cluster, checked + crm())
    assert not objection(cluster, checked + reduced + 'transform.b = "json:/b"')
    assert not objection(roll_out(cluster, checked + reduced), checked + crm())

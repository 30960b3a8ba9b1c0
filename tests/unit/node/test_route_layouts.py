"""A filter does not rely on a layout that only some members have."""

from __future__ import annotations

import pytest

from tests.unit.delivery.test_old_layouts import BULK, CLAIM, ORG, PLAIN, WHOLE
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import roll_out, start

JSON, CSV = (f'{PLAIN}content.types = ["{each}"]\n' for each in ("application/json", "text/csv"))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (CLAIM + crm(ORG), CLAIM + 'jwt.claims.org = "shop"' + crm()),
        (JSON + crm('filter."json:/t" = "a"'), CSV + crm('filter."query:t" = "a"')),
        (PLAIN + crm('exclude."header:X" = "a"'), PLAIN + 'allow_from = ["127.0.0.1"]' + crm()),
    ],
    ids=["claims", "content", "addresses"],
)
def test_old_filter_applies_until_every_member_has_the_requirement(old, new):
    cluster = roll_out(start(old), new, "ab")
    assert len(cluster.ledger.revisions.rollouts.open_filters("crm")) == 1
    assert not roll_out(cluster, new, "c").ledger.revisions.rollouts.open_filters("crm")


def test_node_that_missed_bulk_adds_no_filter_on_the_body():
    cluster = roll_out(start(PLAIN + crm()), BULK + crm(), "bc")
    assert "has newer routes" in objection(cluster, PLAIN + crm() + crm(WHOLE, "new", "new"))
    assert not objection(cluster, PLAIN + crm() + crm('exclude."query:a" = "b"', "new", "new"))

"""A filter does not rely on a layout that only some members have."""

from __future__ import annotations

import pytest

from crowd.model.errors import CrowdError
from tests.unit.cli.test_apply_plan import plan
from tests.unit.delivery.test_old_layouts import BULK, CLAIM, ORG, PLAIN, WHOLE, Stored
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import replace_disk, roll_out, start

ONLY_SHOP = 'filter."header:Crowd-Claim-Org" = "shop"'
JSON, CSV = (f'{PLAIN}content.types = ["{each}"]\n' for each in ("application/json", "text/csv"))


each_edit = pytest.mark.parametrize(
    ("old", "new"),
    [
        (CLAIM + crm(ORG), CLAIM + 'jwt.claims.org = "shop"' + crm()),
        (JSON + crm('filter."json:/t" = "a"'), CSV + crm('filter."query:t" = "a"')),
        (PLAIN + crm('exclude."header:X" = "a"'), PLAIN + 'allow_from = ["127.0.0.1"]' + crm()),
        (CLAIM + crm(ONLY_SHOP), CLAIM + 'jwt.claims.org = "shop"' + crm()),
        (
            PLAIN + crm('filter."json:/t" = "a"'),
            PLAIN + 'methods = ["PUT"]' + crm('filter."query:t" = "a"'),
        ),
    ],
    ids=["claims", "content", "addresses", "removed filter", "methods"],
)


@each_edit
def test_old_filter_applies_until_every_member_has_the_requirement(old, new):
    cluster = roll_out(start(old), new, "ab")
    assert len(cluster.ledger.revisions.rollouts.open_filters("crm")) == 1
    assert refused(cluster, "c") == []
    assert not roll_out(cluster, new, "c").ledger.revisions.rollouts.open_filters("crm")


def test_node_that_missed_bulk_adds_no_filter_on_the_body():
    cluster = roll_out(start(PLAIN + crm()), BULK + crm(), "bc")
    assert "has newer routes" in objection(cluster, PLAIN + crm() + crm(WHOLE, "new", "new"))
    assert not objection(cluster, PLAIN + crm() + crm('exclude."query:a" = "b"', "new", "new"))


@each_edit
def test_outdated_member_refuses_the_route_after_the_rollout(old, new):
    cluster = replace_disk(roll_out(start(old), new), "c", old).run(5)
    assert refused(cluster, "c") == ["/in"]


@each_edit
def test_command_does_not_precede_the_requirement(old, new):
    with pytest.raises(CrowdError, match="of a, b, c"):
        plan(start(old), new)
    assert plan(roll_out(start(old), new), new) == [["crm"]]


def test_message_that_fails_a_removed_condition_is_kept():
    stage = Stored(CLAIM + crm(ONLY_SHOP), "delivered")
    stage.load(CLAIM + 'jwt.claims.org = "shop"' + crm()).post("hr", "shop")
    assert (stage.positions(), stage.ledger.dead_letters.has_message(1, 3)) == ([4], True)


def test_new_exclusion_or_another_route_begins_no_rollout():
    other = PLAIN.replace("/in", "/other") + crm('routes = ["/other"]', "other", "other")
    cluster = roll_out(start(JSON + other + ORG + crm()), CSV + other + crm(ORG), "a")
    assert not cluster.ledger.revisions.rollouts.snapshot_state()


def test_member_that_missed_a_rename_and_a_requirement_refuses_the_route():
    renamed = CSV + crm('filter."query:t" = "a"', name="new")
    cluster = start(JSON + crm('filter."json:/t" = "a"')).apply(renamed)
    roll_out(cluster, renamed + crm('filter."json:/t" = "a"'), "ab")
    roll_out(cluster, renamed, "ab").remove("crm")
    assert (refused(cluster, "a"), refused(cluster, "c")) == ([], ["/in"])

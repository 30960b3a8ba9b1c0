"""The ledger knows the later names of a stored message's producer."""

from __future__ import annotations

import pytest

from crowd.ledger.producer_names import ANY_NAME, REVOKED, ProducerNames
from crowd.ledger.snapshot_header import FORMER_NAMES_MAX, SUCCESSORS_MAX
from crowd.model.command import FORMAT, REVISIONS_SINCE, UpgradeLogFormat
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_revisions import replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys, table

HR, PEOPLE, SHOP = ("1", "hr"), ("1", "people"), ("2", "shop")


def after(*files):
    """Return the state after member a has logged each file, at positions and times 10, 20 and so on."""
    names = ProducerNames()
    for number, file in enumerate(files, 1):
        names.record_file("a", tuple(file), 10 * number, 10 * number)
    return names


def test_rename_covers_members_that_lack_it_until_the_name_is_reused():
    assert after([HR], [PEOPLE]).successors("hr", 99, 99) == {"people"}
    reused = after([HR], [PEOPLE], [PEOPLE, ("3", "hr")])
    assert reused.successors("hr", 30, 99) == reused.successors("hr", 99, 30) == {"people"}
    assert not reused.successors("hr", 31, 31)


@pytest.mark.parametrize(("own", "found"), [(SHOP, set()), (PEOPLE, {"people"})])
def test_new_member_renames_only_shared_credentials(own, found):
    names = after([HR])
    names.record_file("b", (own,), 20, 20)
    assert names.successors("hr", 1, 1) == found


def test_first_file_after_a_restore_is_compared_with_the_last():
    names = after([HR, SHOP])
    names.forget_member("a", 20, 20)
    names.record_file("b", (PEOPLE,), 20, 20)
    assert [names.successors(each, 1, 1) for each in ("hr", "shop")] == [{"people"}, {REVOKED}]


def test_name_beyond_a_limit_may_be_any_other():
    many = [(f"k{x}", f"tenant{x}") for x in range(FORMER_NAMES_MAX)]
    for names in (
        after([HR, SHOP], [SHOP, *many[:SUCCESSORS_MAX]]),
        after([HR, SHOP, *many], [SHOP]),
    ):
        assert names.successors("hr", 1, 1) == {ANY_NAME, REVOKED}
        assert not names.successors("shop", 1, 1)
        assert len(names.former) <= FORMER_NAMES_MAX


def test_rename_on_a_new_disk_is_in_the_checkpoint():
    cluster = replace_disk(start(keys(hr=1) + table("")), "c", keys(people=1) + table("")).run(5)
    assert restored(cluster.ledger).producer_names.successors("hr", 1, 1) == {"people"}


def test_members_log_their_producers_once_the_format_is_raised():
    cluster = start(keys(hr=1) + table(""), first_format=REVISIONS_SINCE).run(5)
    assert (cluster.ledger.format, any(cluster.ledger.producer_names.snapshot_state())) == (
        5,
        False,
    )
    assert cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(FORMAT))
    assert cluster.run(5).ledger.revisions.last_number == 1
    roll_out(cluster, keys(people=1) + table(""), "a")
    assert cluster.ledger.producer_names.successors("hr", 1, 1) == {"people"}


def test_key_that_returns_under_another_name_is_a_rename():
    assert "people" in after([HR, SHOP], [SHOP], [PEOPLE, SHOP]).successors("hr", 1, 1)


def test_rollback_ends_a_rename():
    assert not after([HR], [PEOPLE], [HR]).successors("hr", 1, 1)


def test_unknown_name_may_be_any_other_unless_it_precedes_the_record():
    names = ProducerNames()
    names.unrecorded_members = {"a"}
    assert not names.successors("hr", 11, 1)
    names.record_file("a", (SHOP,), 10, 10)
    assert [ANY_NAME in names.successors("hr", x, 1) for x in (10, 11)] == [False, True]


def test_exclusion_is_kept_through_a_rollout_and_an_outdated_disk():
    old, new = keys(hr=1, shop=2) + table('exclude.producer = "hr"'), keys(shop=2) + table("")
    cluster = replace_disk(roll_out(start(old), new), "c", old).run(5)
    ledger = restored(roll_out(cluster, new, "c").ledger)
    assert ledger.producer_names.has_kept_exclusion(ledger.consumers[1], "hr")


def test_member_that_loads_the_old_name_does_not_end_a_rename():
    names = ProducerNames()
    for position, (node, file) in enumerate([("a", HR), ("a", PEOPLE), ("b", HR)], 1):
        names.record_file(node, (file,), position, position)
    assert names.successors("hr", 9, 9) == {"people"}
    names.record_file("a", (HR,), 10, 10)
    assert not names.successors("hr", 19, 19)

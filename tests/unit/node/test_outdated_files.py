"""Below log format 5, a member's outdated file does not undo another member's edit."""

from __future__ import annotations

import pytest

from crowd.model.command import PREVIOUS_FORMAT
from crowd.node.config_edits import consumers_in_force
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import BOTH, RESTART, UNSUBSCRIBED, post, roll_out, start


def filtered(version, text=UNSUBSCRIBED):
    return text + f'filter = {{ "header:X-Key" = {list(range(version))} }}\n'


def moved(version):
    return UNSUBSCRIBED.replace("http://shop", f"http://shop-{version}")


def is_in_force(cluster, text):
    return {*consumers_in_force(cluster.ledger).values()} == {*parse(text).consumers}


def start_without_c(text):
    cluster = start(text, first_format=PREVIOUS_FORMAT)
    cluster.crash("c")
    return cluster


@pytest.mark.parametrize("file", [filtered, moved])
@pytest.mark.parametrize("loaded_by", ["ab", ""])
def test_member_that_missed_an_edit_changes_nothing(file, loaded_by):
    cluster = roll_out(roll_out(start_without_c(file(1)), file(2), loaded_by), file(3), "ab")
    cluster.files["c"] = file(2)
    assert is_in_force(cluster.start("c").sync(), file(3))
    assert cluster.warnings("c")
    assert is_in_force(roll_out(cluster, file(4), "cab", RESTART), file(4))
    assert cluster.ledger.format == PREVIOUS_FORMAT


@pytest.mark.parametrize("file", [filtered, moved])
@pytest.mark.parametrize("loaded_by", ["ab", ""])
def test_reload_of_an_outdated_file_changes_nothing(file, loaded_by):
    cluster = start(file(1), first_format=PREVIOUS_FORMAT)
    roll_out(roll_out(cluster, file(2), loaded_by), file(3), "ab")
    assert is_in_force(roll_out(cluster, file(2), "c"), file(3))
    assert cluster.warnings("c")
    assert is_in_force(roll_out(cluster, file(2), "a"), file(2))  # a rollback
    assert cluster.ledger.format == PREVIOUS_FORMAT


def test_reload_before_catching_up_does_not_undo_a_later_edit():
    cluster = roll_out(start_without_c(filtered(1)), filtered(3), "ab")
    assert is_in_force(cluster.start("c").reload("c", filtered(2)).sync(), filtered(3))


def test_outdated_table_still_gets_the_routes_that_it_promises():
    cluster = roll_out(start_without_c(filtered(1)), filtered(3), "ab")
    cluster.files["c"] = filtered(2, BOTH)
    assert is_in_force(cluster.start("c").sync(), filtered(3, BOTH))
    assert post(cluster, "c", "/b") is True


def test_restart_rolls_a_filter_back_only_with_a_majority():
    cluster = roll_out(start(filtered(1), first_format=PREVIOUS_FORMAT), filtered(2))
    assert is_in_force(roll_out(cluster, filtered(1), "c", RESTART), filtered(2))
    assert is_in_force(roll_out(cluster, filtered(1), "b", RESTART), filtered(1))

"""A table that may be newer than the definition gets 503 where that definition breaks its terms."""

from __future__ import annotations

import pytest

from crowd.model.command import MarkMessagesDelivered
from crowd.node.config_warnings import ConfigMonitor
from tests.unit.node.test_conflicts import NARROW, WIDE, refused
from tests.unit.node.test_outdated_tables import SLOWER
from tests.unit.node.test_restored_routes import FORMATS, rebuild
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RESTART,
    UNSUBSCRIBED,
    replace_disk,
    roll_out,
    shop,
    start,
)
from tests.unit.node.test_route_edits import keys, table

MOVED = UNSUBSCRIBED.replace("//shop", "//store")
EDITS = {
    "url": (UNSUBSCRIBED, MOVED, "/a"),
    "path": (UNSUBSCRIBED, UNSUBSCRIBED + 'path = "/v2"\n', "/a"),
    "retention": (UNSUBSCRIBED, UNSUBSCRIBED + 'dead_letter.max_age = "90 d"\n', "/a"),
    "skipping": (UNSUBSCRIBED + 'when_full = "skip"\n', UNSUBSCRIBED, "/a"),
    "cookies": (UNSUBSCRIBED, UNSUBSCRIBED + "forward_headers = []\n", "/a"),
    "filter": (WIDE, NARROW, "/a"),
    "exclude": (UNSUBSCRIBED, UNSUBSCRIBED + 'exclude."json:/a" = 1\n', "/a"),
    "routes": (BOTH, UNSUBSCRIBED, "/b"),
}
each_edit = pytest.mark.parametrize(("old", "new", "path"), EDITS.values(), ids=EDITS)


def is_ready(cluster, name):
    monitor = ConfigMonitor(cluster.engines[name], cluster.proposers[name])
    reasons = *monitor.refusals(), *monitor.reasons_not_ready()
    return not any(each.kind.fails_readiness for each in reasons)


@each_edit
@pytest.mark.parametrize("remedy", ["apply new", "apply old", "reload another", "load old"])
def test_edit_on_a_new_disk_is_refused_and_stops_the_rollout(old, new, path, remedy):
    cluster = replace_disk(start(old), "c", new).sync()
    assert [refused(cluster, name) for name in "abc"] == [[], [], [path]]
    assert refused(cluster.restart("c").sync(), "c") == [path]
    assert [is_ready(cluster, name) for name in "abc"] == [True, True, False]
    if remedy.startswith("apply"):
        cluster.apply(new if remedy == "apply new" else old)
    else:
        shop, last = cluster.ledger.consumer_id("shop"), cluster.ledger.last_position
        cluster._command(MarkMessagesDelivered(shop, ((1, last),)))  # no file alters a backlog
        roll_out(cluster, *((old, "c") if remedy == "load old" else (new, "a")))
    assert refused(cluster, "c") == []
    assert is_ready(cluster, "c")


@each_edit
@FORMATS
def test_edit_after_the_backup_is_refused_until_it_is_applied(old, new, path, log_format):
    cluster = rebuild(start(old, first_format=log_format), new, has_record=False).sync()
    assert [refused(cluster, name) for name in "abc"] == [[path]] * 3
    assert all(is_ready(cluster, name) for name in "abc")
    assert refused(cluster.apply(new), "b") == []


@pytest.mark.parametrize(
    "file", [UNSUBSCRIBED, UNSUBSCRIBED + 'path = "/v2"\n'], ids=["older", "newer"]
)
def test_restored_members_that_all_refuse_a_route_stay_ready(file):
    cluster = rebuild(roll_out(start(UNSUBSCRIBED), MOVED), file, has_record=False).sync()
    assert [refused(cluster, name) for name in "abc"] == [["/a"]] * 3
    assert all(is_ready(cluster, name) for name in "abc")
    assert is_ready(replace_disk(cluster, "c", file).sync().run(1), "c")
    roll_out(cluster, file + '[[route]]\npath = "/new"\n', "a")
    assert all(is_ready(cluster, name) for name in "abc")


def test_one_other_file_leaves_the_restored_majority_ready():
    cluster = rebuild(
        start(UNSUBSCRIBED), MOVED, has_record=False, others=MOVED + "concurrency = 5\n"
    )
    assert [is_ready(cluster.sync(), name) for name in "abc"] == [True] * 3
    replace_disk(cluster, "c", MOVED + "concurrency = 6\n").sync()
    assert [is_ready(cluster, name) for name in "abc"] == [True, True, False]


def test_restored_cluster_stops_a_replacement_once_it_has_lost_an_edit():
    cluster = rebuild(start(UNSUBSCRIBED), UNSUBSCRIBED, has_record=False).sync()
    assert cluster.ledger.revisions.has_only_restored_tables
    replace_disk(roll_out(cluster, MOVED, "c"), "c", UNSUBSCRIBED).sync()
    assert not cluster.ledger.revisions.has_only_restored_tables
    assert [is_ready(cluster, name) for name in "abc"] == [True, True, False]


@each_edit
@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_ordinary_rollout_refuses_nothing(old, new, path, load):
    cluster = start(old)
    for name in "abc":
        roll_out(cluster, new, name, load)
        assert not any(refused(cluster, each) for each in "abc")


@each_edit
def test_outdated_members_edit_is_refused_until_it_applies(old, new, path):
    cluster = roll_out(roll_out(start(old), old + SLOWER, "ab"), new, "c")
    assert refused(cluster, "c") == [path]
    assert is_ready(cluster, "c")
    assert refused(roll_out(cluster, new, "b"), "c") == []


@pytest.mark.parametrize(("old", "new"), [(UNSUBSCRIBED, MOVED), (NARROW, WIDE)])
def test_terms_that_an_edit_or_a_command_superseded_are_served(old, new):
    assert refused(roll_out(roll_out(start(old), new, "ab"), old + SLOWER, "c"), "c") == []
    cluster = start(old).apply(new)
    name = cluster.followers[0]
    assert refused(replace_disk(cluster, name, old).sync(), name) == []


@each_edit
@pytest.mark.parametrize("remedy", ["load current", "roll back", "apply old", "apply current"])
def test_old_image_with_superseded_terms_stops_the_replacement(old, new, path, remedy):
    """The new disk would otherwise serve, and so would each later one, under a table that no file has."""
    image, current = new, old
    cluster = replace_disk(roll_out(start(image), current), "c", image).sync()
    assert refused(cluster.restart("c").sync(), "c") == [path]
    assert [is_ready(cluster, name) for name in "abc"] == [True, True, False]
    if remedy.startswith("apply"):
        cluster.apply(image if remedy == "apply old" else current)
    else:
        shop, last = cluster.ledger.consumer_id("shop"), cluster.ledger.last_position
        cluster._command(MarkMessagesDelivered(shop, ((1, last),)))
        roll_out(cluster, *((current, "c") if remedy == "load current" else (image, "a")))
    assert refused(cluster, "c") == []
    assert is_ready(cluster, "c")


DISCARDING = {
    "void": UNSUBSCRIBED.replace("http://shop", "void:"),
    "skipping": UNSUBSCRIBED + 'when_full = "skip"\n',
    "retention": UNSUBSCRIBED + 'dead_letter.max_age = "2 d"\n',
    "fields": UNSUBSCRIBED + 'transform = { id = "json:/id" }\n',
}
each_discarding_edit = pytest.mark.parametrize("new", DISCARDING.values(), ids=DISCARDING)


@each_discarding_edit
def test_restart_that_undoes_a_discarding_edit_is_refused_until_it_applies(new):
    cluster = roll_out(roll_out(start(UNSUBSCRIBED), new), UNSUBSCRIBED, "c", RESTART)
    assert refused(cluster, "c") == ["/a"]
    assert is_ready(cluster, "c")  # the rollback must proceed to the next node
    assert refused(cluster.restart("c").sync(), "c") == ["/a"]
    roll_out(cluster, UNSUBSCRIBED, "b", RESTART)
    assert [refused(cluster, name) for name in "bc"] == [[], []]


@each_discarding_edit
def test_member_that_only_missed_a_discarding_edit_keeps_serving(new):
    cluster = roll_out(start(UNSUBSCRIBED), new, "ab")
    assert refused(cluster.restart("c").sync(), "c") == []


@each_discarding_edit
@pytest.mark.parametrize("applied", ["old", "new"])
def test_discarding_edit_that_no_file_has_any_more_is_refused_everywhere(new, applied):
    cluster = replace_disk(roll_out(start(UNSUBSCRIBED), new, "a"), "a", UNSUBSCRIBED).sync()
    assert [refused(cluster, name) for name in "abc"] == [["/a"]] * 3
    cluster.apply(new if applied == "new" else UNSUBSCRIBED)
    assert [refused(cluster, name) for name in "abc"] == [[]] * 3


@each_discarding_edit
def test_new_disk_that_undoes_a_discarding_edit_stops_the_replacement(new):
    cluster = replace_disk(roll_out(start(UNSUBSCRIBED), new), "c", UNSUBSCRIBED).sync()
    assert [is_ready(cluster, name) for name in "abc"] == [True, True, False]
    assert is_ready(roll_out(cluster, UNSUBSCRIBED, "a"), "c")


EXCLUDING = UNSUBSCRIBED + 'exclude."json:/a" = 1\n'


@pytest.mark.parametrize(
    ("old", "new", "path"),
    [(UNSUBSCRIBED, EXCLUDING, "/a"), (WIDE, NARROW, "/a"), (BOTH, UNSUBSCRIBED, "/b")],
    ids=["exclude", "filter", "routes"],
)
@pytest.mark.parametrize("is_command", [False, True])
def test_old_image_that_is_refused_stops_the_replacement(old, new, path, is_command):
    cluster = roll_out(start(old).apply(new) if is_command else start(old), new)
    replace_disk(cluster, "c", old).sync()
    for _ in range(2):
        assert refused(cluster, "c") == [path]
        assert [is_ready(cluster, name) for name in "abc"] == [True, True, False]
        cluster.restart("c").sync()
    (reason,) = ConfigMonitor(cluster.engines["c"], cluster.proposers["c"]).reasons_not_ready()
    assert reason.do.startswith("give this node the current file")
    assert is_ready(roll_out(cluster, new, "c"), "c")


OWN_ROUTE = '[[route]]\npath = "/own"\n'
LAST_EDITS = {
    "pace on the replaced node": lambda x: roll_out(roll_out(x, MOVED), MOVED + SLOWER, "c"),
    "route on the replaced node": lambda x: roll_out(roll_out(x, MOVED), MOVED + OWN_ROUTE, "c"),
    "only on the replaced node": lambda x: roll_out(x, MOVED, "c"),
}


@pytest.mark.parametrize("edit", LAST_EDITS.values(), ids=LAST_EDITS)
@pytest.mark.parametrize(
    "image", [UNSUBSCRIBED, UNSUBSCRIBED + 'path = "/v2"\n'], ids=["old", "new"]
)
def test_replacement_stops_although_the_file_in_force_was_on_the_lost_disk(edit, image):
    cluster = replace_disk(edit(start(UNSUBSCRIBED)), "c", image).sync()
    assert refused(cluster, "c") == ["/a"]
    assert [is_ready(cluster, name) for name in "abc"] == [True, True, False]
    assert is_ready(cluster.apply(image).run(1), "c")


def test_old_image_that_refuses_nothing_is_ready():
    cluster = replace_disk(
        roll_out(start(UNSUBSCRIBED), UNSUBSCRIBED + SLOWER), "c", UNSUBSCRIBED
    ).sync()
    assert is_ready(cluster, "c")


def test_new_disk_that_has_served_stays_ready_during_a_rollout():
    old = keys(shop=1, hr=2) + table('exclude.producer = "hr"')
    cluster = replace_disk(start(old), "c", old).sync().run(1)
    roll_out(cluster, keys(shop=1) + table(), "a")
    for _ in range(2):
        assert refused(cluster, "c") == ["/k"]
        assert is_ready(cluster, "c")
        cluster.restart("c").sync()


def test_founders_stay_ready_if_the_only_file_with_a_discarding_edit_deletes_its_table():
    other = '[[route]]\npath = "/a"\n[[consumer]]\nname = "other"\nurl = "http://other"\n'
    cluster = roll_out(roll_out(start(UNSUBSCRIBED), DISCARDING["void"], "a"), other, "a")
    assert refused(cluster, "b") == ["/a"]
    assert is_ready(cluster, "b")


@each_discarding_edit
def test_command_that_discards_more_than_the_files_is_reported(new):
    assert "can discard" in str(start(UNSUBSCRIBED).apply(new).warnings("a"))
    assert "can discard" not in str(start(new).apply(UNSUBSCRIBED).warnings("a"))


def test_restart_that_undoes_another_edit_refuses_nothing():
    cluster = roll_out(roll_out(start(UNSUBSCRIBED), MOVED), UNSUBSCRIBED, "c", RESTART)
    assert refused(cluster, "c") == []


def test_terms_hold_on_a_route_that_only_the_new_file_subscribes():
    edited = shop(["/a", "/b", "/c"], ["/a", "/c"]) + 'path = "/v2"\n'
    assert refused(replace_disk(start(UNSUBSCRIBED), "c", edited).sync(), "c") == ["/a", "/c"]


def test_withheld_file_is_refused_where_its_own_edit_is_not_in_force():
    cluster = start(WIDE).apply(WIDE + 'path = "/v2"\n').restart("c", NARROW).run(3)
    assert not is_ready(cluster, "c")
    assert refused(cluster, "c") == ["/a"]


def test_withheld_file_is_refused_where_no_logged_promise_keeps_its_subscription():
    cluster = start(UNSUBSCRIBED).apply(BOTH + 'path = "/v2"\n').restart("c", BOTH).run(3)
    assert refused(cluster, "c") == ["/b"]


def test_outdated_member_does_not_renew_a_subscription_by_editing_another_option():
    cluster = roll_out(roll_out(start(BOTH), UNSUBSCRIBED, "ab"), BOTH + SLOWER, "c")
    assert cluster.ledger.consumers[2].definition.routes == ("/a",)

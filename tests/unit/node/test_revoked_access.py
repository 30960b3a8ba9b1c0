"""An outdated file does not reinstate the access that the cluster has revoked."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs

from crowd.cli.restored_definitions import report_definitions
from crowd.config.access_rules import access_of
from crowd.ledger.access_history import AccessHistory
from crowd.model.access import AccessChange
from crowd.model.errors import RouteNotReplicatedError
from crowd.model.warning import WarningKind
from crowd.node.access_verdict import dropped_checks, judge_file
from tests.unit.node.configured_cluster import ConfiguredCluster, parse
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_revisions import RELOAD, RESTART, post, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys, route, table
from tests.unit.node.test_table_terms import is_ready

OPEN, ONE, TWO = route("/k"), keys(shop=1), keys(shop=1, hr=2)
PROXIED = 'store = false\nupstream = "http://api"\n'
TOKEN = 'jwt.issuer = "https://a.test"\njwt.audience = "a"\n'
SIGNED = 'signature = {{ type = "github", secrets = ["env:{}"] }}\n'
BOTH = ONE + SIGNED.format("OLD")
OTHER = route("/other")
POST = 'methods = ["POST"]\n'
API, BY_ID = route("/<path:all>") + PROXIED, ONE.replace("/k", "/k/<id>")
GUARDED_API = ONE.replace("/k", "/<path:all>") + PROXIED
PURGE = 'methods = ["POST", "PURGE"]\n'
CROSSING = API + ONE.replace("/k", "/<x>/a") + PROXIED
NESTED, INNER = API + BY_ID + POST, ONE.replace("/k", "/k/a") + PROXIED


def replace_machine(cluster, name, text):
    """Wait until it votes, so that the next replacement leaves a quorum."""
    return replace_disk(cluster, name, text).run(10)


def denied(history, text):
    return {each.description for each in judge_file(access_of(parse(text)), history, "c", 0).denied}


def closed(cluster, name="c"):
    return cluster.proposers[name].revoked_access.closed_paths()


@pytest.mark.parametrize(
    ("old", "new", "paths"),
    [
        (TWO, ONE, {"/k"}),
        (OPEN, ONE, {"/k"}),
        (ONE, "", {"/k"}),
        (TWO, ONE.replace("/k", "/renamed"), {"/k"}),
        (TWO + TWO.replace("/k", "/j"), ONE + TWO.replace("/k", "/j"), {"/k"}),
        (OPEN + PROXIED, ONE + PROXIED, {"/k"}),
        (OPEN, OPEN + 'allow_from = ["10.0.0.0/8"]\n', {"/k"}),
        (OPEN + TOKEN, OPEN + TOKEN + 'jwt.scopes = ["write"]\n', {"/k"}),
        (BOTH + 'require = "any"\n', BOTH, {"/k"}),
        (OPEN + SIGNED.format("OLD"), OPEN + SIGNED.format("NEW"), {"/k"}),
        (route("/<x>"), route("/<x>") + ONE, {"/<x>"}),
        (route("/<path:all>"), ONE, {"/<path:all>"}),
        (route("/k/<a>"), ONE.replace("/k", "/k/<b>"), {"/k/<a>"}),
        (ONE + ONE.replace("/k", "/j"), ONE, {"/j"}),
        (OPEN + TOKEN, OPEN + TOKEN + 'jwt.jwks_url = "https://a.test/new"\n', {"/k"}),
        (ONE + ONE.replace("/k", "/j"), ONE + route("/new"), {"/j"}),
        (ONE + ONE.replace("/k", "/j"), ONE + keys(hr=2).replace("/k", "/new"), {"/j"}),
        (ONE + 'methods = ["POST", "DELETE"]\n', ONE + POST, {"/k"}),
        (ONE + PROXIED, ONE + PROXIED + POST, {"/k"}),
        (ONE + PROXIED + POST, ONE + PROXIED + POST + 'reads = "refuse"\n', {"/k"}),
        (ONE + PROXIED + POST, ONE + PROXIED, set()),
        (OPEN + PROXIED, OPEN + PROXIED + POST, set()),
        (GUARDED_API, GUARDED_API + ONE + POST, set()),
        (GUARDED_API, ONE + PROXIED, {"/<path:all>"}),
        (API + ONE + PROXIED + POST, API + ONE + PROXIED, {"/<path:all>"}),
        (ONE + 'reads = "proxy"\nupstream = "http://api"\n', ONE + PROXIED, {"/k"}),
        (
            BY_ID + 'methods = ["POST", "PUT"]\n',
            BY_ID + POST + BY_ID.replace("<id>", "<x>") + 'methods = ["PUT"]\n',
            set(),
        ),
        (NESTED + INNER + POST, NESTED + INNER, {"/<path:all>"}),
        (CROSSING, CROSSING + BY_ID, {"/<path:all>"}),
        (CROSSING + BY_ID + POST, CROSSING + BY_ID, {"/<path:all>"}),
        (NESTED, NESTED + INNER, {"/<path:all>"}),
        (NESTED, NESTED + INNER + POST + 'reads = "refuse"\n', set()),
        (API + ONE + PROXIED + POST, API + ONE + PROXIED + PURGE, {"/<path:all>"}),
        (ONE + PROXIED + POST, API + ONE + PROXIED + PURGE, set()),
        (route("/k/a") + route("/k/b"), BY_ID, {"/k/a", "/k/b"}),
        (OPEN + PROXIED, ONE.replace("/k", "/k/") + PROXIED, {"/k"}),
        (BY_ID + route("/k/a"), BY_ID, {"/k/a"}),
        (BY_ID + route("/k/a"), BY_ID + route("/k/a") + POST, {"/k/a"}),
        (API + OPEN, API + OPEN + 'allow_from = ["10.0.0.0/8"]\n', {"/k", "/<path:all>"}),
        (API + OPEN + 'allow_from = ["10.0.0.0/8"]\n', API, {"/k"}),
        (API + ONE + BY_ID, API + BY_ID, {"/k"}),
        (API + ONE, ONE, set()),
        (ONE + route("/a"), ONE + route("/b"), set()),
        (ONE, TWO, set()),
        (API + OPEN, API + ONE, {"/k", "/<path:all>"}),  # for /K
        (API + TWO, API + ONE, {"/k"}),
        (BY_ID, ONE.replace("/k", "/k/<path:x>"), set()),
        (
            API + BY_ID + route("/<x>/b"),
            API + ONE.replace("/k", "/k/<path:x>") + route("/<x>/b"),
            {"/<path:all>"},
        ),
        (ONE, keys(store=1), set()),
        (ONE, ONE.replace("/k", "/renamed"), {"/k"}),
        (route("/a/<x>"), route("/a/<x>") + ONE, set()),
        (OPEN + 'allow_from = ["10.0.0.0/8"]\n', OPEN, set()),
        (OPEN, "", set()),
    ],
)
def test_member_that_missed_an_edit_closes_only_what_it_restricts(old, new, paths):
    cluster = start(old + OTHER)
    cluster.crash("c")
    roll_out(cluster, new + OTHER, "ab").start("c").sync()
    assert closed(cluster) == paths
    assert is_ready(cluster, "c") == (not paths)
    assert not closed(roll_out(cluster, new + OTHER, "c"))


@pytest.mark.parametrize("load", [RELOAD, RESTART, replace_machine])
def test_old_images_stay_closed_even_as_a_majority(load):
    old, new = (each + OTHER + table() for each in (TWO, ONE))
    cluster = roll_out(start(old), new, load=load)
    roll_out(cluster, old, "bc", replace_machine)
    assert post(cluster, "c", "/k") is RouteNotReplicatedError
    assert post(cluster, "c", "/other") is True
    assert closed(roll_out(cluster, old + route("/new"), "c"))
    assert closed(cluster.restart("c").sync())
    assert not closed(roll_out(roll_out(cluster, new, "b"), old, "ab"))


def test_old_images_do_not_revoke_a_later_key():
    cluster = roll_out(roll_out(start(ONE), TWO), ONE, "bc", replace_machine)
    assert not closed(cluster.restart("a").sync(), "a")


def test_superseded_file_restores_nothing():
    cluster = start(ONE)
    cluster.crash("c")
    roll_out(roll_out(cluster, TWO, "ab"), ONE + OTHER, "ab")
    cluster.files["c"] = TWO
    assert closed(cluster.start("c").sync())


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_rollout_and_rollback_close_nothing(load):
    cluster = start(TWO)
    for text in (ONE, TWO, ONE):
        for name in "abc":
            assert not closed(load(cluster, name, text), name)
            assert not any(closed(cluster.sync(), each) for each in "abc")


def test_running_member_warns_once_most_have_removed_the_key():
    cluster = roll_out(start(TWO), ONE, "a")
    assert not closed(cluster.restart("c").sync())
    (warning,) = roll_out(cluster, ONE, "b").proposers["c"].revoked_access.warnings()
    assert warning.kind == WarningKind.ACCESS_OUTDATED
    assert is_ready(cluster, "c")


def test_checkpoint_has_the_revocations():
    ledger = restored(roll_out(start(TWO), ONE).ledger)
    assert denied(ledger.access_history, TWO) == {"a credential of hr"}


def test_outdated_member_cannot_restore_an_earlier_key():
    cluster = roll_out(roll_out(start(ONE), keys(shop=2)), keys(shop=3), "ab")
    assert closed(roll_out(cluster, ONE, "c"))


def test_one_member_restores_access_only_for_itself():
    cluster = roll_out(start(TWO), ONE, "ab").restart("c").sync()
    (warning,) = roll_out(cluster, TWO, "a").proposers["a"].revoked_access.warnings()
    assert "again has access that the cluster has revoked (a credential of hr)" in warning.why
    assert closed(cluster)
    assert not closed(replace_machine(cluster, "a", TWO), "a")
    assert closed(replace_machine(roll_out(cluster, ONE, "a"), "a", TWO), "a")


def founded(*texts):
    history = AccessHistory()
    for name, text in zip("abc", texts, strict=True):
        history.record_file(AccessChange(name, 0, 1), access_of(parse(text)).logged)
    return history


@pytest.mark.parametrize("others", [TWO, ONE])
def test_new_names_revoke_only_what_a_majority_had(others):
    history = founded(TWO, others, others)
    for added, removed in ("da", "eb"):
        history.record_file(
            AccessChange(added, 0, 2, is_joining=True), access_of(parse(ONE)).logged
        )
        assert not denied(history, TWO)
        history.on_member_removed(removed)
    assert bool(denied(history, TWO)) == (others == TWO)


@pytest.mark.parametrize("name", ["a", "d"])
def test_first_file_after_a_restore_revokes(name):
    history = founded(TWO, TWO, TWO)
    first = AccessChange(name, 0, 2, is_joining=True, is_only_file=True)
    history.record_file(first, access_of(parse(ONE)).logged)
    assert denied(history, TWO)


def test_restore_says_that_the_file_needs_a_confirmation():
    limited, lines = OPEN + 'allow_from = ["10.0.0.0/8"]', []
    ledger = roll_out(start(OPEN), limited).ledger
    report_definitions(parse(limited), ledger, lines.append)
    assert not lines
    report_definitions(parse(OPEN), ledger, lines.append)
    assert "(no `allow_from`), so the node will not be ready" in lines[0]


def test_cluster_can_choose_between_two_files_that_both_have_revoked_access():
    rotated = keys(shop=2)
    cluster = roll_out(start(ONE), rotated)
    roll_out(cluster, ONE + OTHER, "abc", replace_machine)
    assert all(closed(cluster, each) for each in "abc")
    roll_out(roll_out(cluster, rotated), ONE + OTHER)
    assert not any(closed(cluster, each) for each in "abc")


@pytest.mark.parametrize(
    ("last", "is_new_disk", "paths"),
    [(TWO, False, {"/k"}), (ONE, True, {"/k"}), (ONE, False, set())],
)
def test_member_learns_of_a_revocation_before_any_entry(last, is_new_disk, paths):
    cluster = roll_out(start(TWO), last, "c")
    cluster.crash("c")
    roll_out(cluster, ONE, "ab").files["c"] = TWO
    if is_new_disk:
        cluster.wipe("c")
    cluster.start("c")
    cluster.run_until(lambda: cluster.engines["c"].raft.leader, 10)
    assert cluster.engines["c"].ledger.applied_index < cluster.ledger.applied_index
    assert closed(cluster) == paths
    assert closed(cluster.sync()) == paths
    assert not closed(roll_out(roll_out(cluster, ONE, "c"), TWO, "c"))


def test_member_learns_of_a_revocation_without_a_quorum():
    cluster = ConfiguredCluster(5)
    cluster.files = dict.fromkeys(cluster.names, TWO)
    cluster.start().sync().crash("c")
    roll_out(cluster, ONE, "abde")
    for name in sorted({*"abde"}, key=lambda x: x != cluster.leader)[:3]:
        cluster.crash(name)
    assert closed(cluster.start("c").run(2)) == {"/k"}


def test_open_route_is_revoked_by_a_key_that_follows_its_rename():
    old = route("/k/a") + PROXIED
    cluster = start(old)
    cluster.crash("c")
    roll_out(roll_out(cluster, route("/k/<id>"), "ab"), BY_ID, "ab")
    assert closed(cluster.start("c").sync()) == {"/k/a"}
    roll_out(roll_out(cluster, OTHER), old)
    assert not any(closed(cluster, each) for each in "abc")


def test_open_route_of_only_one_member_is_not_revoked():
    cluster = roll_out(start(BY_ID), BY_ID + route("/k/a"), "c")
    assert not closed(roll_out(cluster, BY_ID + OTHER, "ab").restart("c").sync())


def test_wider_guard_is_rolled_out_on_new_disks():
    cluster = roll_out(start(API + OTHER), API + OTHER + INNER)
    roll_out(cluster, API + OTHER + BY_ID + PROXIED, load=replace_machine)
    assert all(is_ready(cluster, each) for each in "abc")


def test_route_that_returns_with_fewer_keys_keeps_the_others_revoked():
    kept = TWO.replace("/k", "/j")
    cluster = roll_out(roll_out(start(kept + TWO), kept), kept + ONE)
    assert not closed(cluster)
    assert closed(replace_machine(cluster, "c", kept + TWO)) == {"/k"}


def test_old_image_closes_a_proxied_route_that_was_renamed_and_later_guarded():
    old = route("/k/a") + PROXIED
    cluster = roll_out(roll_out(start(old), route("/k/<id>") + PROXIED), BY_ID + PROXIED)
    assert closed(replace_machine(cluster, "c", old)) == {"/k/a"}


def test_earlier_file_on_every_new_disk_revokes():
    cluster = roll_out(roll_out(start(ONE), TWO), ONE, load=replace_machine)
    assert closed(replace_machine(cluster, "c", TWO)) == {"/k"}


def test_edit_of_an_earlier_file_on_most_new_disks_revokes():
    cluster = roll_out(roll_out(start(ONE), TWO), ONE, "ab", replace_machine)
    assert closed(roll_out(cluster, keys(shop=1, new=3), "ab").restart("c").sync()) == {"/k"}


def test_old_images_with_a_revoked_key_do_not_revoke_its_successor():
    cluster = roll_out(roll_out(start(ONE), keys(shop=2)), ONE, load=replace_machine)
    assert not closed(replace_machine(cluster, "c", keys(shop=2)))


@pytest.mark.parametrize(("text", "checks"), [(API, ["no authentication for /k"]), (TWO, [])])
def test_new_disk_warns_of_a_check_that_the_previous_one_had(text, checks):
    cluster = start(ONE + OTHER)
    with capturedLogs() as events:
        replace_machine(cluster, "c", text + OTHER)
    assert [each["checks"] for each in events if "checks" in each] == checks


def test_earlier_file_under_new_names_revokes_once_the_last_old_member_leaves():
    history = founded(TWO, TWO, TWO)
    for added, removed in ("da", "eb", "fc"):
        image = AccessChange(added, 0, 1, is_superseded=True, is_joining=True)
        history.record_file(image, access_of(parse(ONE)).logged)
        assert not denied(history, TWO)
        history.on_member_removed(removed)
    assert denied(history, TWO)


def test_key_survives_a_wider_pattern_until_most_members_remove_it():
    history = founded(TWO, TWO, TWO)
    for name, text in zip("abcab", (TWO, TWO, TWO, ONE, ONE), strict=True):
        assert not denied(history, TWO)
        wider = parse(text.replace("/k", "/<x>") + TWO.replace("/k", "/j/k"))
        history.record_file(AccessChange(name, 1, 2), access_of(wider).logged)
    assert denied(history, TWO) == {"a credential of hr for /<x>"}


def test_member_with_a_new_name_is_compared_with_the_others():
    history, access = founded(OPEN, ONE, OPEN), access_of(parse(OPEN))
    assert dropped_checks(access, history, "d") == ["no authentication for /k"]
    assert not dropped_checks(access, history, "c")


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_open_route_that_was_renamed_and_guarded_returns_only_by_a_rollback(load):
    cluster = roll_out(start(OTHER), ONE, load=load)
    assert closed(replace_machine(cluster, "c", OTHER)) == {"/other"}
    roll_out(cluster, OTHER, "ab", load)
    assert not any(closed(cluster, each) for each in "abc")


def test_key_is_revoked_although_one_member_never_had_it():
    cluster = roll_out(start(ONE), TWO, "ac")
    cluster.crash("c")
    assert closed(roll_out(cluster, ONE + OTHER, "ab").start("c").sync()) == {"/k"}


@pytest.mark.parametrize(("proxied", "paths"), [(OPEN, set()), (ONE, {"/k"})])
def test_route_that_stops_storing_stays_revoked_unless_a_majority_opens_it(proxied, paths):
    cluster = roll_out(start(OPEN + OTHER), ONE + OTHER, "ab")
    replace_machine(cluster, "c", OPEN + OTHER)
    assert closed(roll_out(cluster, proxied + PROXIED + OTHER, "a")) == {"/k"}
    assert closed(roll_out(cluster, proxied + PROXIED + OTHER, "b")) == paths


HR = table('filter.producer = "hr"', "hr")
SHARED = table('exclude.producer = "hr"')


def test_running_member_closes_a_revoked_route_once_its_consumer_is_removed():
    cluster = roll_out(start(TWO + SHARED + HR), ONE + SHARED, "ab")
    assert (closed(cluster), is_ready(cluster, "c")) == (set(), True)
    cluster.remove("hr")
    assert (closed(cluster), is_ready(cluster, "c")) == ({"/k"}, False)
    assert post(cluster, "c", "/k") is RouteNotReplicatedError
    assert not closed(roll_out(cluster, ONE + SHARED, "c"))


def test_earlier_removal_of_a_consumer_does_not_stop_a_rolling_reload():
    cluster = start(TWO + SHARED + HR).remove("hr")
    assert not closed(roll_out(cluster, ONE + SHARED, "ab"))


def test_removal_of_another_routes_consumer_closes_nothing():
    other = OTHER + table('routes = ["/other"]', "audit")
    assert not closed(roll_out(start(TWO + other), ONE + other, "ab").remove("audit"))

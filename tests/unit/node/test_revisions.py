"""Configuration revisions: outdated files, rollbacks, promised subscriptions and refusals."""

from __future__ import annotations

import msgspec
import pytest
from twisted.logger import LogLevel, capturedLogs

from crowd.ledger import Ledger
from crowd.ledger.revisions import DefinitionsInForce
from crowd.ledger.route_coverage import kept_subscriptions
from crowd.ledger.snapshot_header import REVISIONS_MAX
from crowd.model.command import (
    PREVIOUS_FORMAT,
    REVISIONS_SINCE,
    UpgradeLogFormat,
    decode_command,
    encode_command,
)
from crowd.model.errors import ConfigurationError, RouteNotReplicatedError, UpgradeRequiredError
from crowd.model.warning import WarningKind
from crowd.node.config_edits import digest_tables
from crowd.node.config_record import FileDigests, write_first_record
from crowd.node.revision_proposer import RevisionProposer
from crowd.node.route_warnings import kept_subscription_warnings, refusal_warnings, route_warnings
from crowd.node.startup_refusals import (
    RefusedConfigurationError,
    refusals_from_ledger,
    require_safe_start,
)
from crowd.replica.status import describe_revisions
from crowd.storage.journal import DiskFileSystem
from tests.unit.ledger.history import digests
from tests.unit.node.configured_cluster import ConfiguredCluster, file, parse

RELOAD, RESTART = ConfiguredCluster.reload, ConfiguredCluster.restart


@pytest.fixture
def members_of_0_5_0(monkeypatch):
    """Leave outdated tables to the ledger, whose rule the members' own would otherwise hide."""
    monkeypatch.setattr(RevisionProposer, "_reverts_missed_edit", lambda *_: False)


def start(text, size=3, **more):
    cluster = ConfiguredCluster(size, **more)
    cluster.files = dict.fromkeys(cluster.names, text)
    return cluster.start().sync()


def roll_out(cluster, text, names="abc", load=RELOAD):
    for name in names:
        load(cluster, name, text).sync()
    return cluster


def numbers(cluster):
    described = describe_revisions(cluster.ledger)
    return described["revision"], list(described["members"].values())


def replace_disk(cluster, name, text):
    cluster.crash(name)
    cluster.wipe(name)
    cluster.files[name] = text
    return cluster.start(name)


# --- Numbering, outdated files and rollbacks ---


def test_each_new_file_is_the_next_revision():
    cluster = start(file())
    assert numbers(cluster) == (1, [1, 1, 1])
    assert numbers(roll_out(cluster, file(reply=204), "b")) == (2, [1, 2, 1])
    assert describe_revisions(cluster.ledger)["proposed_by"] == "b"
    assert numbers(roll_out(cluster, file(reply=204), "ac", RESTART)) == (2, [2, 2, 2])


@pytest.mark.parametrize("was_loaded", [True, False])
def test_member_that_missed_an_edit_changes_nothing_and_says_so(was_loaded):
    cluster = start(file())
    cluster.crash("c")
    roll_out(cluster, file(crm=2), "ab" if was_loaded else "")
    in_force, _ = numbers(roll_out(cluster, file(crm=3), "ab"))
    cluster.files["c"] = file(crm=2)
    with capturedLogs() as events:
        assert cluster.start("c").sync().in_force()["crm"] == 3
    assert numbers(cluster)[0] == in_force
    assert [x["in_force"] for x in events if x["log_level"] is LogLevel.warn and "in_force" in x]


def test_superseded_table_is_recognized_in_a_file_with_other_routes():
    own_route = '[[route]]\npath = "/only-c"\n'
    cluster = roll_out(start(file()), file(more=own_route), "c")
    roll_out(roll_out(cluster, file(crm=2), "ab"), file(crm=3), "ab")
    assert roll_out(cluster, file(crm=2, more=own_route), "c").in_force()["crm"] == 3


def test_reload_rolls_back_at_once():
    cluster = roll_out(start(file()), file(crm=2))
    assert roll_out(cluster, file(), "b").in_force()["crm"] == 1
    assert numbers(cluster) == (3, [2, 3, 2])


def test_rolling_restart_rolls_back_with_a_majority():
    cluster = roll_out(start(file()), file(crm=2))
    assert roll_out(cluster, file(), "c", RESTART).in_force()["crm"] == 2
    assert roll_out(cluster, file(), "b", RESTART).in_force()["crm"] == 1
    assert numbers(roll_out(cluster, file(), "a", RESTART)) == (3, [3, 3, 3])
    assert roll_out(cluster, file(crm=2), "cba", RESTART).in_force()["crm"] == 2


@pytest.mark.parametrize("size", [1, 3, 5])
def test_restart_rolls_back_an_edit_that_only_this_member_has(size):
    cluster = roll_out(start(file(), size), file(crm=2), "a", RESTART)
    assert cluster.in_force()["crm"] == 2
    assert roll_out(cluster, file(), "a", RESTART).in_force()["crm"] == 1


def test_lagging_member_does_not_undo_an_operators_command():
    cluster = roll_out(start(file()), file(crm=2, audit=2), "a")
    cluster.apply(file(crm=9, audit=None)).remove("audit")
    assert roll_out(cluster, file(crm=2, audit=2), "bc").in_force() == {"crm": 9}


@pytest.mark.parametrize(("load", "names"), [(RELOAD, "b"), (RESTART, "bc")])
def test_removed_consumer_returns_with_the_same_table(load, names):
    cluster = roll_out(start(file()), file(audit=None)).remove("audit")
    assert roll_out(cluster, file(), names, load).in_force() == {"crm": 1, "audit": 1}


@pytest.mark.parametrize("old_crm", [1, 7])
def test_new_disk_with_an_old_file_changes_nothing(old_crm):
    cluster = roll_out(start(file()), file(crm=2))
    replace_disk(cluster, cluster.followers[0], file(crm=old_crm)).sync()
    assert (cluster.in_force()["crm"], numbers(cluster)[0]) == (2, 2)


@pytest.mark.parametrize("truncate", [RELOAD, RESTART, replace_disk])
@pytest.mark.usefixtures("members_of_0_5_0")
def test_repairing_a_truncated_outdated_file_is_not_a_rollback(truncate):
    cluster = roll_out(start(file()), file(crm=2), "ab")
    roll_out(cluster, file(crm=None, audit=None), "c", truncate)
    assert roll_out(cluster, file(), "c").in_force()["crm"] == 2
    assert roll_out(cluster, file(), "a").in_force()["crm"] == 1


def test_earlier_table_applies_once_no_file_has_a_later_one():
    cluster = roll_out(roll_out(start(file()), file(crm=2)), file(crm=None))
    assert roll_out(cluster, file(), "c").in_force()["crm"] == 1


def test_reload_in_a_partition_does_not_undo_a_later_edit():
    cluster = start(file())
    name, other = cluster.followers
    cluster.wires.partition(name)
    cluster.reload(name, file(crm=2)).reload(other, file(crm=3)).run(1)
    cluster.wires.heal()
    assert cluster.sync().in_force()["crm"] == 3


def test_delayed_proposal_of_an_earlier_file_is_void():
    cluster, proposals = start(file()), []
    cluster.engines[cluster.leader].applier.define_hooks.append(proposals.append)
    roll_out(roll_out(cluster, file(crm=2), "b"), file(crm=3), "b")
    assert decode_command(encode_command(proposals[0])) == proposals[0]
    seen = len(proposals)
    cluster.engines[cluster.leader].try_propose(proposals[0])
    assert cluster.run(2).in_force()["crm"] == 3
    assert len(proposals) == seen + 1  # the member did not have to correct it


def test_history_is_limited_and_survives_a_snapshot():
    cluster = start(file())
    for number in range(2, REVISIONS_MAX + 5):
        roll_out(cluster, file(crm=number), cluster.leader)
    ledger, restored = cluster.ledger, Ledger()
    assert len(ledger.revisions.history) == REVISIONS_MAX
    assert sorted(numbers(cluster)[1]) == [1, 1, REVISIONS_MAX + 4]
    restored.restore(ledger.take_snapshot())
    assert restored.state_digest() == ledger.state_digest()


# --- Promises ---


def shop(stored, routes, more=""):
    text = "".join(f'[[route]]\npath = "{path}"\n' for path in stored) + more
    text += '[[consumer]]\nname = "audit"\nurl = "http://audit"\n'
    text += '[[consumer]]\nname = "shop"\nurl = "http://shop"\n'
    return text + (f"routes = {routes}\n" if routes else "")


BOTH = shop(["/a", "/b"], ["/a", "/b"])
UNSUBSCRIBED = shop(["/a", "/b"], ["/a"])
RENAMED = shop(["/a", "/c"], ["/a", "/c"])
UNSTORED = shop(["/a"], ["/a"], '[[route]]\npath = "/b"\nstore = false\nupstream = "http://shop"\n')


def submit(cluster, name, path):
    engine, results = cluster.engines[name], []
    engine.proposer.accept_message(engine.ledger.route_id(path), b"m").addBoth(results.append)
    return results


def outcome(cluster, results):
    """Return whether `shop` gets an acknowledged message, or the class of the error."""
    cluster.run_until(lambda: results, 10)
    if not isinstance(results[0], int):
        return results[0].type
    ledger = cluster.run(0.3).ledger
    return not ledger.is_settled(ledger.consumer_id("shop"), results[0])


def post(cluster, name, path):
    return outcome(cluster, submit(cluster, name, path))


def kinds(cluster, name):
    ledger, routes = cluster.ledger, parse(cluster.files[name]).routes
    served = cluster.proposers[name].route_gate.served_routes()
    found = [*refusal_warnings(ledger, name, routes, served), *kept_subscription_warnings(ledger)]
    found += route_warnings(ledger, routes)
    return {each.kind for each in found}


@pytest.mark.parametrize("first", [BOTH, shop(["/a", "/b"], [])])
@pytest.mark.parametrize("edited", [UNSUBSCRIBED, RENAMED, UNSTORED])
@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_subscription_lasts_until_the_last_member_has_the_edit(first, edited, load):
    cluster = roll_out(start(first), edited, "ab", load)
    assert post(cluster, "c", "/b") is True
    assert WarningKind.SUBSCRIPTION_KEPT in kinds(cluster, "c")
    assert WarningKind.ROUTE_WITHOUT_CONSUMER not in kinds(cluster, "c")
    restored = Ledger()
    restored.restore(cluster.ledger.take_snapshot())
    assert restored.served_routes("c") == cluster.ledger.served_routes("c")
    roll_out(cluster, edited, "c", load)
    assert kinds(cluster, "c") == set()
    assert post(cluster, "c", "/b") is (edited != UNSUBSCRIBED and RouteNotReplicatedError)


def test_removing_a_member_ends_the_subscriptions_of_its_file():
    cluster = start(BOTH)
    lost, leader = cluster.followers[0], cluster.leader
    cluster.crash(lost)
    assert kept_subscriptions(roll_out(cluster, UNSUBSCRIBED, leader).ledger) == {"shop": ["/b"]}
    roll_out(cluster, UNSUBSCRIBED, cluster.followers).remove_member(lost, leader).run(2)
    assert kept_subscriptions(cluster.ledger) == {}


def test_subscription_that_a_removal_begins_is_recorded():
    cluster = start(UNSUBSCRIBED)
    leader, (lost, other) = cluster.leader, cluster.followers
    roll_out(cluster, shop(["/a"], ["/a"]), leader)
    replace_disk(cluster, other, BOTH).sync().run(15)
    ledger, route = cluster.ledger, cluster.ledger.route_id("/b")
    cluster.engines[lost].proposer.accept_message(route, b"m", digests("event"))
    cluster.run(1).crash(lost)
    cluster.remove_member(lost, leader).run(2)
    assert post(cluster, other, "/b") is True
    consumer = ledger.consumers[ledger.consumer_id("shop")]
    assert [ledger.missed.was_missed(consumer, route, each) for each in (1, 2)] == [True, False]


def test_outdated_file_gets_503_instead_of_renewing_a_subscription():
    cluster = roll_out(start(BOTH), UNSUBSCRIBED)
    roll_out(cluster, BOTH, "c", RESTART)
    assert [post(cluster, "c", path) for path in ("/a", "/b")] == [True, RouteNotReplicatedError]
    assert post(cluster, "a", "/b") is False
    assert WarningKind.ROUTE_REFUSED in kinds(cluster, "c")
    assert post(cluster.apply(BOTH), "c", "/b") is True


def test_outdated_file_serves_a_route_that_no_other_member_stores():
    cluster = roll_out(start(BOTH), RENAMED)
    assert post(roll_out(cluster, BOTH, "c", RESTART), "c", "/b") is True


def test_members_with_different_routes_all_reach_the_consumer():
    cluster = ConfiguredCluster()
    cluster.files = {name: shop([f"/{name}"], [f"/{name}"]) for name in cluster.names}
    cluster.start().sync()
    assert [post(cluster, name, f"/{name}") for name in cluster.names] == [True] * 3


@pytest.mark.parametrize("first", [BOTH, shop(["/a", "/b"], [])])
def test_operators_command_ends_a_subscription_without_503(first):
    cluster = start(first).apply(UNSUBSCRIBED)
    assert post(cluster, "c", "/b") is False
    name = cluster.followers[0]
    assert post(replace_disk(cluster, name, first).sync(), name, "/b") is False


def test_operators_command_does_not_override_a_later_promise():
    cluster = start(UNSUBSCRIBED).remove("shop").apply(UNSUBSCRIBED)
    name = cluster.followers[0]
    replace_disk(cluster, name, BOTH).sync()
    assert post(cluster, name, "/b") is RouteNotReplicatedError
    for other in sorted(set(cluster.names) - {name}):
        replace_disk(cluster.run(15), other, BOTH).sync()
    assert post(cluster, name, "/b") is True


@pytest.mark.parametrize(("edited", "is_kept"), [(UNSUBSCRIBED, False), (RENAMED, True)])
def test_applying_the_file_during_a_rollout_keeps_only_a_renamed_route(edited, is_kept):
    cluster = roll_out(start(BOTH), edited, "a").apply(edited)
    assert post(cluster, "c", "/b") is is_kept


def test_message_right_after_a_reload_reaches_the_new_subscriber():
    cluster = start(UNSUBSCRIBED)
    name = cluster.followers[0]
    assert post(cluster.reload(name, BOTH), name, "/b") is True


def test_batch_in_flight_during_a_rename_is_delivered_or_refused():
    """The leader never gets the batch's first copy, so it would be resent after the new file."""
    cluster = start(BOTH)
    name = cluster.followers[0]
    roll_out(cluster, RENAMED, set(cluster.names) - {name})
    proposer = cluster.engines[name].proposer
    send, proposer._send = proposer._send, lambda *_: True
    on_old_route, on_kept_route = submit(cluster, name, "/b"), submit(cluster, name, "/a")
    cluster.run(0.01)
    proposer._send = send
    cluster.reload(name, RENAMED)
    assert outcome(cluster, on_old_route) is RouteNotReplicatedError
    assert outcome(cluster, on_kept_route) is True


# --- Upgraded clusters ---


def test_upgrade_and_other_edits_leave_the_format_unchanged():
    cluster = start(UNSUBSCRIBED, first_format=PREVIOUS_FORMAT)
    assert roll_out(cluster, BOTH).ledger.format == PREVIOUS_FORMAT
    assert describe_revisions(cluster.ledger) is None


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_edit_that_ends_a_subscription_raises_the_format_first(load):
    cluster = start(BOTH, first_format=PREVIOUS_FORMAT)
    assert cluster.proposers["a"].prevents_downgrade(parse(RENAMED))
    assert roll_out(cluster, RENAMED, "a", load).ledger.format == REVISIONS_SINCE
    assert (post(cluster, "a", "/c"), post(cluster, "b", "/b")) == (True, True)
    assert kept_subscriptions(roll_out(cluster, RENAMED, "bc", load).ledger) == {}


def test_edit_that_ends_a_subscription_waits_for_an_absent_member():
    cluster = start(BOTH, first_format=PREVIOUS_FORMAT)
    (edited, absent), leader = cluster.followers, cluster.leader
    cluster.crash(absent)
    with pytest.raises(UpgradeRequiredError, match=f"{absent} is unreachable"):
        cluster.run(3).proposers[edited].require_log_format_supports_config(parse(RENAMED))
    assert post(cluster.restart(edited, RENAMED).run(3), leader, "/b") is True
    assert cluster.start(absent).sync().ledger.format == REVISIONS_SINCE
    assert (post(cluster, edited, "/c"), post(cluster, absent, "/b")) == (True, True)


def test_raising_the_format_keeps_an_operators_earlier_command():
    cluster = start(BOTH, first_format=PREVIOUS_FORMAT).apply(UNSUBSCRIBED)
    cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(REVISIONS_SINCE))
    assert numbers(cluster.run(2)) == (1, [1, 1, 1])
    assert post(cluster, "b", "/b") is False


# --- Refusals ---

API = '[[consumer]]\nname = "api"\nurl = "${API_URL:-http://default}"\n'
PROXY = '[[route]]\npath = "/x"\nstore = false\nupstream = "${API_URL:-http://default}"\n'
CATCH_ALL = '[[route]]\npath = "/<path:rest>"\n'


@pytest.fixture
def may_start(tmp_path, monkeypatch):
    """Return a function that runs a node with `before` and API_URL, and then tries `after`."""

    def attempt(before, after, url=None, *, to_record=lambda digests: digests):
        monkeypatch.setenv("API_URL", "http://real")
        if before is not None:
            record = to_record(digest_tables(parse(before)))
            write_first_record(DiskFileSystem(), str(tmp_path), record)
        monkeypatch.setenv("API_URL", url) if url else monkeypatch.delenv("API_URL")
        try:
            require_safe_start(parse(f'data_dir = "{tmp_path}"\n{after}'), DiskFileSystem())
        except ConfigurationError:
            return False
        return True

    return attempt


@pytest.mark.parametrize(
    ("before", "after", "url", "expected"),
    [
        (None, "", None, True),
        ("", "", None, True),
        (file(), "", None, False),
        (CATCH_ALL, "", None, False),
        (file(), CATCH_ALL, None, True),
        (API, API, None, False),
        (PROXY, PROXY, None, False),
        (API, API, "http://default", True),
        (API, API.replace("${API_URL:-http://default}", "http://default"), None, True),
        (None, API, None, True),
    ],
)
def test_start_is_refused_until_a_loss_is_confirmed(may_start, before, after, url, expected):
    assert may_start(before, after, url) is expected


@pytest.mark.parametrize(
    ("before", "after", "expected"), [(file(), "", False), (API, API, True), ("", "", True)]
)
def test_record_of_the_previous_release_refuses_only_lost_routes(
    may_start, before, after, expected
):
    def to_old_record(digests):
        return FileDigests(*msgspec.structs.astuple(digests)[:4])

    assert may_start(before, after, to_record=to_old_record) is expected


@pytest.mark.parametrize("text", ["", file(more=API)])
def test_cluster_remembers_what_a_replaced_disk_has_lost(monkeypatch, text):
    monkeypatch.setenv("API_URL", "http://real")
    cluster = start(file(more=API))
    before = cluster.ledger.revisions.snapshot_state()
    monkeypatch.delenv("API_URL")
    replace_disk(cluster, cluster.followers[0], text).run_until(lambda: cluster.fatal, 20)
    assert RefusedConfigurationError.__name__ in repr(cluster.fatal)
    assert cluster.run(1).ledger.revisions.snapshot_state() == before


# --- Members without a revision ---


def test_first_revision_of_a_member_does_not_undo_an_edit_that_it_missed():
    cluster = roll_out(start(file()), file(crm=3))
    ledger, name = cluster.ledger, cluster.followers[0]
    proposal = cluster.proposers[name]._revisions.build_command(parse(file(crm=2), "d"))
    proposal = msgspec.structs.replace(proposal, edited=("consumer crm",), reloaded_after=0)
    restored = Ledger()
    restored.restore(ledger.take_snapshot())
    consumers = [each.definition for each in ledger.consumers.values()]
    in_force = DefinitionsInForce({}, consumers, (), ledger.idempotency.limits)
    for each in (ledger, restored):
        assert each.revisions.plan(proposal, in_force, 4).changes.consumers == ()


def test_new_member_without_a_consumers_variable_is_refused(monkeypatch):
    for text, is_refused in ((file(more=API), True), (file(more=PROXY), False)):
        monkeypatch.setenv("API_URL", "http://real")
        ledger = start(text).ledger
        monkeypatch.delenv("API_URL")
        assert any(refusals_from_ledger(parse(text, "d"), ledger)) is is_refused


@pytest.mark.parametrize(
    ("first", "missed"),
    [
        (BOTH + 'filter."header:X" = 1\n', BOTH),
        (BOTH, BOTH.replace("//shop", "//moved")),
        (BOTH + 'dead_letter.max_age = "5 s"\n', BOTH),
        (BOTH + 'when_full = "skip"\n', BOTH),
        (BOTH, BOTH + 'path = "/v2"\n'),
        (BOTH, BOTH + "idempotent = false\n"),
    ],
)
def test_edit_of_an_outdated_table_reverts_no_missed_edit(first, missed):
    cluster, edited = roll_out(start(first), missed, "a"), first + "concurrency = 3\n"
    assert roll_out(cluster, edited, "c").in_force()["shop"] != 3
    assert cluster.warnings("c")
    assert cluster.reload("b", edited).run(3).in_force()["shop"] != 3
    assert roll_out(cluster, edited, "a").in_force()["shop"] == 3


def test_repeated_edits_of_an_outdated_table_apply_once_they_revert_nothing():
    missed = BOTH + 'dead_letter.max_age = "90 d"\n'
    cluster = roll_out(start(BOTH), missed, "ab")
    for more in ("concurrency = 2\n", 'concurrency = 3\ndead_letter.max_bytes = "1 MiB"\n'):
        assert roll_out(cluster, BOTH + more, "c").in_force()["shop"] > 3
    assert roll_out(cluster, missed + "concurrency = 3\n", "c").in_force()["shop"] == 3


@pytest.mark.usefixtures("members_of_0_5_0")
def test_ledger_alone_withholds_the_url_of_an_outdated_table():
    cluster = roll_out(start(BOTH), BOTH.replace("//shop", "//moved"), "a")
    assert roll_out(cluster, BOTH + "concurrency = 3\n", "c").in_force()["shop"] != 3


@pytest.mark.parametrize("names", ["a", "abc"])
def test_rollback_of_a_rename_advises_no_replay(names):
    cluster = start(BOTH.replace('//audit"', '//audit"\nroutes = ["/a"]'))
    old = cluster.files["a"]
    assert post(cluster, "a", "/b") is True
    with capturedLogs() as logs:
        roll_out(roll_out(cluster, old.replace("/b", "/c"), names), old, names)
    assert not [each for each in logs if "had no consumer" in each["log_format"]]

"""`crowd status` combines the nodes' reports and identifies the leader."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from crowd.cli.admin_client import AdminEndpoint, endpoints_from_config_directory
from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.cli.cluster_status import (
    fetch_cluster_status,
    fetch_node_status,
    fetch_statuses_concurrently,
)
from crowd.cli.commands.status import format_status
from crowd.cli.split_cluster import report_duplicates
from crowd.config.value_types import admin_url
from crowd.delivery.scheduling.outcome import DETAILS_WITHHELD
from crowd.model.errors import ConfigurationError
from tests.unit.cli import fake_admin


def node(name, role="follower", term=3, **more):
    return {
        "admin": f"http://{name}",
        "name": name,
        "role": role,
        "term": term,
        "commit_index": 5_000,
        "applied_index": 4_999,
        "ready": True,
        "digest": {"index": 4_096, "sha256": "ab" * 32},
        "digests": {"4096": "ab" * 32},
        "now": {"index": 4_999, "sha256": "cd" * 32},
        "consumers": [{"name": "rest", "backlog": 7, "in_flight": 2, "watermark": 90}],
        **more,
    }


def status_of(*nodes, at=None):
    by_address = {one["admin"]: one for one in nodes}
    return fetch_statuses_concurrently(
        list(by_address), state_hash_at_index=at, fetch=by_address.__getitem__
    )


def test_the_leader_is_the_one_of_the_highest_term():
    """A partitioned leader keeps reporting itself as leader for a while."""
    status = status_of(node("a", "leader", 3), node("b", "leader", 4), node("c", term=4))
    assert (status["leader"], status["term"]) == ("b", 4)


def test_without_a_leader_the_term_is_the_highest_that_is_known():
    down = {"admin": "http://c", "error": "refused"}
    status = status_of(node("a", term=6), node("b", term=5), down)
    assert (status["leader"], status["term"]) == (None, 6)
    assert status["nodes"][2] == down
    assert "http://c: refused" in format_status(status)


def test_unqueried_leader_is_taken_from_the_other_nodes_reports():
    asked = node("a", term=6, leader="c"), node("b", term=5, leader="b")
    assert status_of(*asked)["leader"] == "c"
    assert status_of(*asked, node("c", term=6, leader="c"))["leader"] is None, (
        "c does not report itself as leader"
    )
    silent = {"admin": "http://x", "error": "refused"}
    assert status_of(*asked, silent)["leader"] is None, "the unreachable node may be a dead leader"
    assert status_of(node("a", leader=None))["leader"] is None


def test_node_status_has_the_documented_fields():
    (only,) = status_of(node("a", "leader"))["nodes"]
    assert (only["commit"], only["applied"]) == (5_000, 4_999)
    assert only["digest"] == {"index": 4_096, "sha256": "ab" * 32}


@pytest.mark.parametrize(
    ("at", "sha256"), [(4_096, "ab" * 32), (4_999, "cd" * 32), (17, None), (0, None)]
)
def test_digest_at_an_index_is_reported_if_the_node_retains_it(at, sha256):
    (only,) = status_of(node("a"), at=at)["nodes"]
    assert only["digest"] == (sha256 and {"index": at, "sha256": sha256})


def test_no_digest_yet_is_null():
    (only,) = status_of(node("a", digest={"index": 0, "sha256": ""}))["nodes"]
    assert only["digest"] is None


def test_text_output_lists_the_leaders_consumers():
    lines = format_status(status_of(node("a", "leader"), node("b", ready=False)))
    assert lines[0] == "leader a, term 3"
    assert lines[1].startswith("a: leader, ready, commit 5000, applied 4999, digest abab")
    assert lines[2] == "  consumer rest: backlog 7, in flight 2, watermark 90"
    assert lines[3].startswith("b: follower, not ready")


def test_text_output_lists_members_and_corruption():
    members = {"a": {"votes": True}, "b": {"votes": True}, "d": {"votes": False}}
    place = "a bad header at /d/0000000000000009.floor, offset 0"
    lines = format_status(
        status_of(
            node("a", "leader", members=members),
            node("b", damaged_entries=3, damaged_checkpoints=[place]),
        )
    )
    assert lines[2] == "  members: a (voter), b (voter), d (learner)"
    assert lines[-2:] == [
        "  corrupt: 3 log entries, not yet repaired from peers",
        f"  corrupt: {place}",
    ]


def test_versions_and_downgrade_availability_are_reported():
    """The first release does not report its version, so it is shown as "older"."""
    expected = {"log": 1, "members": {}, "can_go_back": True, "waiting": ""}
    assert not any("versions" in line for line in format_status(status_of(node("a", "leader"))))
    old = node("a", "leader")
    lines = format_status(status_of(old, node("b", version="0.2.0", format=expected)))
    assert lines[-1] == ("versions: a older, b 0.2.0; log format 1, a downgrade is possible")
    behind = node("a", "leader", version="0.2.0", format=expected | {"waiting": "found x"})
    raised = expected | {"log": 2, "can_go_back": False}
    *_, versions, waits = format_status(
        status_of(behind, node("b", version="0.2.0", format=raised))
    )
    assert versions == "versions: a 0.2.0, b 0.2.0"
    assert waits == "  format upgrade pending: found x"


@pytest.mark.parametrize("step", [1, -1])
def test_downgrade_in_a_mixed_cluster_is_judged_by_the_newest_version(step):
    state = {"log": 3, "members": {}, "waiting": ""}
    nodes = [
        node("a", "leader", version="0.3.0", format=state | {"can_go_back": False}),
        node("b", version="0.4.0", format=state | {"can_go_back": True}),
    ]
    lines = format_status(status_of(*nodes[::step]))
    assert lines[-1].endswith("log format 3, a downgrade is possible")


def test_unreachable_node_is_reported_with_the_reason():
    expected = fetch_node_status("http://127.0.0.1:1")
    assert expected["admin"] == "http://127.0.0.1:1"
    assert "refused" in expected["error"]


def test_addresses_come_from_the_directory_of_configurations(tmp_path):
    write_cluster_files(tmp_path, NewClusterSettings())
    found = [port.admin for port in endpoints_from_config_directory(tmp_path)]
    assert found == [f"http://127.0.0.1:{port}" for port in (2106, 2116, 2126)]
    with pytest.raises(ConfigurationError, match=r"found no \*\.toml"):
        endpoints_from_config_directory(tmp_path / "a")


def test_ipv6_admin_address_is_resolved(tmp_path):
    (file,) = write_cluster_files(tmp_path, NewClusterSettings(nodes=1))
    file.write_text(file.read_text().replace("127.0.0.1:2106", "[::1]:2106"))
    assert [port.admin for port in endpoints_from_config_directory(tmp_path)] == [
        "http://[::1]:2106"
    ]


def test_invalid_file_does_not_prevent_querying_the_other_nodes(tmp_path, capsys):
    files = write_cluster_files(tmp_path, NewClusterSettings())
    files[0].write_text(files[0].read_text().replace("[node]", "[node]\nnonsense = 1"))
    assert [port.admin for port in endpoints_from_config_directory(tmp_path)] == [
        f"http://127.0.0.1:{port}" for port in (2116, 2126)
    ]
    assert "skipping a node: " in (said := capsys.readouterr().err)
    assert "nonsense" in said
    for file in files[1:]:
        file.unlink()
    with pytest.raises(ConfigurationError, match="nonsense"):
        endpoints_from_config_directory(tmp_path)


def test_data_directory_resolves_to_the_configuration_next_to_it(tmp_path):
    write_cluster_files(tmp_path, NewClusterSettings())
    (tmp_path / "b").mkdir()
    (tmp_path / "b/token").write_text("5e" * 32)
    assert endpoints_from_config_directory(tmp_path / "b") == [
        AdminEndpoint("http://127.0.0.1:2116", tmp_path / "b/token")
    ]


def test_only_the_local_node_is_queried_if_admin_ports_are_loopback(tmp_path):
    """Admin ports listen on loopback by default. Others are queried at their node's host."""
    hosts = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
    files = write_cluster_files(tmp_path, NewClusterSettings(hosts=hosts))
    (tmp_path / "b").mkdir()
    (tmp_path / "b/token").write_text("5e" * 32)
    assert endpoints_from_config_directory(tmp_path) == [
        AdminEndpoint("http://127.0.0.1:2106", tmp_path / "b/token")
    ]
    for file in files:
        file.write_text(file.read_text().replace("127.0.0.1:2106", ":2106"))
    assert [port.admin for port in endpoints_from_config_directory(tmp_path)] == [
        f"http://{host}:2106" for host in hosts
    ]


def other(name, **said):
    known = {"name": name, "version": "0.2.0", "role": "follower", "ready": True, **said}
    return {"name": name, "connected": True, "said": known | {"applied_index": 4_998}}


def test_status_from_one_node_covers_the_whole_cluster():
    """On a node's own machine or container, the other nodes' admin ports are unreachable."""
    expected = {"log": 1, "members": {}, "can_go_back": True, "waiting": ""}
    status = status_of(node("b", leader="a", version="0.2.0", format=expected))
    status["others"] = [
        other("a", role="leader"),
        other("c", ready=False),
        other("d") | {"connected": False},
        other("e") | {"said": None},
    ]
    lines = format_status(status)
    assert lines[0] == "leader a, term 3"
    assert lines[2] == "  consumer rest: backlog 7, in flight 2, watermark 90"
    assert lines[3:7] == [
        "a: leader, ready, applied 4998",
        "c: follower, not ready, applied 4998",
        "d: unreachable",
        "e: connected, but not reporting its status (busy, or an older version)",
    ]
    assert lines[7].startswith("versions: b 0.2.0, a 0.2.0, c 0.2.0, d 0.2.0; ")


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({}, []),
        ({"digests": {"4096": "ff"}, "now": {"index": 4_998, "sha256": "ff"}}, ["c"]),
        ({"digests": {}, "now": {"index": 4_999, "sha256": "ff"}}, ["c"]),
        ({"now": {"index": 4_998, "sha256": "ff"}}, []),
    ],
    ids=["equal", "different", "missing", "behind"],
)
def test_state_hashes_of_older_releases_are_compared_by_the_client(fields, named):
    same = {"digests": {"4096": "ab"}, "now": {"index": 4_999, "sha256": "cd"}}
    with ExitStack() as stack:
        endpoints = []
        for name in "abc":
            own = same | fields if name == "c" else same
            document = fake_admin.status(name, members="abc", applied=4_999, **own)
            admin = fake_admin.FakeAdmin({"/api/status": document, "/api/cluster": {"alerts": []}})
            stack.callback(admin.close)
            endpoints.append(AdminEndpoint(admin.admin, token_file=None))
        alerts = fetch_cluster_status(endpoints)["alerts"]
    assert [(each["name"], each["who"]) for each in alerts] == [
        ("CrowdStateDiverged", name) for name in named
    ]


@pytest.mark.parametrize("error", ["undeliverable:", "refused: SQLSTATE 22P02;"])
def test_alert_does_not_advise_running_the_command_that_prints_it(error):
    why = f"it failed ({error} {DETAILS_WITHHELD})"
    status = status_of(node("a", "leader"))
    status["alerts"] = [{"title": "", "why": why, "do": "", "urgent": True, "command": ""}]
    assert f"  cause:  it failed ({error[:-1]})" in format_status(status)


def test_alerts_are_printed_last_with_advice():
    alert = {
        "title": "api is down",
        "why": "It rejects all requests",
        "do": "Start it",
        "urgent": True,
    }
    status = status_of(node("a", "leader"))
    status["alerts"] = [alert | {"command": "crowd consumer show api"}, alert | {"command": ""}]
    assert format_status(status)[3:] == [
        "", "api is down", "  cause:  It rejects all requests", "  action: Start it", "          crowd consumer show api",
        "", "api is down", "  cause:  It rejects all requests", "  action: Start it",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({"paused": True}, ", paused"),
        ({"delivery": {"last_problem": "answered 500"}}, ", the last attempt failed: answered 500"),
        ({"delivery": {"last_problem": "answered 422"}, "backlog": 0}, ""),  # already dead-lettered
        ({"delivery": {"held": "waiting to replace old"}}, ", waiting to replace old"),
        (
            {"delivery": {"waiting": 1, "attempts": 0}},
            ", the last attempt failed: no details, because a previous leader made it",
        ),
    ],
)
def test_a_consumers_line_says_why_its_backlog_grows(more, expected):
    consumer = {"name": "rest", "backlog": 7, "watermark": 90, **more}
    (line,) = format_status(status_of(node("a", "leader", consumers=[consumer])))[2:]
    assert line == f"  consumer rest: backlog {consumer['backlog']}, watermark 90{expected}"


def test_without_a_leader_the_most_current_node_reports_the_backlog():
    lines = format_status(status_of(node("a", applied_index=4), node("b", applied_index=5)))
    assert lines[0] == "leader none, term 3"
    assert [line.startswith("  consumer rest: backlog 7") for line in lines[1:]] == [
        False, False, True,
    ]  # fmt: skip


def test_unix_socket_admin_endpoint_has_no_url():
    with pytest.raises(ValueError, match="unix:"):
        admin_url("unix:/run/crowd")


def test_idempotency_keys_are_shown_for_the_leader_only_if_nonzero():
    keys = {"held": 7, "count_max": 9, "replays": 3, "mismatches": 2, "evicted": 0}
    shown = format_status(
        status_of(node("a", "leader", idempotency=keys), node("b", idempotency=keys))
    )
    assert shown.count("  idempotency keys: 7 of 9 stored, 3 duplicates, 2 mismatches") == 1
    early = format_status(status_of(node("a", "leader", idempotency=keys | {"evicted": 4})))
    assert "  idempotency keys: 7 of 9 stored, 3 duplicates, 2 mismatches, 4 evicted early" in early
    none = format_status(status_of(node("a", "leader", idempotency=keys | {"held": 0})))
    assert not any("idempotency" in line for line in none)


def test_filter_that_excludes_everything_is_pointed_out():
    consumer = {"name": "crm", "all_filtered": {"since_us": 0, "messages": 1_200}}
    lines = format_status(status_of(node("a", "leader", consumers=[consumer])))
    assert any("crm: its filter has excluded all 1,200 messages since" in each for each in lines)


def test_mistake_in_a_consumer_does_not_prevent_reaching_the_nodes(tmp_path):
    (file,) = write_cluster_files(tmp_path, NewClusterSettings(nodes=1))
    file.write_text(file.read_text() + '\n[[consumer]]\nname = "x"\nulr = "http://h"\n')
    assert len(endpoints_from_config_directory(tmp_path)) == 1


def test_node_without_a_cluster_is_described_in_plain_words():
    lines = format_status(status_of(node("a", "unborn")))
    assert lines[1].startswith("a: not in a cluster yet, ")


def test_unrelated_single_nodes_are_not_two_copies_of_a_member():
    nodes = [
        {"name": "single", "admin": each, "journal_id": each, "members": {"single": {}}}
        for each in ("01", "02")
    ]
    assert "duplicates" not in report_duplicates({"nodes": nodes})

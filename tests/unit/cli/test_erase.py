"""`crowd erase` exits 0 only when every member has erased every message."""

from __future__ import annotations

import json

import pytest

from crowd.cli import main
from tests.unit.cli.fake_admin import FakeAdmin, peer, status, use_fake_time

ID = "0123abcd-0000000000000007"
DONE = {"heard": True, "done": True, "unreadable_entries": 0, "full": False}


@pytest.fixture
def clock(monkeypatch):
    return use_fake_time(monkeypatch)


@pytest.fixture
def node():
    """The leader of three nodes, and the only one whose admin port the command knows."""
    node = FakeAdmin({
        "/api/status": status(members="abc"),
        "/api/cluster": {"nodes": [peer("a"), peer("b"), peer("c")]},
        "/api/erase": {"order": "0a", "messages": [{"id": ID, "waits_for": []}]},
        "/api/erase/0a": DONE,
        "/api/replays": {"replays": []},
    })  # fmt: skip
    yield node
    node.close()


@pytest.fixture
def erase(node, clock, tmp_path, monkeypatch, capsys):
    (tmp_path / "token").write_text("5e" * 32)

    def run(*lines):
        monkeypatch.setattr("sys.stdin", lines or [ID])
        where = ["--admin", node.admin, "--token-file", str(tmp_path / "token")]
        return main(["erase", "-", "--yes", *where]), *capsys.readouterr()

    return run


def third_member(node, report):
    node.routes["/api/cluster"] = lambda: {"nodes": [peer("a"), peer("b"), report()]}


def test_members_without_a_known_admin_port_are_waited_for(erase, node, clock):
    third_member(
        node, lambda: peer("c", applied=8 if clock[0] < 10 else 9, erasing=10 < clock[0] < 20)
    )
    code, out, err = erase()
    assert (code, err) == (0, "")
    assert out.splitlines()[1:] == [f"{node.admin}: erased", "b: erased", "c: erased"]


@pytest.mark.parametrize(
    ("report", "problem"),
    [
        (
            peer("c", connected=False),
            "c: unreachable; it will erase the messages when it reconnects",
        ),
        (peer("c", erasing=None), "c: does not report its progress"),
        (peer("c", age_s=60), "c: does not report its progress"),
        (peer("c", applied=8), "c: still erasing after 600 s"),
        (peer("c", erasing=True), "c: still erasing after 600 s"),
        (peer("c", unerased_entries=1), "c: 1 corrupt log record could not be erased"),
        (peer("c", superseded_entries=True), "c: its oldest log file has entries from before"),
    ],
)
def test_a_member_that_may_still_hold_the_data_is_named(erase, node, clock, report, problem):
    def slowly():
        clock[0] += 3
        return report

    third_member(node, slowly)
    code, out, err = erase()
    assert code == 1
    assert problem in err
    assert "b: erased" in out
    assert "c: erased" not in out
    assert f"`crowd erase {ID}`" in err


def test_full_disk_is_named_once_while_the_command_waits(erase, node, clock):
    third_member(
        node, lambda: peer("c", erasing=clock[0] < 20, disk_free_bytes=0, disk_floor_bytes=9)
    )
    code, _, err = erase()
    assert (code, err.count("c: its disk is nearly full")) == (0, 1)


def test_routes_with_copies_are_named_once(erase, node):
    node.routes["/api/erase"] |= {"copied_to": ["/0", "/1"]}
    code, _, err = erase(*[ID] * 300)
    assert (code, err.count("a chain may have stored copies on /0, /1")) == (0, 1)


def test_nothing_is_submitted_to_a_node_without_a_leader(erase, node):
    node.routes["/api/status"] = status(members="abc", leader=None)
    code, out, err = erase()
    assert (code, out, node.posted) == (1, "", [])
    assert "node a is not connected to a leader, so nothing was changed" in err


@pytest.mark.parametrize(
    ("progress", "problem"),
    [({"heard": False}, "was not committed"), ({"full": True}, "list of erased messages is full")],
)
def test_every_batch_must_take_effect(erase, node, clock, progress, problem):
    def second_batch_fails():
        clock[0] += 10
        return DONE | progress if len(node.posted) == 2 else DONE

    node.routes["/api/erase/0a"] = second_batch_fails
    code, out, err = erase(*[ID] * 600)
    assert code == 1
    assert problem in err
    assert "only the first 256 of 600 messages" in err
    assert ": erased" not in out


def test_the_result_of_an_incomplete_search_is_erased_but_not_reported_as_success(erase, node):
    code, _, err = erase(json.dumps({"id": ID}), json.dumps({"id": ID, "incomplete": True}))
    assert (code, node.posted) == (1, [{"messages": [ID, ID]}])
    assert "the search was incomplete" in err


def test_input_without_ids_is_a_usage_error(erase, node):
    assert (erase('{"letters": []}')[0], node.posted) == (2, [])


def test_existing_checkpoints_are_pointed_out(erase, node):
    node.routes["/api/status"] = status(members="abc", checkpoints=[4])
    assert "existing checkpoints are not rewritten" in erase()[2]


def test_a_running_replay_with_a_search_text_is_pointed_out(erase, node):
    node.routes["/api/replays"] = {"replays": [{"name": "crm.replay-1", "text": "…"}]}
    assert "`crowd replay cancel crm.replay-1` erases it" in erase()[2]


@pytest.mark.parametrize(("last", "code"), [(7, 0), (6, 1)])
def test_id_after_the_restored_data_is_left_out(erase, node, last, code):
    node.routes["/api/status"] = status(members="abc", predecessors={"0123abcd": last})
    assert (erase()[0], node.posted) == (code, [] if code else [{"messages": [ID]}])


def test_node_that_is_lost_after_the_commit_does_not_hide_it(erase, node):
    def lose_node():
        del node.routes["/api/status"]
        return DONE

    node.routes["/api/erase/0a"] = lose_node
    code, _, err = erase()
    assert (code, f"`crowd erase {ID}`" in err) == (1, True)

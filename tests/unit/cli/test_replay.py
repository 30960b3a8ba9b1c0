"""`crowd replay`: prompts, output and exit statuses, against a fake cluster."""

from __future__ import annotations

import shlex

import pytest

from crowd.cli import main
from crowd.cli.admin_client import AdminClientError, AdminEndpoint
from tests.unit.cli import fake_admin

ID = "5f0c21aa-00000000000004d2"
RUNNING_REPLAY = {
    "name": "crm.replay-3f9a", "consumer": "crm", "state": "replaying", "messages": 6_120, "left": 4_920, "dead": 0,
    "rate": "50/s", "routes": ["/leads"], "per_s": 49.6, "ends_in_s": 99.2, "troubles": [],
}  # fmt: skip
PREVIEW = {
    "consumer": "crm", "messages": 6_120, "bytes": 9, "rate": "50/s", "takes_s": 122.4, "first": ID,
    "first_us": 1_764_000_000_000_000, "log_from_us": 1_763_990_000_000_000, "warnings": [],
}  # fmt: skip


@pytest.fixture
def node(monkeypatch, tmp_path):
    """Yield a fake node that serves `responses` in turn for GET requests and records all others."""
    (tmp_path / "token").write_text("5e" * 32)
    (tmp_path / "token").chmod(0o600)
    admin = fake_admin.FakeAdmin({"/api/status": fake_admin.status(format={"members": {"a": 6}})})
    port = AdminEndpoint(admin.admin, tmp_path / "token")
    monkeypatch.setattr("crowd.cli.admin_client.discover_endpoints", lambda *_: [port])
    clock = fake_admin.use_fake_time(monkeypatch)
    clock[0] = 1_000.0

    class Node:
        responses, requests, preview_fields = [], [], {}

        def send(self, port, method, path, value=None, *, token=None):
            if method == "GET":
                response = self.responses.pop(0)
                if isinstance(response, Exception):
                    raise response
                return response
            self.requests.append((path, value))
            again = {
                "consumer": "crm",
                "since": ID,
                "until": ID,
                "routes": ["/a", "/b/<path:rest>"],
                "rate": "9/s",
                **self.preview_fields,
            }
            return {
                **PREVIEW,
                **self.preview_fields,
                "name": RUNNING_REPLAY["name"],
                "left": 1_234,
                "again": again,
            }

    node = Node()
    request = AdminEndpoint.request

    def route(endpoint, method, path, *body, **token):
        send = node.send if path.startswith("/api/replays") else request
        return send(endpoint, method, path, *body, **token)

    monkeypatch.setattr(AdminEndpoint, "request", route)
    node.admin = admin
    yield node
    admin.close()


def listing(*replays, ended=()):
    return {"replays": list(replays), "ended": list(ended)}


def ended(left=0):
    return {"name": RUNNING_REPLAY["name"], "left": left, "ended_us": 1_764_000_000_000_000}


def test_replay_is_previewed_and_followed_across_a_node_failure(node, capsys):
    node.responses += [
        listing(), listing(RUNNING_REPLAY), listing(RUNNING_REPLAY), AdminClientError("gone"), listing(RUNNING_REPLAY | {"left": 0, "state": "done"}),
        listing(ended=[ended()]),
    ]  # fmt: skip
    assert main(["replay", "crm", "--since", ID, "--route", "/leads", "--yes"]) == 0
    out, err = capsys.readouterr()
    assert out.splitlines() == [
        "6,120 messages will be redelivered to crm, starting from 2025-11-24T16:00:00Z; the log goes back to 2025-11-24T13:13:20Z",
        "at 50/s, this takes 2 min",
        "crm.replay-3f9a started",
        "crm.replay-3f9a finished",
    ]
    assert "1,200 of 6,120, 50/s, 2 min left" in err
    request = {"consumer": "crm", "since": ID, "until": None, "routes": ["/leads"], "rate": None}
    assert node.requests == [("/api/replays/count", request), ("/api/replays", request)]


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (
            listing(RUNNING_REPLAY | {"left": 0, "state": "done", "dead": 3}),
            "finished with 3 dead letters",
        ),
        (listing(ended=[ended(7)]), "was stopped with 7 messages pending"),
    ],
)
def test_undelivered_messages_are_reported(node, capsys, last, expected):
    node.responses += [last, last]
    assert main(["replay", "crm", "--yes"]) == 1
    assert expected in "".join(capsys.readouterr())


def test_unconfirmed_deliveries_are_reported(node, capsys):
    node.responses += [listing(RUNNING_REPLAY | {"left": 0, "state": "done", "unconfirmed": 3})] * 2
    assert main(["replay", "crm", "--yes"]) == 0
    assert "3 messages" in capsys.readouterr().err


def test_ctrl_c_reports_that_the_replay_is_still_running(node, capsys, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr("time.sleep", interrupt)
    node.responses += [listing(RUNNING_REPLAY)] * 2
    assert main(["replay", "crm", "--yes"]) == 130
    assert "is still running" in capsys.readouterr().err


def test_replay_requires_confirmation(node, capsys):
    assert main(["replay", "crm"]) == 1
    assert [path for path, _ in node.requests] == ["/api/replays/count"]
    assert "nothing was replayed" in capsys.readouterr().err


def test_warnings_are_printed_before_the_question(node, capsys):
    node.preview_fields = {"new": 20, "warnings": ["crm gets 20 messages for the first time"]}
    assert main(["replay", "crm"]) == 1
    out = capsys.readouterr().out
    assert "warning: crm gets 20 messages for the first time" in out
    assert "redelivered" not in out


def test_partly_compacted_time_range_exits_1(node, capsys):
    node.preview_fields = {"truncated": True}
    node.responses += [listing(ended=[ended()])] * 2
    assert main(["replay", "crm", "--since", "2d ago", "--yes"]) == 1
    assert "covers only part of the time range" in capsys.readouterr().err


def test_a_detached_replay_that_is_never_committed_fails(node, capsys):
    node.responses += [listing()] * 1_000
    assert main(["replay", "crm", "--yes", "--detach"]) == 1
    out, err = capsys.readouterr()
    assert "started" not in out
    assert "has not started" in err


def test_a_stale_node_starts_no_replay_and_its_list_fails(node):
    node.admin.routes["/api/status"] = fake_admin.status(leader=None)
    node.responses.append(listing())
    for arguments in (["crm", "--yes"], ["pause", RUNNING_REPLAY["name"]], ["list"]):
        assert main(["replay", *arguments]) == 1
    assert node.requests == []


def test_cancel_prints_the_command_that_resumes_the_replay(node, capsys):
    node.responses += [listing(RUNNING_REPLAY), listing()]
    assert main(["replay", "cancel", RUNNING_REPLAY["name"]]) == 0
    *_, again = capsys.readouterr().out.splitlines()
    expected = (
        f"crowd replay crm --since {ID} --until {ID} --route /a --route '/b/<path:rest>' --rate 9/s"
    )
    assert again.strip() == expected


def test_text_filter_appears_in_preview_progress_and_resume_command(node, capsys):
    text = "Ana's"
    node.preview_fields = {"text": text}
    node.responses += [
        listing(RUNNING_REPLAY),
        listing(RUNNING_REPLAY | {"text": text, "ends_in_s": None}),
        listing(ended=[ended()]),
        listing(),
    ]
    assert main(["replay", "crm", "--text", text, "--yes"]) == 0
    out, err = capsys.readouterr()
    assert 'those of 6,120 messages that contain "Ana\'s" will be redelivered to crm' in out
    assert "takes 2 min at most" in out
    assert "1,200 of 6,120 searched, 50/s" in err
    assert node.requests[0][1]["text"] == text
    assert main(["replay", "cancel", RUNNING_REPLAY["name"]]) == 0
    again = capsys.readouterr().out.splitlines()[-1]
    expected = shlex.split(again)
    assert expected[expected.index("--rate") - 1] == f"--text={text}"


def test_filter_match_count_is_shown_if_known(node, capsys):
    node.preview_fields = {"text": "anna", "meant": 37, "takes_s": 0.74}
    assert main(["replay", "crm", "--text", "anna"]) == 1
    out, _ = capsys.readouterr()
    assert "the 37 of 6,120 messages that contain 'anna' will be redelivered to crm" in out
    assert "this takes 1 s\n" in out
    node.preview_fields["meant"] = 0
    assert main(["replay", "crm", "--text", "anna", "--yes"]) == 1
    assert "'anna' was not found in 6,120 messages" in capsys.readouterr().out
    assert all(path == "/api/replays/count" for path, _ in node.requests[-2:]), (
        "no replay is started"
    )


def test_list_shows_running_and_ended_replays(node, capsys):
    node.responses.append(
        listing(
            RUNNING_REPLAY | {"state": "paused"},
            RUNNING_REPLAY | {"troubles": ["held"]},
            ended=[ended(7)],
        )
    )
    assert main(["replay", "list"]) == 0
    _, paused, held, over = capsys.readouterr().out.splitlines()
    assert "1,200 of 6,120, paused" in paused
    assert "1,200 of 6,120; held" in held
    assert over == "ended 2025-11-24T16:00:00Z: crm.replay-3f9a, stopped with 7 messages pending"


@pytest.mark.parametrize(
    "wrong", [["pause"], ["crm", "extra"], ["crm", "--since", "soon"], ["list", "x"]]
)
def test_invalid_arguments_exit_2(node, capsys, wrong):
    try:
        status = main(["replay", *wrong])
    except SystemExit as error:
        status = error.code
    assert status == 2
    assert "expected" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("excluded", "status", "expected"),
    [(5, 0, "finished; the filter excluded 5 messages"), (6_120, 1, "delivered nothing")],
)
def test_messages_that_the_filter_excluded_are_reported(node, capsys, excluded, status, expected):
    node.responses += [listing(ended=[ended() | {"excluded": excluded}])] * 2
    assert main(["replay", "crm", "--filtered", "--yes"]) == status
    assert expected in "".join(capsys.readouterr())


@pytest.mark.parametrize(("polls", "is_printed"), [(2, False), (200, True)])
def test_lack_of_progress_is_printed_only_if_it_lasts(node, capsys, polls, is_printed):
    waiting = listing(RUNNING_REPLAY | {"left": RUNNING_REPLAY["messages"]})
    node.responses += [*[waiting] * polls, listing(ended=[ended()])]
    assert main(["replay", "crm", "--yes"]) == 0
    assert ("0 of 6,120" in capsys.readouterr().err) is is_printed

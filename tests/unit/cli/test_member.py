"""`crowd member`, run against fake admin ports over real sockets."""

from __future__ import annotations

import io
import json
import threading
from contextlib import redirect_stdout
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from crowd.cli import main
from crowd.cli.admin_client import AdminClientError, AdminEndpoint, endpoints_from_config_directory
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.cli.cluster_status import fetch_statuses_concurrently
from crowd.cli.commands.member import MemberChange, change_membership, format_members, list_members
from crowd.model.errors import ConfigurationError, CrowdError, DataDirectoryError
from tests.unit.cli.fake_admin import use_fake_time

TOKEN = "5e" * 32


class Node:
    """Fake admin port that serves a status set by the test and records change requests."""

    def __init__(self, name, role, members):
        self.requests = []
        self.error_response = None
        self.on_status_request = lambda: None
        self.status = {
            "name": name,
            "role": role,
            "term": 3,
            "standing": "voter",
            "applied_index": 20,
            "durable_index": 21,
            "members": members,
            "peers": {
                other: {"connected": other != "c", "votes": True, "match_index": 17}
                for other in members
                if other != name
            },
        }
        node = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                node.on_status_request()
                self.reply(200, node.status)

            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                self.change("POST", json.loads(body))

            def do_DELETE(self):
                self.change("DELETE", self.path)

            def change(self, *what):
                node.requests.append((*what, self.headers["Authorization"]))
                self.reply(*(node.error_response or (202, {})))

            def reply(self, status, value):
                data = json.dumps(value).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data)

            def log_message(self, *_):
                pass

        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        self.admin = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self):
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


def member(port, *, votes=True):
    return {"address": f"127.0.0.1:{port}", "votes": votes}


@pytest.fixture
def members():
    return {"a": member(2105), "b": member(2115), "c": member(2125)}


@pytest.fixture
def nodes(members):
    made = [Node("a", "follower", members), Node("b", "leader", members)]
    yield made
    for node in made:
        node.close()


@pytest.fixture
def token_file(tmp_path):
    file = tmp_path / "token"
    file.write_text(TOKEN + "\n")
    return file


@pytest.fixture
def endpoints(nodes, token_file):
    return [AdminEndpoint(node.admin, token_file) for node in nodes]


def change(endpoints, request, wait_s=60.0):
    """Request a change on a fake clock; return the printed lines, followed by the error if any."""
    errors = []
    with pytest.MonkeyPatch.context() as monkeypatch, redirect_stdout(io.StringIO()) as output:
        use_fake_time(monkeypatch)
        try:
            change_membership(endpoints, request, ClusterChangePoller(wait_s))
        except AdminClientError as error:
            errors.append(error)
    return [*output.getvalue().splitlines(), *errors]


def test_member_list_uses_the_leaders_view(nodes):
    found = list_members(fetch_statuses_concurrently([node.admin for node in nodes]))
    assert [one["name"] for one in found] == ["a", "b", "c"]
    assert [one["match_index"] for one in found] == [17, 21, 17]
    lines = format_members(found)
    assert lines[0] == "a  voter    127.0.0.1:2105  connected, log index 17"
    assert lines[2] == "c  voter    127.0.0.1:2125  unreachable, log index 17"


def test_member_list_from_a_follower_uses_peer_reports(nodes, members):
    members["d"] = member(2135, votes=False)
    status = fetch_statuses_concurrently([nodes[0].admin])
    assert [one["match_index"] for one in list_members(status)] == [21, None, None, None]
    status["others"] = [
        {"name": "b", "said": {"applied_index": 19}}, {"name": "c", "said": None},
    ]  # fmt: skip
    found = list_members(status)
    assert [one["match_index"] for one in found] == [21, 19, None, None]
    assert found[3]["role"] == "learner"
    assert format_members(found)[2].endswith("log index unknown")
    assert format_members([]) == ["no members: the cluster has not been bootstrapped yet"]


def test_a_member_is_added_and_waited_for_until_it_votes(nodes, endpoints, members):
    """The request goes to the leader, and the learner stage is reported once."""
    polls = iter(range(100))

    def on_poll():
        number = next(polls)
        if number == 2:
            members["d"] = member(2135, votes=False)
        elif number == 6:
            members["d"] = member(2135)

    nodes[1].on_status_request = on_poll
    output = change(endpoints, MemberChange("d", "127.0.0.1:2135"))
    assert nodes[0].requests == []
    assert nodes[1].requests == [
        ("POST", {"name": "d", "address": "127.0.0.1:2135"}, f"Bearer {TOKEN}")
    ]
    assert output[0] == "asked b to add d at 127.0.0.1:2135"
    assert output[1].startswith("d is a learner and becomes a voter once it has caught up")
    assert output[2:] == ["d is now a voting member"]


def test_add_fails_if_the_member_is_not_a_voter_in_time(endpoints, members):
    members["d"] = member(2135, votes=False)
    *_, last = change(endpoints, MemberChange("d", "127.0.0.1:2135"), wait_s=3)
    assert str(last).startswith("timed out after 3 s: d is a learner")
    *_, last = change(endpoints, MemberChange("d", "127.0.0.1:9"), wait_s=0)
    assert str(last) == "timed out after 0 s: d is still at 127.0.0.1:2135"
    *_, last = change(endpoints, MemberChange("e", "127.0.0.1:9"), wait_s=0)
    assert "e is not a member yet" in str(last)


def test_removal_is_not_sent_to_the_member_being_removed(nodes, endpoints, members):
    """The removed member would not learn of its removal, so another is used even if it leads."""
    polls = iter(range(100))
    nodes[0].on_status_request = lambda: next(polls) == 3 and members.pop("b")
    output = change(endpoints, MemberChange("b", None))
    assert nodes[0].requests == [("DELETE", "/api/members/b", f"Bearer {TOKEN}")]
    assert nodes[1].requests == []
    assert output[0] == "asked a to remove b"
    assert output[1].startswith("member b removed")


def test_rejection_by_the_node_is_reported(nodes, endpoints):
    nodes[1].error_response = (409, {"title": "Not so", "detail": "found 32 members"})
    (output,) = change(endpoints, MemberChange("d", "127.0.0.1:2135"))
    assert str(output) == f"{nodes[1].admin}: Not so: found 32 members"
    nodes[1].error_response = (500, [])
    (output,) = change(endpoints, MemberChange("d", "127.0.0.1:2135"))
    assert str(output).endswith("responded with HTTP 500")


def test_no_change_is_sent_without_a_reachable_node_or_a_token(nodes, tmp_path):
    change = MemberChange("d", "127.0.0.1:2135")
    nowhere = AdminEndpoint("http://127.0.0.1:1", tmp_path / "token")
    with pytest.raises(CrowdError, match="no node is reachable: http"):
        change_membership([nowhere], change, ClusterChangePoller(0))
    with pytest.raises(CrowdError, match="requires the admin token; pass --token-file") as error:
        change_membership([AdminEndpoint(nodes[1].admin, None)], change, ClusterChangePoller(0))
    assert "--directory" not in str(error.value)  # it conflicts with --admin
    with pytest.raises(DataDirectoryError, match="cannot read the admin token from"):
        change_membership(
            [AdminEndpoint(nodes[1].admin, tmp_path / "none")], change, ClusterChangePoller(0)
        )
    assert nodes[1].requests == []


def test_a_local_clusters_nodes_and_tokens_are_found(tmp_path):
    write_cluster_files(tmp_path, NewClusterSettings(nodes=2))
    assert endpoints_from_config_directory(tmp_path) == [
        AdminEndpoint("http://127.0.0.1:2106", tmp_path / "a" / "token"),
        AdminEndpoint("http://127.0.0.1:2116", tmp_path / "b" / "token"),
    ]
    with pytest.raises(ConfigurationError, match=r"found no \*\.toml"):
        endpoints_from_config_directory(tmp_path / "a")


def test_list_add_and_remove_on_the_command_line(nodes, token_file, members, capsys):
    admin = ["--admin", nodes[1].admin]
    assert main(["member", "list", *admin]) == 0
    assert capsys.readouterr().out.startswith("a  voter    127.0.0.1:2105  connected")
    assert main(["member", "list", "--json", *admin]) == 0
    assert json.loads(capsys.readouterr().out)[1]["name"] == "b"
    wait = ["--wait", "0 s", "--token-file", str(token_file)]
    assert main(["member", "add", "c", "127.0.0.1:2125", *admin, *wait]) == 0
    assert capsys.readouterr().out.splitlines()[-1] == "c is now a voting member"
    assert main(["member", "remove", "c", *admin, *wait]) == 1
    assert "timed out after 0 s: c is still a member" in capsys.readouterr().err
    members.pop("c")
    assert main(["member", "remove", "c", *admin, *wait]) == 0
    assert main(["member", "remove", "c", *admin]) == 1
    assert "pass --token-file" in capsys.readouterr().err

"""`crowd consumer remove` under traffic, against a node with scripted states."""

from __future__ import annotations

import itertools

import pytest

from crowd.cli.admin_client import AdminClientError, AdminResponseError
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.consumer_removal import BUSY_S, STALLED_S, IdleRemoval
from crowd.model.errors import CrowdError

IDLE = {"name": "audit", "backlog": 0, "watermark": 1, "paused": False, "removing": False}
BUSY, PENDING = IDLE | {"backlog": 1}, IDLE | {"backlog": 1, "removing": True}
SAFE = BUSY | {"safe_to_drop": True}
REMOVALS = [{"consumer": x, "dropped": n} for x, n in (("audit", 9), ("audit", 3), ("crm", 7))]
DROP_IF_SAFE = {"backlog": "drop_if_safe"}
CONFLICT = AdminResponseError("would delete messages", status=409)


class ScriptedNode:
    """Each query gets the next state, and takes a second. None means that the consumer is removed."""

    admin = "http://node"

    def __init__(self, states, errors=()):
        self._states, self._errors = iter(states), iter(errors)
        self.now_s = self.removals = 0
        self.bodies = []

    def read_token(self):
        return "token"

    read_token_if_available = read_token

    def request(self, method, path, body=None, *, token):
        if method == "GET":
            self.now_s += 1
            consumers = [*filter(None, [next(self._states)])]
            return {"consumers": consumers, "removals": REMOVALS, "last_position": self.now_s}
        assert path == "/api/consumers/audit/remove"
        self.bodies.append(body)
        self.removals += 1
        if error := next(self._errors, None):
            raise error
        return {}

    def removal(self, timeout_s=0):
        return IdleRemoval(self, "audit", ClusterChangePoller(timeout_s), lambda: self.now_s)

    def remove(self):
        removal = self.removal()
        while not removal.step():
            pass
        return self.removals


def test_removal_waits_for_a_moment_without_a_backlog():
    node = ScriptedNode([BUSY, IDLE, None])
    assert (node.removal(60).run(), node.bodies) == (0, [None])


def test_removal_waits_until_the_backlog_is_safe_to_drop_and_counts_it():
    node = ScriptedNode([BUSY, SAFE, SAFE | {"removing": True}, None])
    assert (node.removal(60).run(), node.bodies) == (3, [DROP_IF_SAFE])


@pytest.mark.parametrize(
    ("state", "obstacle"),
    [
        ({"in_files": ["a", "c"]}, "still loaded on a, c"),
        ({"paused": True}, "it is paused"),
        ({"watermark": 0}, "from before this command"),
        ({}, "all members must be connected"),
    ],
)
def test_refusal_names_its_obstacle(state, obstacle):
    with pytest.raises(CrowdError, match=obstacle):
        ScriptedNode(itertools.repeat(BUSY | state)).remove()


def test_message_from_before_the_command_is_never_left_out():
    node = ScriptedNode(itertools.repeat(SAFE | {"watermark": 0}))
    with pytest.raises(CrowdError, match="nothing was changed"):
        node.remove()
    assert node.bodies == []


@pytest.mark.parametrize("errors", [[], [CONFLICT]], ids=["cancelled", "refused"])
def test_backlog_that_is_no_longer_safe_to_drop_is_refused(errors):
    node = ScriptedNode(itertools.chain([SAFE], itertools.repeat(BUSY)), errors)
    with pytest.raises(CrowdError, match="nothing was changed"):
        node.remove()
    assert node.bodies == [DROP_IF_SAFE]


def test_removal_that_a_new_message_cancelled_is_repeated():
    assert ScriptedNode([IDLE, PENDING, BUSY, IDLE, None]).remove() == 2


def test_message_that_overtakes_the_request_is_no_error():
    assert ScriptedNode([IDLE, BUSY, IDLE, None], [CONFLICT]).remove() == 2


@pytest.mark.parametrize("state", [IDLE, SAFE])
def test_other_refusal_ends_the_command(state):
    with pytest.raises(AdminResponseError, match="would delete"):
        ScriptedNode([state, state], [CONFLICT]).remove()


@pytest.mark.parametrize(
    ("states", "expected_s"),
    [
        (lambda: [BUSY | {"paused": True}], 1),
        (lambda: itertools.repeat(BUSY), 1 + STALLED_S),
        (lambda: (BUSY | {"watermark": each} for each in itertools.count()), BUSY_S),
    ],
    ids=["paused", "failing", "busy"],
)
def test_lasting_backlog_is_refused(states, expected_s):
    node = ScriptedNode(states())
    with pytest.raises(CrowdError, match="nothing was changed"):
        node.remove()
    assert (node.now_s, node.removals) == (expected_s, 0)


@pytest.mark.parametrize(
    "state", [PENDING, {x: BUSY[x] for x in BUSY.keys() - {"removing"}}], ids=["pending", "0.5.0"]
)
def test_undecided_removal_is_not_reported_as_refused(state):
    with pytest.raises(CrowdError, match="has not applied it yet"):
        ScriptedNode([IDLE, state]).removal().run()


def failing_after(states, error):
    yield from states
    raise error


def test_lost_connection_says_that_the_result_is_unknown():
    node = ScriptedNode(failing_after([IDLE], AdminClientError("connection reset")))
    with pytest.raises(AdminClientError, match="connection reset; check whether the change"):
        node.removal(60).run()


def test_interrupt_says_that_the_result_is_unknown(capsys):
    with pytest.raises(KeyboardInterrupt):
        ScriptedNode(failing_after([IDLE], KeyboardInterrupt())).removal(60).run()
    assert "check whether the change" in capsys.readouterr().err


def test_other_changes_also_say_that_the_result_is_unknown():
    polls = failing_after([], AdminClientError("connection reset"))
    with pytest.raises(AdminClientError, match="check whether the change"):
        ClusterChangePoller(0).wait_until(ScriptedNode([]), lambda: next(polls))

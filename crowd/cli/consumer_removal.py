"""Removal of a consumer without dropping a promised message, and the warnings about a removal.

The ledger refuses a removal if the consumer has a backlog when it commits. Under traffic, even a healthy
consumer has one most of the time, so the command repeats its request whenever the backlog is empty,
or the node reports that it is safe to drop (`crowd.node.consumer_warnings`). Either way, the consumer has
every message from before the command: its table may have been deleted by accident, long ago.
"""

from __future__ import annotations

import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from crowd.cli.admin_client import AdminClientError, AdminResponseError
from crowd.cli.change_poller import awaiting_result
from crowd.cli.consumer_queries import count_redeliveries
from crowd.cli.terminal import print_line, require_confirmation
from crowd.model.errors import CrowdError
from crowd.model.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from crowd.cli.admin_client import AdminEndpoint, JsonObject
    from crowd.cli.change_poller import ClusterChangePoller

BUSY_S: Final = 10.0
"""How long to look for a moment without a backlog. At a rate that has none by then, there will be none."""

STALLED_S: Final = 2.0
"""A healthy consumer records progress far more often."""

_POLL_INTERVAL_S: Final = 0.03
"""A backlog is empty only from a progress entry, one every 0.1 s, until the next message."""


def confirm_removal(endpoint: AdminEndpoint, consumer: JsonObject) -> None:
    """Prompt if a member would keep accepting the consumer's messages. Raises CrowdError unless confirmed."""
    name = consumer["name"]
    if nodes := consumer.get("in_files"):  # up to 0.5.0, a node does not report that
        print_line(
            f"the loaded file of {'nodes' if nodes[1:] else 'node'} {', '.join(nodes)} still defines {name}, "
            "so producers can get 200 for messages that it will never receive, or 503 on a route without another consumer. "
            "First delete its table, and any route or key that only it serves, and reload every node"
        )
    elif dependents := _fetch_dependents(endpoint, name):
        print_line(
            f"{name} is the last consumer of {', and of '.join(dependents)}, so those requests would get 200 and "
            "reach nobody. First delete that from the file, or give it another consumer, and reload every node"
        )
    else:
        return
    require_confirmation("Remove it now anyway? Type yes: ")


def _fetch_dependents(endpoint: AdminEndpoint, name: str) -> list[str]:
    try:
        table = endpoint.request("GET", f"/api/consumers/{quote(name, '')}")
    except AdminResponseError as error:
        if error.status not in {HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED}:
            raise
        return []  # an older node
    return list(table.get("dependents", ()))


def configuration_warnings(endpoint: AdminEndpoint) -> str:
    """Return a node's warnings, such as a route without a consumer; "" if it does not respond."""
    try:
        return str(endpoint.request("GET", "/api/status").get("unclaimed", ""))
    except AdminClientError:
        return ""  # this must not make a finished removal fail


def removal_warnings(removed: JsonObject) -> Iterator[str]:
    name, letters = removed["name"], removed["letters"]
    if removed.get("replay_of") and removed["backlog"]:
        yield f"this cancelled the replay {name}, which had {format_count(removed['backlog'], 'pending message')}"
    if dead := letters.get("dead"):
        yield (
            f"{name} has {format_count(dead, 'dead letter')}, which can expire, and cannot block "
            f"another consumer's ordering keys; run `crowd dlq replay --consumer {name} --owner removed --all --to NAME`, which ignores the `routes` of NAME"
        )
    if count := count_redeliveries(removed):
        yield (
            f"{format_count(count, 'parked or replayed message')} that {name} had not received "
            "became dead, and may expire; see `crowd dlq list`, and `crowd dlq replay --to`"
        )
    if copies := removed.get("redirects", {}).get("unconfirmed"):
        yield f"{name} has {format_count(copies, 'unconfirmed message')}; see `crowd dlq list --consumer {name} --state unconfirmed`"


class IdleRemoval:
    """One run of `crowd consumer remove` without ``--backlog drop``."""

    def __init__(
        self,
        endpoint: AdminEndpoint,
        name: str,
        poller: ClusterChangePoller,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._endpoint, self._name, self._poller, self._now_s = endpoint, name, poller, now_s
        self._started_s = self._progress_s = now_s()
        self._watermark: int | None = None
        self._start_position: int | None = None
        self._is_requested = self._may_drop = False
        self._dropped = 0

    def run(self) -> int:
        """Remove the consumer, and return how many messages that left out. Raises CrowdError."""
        polls = self._poller.poll(_POLL_INTERVAL_S)
        with awaiting_result():
            if any(self.step() for _ in polls) or (consumer := self._fetch()) is None:
                return self._dropped if self._may_drop else 0
        if consumer["backlog"] and not self._is_pending(consumer):
            raise self._backlog_error(consumer)
        hint = f"the cluster has a leader, and that {self._name} gets no new messages or replayed dead letters, which cancel its removal"
        raise self._poller.timeout_error(self._endpoint, hint)

    def step(self) -> bool:
        """Return whether the consumer is removed, and otherwise request that if it can succeed."""
        if (consumer := self._fetch()) is None:
            return True
        if self._is_pending(consumer):
            return False
        if self._is_droppable(consumer) or not consumer["backlog"]:
            self._request(consumer)
            return False
        now_s = self._now_s()
        if self._watermark != consumer["watermark"]:
            self._watermark, self._progress_s = consumer["watermark"], now_s
        is_stalled = consumer["paused"] or now_s - self._progress_s >= STALLED_S
        if is_stalled or now_s - self._started_s >= BUSY_S:
            raise self._backlog_error(consumer)
        return False

    def _is_droppable(self, consumer: JsonObject) -> bool:
        if self._start_position is None:  # up to 0.5.0, a node reports neither fact
            return False
        return bool(consumer.get("safe_to_drop") and consumer["watermark"] >= self._start_position)

    def _is_pending(self, consumer: JsonObject) -> bool:
        # Up to 0.5.0, a node does not say whether the ledger has decided.
        return bool(consumer.get("removing", self._is_requested))

    def _request(self, consumer: JsonObject) -> None:
        path = f"/api/consumers/{quote(self._name, '')}/remove"
        body = {"backlog": "drop_if_safe"} if self._is_droppable(consumer) else None
        try:
            self._endpoint.request("POST", path, body, token=self._endpoint.read_token())
        except AdminResponseError as error:
            if error.status != HTTPStatus.CONFLICT or not self._was_overtaken(consumer):
                raise
        else:
            self._is_requested = True
            self._may_drop |= body is not None

    def _was_overtaken(self, before: JsonObject) -> bool:
        """Return whether the state in which the removal was requested has ended."""
        after = self._fetch() or before
        if self._is_droppable(before):
            return not after.get("safe_to_drop")
        return bool(after["backlog"] or after["watermark"] != before["watermark"])

    def _fetch(self) -> JsonObject | None:
        """Return the consumer. Record where the log ended at first, and what the last removal dropped."""
        report = self._endpoint.request(
            "GET", "/api/consumers", token=self._endpoint.read_token_if_available()
        )
        if self._start_position is None:
            self._start_position = report.get("last_position")
        dropped = {each["consumer"]: each["dropped"] for each in report.get("removals", ())}
        self._dropped = dropped.get(self._name, 0)
        return next((each for each in report["consumers"] if each["name"] == self._name), None)

    def _backlog_error(self, consumer: JsonObject) -> CrowdError:
        return CrowdError(
            f"removing {self._name} would drop {format_count(consumer['backlog'], 'pending message')}, so nothing was changed; "
            f"{self._obstacle(consumer)}. Otherwise try again once its backlog is delivered, or pass --backlog drop"
        )

    def _obstacle(self, consumer: JsonObject) -> str:
        if nodes := consumer.get("in_files"):
            return f"its table is still loaded on {', '.join(nodes)}, so delete that and reload"
        if consumer["paused"]:
            return "it is paused, so resume it"
        if consumer["watermark"] < (self._start_position or 0):
            return "it has not received all messages from before this command; `crowd status` shows its health"
        return (
            "under steady traffic, all members must be connected and have one file, and other consumers must get "
            "the same messages; after a rename, pause the new consumer meanwhile. Before `crowd format raise`, "
            "and for a consumer from `crowd consumer apply`, only an empty backlog is safe"
        )

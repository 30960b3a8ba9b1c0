"""Removal of a consumer without dropping a message, and the warnings about a removal.

The ledger refuses a removal if the consumer has a backlog when it commits. Under traffic, even a healthy
consumer has one most of the time, so the command repeats its request whenever the backlog is empty.
"""

from __future__ import annotations

import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from crowd.cli.admin_client import AdminClientError, AdminResponseError
from crowd.cli.change_poller import awaiting_result
from crowd.cli.consumer_queries import count_redeliveries, fetch_consumers_from_node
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


def confirm_removal_from_files(consumer: JsonObject) -> None:
    """Prompt if a member would keep accepting the consumer's messages. Raises CrowdError unless confirmed."""
    if not (nodes := consumer.get("in_files")):  # up to 0.5.0, a node does not report that
        return
    print_line(
        f"the loaded file of {'nodes' if nodes[1:] else 'node'} {', '.join(nodes)} still defines {consumer['name']}, "
        "so producers can get 200 for messages that it will never receive, or 503 on a route without another consumer. "
        "First delete its table, and any route or key that only it serves, and reload every node"
    )
    require_confirmation("Remove it now anyway? Type yes: ")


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
        self._is_requested = False

    def run(self) -> None:
        """Return once the consumer is removed. Raises CrowdError."""
        polls = self._poller.poll(_POLL_INTERVAL_S)
        with awaiting_result():
            if any(self.step() for _ in polls) or (consumer := self._fetch()) is None:
                return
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
        if not consumer["backlog"]:
            self._request(consumer)
            return False
        now_s = self._now_s()
        if self._watermark != consumer["watermark"]:
            self._watermark, self._progress_s = consumer["watermark"], now_s
        is_stalled = consumer["paused"] or now_s - self._progress_s >= STALLED_S
        if is_stalled or now_s - self._started_s >= BUSY_S:
            raise self._backlog_error(consumer)
        return False

    def _is_pending(self, consumer: JsonObject) -> bool:
        # Up to 0.5.0, a node does not say whether the ledger has decided.
        return bool(consumer.get("removing", self._is_requested))

    def _request(self, consumer: JsonObject) -> None:
        path = f"/api/consumers/{quote(self._name, '')}/remove"
        try:
            self._endpoint.request("POST", path, None, token=self._endpoint.read_token())
        except AdminResponseError as error:
            if error.status != HTTPStatus.CONFLICT or not self._has_new_message(consumer):
                raise
        else:
            self._is_requested = True

    def _has_new_message(self, before: JsonObject) -> bool:
        after = self._fetch() or before
        return bool(after["backlog"] or after["watermark"] != before["watermark"])

    def _fetch(self) -> JsonObject | None:
        consumers = fetch_consumers_from_node(self._endpoint)
        return next((each for each in consumers if each["name"] == self._name), None)

    def _backlog_error(self, consumer: JsonObject) -> CrowdError:
        return CrowdError(
            f"removing {self._name} would drop {format_count(consumer['backlog'], 'pending message')}, so nothing was changed; "
            "try again once its backlog is delivered, or pass --backlog drop. Under steady traffic, a healthy consumer always "
            "has a few of the newest messages pending; once no file has its table, `crowd status` says when dropping those is safe"
        )

"""`crowd consumer`: client for ``/api/consumers``.

A change counts as done once the ledger of the node that received the request reflects it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from crowd.model.errors import CrowdError
from crowd.model.units import counted
from crowd.tools.admin_client import (
    LOOK_EVERY_S,
    NotChangedError,
    best_port,
    optional_token,
    send,
    token_of,
)
from crowd.tools.terminal import Tone, colored, table_lines

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from crowd.tools.admin_client import AdminPort
    from crowd.tools.change_wait import ChangeWait

Found = dict[str, Any]
"""A consumer, as ``/api/consumers`` returns it."""


def consumers(ports: Sequence[AdminPort]) -> list[Found]:
    """Fetch all consumers from the leader, or else from the most up-to-date node."""
    return _consumers(best_port(ports, upgraded=False))  # an old leader does not report to peers


def find_by_name(found: Sequence[Found], name: str) -> Found:
    """Return the consumer with this name; raise CrowdError if there is none."""
    for consumer in found:
        if consumer["name"] == name:
            return consumer
    names = ", ".join(consumer["name"] for consumer in found) or "none"
    raise CrowdError(f"found no consumer {name!r}; expected one of {names}")


def consumer_lines(found: Sequence[Found]) -> list[str]:
    """Format consumers as a table, followed by details for those with problems."""
    if not found:
        return ["no consumers yet"]
    heads = ("name", "state", "backlog", "dead", "parked", "skipped", "url")
    rows, below = [], []
    for consumer in found:
        letters = consumer["letters"]
        counts = [letters.get(key) for key in ("dead", "parked", "skipped")]
        state, label, tone = state_of(consumer), _short_state(consumer), _tone_of(consumer)
        if state != label:
            below.append(f"{colored(consumer['name'], tone)}: {state}")
        row = [consumer["name"], colored(label, tone), consumer["backlog"], *counts]
        rows.append([*row, consumer["url"]])
    return table_lines(heads, rows) + below


def state_of(consumer: Found) -> str:
    """Return a description of a consumer's delivery state."""
    if consumer.get("replay_of"):
        return f"replay for {consumer['replay_of']}: {state_of(consumer | {'replay_of': None})}"
    if consumer["paused"]:
        return "paused"
    delivery = consumer["delivery"] or {}
    if delivery.get("troubles"):
        return "; ".join(delivery["troubles"].values())
    if delivery.get("held"):
        return str(delivery["held"])
    if delivery.get("silent"):
        return "does not answer"
    problem = consumer["backlog"] and delivery.get("last_problem")
    return f"delivering; the last attempt failed: {problem}" if problem else "delivering"


def _short_state(consumer: Found) -> str:
    """Return a short form of `state_of` for a table column."""
    if consumer.get("replay_of"):
        return f"replay for {consumer['replay_of']}: {_short_state(consumer | {'replay_of': None})}"
    delivery = consumer["delivery"] or {}
    if consumer["paused"] or not (delivery.get("troubles") or delivery.get("held")):
        return state_of(consumer).partition(";")[0]
    return ", ".join(delivery.get("troubles") or ["held"])


def _tone_of(consumer: Found) -> Tone:
    if consumer["paused"]:
        return Tone.WAITS
    return Tone.GOOD if state_of(consumer) == "delivering" else Tone.BAD


def detail_lines(consumer: Found) -> list[str]:
    """Format all fields of a consumer as ``key = value`` lines."""
    return list(_field_lines("", consumer))


def _field_lines(prefix: str, value: object) -> list[str]:
    if isinstance(value, dict):
        return [
            line
            for key, inner in value.items()
            for line in _field_lines(f"{prefix}.{key}" if prefix else key, inner)
        ]
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    return [f"{prefix} = {text}"]


def control(ports: Sequence[AdminPort], name: str, action: str, wait: ChangeWait) -> None:
    """Pause or resume a consumer, and wait for the change.

    Raises CrowdError; NotChangedError if the change is rejected or times out.
    """
    paused = action == "pause"
    port, _ = _change(ports, name, action, None)

    def done(found: Sequence[Found]) -> bool:
        return any(one["name"] == name and one["paused"] == paused for one in found)

    _wait_until(port, wait, done)
    wait.done(f"{name} is {'paused' if paused else 'resumed'}", action, name=name)


def skip(ports: Sequence[AdminPort], name: str, through: int | None, wait: ChangeWait) -> None:
    """Skip a consumer's messages through a position, or all of them. Raises like `control`."""
    body = None if through is None else {"through": through}
    port, answer = _change(ports, name, "skip", body)
    last = answer["through"]

    def done(found: Sequence[Found]) -> bool:
        return all(one["name"] != name or one["watermark"] >= last for one in found)

    _wait_until(port, wait, done)
    wait.done(f"{name} goes on behind position {last}", "skip", name=name, through=last)


def remove(ports: Sequence[AdminPort], name: str, *, drop: bool, wait: ChangeWait) -> None:
    """Remove a consumer, which needs `drop` if it has a backlog. Raises like `control`."""
    port, _ = _change(ports, name, "remove", {"backlog": "drop"} if drop else None)
    _wait_until(port, wait, lambda found: all(one["name"] != name for one in found))
    text = f"{name} is removed; take it out of the nodes' files, or a changed one brings it back"
    wait.done(text, "remove", name=name)


def apply(ports: Sequence[AdminPort], file: Path, wait: ChangeWait) -> None:
    """Add or change the consumers defined in a TOML file.

    Raises ConfigurationError with every problem before sending any request; otherwise raises like
    `control`.
    """
    # Imported here because configuration parsing is slower to load than all the other verbs.
    from crowd.admin.consumers import plain  # noqa: PLC0415
    from crowd.config.loader import consumer_tables, read_consumer  # noqa: PLC0415
    from crowd.ledger.route_warnings import missing_route_warning  # noqa: PLC0415

    tables = consumer_tables(file)
    port = best_port(ports)
    token = token_of(port)
    starts = {one["name"]: one["definition"]["from"] for one in _consumers(port)}
    for table in tables:
        definition = read_consumer(table, str(file), None)
        wanted = msgspec.json.decode(msgspec.json.encode(plain(definition)))
        response = send(port, "POST", "/api/consumers", table, token=token)

        def done(found: Sequence[Found], wanted: Any = wanted) -> bool:
            return any(one["definition"] == wanted for one in found)

        _wait_until(port, wait, done)
        behind = response.get("left_behind", 0)
        unserved = response.get("unserved", [])
        text = f"{definition.name} is as {file} has it"
        wait.done(text, "apply", name=definition.name, left_behind=behind, unserved=unserved)
        if unserved:
            wait.tell(f"WARNING: {missing_route_warning([definition.name], unserved).sentence}")
        if behind:
            wait.tell(_backlog_advice(definition.name, behind, file))
        if wanted["from"] not in {"now", starts.get(definition.name, wanted["from"])}:
            text = f"`crowd replay {definition.name}` delivers what came before"
            wait.tell(f"its `from` counted when it was new: {text}")


def _backlog_advice(name: str, messages: int, file: Path) -> str:
    """Return advice about earlier messages that no consumer, including `name`, will receive."""
    return (
        f"{counted(messages, 'message')} came before {name}, and no consumer has had them. To have them delivered, "
        f'`crowd consumer remove {name}`, and apply {file} with from = "beginning": soon, as the log may '
        "let go of them"
    )


def _change(
    ports: Sequence[AdminPort], name: str, change: str, body: Any
) -> tuple[AdminPort, Found]:
    """Request a change; return the admin port that was used, and its response."""
    port = best_port(ports)
    path = f"/api/consumers/{quote(name, '')}/{change}"
    return port, send(port, "POST", path, body, token=token_of(port))


def _wait_until(port: AdminPort, wait: ChangeWait, done: Callable[[Sequence[Found]], bool]) -> None:
    """Poll the node until `done` is true; raise NotChangedError on timeout."""
    until_s = wait.seconds() + wait.wait_s
    while not done(_consumers(port)):
        if wait.seconds() >= until_s:
            raise NotChangedError(
                f"asked {port.admin}, and not done within {wait.wait_s:g} s (is there a leader?)"
            )
        wait.sleep(LOOK_EVERY_S)


def _consumers(port: AdminPort) -> list[Found]:
    # Without the token, the consumer's path and the path of its URL are redacted.
    found: list[Found] = send(port, "GET", "/api/consumers", token=optional_token(port))[
        "consumers"
    ]
    return found

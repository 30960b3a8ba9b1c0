"""Formats consumers for `crowd consumer list` and `crowd consumer show`. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.cli.consumer_queries import settings_of
from crowd.cli.formatting import last_failure
from crowd.cli.terminal import SeverityColor, colorize, format_table
lazy from crowd.config.consumer_table import format_table as format_toml_table

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.cli.admin_client import JsonObject

_CONDITION_LABELS: Final = {
    "held": "circuit breaker open",
    "refuses": "rejecting messages",
    "no_room": "dead-letter queue full",
    "stuck": "queue full",
}


def format_consumer(consumer: JsonObject) -> list[str]:
    """Return a consumer's state as comments, and its ``[[consumer]]`` table. Together they are TOML."""
    comments = [part for line in _state_lines(consumer) for part in line.splitlines()]
    comments.append("Options that are not listed have their defaults.")
    if consumer.get("redacted"):
        comments.append(
            "WARNING: do not paste this table. Without the admin token, parts that may be secret, "
            "such as the path of url, are omitted or replaced."
        )
    return [*(f"# {each}" for each in comments), *format_toml_table(settings_of(consumer))]


def _state_lines(consumer: JsonObject) -> Iterator[str]:
    """Yield a summary of a consumer's state. ``--json`` has every field."""
    delivery, letters = consumer["delivery"] or {}, consumer["letters"]
    yield f"state: {describe_state(consumer)}"
    backlog = f"backlog: {consumer['backlog']:,}"
    if "in_flight" in delivery:
        backlog += (
            f" ({delivery['in_flight']:,} in flight, {delivery['waiting']:,} retrying, "
            f"{delivery['in_line']:,} blocked by ordering)"
        )
    yield backlog
    counts = {"dead letters": "dead", "parked": "parked", "skipped": "skipped"}
    yield "; ".join(f"{label}: {letters.get(key, 0):,}" for label, key in counts.items())
    yield from _replay_lines(consumer)
    if delivery.get("last_answer"):
        yield f"last attempt: {delivery['last_answer']}"
    if delivery.get("last_error"):
        yield f"last error: {delivery['last_error']}"


def _replay_lines(consumer: JsonObject) -> Iterator[str]:
    """Yield the count of messages that are neither in the backlog nor dead."""
    if count := consumer.get("replaying"):
        yield f"replayed dead letters not yet delivered: {count:,}"


def format_consumer_table(consumers: Sequence[JsonObject]) -> list[str]:
    if not consumers:
        return ["no consumers"]
    headings = ("name", "state", "backlog", "dead", "parked", "skipped", "url")
    rows, details = [], []
    for consumer in consumers:
        counters = consumer["letters"]
        counts = [counters.get(key) for key in ("dead", "parked", "skipped")]
        state, label = describe_state(consumer), _state_label(consumer)
        severity = SeverityColor.GOOD if state == "healthy" else SeverityColor.BAD
        if consumer["paused"]:
            severity = SeverityColor.WARNING
        if state != label:
            details.append(f"{colorize(consumer['name'], severity)}: {state}")
        details += (f"{consumer['name']}: {each}" for each in _replay_lines(consumer))
        row = [consumer["name"], colorize(label, severity), consumer["backlog"], *counts]
        urls = consumer.get("urls") or [consumer["url"]]  # release 0.3 reports only `url`
        rows.append([*row, ", ".join(urls)])
    return format_table(headings, rows) + details


def describe_state(consumer: JsonObject) -> str:
    if consumer.get("replay_of"):
        state = describe_state(consumer | {"replay_of": None})
        return f"replay for {consumer['replay_of']}: {state}"
    if consumer["paused"]:
        return "paused"
    delivery = consumer["delivery"] or {}
    if delivery.get("troubles"):
        return "; ".join(delivery["troubles"].values())
    if delivery.get("held"):
        return str(delivery["held"])
    if delivery.get("silent"):
        return "not responding"
    problem = last_failure(consumer)
    state = "retrying" if problem else "healthy"
    if delivery.get("blocked"):
        state = "blocked by a dead letter"
    return f"{state}; the last attempt failed: {problem}" if problem else state


def _state_label(consumer: JsonObject) -> str:
    if consumer.get("replay_of"):
        return f"replay for {consumer['replay_of']}: {_state_label(consumer | {'replay_of': None})}"
    delivery = consumer["delivery"] or {}
    if consumer["paused"] or not (delivery.get("troubles") or delivery.get("held")):
        return describe_state(consumer).partition(";")[0]
    if not delivery.get("troubles") and delivery.get("breaker") == "closed":
        return "waiting"  # such as for the attempts under an earlier definition
    conditions = delivery.get("troubles") or ["held"]
    return ", ".join(_CONDITION_LABELS.get(name, name) for name in conditions)

"""Definitions of replays: temporary consumers that redeliver a range of the log.

A replay derives its settings from the original consumer and follows changes to them.
``crowd.ledger.definitions`` selects its messages, and ``crowd.delivery`` adds the ``Crowd-Replay``
header.

This is the part of `crowd.config.codec` that edits stored definitions directly: every version's
ledger must derive the same bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import Position

CONCURRENCY_DIVISOR: Final = 4
"""A replay gets a quarter of its consumer's concurrency, leaving most capacity for new messages."""

NAME_INFIX: Final = ".replay-"
"""Part of every replay's name. It cannot collide: configured consumers' names contain no dot."""

_TEXT: Final = "replay.text"
_REPLAY_OPTIONS: Final = ("replay.filtered", "replay.of", _TEXT, "replay.through")

_ERASED_TEXT: Final = '"^" '
"""An erased search text, as JSON padded with spaces to the original length. No encoder writes the padding."""


def original_name(name: str) -> str:
    """Return the name of a replay's consumer, or any other name unchanged."""
    return name.rpartition(NAME_INFIX)[0] or name


def is_replay_search_text_erased(definition: ConsumerDefinition) -> bool:
    """Return whether `crowd erase` has overwritten the text for which a replay searches bodies."""
    return dict(definition.options).get(_TEXT, "").startswith(_ERASED_TEXT)


def erase_replay_search_text(definition: ConsumerDefinition) -> ConsumerDefinition:
    """Return a replay's definition with its text filter overwritten, at the same encoded length.

    A one-byte text is too short for the marker and is left unchanged.
    """
    values = dict(definition.options)
    size_bytes = len(values.get(_TEXT, "").encode())
    if size_bytes < len(_ERASED_TEXT):
        return definition
    values[_TEXT] = _ERASED_TEXT.ljust(size_bytes)
    return msgspec.structs.replace(definition, options=tuple(values.items()))


def build_replay_consumer(
    original: ConsumerDefinition, name: str, routes: tuple[str, ...], rate_limit: str,
    first_position: Position, last_position: Position, body_substring: str | None = None,
    *, only_filtered: bool = False,
) -> ConsumerDefinition:  # fmt: skip
    """Define a temporary consumer that redelivers a range of the messages on `routes` to `original`.

    If `body_substring` is given, only messages whose body contains it are replayed. With
    `only_filtered`, only those that the consumer's filter excluded are.
    """
    own = {"replay.of": original.name, "replay.through": last_position}
    if body_substring is not None:
        own[_TEXT] = body_substring
    if only_filtered:
        own["replay.filtered"] = True
    encoded = tuple(
        (key, msgspec.json.encode(value).decode()) for key, value in sorted(own.items())
    )
    replay = msgspec.structs.replace(
        original,
        name=name,
        routes=routes,
        rate=rate_limit,
        from_=f"position:{first_position}",
        options=encoded,
    )
    return inherit_consumer_settings(replay, original)


def without_end(replay: ConsumerDefinition) -> ConsumerDefinition:
    """Return a replay that ends with the last message before its own log entry."""
    options = tuple(each for each in replay.options if each[0] != "replay.through")
    return msgspec.structs.replace(replay, options=options)


def inherit_consumer_settings(
    replay: ConsumerDefinition, original: ConsumerDefinition
) -> ConsumerDefinition:
    """Return `replay` updated to the current settings of its consumer `original`.

    The replay keeps its own name, message selection and rate. It has no backlog limit, because it
    starts with its whole backlog and must not cause producers to be rejected.
    """
    own = [option for option in replay.options if option[0] in _REPLAY_OPTIONS]
    others = [option for option in original.options if option[0] not in _REPLAY_OPTIONS]
    return msgspec.structs.replace(
        original,
        name=replay.name,
        routes=replay.routes,
        rate=replay.rate,
        from_=replay.from_,
        concurrency=max(1, original.concurrency // CONCURRENCY_DIVISOR),
        backlog_bytes=0,
        backlog_messages=0,
        when_full="refuse",
        options=tuple(sorted([*own, *others])),
    )

"""Replays: a consumer that has a period of the log once more is a consumer of its own, with an end.

Decides how one is defined, and how it follows the consumer that it is for. Leaves which messages it takes to
``crowd/ledger/definitions``, and that its requests say ``Crowd-Replay`` to ``crowd/delivery``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config import options

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import Position

AT_ONCE_SHARE: Final = 4
"""A replay has a quarter of its consumer's attempts at once, so that most are left for new messages."""

_OWN: Final = (options.REPLAY_OF.name, options.REPLAY_TEXT.name, options.REPLAY_THROUGH.name)

_ERASED_TEXT: Final = '"^" '
"""An erased search text, as JSON padded with spaces to the original length. No encoder writes the padding."""


def has_erased_text(definition: ConsumerDefinition) -> bool:
    """Return whether a replay's search text was erased from the log entry that defines it."""
    return dict(definition.options).get(options.REPLAY_TEXT.name, "").startswith(_ERASED_TEXT)


def without_text(definition: ConsumerDefinition) -> ConsumerDefinition:
    """Return a definition of the same encoded length with its search text erased.

    A text of one byte has no room for the marker, and stays.
    """
    found = dict(definition.options)
    size_bytes = len(found.get(options.REPLAY_TEXT.name, "").encode())
    if size_bytes < len(_ERASED_TEXT):
        return definition
    found[options.REPLAY_TEXT.name] = _ERASED_TEXT.ljust(size_bytes)
    return msgspec.structs.replace(definition, options=tuple(found.items()))


def is_replay(definition: ConsumerDefinition) -> bool:
    """Return whether a consumer is a replay for another one."""
    return options.REPLAY_OF.of(definition) is not None


def new_replay(
    of: ConsumerDefinition, name: str, routes: tuple[str, ...], rate: str, first: Position, last: Position,
    text: str | None = None,
) -> ConsumerDefinition:  # fmt: skip
    """Return the definition of a replay for a consumer: of its messages on `routes` from `first` to `last`.

    With a `text`, of those whose body has it.
    """
    own = {options.REPLAY_OF.name: of.name, options.REPLAY_THROUGH.name: last}
    if text is not None:
        own[options.REPLAY_TEXT.name] = text
    coded = tuple((key, msgspec.json.encode(value).decode()) for key, value in sorted(own.items()))
    replay = msgspec.structs.replace(
        of, name=name, routes=routes, rate=rate, from_=f"position:{first}", options=coded
    )
    return following(replay, of)


def following(replay: ConsumerDefinition, of: ConsumerDefinition) -> ConsumerDefinition:
    """Return a replay's definition by what its consumer's is now: the same messages at the same rate.

    It has no bound of its backlog, which it begins with: nobody is refused for it.
    """
    own = [option for option in replay.options if option[0] in _OWN]
    others = [option for option in of.options if option[0] not in _OWN]
    return msgspec.structs.replace(
        of,
        name=replay.name,
        routes=replay.routes,
        rate=replay.rate,
        from_=replay.from_,
        concurrency=max(1, of.concurrency // AT_ONCE_SHARE),
        backlog_bytes=0,
        backlog_messages=0,
        when_full="refuse",
        options=tuple(sorted([*own, *others])),
    )

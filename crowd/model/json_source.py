"""JSON values in their source form, split one level at a time, and JSON pointers (RFC 6901).

A ``raw`` argument is the UTF-8 text of one value, or None if the value is absent.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from crowd.model.form_data import FIELDS_MAX
from crowd.model.selector import UnreadableBodyError

JSON_VALUES_MAX: Final = 1 << 19
"""Maximum members of one JSON object or array on a pointer's path, which then takes about 80 MiB.
Any body of up to 1 MiB is within the limit.
"""

_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}")
_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_UP_TO_LONE_SURROGATE: Final = re.compile(
    rb"((?:[^\\]++|\\ud[89ab]..\\ud[c-f]..|\\(?!ud[89a-f]).?)*+)(\\u.{0,4})?",
    re.IGNORECASE | re.DOTALL,
)

_split_json: Final = msgspec.json.Decoder(
    dict[str, msgspec.Raw] | list[msgspec.Raw] | str | float | bool | None
).decode


def common_value(found: list[Any]) -> Any:
    if len(set(map(json_to_text, found))) > 1:
        raise UnreadableBodyError("the items have different values, but one value is needed")
    return found[0] if found else None


def json_array(found: list[Any]) -> bytes | None:
    if all(raw is None for raw in found):
        return None
    return b"[%b]" % b",".join(b"null" if raw is None else raw for raw in found)


def _replace_lone_surrogates(raw: Any) -> bytes:
    """Overwrite each half of a surrogate pair with bytes that are not UTF-8.

    JavaScript sends one for a string that was cut inside an emoji. The parser rejects the whole
    document for it, but leaves invalid bytes to the value that has them.
    """
    return _UP_TO_LONE_SURROGATE.sub(
        lambda match: (
            match[1]
            + (b"\xff" * 6 if match[2] and _SURROGATE.fullmatch(match[2]) else match[2] or b"")
        ),
        raw,
        FIELDS_MAX,
    )


def json_children_or_error_text(
    raw: Any, *, may_repair: bool = True
) -> dict[str, msgspec.Raw] | list[msgspec.Raw] | str:
    """Split JSON text into a dict or list of its undecoded members, or return an error text."""
    # Commas at any depth count: an upper bound is enough, and costs no parsing.
    if len(raw) > 2 * JSON_VALUES_MAX and bytes(raw).count(b",") > JSON_VALUES_MAX:
        return f"the body has more than {JSON_VALUES_MAX:,} JSON values"
    try:
        members = _split_json(raw)
    except RecursionError:
        return "the body's JSON is nested too deeply"
    except UnicodeDecodeError:
        return "the body is not valid UTF-8"
    except ValueError:
        if may_repair and _SURROGATE.search(raw):
            return json_children_or_error_text(_replace_lone_surrogates(raw), may_repair=False)
        return "the body is not valid JSON"
    return members if isinstance(members, (dict, list)) else []


def decode_json_source(raw: Any) -> str:
    try:
        return str(raw, "utf-8")
    except UnicodeDecodeError:
        raise UnreadableBodyError("the selected value is not valid UTF-8") from None


def json_to_text(raw: Any) -> str | None:
    if raw is None:
        return None
    text = decode_json_source(raw)
    if text[0] != '"':
        return None if text == "null" else text
    try:
        return msgspec.json.decode(raw, type=str) if "\\" in text else text[1:-1]
    except ValueError:
        raise UnreadableBodyError("the body is not valid JSON") from None


class PointerStep(NamedTuple):
    parent_pointer: str
    object_key: str
    array_index: int | None


@lru_cache(maxsize=4_096)  # Pointers come from the configuration.
def json_pointer_steps(pointer: str) -> tuple[PointerStep, ...]:
    tokens = pointer.split("/")
    return tuple(
        PointerStep(
            "/".join(tokens[:depth]),
            token.replace("~1", "/").replace("~0", "~"),
            int(token) if _INDEX.fullmatch(token) else None,
        )
        for depth, token in enumerate(tokens[1:], 1)
    )

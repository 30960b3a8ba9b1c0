"""JSON values in their source form, split one level at a time, and JSON pointers (RFC 6901).

A ``raw`` argument is the UTF-8 text of one value, or None if the value is absent.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import chain, count
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.model.charset import INVALID_UTF8
from crowd.model.form_data import FIELDS_MAX
from crowd.model.selector import UnreadableBodyError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.work_budget import WorkBudget

JSON_VALUES_MAX: Final = 1 << 19
"""Maximum commas in a document, and so members of one container. A body of 1 MiB is within it."""

UNCOUNTED_BYTES_MAX: Final = 64 << 10
"""Up to this size, assuming the worst content is cheaper than `count_marks`."""

_ARRAY_ITEM_WORK: Final = 60
_OBJECT_MEMBER_WORK: Final = 350
_COUNTED_MEMBER_WORK: Final = 1_000
_ESCAPE_WORK: Final = 100

_UNCOUNTED_MEMBERS_MAX: Final = 150_000
"""An object that may have more members is charged for each as it is split. It exceeds 1 MiB."""

_NARROW_MEMBERS_MAX: Final = 10_000
"""A search for one key is cheaper than splitting an object that has more members."""

_MEMBER_BYTES_MIN: Final = 7
"""Size of ``"ab":0,``. There are only a few shorter keys."""

MARK_WORK: Final = 6
"""Work to skip a comma, bracket or backslash. White space takes two units, other bytes less."""

_WHITE_SPACE: Final = b" \t\r\n"
_NOT_MARKS: Final = bytes(set(range(256)) - set(b",[]{}\\" + _WHITE_SPACE))
_PLAIN_KEY: Final = re.compile(r'[^"\\\0-\x1f]+')  # msgspec allows no others in a struct
_OBJECT_START: Final = re.compile(rb"\s*+\{")
_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}")
_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
_UP_TO_LONE_SURROGATE: Final = re.compile(
    rb"((?:[^\\]++|\\ud[89ab]..\\ud[c-f]..|\\(?!ud[89a-f]).?)*+)(\\u.{0,4})?",
    re.IGNORECASE | re.DOTALL,
)
_SURROGATE_MARK: Final = b"\xff" * 6

_NULL: Final = b"null"

_split_json: Final = msgspec.json.Decoder(
    dict[str, msgspec.Raw] | list[msgspec.Raw] | str | float | bool | None
).decode
_decode_arrays: Final = msgspec.json.Decoder(list[list[msgspec.Raw] | None]).decode
_decode_strings: Final = msgspec.json.Decoder(list[str | None]).decode


class _CountedKey(str):
    """A type that msgspec does not know, so that it calls a hook for each key."""

    __slots__ = ()


def count_marks(source: bytes, budget: WorkBudget) -> tuple[int, int]:
    """Return the work to skip all punctuation and white space, and the number of commas."""
    budget.charge(len(source))
    marks_and_space = source.translate(None, _NOT_MARKS)
    budget.charge(len(marks_and_space))
    marks = marks_and_space.translate(None, _WHITE_SPACE)
    return (MARK_WORK - 2) * len(marks) + 2 * len(marks_and_space), marks.count(b",")


def charge_for_reformatting(source: bytes, budget: WorkBudget) -> None:
    """Charge for validating all of `source` and writing it without white space."""
    is_small = len(source) <= UNCOUNTED_BYTES_MAX
    marks_work = MARK_WORK * len(source) if is_small else count_marks(source, budget)[0]
    budget.charge(len(source) + 2 * marks_work)


def join_as_array(values: list[Any]) -> bytes:
    return b"[%b]" % b",".join([_NULL if raw is None else raw for raw in values])


def items_of_arrays(array: bytes, budget: WorkBudget) -> list[Any] | None:
    """Concatenate the arrays in `array`, with None for a null. None if it has other values."""
    try:
        arrays = _decode_arrays(array)
    except ValueError, RecursionError:
        return None
    items = list(chain.from_iterable([(None,) if each is None else each for each in arrays]))
    budget.charge(_ARRAY_ITEM_WORK * (len(arrays) + len(items)))
    return items


def member_of_objects(array: bytes, key: str) -> list[Any] | None:
    """Return the member `key` of each object in `array`, or None if it needs a closer look.

    That is so if it has other values than objects and null, or a key that may be unreadable.
    """
    if not _PLAIN_KEY.fullmatch(key):
        return None
    try:
        if not array.isascii():
            array.decode()
        objects = _member_decoder(key)(array)
    except ValueError, RecursionError:
        return None
    if None not in objects:
        return list(map(attrgetter("value"), objects))
    return [each and each.value for each in objects]


@lru_cache(maxsize=4_096)  # Keys come from the configuration.
def _member_decoder(key: str) -> Callable[[bytes], list[Any]]:
    fields: Any = [("value", msgspec.Raw, None)]
    member: Any = msgspec.defstruct("Member", fields, rename={"value": key}, gc=False, eq=False)
    return msgspec.json.Decoder(list[member | None]).decode


def texts_of_scalars(array: bytes) -> list[str] | None:
    """Return `json_to_text` of each item but null, if all are valid strings or none is a string."""
    if b'"' not in array and b"{" not in array and array.find(b"[", 1) < 0:
        return [text for text in array[1:-1].decode().split(",") if text not in {"", "null"}]
    try:
        return [text for text in _decode_strings(array) if text is not None]
    except ValueError:
        return None


def _replace_lone_surrogates(raw: Any) -> bytes:
    """Overwrite each half of a surrogate pair with bytes that are not UTF-8.

    JavaScript sends one for a string that was cut inside an emoji. The parser rejects the whole
    document for it, but leaves invalid bytes to the value that has them.
    """
    return _UP_TO_LONE_SURROGATE.sub(
        lambda match: (
            match[1]
            + (_SURROGATE_MARK if match[2] and _SURROGATE.fullmatch(match[2]) else match[2] or b"")
        ),
        raw,
        FIELDS_MAX,
    )


def _describe_invalid_text(error: UnicodeDecodeError) -> str:
    if error.object.startswith(_SURROGATE_MARK, error.start):
        return "has half of a surrogate pair; its sender may have cut a string inside an emoji"
    return INVALID_UTF8


class WideObjectError(Exception):
    """An object has too many members to be worth splitting."""


def may_be_wide_object(raw: Any, commas_max: int) -> bool:
    members_max = min(commas_max, len(raw) // _MEMBER_BYTES_MIN)
    return members_max > _UNCOUNTED_MEMBERS_MAX and _OBJECT_START.match(raw) is not None


def split_json(
    raw: Any, commas_max: int, budget: WorkBudget, *, may_repair: bool = True,
    only_narrow: bool = False,
) -> dict[str, msgspec.Raw] | list[msgspec.Raw]:  # fmt: skip
    """Split JSON text into its undecoded members; none for a scalar. Raises UnreadableBodyError.

    `budget` is charged for the members. The caller charges it for one pass over `raw`. With
    `only_narrow`, it may raise WideObjectError.
    """
    try:
        if may_be_wide_object(raw, commas_max):
            return _split_wide_object(raw, budget, only_narrow=only_narrow)
        members = _split_json(raw)
    except RecursionError:
        raise UnreadableBodyError("the body's JSON is nested too deeply") from None
    except UnicodeDecodeError as error:
        raise UnreadableBodyError(f"the body {_describe_invalid_text(error)}") from None
    except ValueError:
        if not (may_repair and _SURROGATE.search(raw)):
            raise UnreadableBodyError("the body is not valid JSON") from None
        budget.charge(10 * len(raw) + _ESCAPE_WORK * bytes(raw).count(b"\\"))
        return split_json(_replace_lone_surrogates(raw), commas_max, budget, may_repair=False)
    if type(members) is dict:
        budget.charge(_OBJECT_MEMBER_WORK * len(members))
        return members
    if type(members) is list:
        budget.charge(_ARRAY_ITEM_WORK * len(members))
        return members
    return []


def _split_wide_object(
    raw: Any, budget: WorkBudget, *, only_narrow: bool
) -> dict[str, msgspec.Raw]:
    numbers = count(1)

    def count_key(_type: type, key: str) -> _CountedKey:
        if only_narrow and next(numbers) > _NARROW_MEMBERS_MAX:
            raise WideObjectError
        budget.charge(_COUNTED_MEMBER_WORK)
        return _CountedKey(key)

    members: dict[Any, msgspec.Raw] = msgspec.json.decode(
        raw, type=dict[_CountedKey, msgspec.Raw], dec_hook=count_key
    )
    return {str(key): value for key, value in members.items()}  # msgspec cannot encode the subclass


def decode_json_source(raw: Any) -> str:
    try:
        return str(raw, "utf-8")
    except UnicodeDecodeError as error:
        raise UnreadableBodyError(f"the selected value {_describe_invalid_text(error)}") from None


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
    pointer: str
    object_key: str
    array_index: int | None


@lru_cache(maxsize=4_096)  # Pointers come from the configuration.
def json_pointer_steps(pointer: str) -> tuple[PointerStep, ...]:
    tokens = pointer.split("/")
    return tuple(
        PointerStep(
            "/".join(tokens[:depth]),
            "/".join(tokens[: depth + 1]),
            token.replace("~1", "/").replace("~0", "~"),
            int(token) if _INDEX.fullmatch(token) else None,
        )
        for depth, token in enumerate(tokens[1:], 1)
    )

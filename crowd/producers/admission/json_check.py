"""Strict JSON validation (RFC 8259) with error locations. No I/O.

Constructs on which JSON parsers disagree are rejected, so that consumers see the value that was
validated: NaN and Infinity, lone surrogates, numbers outside the range of a double, excessive
nesting and, by default, duplicate object keys (some parsers keep the first, others the last).
"""

from __future__ import annotations

import json
import math
import re
from functools import cache
from typing import Any, Final

import msgspec

_BYTE_OFFSET = re.compile(r" ?\(byte (\d+)\)$")
_check_syntax: Final = msgspec.json.Decoder(msgspec.Raw).decode

# A number that overflows a double has at least 200 digits or a three-digit exponent: 199 digits
# with e99 stay below 1e298, and a double holds 1e308.
_NUMBER_SHAPE: Final = bytes.maketrans(b"123456789E", b"000000000e")
_DIGITS: Final = b"0" * 200
_EXPONENT: Final = b"0e000"


class NotJsonError(Exception):
    """The body is not acceptable JSON. `offset` is the error's byte offset, if known."""

    def __init__(self, reason: str, offset: int | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.offset = offset


def parse_strict_json(body: bytes, *, depth_max: int, unique_keys: bool) -> Any:
    """Parse a JSON body; raise NotJsonError if it is invalid or parsers could disagree on it."""
    try:
        value = _decode_json(body, unique_keys=unique_keys)
    except RecursionError:
        raise NotJsonError(too_deep_message(depth_max)) from None
    except UnicodeDecodeError:
        raise invalid_unicode_error(body) from None
    except msgspec.MsgspecError as error:
        raise syntax_error(str(error), body) from None
    except ValueError as error:
        # msgspec currently accepts nothing that the standard library rejects. If it ever does,
        # reject the body, because the consumer's parser may fail on it too.
        raise NotJsonError(str(error)) from None
    if body.count(b"[") + body.count(b"{") > depth_max and _exceeds_depth(value, depth_max):
        raise NotJsonError(too_deep_message(depth_max))
    return value


def line_and_column(body: bytes, offset: int) -> tuple[int, int]:
    """Return the 1-based line and column of the byte at `offset`. Columns count bytes."""
    before = body[:offset]
    return before.count(b"\n") + 1, offset - (before.rfind(b"\n") + 1) + 1


def syntax_error(detail: str, body: bytes) -> NotJsonError:
    """Convert msgspec's error message `detail` about `body` to a NotJsonError."""
    if "truncated" in detail:
        try:
            body.decode("utf-8")
        except UnicodeDecodeError:
            return invalid_unicode_error(body)
        return NotJsonError("unexpected end of input or unpaired surrogate", len(body))
    found = _BYTE_OFFSET.search(detail)
    if found is None:
        return NotJsonError(detail)
    detail = detail[: found.start()].removeprefix("JSON is malformed: ")
    return NotJsonError(detail, min(int(found[1]), len(body)))


def invalid_unicode_error(body: bytes) -> NotJsonError:
    """Return the error for a body with invalid UTF-8 or a lone surrogate."""
    try:
        body.decode("utf-8")
    except UnicodeDecodeError as error:
        return NotJsonError("invalid UTF-8", error.start)
    return NotJsonError("unpaired surrogate")


def _decode_json(body: bytes, *, unique_keys: bool) -> Any:
    large = _may_overflow_double(body)
    if not unique_keys and not large:
        return msgspec.json.decode(body)
    # msgspec checks the syntax and locates errors. The standard library's parser is too lenient for
    # that, but it builds the value because it has hooks for each object and number.
    _check_syntax(body)
    return _checking_decoder(unique_keys=unique_keys, finite_numbers=large).decode(
        body.decode("utf-8")
    )


def _may_overflow_double(body: bytes) -> bool:
    """Return whether `body` may have a number that overflows a double. False positives are fine."""
    form = body.translate(_NUMBER_SHAPE, b"+")
    return _EXPONENT in form or _DIGITS in form


def _parse_int(text: str) -> int:
    _parse_float(text)
    return int(text)


def _parse_float(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise ValueError("Number out of range")
    return value


def _exceeds_depth(value: Any, depth_max: int) -> bool:
    level = [value]
    for _ in range(depth_max + 1):
        inner: list[Any] = []
        for each in level:
            if type(each) is dict:
                inner.extend(each.values())
            elif type(each) is list:
                inner.extend(each)
        if not any(type(each) in (dict, list) for each in level):
            return False
        level = inner
    return True


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs)
    if len(value) != len(pairs):
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                raise NotJsonError(f"duplicate key {_quote_for_error(name)}")
            seen.add(name)
    return value


@cache
def _checking_decoder(*, unique_keys: bool, finite_numbers: bool) -> json.JSONDecoder:
    return json.JSONDecoder(
        object_pairs_hook=_reject_duplicate_keys if unique_keys else None,
        parse_int=_parse_int if finite_numbers else None,
        parse_float=_parse_float if finite_numbers else None,
    )


def too_deep_message(depth: int) -> str:
    return f"nested more than {depth} levels deep"


def _quote_for_error(name: str) -> str:
    return json.dumps(name if len(name) <= 80 else name[:80] + "…", ensure_ascii=False)

"""Boundaries of the values in a JSON array or object, found without parsing them. No I/O.

Only quotes, brackets and commas are read, so a value may hold what a parser rejects: ``NaN``, a
control character, half of a surrogate pair, or text in a single-byte character set. The time is
linear in the size, and the memory in the number of values.
"""

from __future__ import annotations

import json
import re
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from crowd.model.json_source import json_pointer_steps

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.model.work_budget import WorkBudget

_SPACE: Final = b" \t\r\n"
_STRING: Final = rb'"(?:[^"\\]++|\\.)*+"'
_NEXT_SEPARATOR: Final = re.compile(rb'(?:[^"\[\]{},]++|%b)*+([\[\]{},])' % _STRING, re.DOTALL)
_NEXT_BRACKET: Final = re.compile(rb'(?:[^"\[\]{}]++|%b)*+([\[\]{}])' % _STRING, re.DOTALL)
_KEY: Final = re.compile(rb"(%b)\s*+:\s*+" % _STRING, re.DOTALL)
_CLOSING: Final = {b"[": b"]", b"{": b"}"}

_CHUNK_BYTES: Final = 4_096
_NOT_QUOTE_OR_BRACKET: Final = bytes(set(range(256)) - set(b'"[]{}'))
_DEPTH_CHANGE: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes

_SCAN_BYTE_WORK: Final = 14
_SCAN_MARK_WORK: Final = 50
_SCAN_BRACKET_WORK: Final = 500
_SCAN_VALUE_WORK: Final = 3_000
"""Work of `select_value`: per byte, per quote or backslash, per bracket, and per value on its path."""

_SKIP_BYTE_WORK: Final = 2
_SKIP_MARK_WORK: Final = 8
_SKIP_BRACKET_WORK: Final = 70
"""Work of `drop_nested_chunks`: per byte, per quote or backslash, and per bracket."""


class UnbalancedError(Exception):
    """Text is not one array or object whose brackets and quotes are all closed."""


def iterate_values(container: bytes) -> Iterator[bytes]:
    """Yield an array's elements, or an object's ``"key": value`` pairs. Raises UnbalancedError.

    White space around them is dropped, and so is an extra comma.
    """
    return filter(None, _split_at_commas(container))


def _split_at_commas(container: bytes) -> Iterator[bytes]:
    container = container.strip(_SPACE)
    closing = _CLOSING.get(container[:1])
    if closing is None:
        raise UnbalancedError
    start = offset = depth = 1
    while depth:
        found = (_NEXT_SEPARATOR if depth == 1 else _NEXT_BRACKET).match(container, offset)
        if found is None:
            raise UnbalancedError
        mark, offset = found[1], found.end()
        if mark in _CLOSING:
            depth += 1
            continue
        if depth == 1:
            yield container[start : offset - 1].strip(_SPACE)
            start = offset
        if mark != b",":
            depth -= 1
    if container[offset - 1 :] != closing:
        raise UnbalancedError


def select_value(document: bytes, pointer: str, budget: WorkBudget | None = None) -> bytes:
    """Return the value at a JSON pointer (RFC 6901), or no bytes. Raises UnbalancedError.

    A repeated key selects nothing, because choosing one of its values would drop the others.
    With a `budget`, it also raises WorkLimitError.
    """
    for step in json_pointer_steps(pointer):
        values = iterate_values(document) if budget is None else _charged_values(document, budget)
        if document.lstrip(_SPACE).startswith(b"["):
            found = [value for index, value in enumerate(values) if index == step.array_index]
        else:
            found = list(_values_with_key(values, step.object_key))
        if len(found) != 1:
            return b""
        document = found[0]
    return document


def _charged_values(container: bytes, budget: WorkBudget) -> Iterator[bytes]:
    budget.charge(_SCAN_BYTE_WORK * len(container))
    marks = container.translate(None, _NOT_QUOTE_OR_BRACKET)
    budget.charge(_SCAN_MARK_WORK * (len(marks) + container.count(b"\\")))
    budget.charge(_SCAN_BRACKET_WORK * (len(marks) - marks.count(b'"')))
    for value in _split_at_commas(container):
        budget.charge(_SCAN_VALUE_WORK)  # also for an extra comma
        if value:
            yield value


def drop_nested_chunks(document: bytes, depth_max: int, budget: WorkBudget) -> bytes:
    """Shorten `document` for `select_value`, which is slow on a large one. Raises WorkLimitError.

    Chunks that are entirely inside more than `depth_max` brackets are replaced by the brackets that
    they leave open or close. So with a depth of 1, ``{"batch": [16 MiB], "key": "k"}`` keeps only its
    first and last chunk. Every key and scalar up to that depth stays, and deeper values are ruined.
    """
    budget.charge(_SKIP_BYTE_WORK * len(document))
    text = document
    if b"\\" in text:
        budget.charge(2 * len(text) + _SKIP_MARK_WORK * text.count(b"\\"))
        # Afterwards, every quote begins or ends a string, and offsets are unchanged.
        text = text.replace(b"\\\\", b"__").replace(b'\\"', b"__")
    kept: list[bytes] = []
    start = depth = kept_depth = 0
    while start < len(text):
        end = start + _CHUNK_BYTES
        brackets, ends_in_string = _brackets_outside_strings(text[start:end], budget)
        if ends_in_string:
            end = text.find(b'"', end) + 1 or len(text)
        changes = memoryview(brackets.translate(_DEPTH_CHANGE)).cast("b")
        depths = list(accumulate(changes, initial=depth))
        if min(depths) <= depth_max:
            kept += b"[" * (depth - kept_depth), b"]" * (kept_depth - depth), document[start:end]
            kept_depth = depths[-1]
        start, depth = end, depths[-1]
    return b"".join(kept)


def _brackets_outside_strings(chunk: bytes, budget: WorkBudget) -> tuple[bytes, bool]:
    """Return the brackets of text without escaped quotes, and whether it ends inside a string."""
    marks = chunk.translate(None, _NOT_QUOTE_OR_BRACKET)
    # Removing two adjacent quotes moves no bracket into or out of a string, and leaves few quotes.
    remaining = marks.replace(b'""', b"")
    budget.charge(_SKIP_MARK_WORK * len(marks) + _SKIP_BRACKET_WORK * len(remaining))
    parts = remaining.split(b'"')
    return b"".join(parts[::2]), len(parts) % 2 == 0


def _values_with_key(pairs: Iterator[bytes], key: str) -> Iterator[bytes]:
    for pair in pairs:
        found = _KEY.match(pair)
        if found is not None and _decode_key(found[1]) == key:
            yield pair[found.end() :]


def _decode_key(quoted: bytes) -> str | None:
    try:
        return str(json.loads(quoted)) if b"\\" in quoted else quoted[1:-1].decode()
    except ValueError:
        return None

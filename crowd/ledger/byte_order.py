"""Serialization of the integer arrays in snapshots, in a fixed byte order."""

from __future__ import annotations

import sys
from array import array
from itertools import accumulate, pairwise
from typing import Literal


def array_to_bytes(values: array[int], order: Literal["little", "big"]) -> bytes:
    if sys.byteorder != order:
        values = values[:]
        values.byteswap()
    return values.tobytes()


def array_from_bytes(typecode: str, data: bytes, order: Literal["little", "big"]) -> array[int]:
    """Decode an `array` of integers. Raises ValueError if `data` ends within an item."""
    values = array(typecode, data)
    if sys.byteorder != order:
        values.byteswap()
    return values


def columns_from_bytes(typecodes: str, data: bytes, rows: int) -> list[array[int]]:
    """Split `data` into one little-endian `array` of `rows` integers per type code."""
    ends = accumulate((rows * array(code).itemsize for code in typecodes), initial=0)
    return [
        array_from_bytes(code, data[start:stop], "little")
        for code, (start, stop) in zip(typecodes, pairwise(ends), strict=True)
    ]

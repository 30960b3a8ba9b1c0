"""CBOR encoding and strict decoding. The only module that imports cbor2.

crowd uses a subset of RFC 8949: integers, floats, byte and text strings, booleans, null, and
definite-length arrays nested at most `DEPTH_MAX` deep.

Tags are rejected because they let a few untrusted bytes make the decoder build dates, regular
expressions, shared references or million-digit numbers. Maps are rejected because crowd never
writes one, and a one-byte empty map takes a hundred bytes of memory.
"""

from __future__ import annotations

from functools import lru_cache
from io import BytesIO
from typing import Any, Final, Never

import cbor2

from crowd.model.errors import MalformedError

DEPTH_MAX: Final = 16
"""Maximum nesting, which bounds the decoder's stack. crowd itself nests at most 6 deep."""


class _ForbiddenTypeError(Exception):
    pass


def _reject_cbor_tag_or_map(*_: object) -> Never:
    raise _ForbiddenTypeError


# Every tag that cbor2 decodes natively. All other tags reach the tag hook.
_TAGS: Final = dict.fromkeys(
    [*range(6), 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799],
    _reject_cbor_tag_or_map,
)

_idle_decoders: list[cbor2.CBORDecoder] = []
"""Pool of idle decoders: creating one costs as much as decoding a small message. A decoder leaves
the pool while in use, so threads never share one. It is discarded after an error, so no state from
invalid input survives. Each keeps a reference to its last input.
"""


def _make_cbor_decoder() -> cbor2.CBORDecoder:
    return cbor2.CBORDecoder(
        BytesIO(),
        semantic_decoders=_TAGS,
        tag_hook=_reject_cbor_tag_or_map,
        object_hook=_reject_cbor_tag_or_map,
        max_depth=DEPTH_MAX,
        allow_indefinite=False,
        allow_duplicate_keys=False,
        strict_hashable_types=True,
    )


pack = cbor2.dumps
"""Encode a value of the supported types as CBOR. Tuples become arrays."""


@lru_cache(maxsize=4096)  # hot paths see only a few hundred distinct lengths
def cbor_byte_string_header(length: int) -> bytes:
    """Return the CBOR header of a byte string of `length` < 2**32 (RFC 8949, section 3)."""
    if length < 24:
        return bytes((0x40 + length,))
    for kind, size in ((0x58, 1), (0x59, 2)):
        if length < 1 << 8 * size:
            return bytes((kind,)) + length.to_bytes(size, "big")
    return b"\x5a" + length.to_bytes(4, "big")


@lru_cache(maxsize=256)  # as above
def cbor_array_header(length: int) -> bytes:
    """Return the CBOR header of an array of `length` < 65,536 items (RFC 8949, section 3)."""
    if length < 24:
        return bytes((0x80 + length,))
    return bytes((0x98, length)) if length < 1 << 8 else b"\x99" + length.to_bytes(2, "big")


def unpack(data: bytes) -> Any:
    """Decode exactly one CBOR value, with arrays as tuples.

    Raises MalformedError if `data` is truncated or nested too deeply, or contains a tag, a map or
    trailing bytes. Time and memory are proportional to ``len(data)``.
    """
    try:
        decoder = _idle_decoders.pop()
    except IndexError:
        decoder = _make_cbor_decoder()
    try:
        decoder.fp = stream = BytesIO(data)
        value = decoder.decode(immutable=True)
    except _ForbiddenTypeError:
        raise MalformedError("CBOR tags and maps are not allowed") from None
    except (cbor2.CBORError, EOFError, ValueError, TypeError, MemoryError, OverflowError) as error:
        if isinstance(error.__cause__, _ForbiddenTypeError):
            raise MalformedError("CBOR tags and maps are not allowed") from None
        raise MalformedError(f"invalid CBOR: {error}") from error
    if stream.tell() != len(data):
        raise MalformedError(f"{len(data) - stream.tell()} bytes after the end of a CBOR value")
    _idle_decoders.append(decoder)
    return value

"""Base struct, field limits and tagged-union codec for values in the log and on the wire.

The values themselves are defined in ``crowd.model.definition``, ``crowd.model.command``,
``crowd.peers.wire`` and ``crowd.workers.wire``.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, get_args

import msgspec
from msgspec import Meta

from crowd.model.codec import pack, unpack
from crowd.model.errors import MalformedError, MalformedFrameError

INTEGER_MAX: Final = 2**63 - 1
"""Largest integer in a command. It fits in 64 bits, signed or unsigned."""

ERROR_LENGTH_MAX: Final = 160
"""Maximum characters logged of a decoding error, which may quote the input."""

PASSTHROUGH_TYPES: Final = (bytes,)
"""Types that msgspec passes through unchanged: CBOR has byte strings and needs no base64."""

NAME_LENGTH_MAX: Final = 255
TEXT_LENGTH_MAX: Final = 4_096

Counted = Annotated[int, Meta(ge=1, le=INTEGER_MAX)]
Amount = Annotated[int, Meta(ge=0, le=INTEGER_MAX)]
Name = Annotated[str, Meta(min_length=1, max_length=NAME_LENGTH_MAX)]
Text = Annotated[str, Meta(min_length=1, max_length=TEXT_LENGTH_MAX)]
Bytes16 = Annotated[bytes, Meta(min_length=16, max_length=16)]
Bytes32 = Annotated[bytes, Meta(min_length=32, max_length=32)]


class CborStruct(
    msgspec.Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True
):
    """Base class of values that are encoded as a CBOR array of their fields, in order.

    Subclasses repeat ``frozen=True`` because type checkers do not inherit it.
    """


def struct_classes_by_type_tag(union: Any) -> dict[Any, Any]:
    return {kind.__struct_config__.tag: kind for kind in get_args(union)}


def encode_value(value: CborStruct) -> bytes:
    """Encode a value as CBOR. The caller must ensure that it is within its limits."""
    return pack(msgspec.to_builtins(value, builtin_types=PASSTHROUGH_TYPES))


def decode_value(data: bytes, class_by_tag: dict[Any, Any], expected: str) -> Any:
    """Decode a CBOR array into the class for its first item, or raise MalformedFrameError.

    `expected` describes the value in the error, such as "a peer message".
    """
    try:
        value: Any = unpack(data)
        # Look the class up by tag: converting to a union costs msgspec 6 us more per value.
        kind = class_by_tag[value[0]]
        return msgspec.convert(value, kind, builtin_types=PASSTHROUGH_TYPES)
    except MalformedError as error:
        raise MalformedFrameError(f"not {expected}: {describe_decode_error(error)}") from error
    except msgspec.ValidationError as error:
        raise MalformedFrameError(
            f"invalid {kind.__name__}: {describe_decode_error(error)}"
        ) from error
    except LookupError, TypeError:
        raise MalformedFrameError(f"not {expected}: {_describe_unknown_tag(value)}") from None


def describe_decode_error(error: Exception) -> str:
    return str(error)[:ERROR_LENGTH_MAX]


def _describe_unknown_tag(value: Any) -> str:
    if type(value) is not tuple:
        return f"found {type(value).__name__}; expected an array with a type tag"
    if not value:
        return "found an empty array; expected a type tag"
    kind = value[0]
    if type(kind) is str:
        # Probably a peer's handshake at the wrong time, so its first field is worth logging.
        return f"found type tag {kind[:63]!r}; expected a number"
    if type(kind) is int:
        return f"unknown type tag {kind}"
    return f"found a {type(kind).__name__} as the type tag; expected a number"

"""Conversion of a record to the column values of a PostgreSQL table. No I/O.

A ``bytea`` column gets the body as it was received. Other columns get it decompressed, and a JSON
column gets the JSON equivalent of a form, of plain text and of an empty body.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.delivery.destinations.record import combine_repeated_headers, header_value_as_utf8
from crowd.delivery.formats.conversion import form_body_to_json
from crowd.delivery.formats.json_body import compact_json
from crowd.http.client.failure import FailureKind
from crowd.model.disclosure import ErrorText, join_texts, own_text
from crowd.model.errors import AttemptFailedError, MessageProcessingError
from crowd.model.json_source import charge_for_reformatting
from crowd.model.message_view import MessageView
from crowd.model.selector import UnreadableBodyError
from crowd.model.work_budget import WORK_MAX, WorkBudget, WorkLimitError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.delivery.destinations.record import QueueRecord

_TEXT: Final = frozenset({"text", "varchar"})
_JSON: Final = frozenset({"json", "jsonb"})
REQUIRED_COLUMNS: Final = {
    "id": _TEXT,
    "position": frozenset({"int8"}),
    "key": _TEXT,
    "headers": _JSON,
    "body": _TEXT | _JSON | {"bytea"},
}
"""The columns that every table has, and the types allowed for each."""

OPTIONAL_COLUMNS: Final = {
    "crowd_method": _TEXT,
    "crowd_target": _TEXT,
    "crowd_producer": _TEXT,
    "crowd_issuer": _TEXT,
    "crowd_subject": _TEXT,
    "crowd_accepted_at": frozenset({"timestamptz"}),
    "crowd_content_encoding": _TEXT,
}
"""Columns for a record's attributes. The prefix keeps crowd from overwriting a user's own column."""

_ATTRIBUTE_BY_COLUMN: Final = {name: name.replace("_", "-") for name in OPTIONAL_COLUMNS} | {
    "crowd_content_encoding": "content-encoding"
}

_INVALID_IN_JSONB: Final = re.compile(
    r"\\(?:(\\|u[dD][89abAB]..\\u[dD][c-fC-F]..)|u(?:0000|[dD][89a-fA-F][0-9a-fA-F]{2}))"
)
"""Matches the escapes of NUL and of unpaired surrogates. Group 1 consumes an escaped backslash or a
surrogate pair, whose second half would otherwise match. The leading literal lets the search skip
other text quickly.
"""

_ESCAPE_TO_CHECK: Final = re.compile(r"\\u(?:0000|[dD][89a-fA-F])")

_NUMBER_SHAPE: Final = bytes.maketrans(b"123456789E]} \t\r\n", b"000000000e,,,,,,")
_LONG_EXPONENT: Final = re.compile(rb"0e00000++(?:,|\Z)")
_MANY_DIGITS: Final = b"0" * 6_001
_NEXT_LONG_NUMBER: Final = re.compile(
    r"""( (?: [^"0-9-]++ | "(?:[^"\\]++|\\.)*+"
            | -?\d{1,6000}+ (?:\.\d{1,6000}+)?+ (?:[eE][+-]?\d{1,4}+)?+ (?![\d.eE]) )*+ )
        ( -?(\d++) (?:\.(\d++))? (?:[eE]([+-]?\d++))? )?""",
    re.VERBOSE | re.ASCII,
)
"""Group 1 skips valid JSON up to group 2, a number with over 6,000 digits in a row or over four in
its exponent. Shorter numbers are always within the limits of PostgreSQL's ``numeric``.
"""

_INTEGER_DIGITS_MAX, _DECIMAL_PLACES_MAX = 131_072, 16_383

TRANSACTION_BYTES: Final = 16 << 20
"""Body size at which a batch continues in another transaction. Compressed bodies could otherwise
expand to gigabytes in memory.
"""

TRANSACTION_WORK: Final = WORK_MAX // 4
"""Work after which a batch does the same, so that the reactor runs while the server inserts."""

_LONG_TEXT_LENGTH: Final = 1 << 20
"""Length above which the reactor may run before each pass over a body, which then has a new budget."""

_ESCAPE_SEARCH_WORK: Final = 100
_ESCAPE_MATCH_WORK: Final = 300
_LONG_NUMBER_WORK: Final = 2_000
_NUMBER_SEARCH_BYTE_WORK: Final = 75


def to_transactions(
    records: Sequence[QueueRecord], column_types: Mapping[str, str]
) -> Iterator[list[list[Any]]]:
    """Convert records to rows, and group them into transactions, usually one.

    An empty list is not a transaction, but a point at which the caller should let the reactor run.
    Raises AttemptFailedError like `to_table_row`, and MessageProcessingError for any other error.
    """
    rows, size_bytes, work = [], 0, 0
    for record in records:
        budget = WorkBudget(record.work_limit)
        try:
            for row in _convert_in_steps(record, column_types, budget):
                if row:
                    rows.append(row)
                else:
                    yield []
        except AttemptFailedError:
            raise
        except Exception as error:
            raise MessageProcessingError("encode", error) from error
        size_bytes += len(rows[-1][len(REQUIRED_COLUMNS) - 1])
        work += budget.spent
        if size_bytes >= TRANSACTION_BYTES or work >= TRANSACTION_WORK:
            yield rows
            rows, size_bytes, work = [], 0, 0
    if rows:
        yield rows


def to_table_row(
    record: QueueRecord, column_types: Mapping[str, str], budget: WorkBudget | None = None
) -> list[Any]:
    """Return the values for `column_types`, in its order: the required columns, then optional ones.

    Attributes without a column go into ``headers``. Raises AttemptFailedError if the body does not
    fit its column.
    """
    *_, row = _convert_in_steps(record, column_types, budget or WorkBudget(record.work_limit))
    return row


def _convert_in_steps(
    record: QueueRecord, column_types: Mapping[str, str], budget: WorkBudget
) -> Iterator[list[Any]]:
    """Yield an empty list between passes over a long body, and finally the row."""
    headers = combine_repeated_headers(
        (name.lower(), header_value_as_utf8(value)) for name, value in record.headers
    )
    attributes = dict(record.attributes)
    body: bytes | str = record.body
    if (body_type := column_types["body"]) != "bytea":
        try:
            body = _decode_body(record, attributes.pop("content-encoding", ""), body_type, budget)
            if body_type == "jsonb":
                for header, adapt in _JSONB_ADAPTATIONS.items():
                    if len(body) > _LONG_TEXT_LENGTH:
                        yield []
                        budget.limit = budget.spent + record.work_limit
                    original, body = body, adapt(body, budget)
                    if body != original:
                        headers[header] = "1"
        except WorkLimitError as error:
            reason = own_text(f"{error}; a bytea column stores any body")
            raise AttemptFailedError(FailureKind.REFUSED, reason) from None
    optional: list[Any] = []
    for column, type_name in column_types.items():
        if column in OPTIONAL_COLUMNS:
            text = attributes.pop(_ATTRIBUTE_BY_COLUMN[column], None)
            is_time = type_name == "timestamptz"
            optional.append(datetime.fromisoformat(text) if text and is_time else text)
    key = None
    if record.key is not None:
        key = record.key.decode("utf-8", "backslashreplace").replace("\0", "\ufffd")
    headers_json = msgspec.json.encode(headers | attributes).decode()
    yield [record.id, record.position, key, headers_json, body, *optional]


def _replace_invalid_escapes(text: str, budget: WorkBudget) -> str:
    """Replace the characters that ``jsonb`` cannot store with U+FFFD."""
    budget.charge(_ESCAPE_SEARCH_WORK * text.count(r"\u"))
    if not _ESCAPE_TO_CHECK.search(text):
        return text
    budget.charge(2 * len(text) + _ESCAPE_SEARCH_WORK * text.count("\\"))

    def replace(found: re.Match[str]) -> str:
        budget.charge(_ESCAPE_MATCH_WORK)
        return found[0] if found[1] else r"\ufffd"

    return _INVALID_IN_JSONB.sub(replace, text)


def _quote_out_of_range_numbers(text: str, budget: WorkBudget) -> str:
    """Turn numbers that ``jsonb`` cannot store, such as 1e-99999, into strings of the same text."""
    budget.charge(4 * len(text))
    octets = text.encode()
    shape = octets.translate(_NUMBER_SHAPE, b"+-")
    if not (_MANY_DIGITS in shape or _LONG_EXPONENT.search(shape)):
        return text
    budget.charge(_NUMBER_SEARCH_BYTE_WORK * len(octets))
    if compact_json(octets) is None:
        return text

    def quote(found: re.Match[str]) -> str:
        budget.charge(_LONG_NUMBER_WORK)
        skipped, number, integer, decimals, exponent = found.groups("")
        shift = float(exponent or 0)  # int() limits the number of digits
        fits = (
            len(integer) + shift <= _INTEGER_DIGITS_MAX
            and len(decimals) - shift <= _DECIMAL_PLACES_MAX
        )
        return found[0] if fits else f'{skipped}"{number}"'

    return _NEXT_LONG_NUMBER.sub(quote, text)


_JSONB_ADAPTATIONS: Final = {
    "crowd-replaced-characters": _replace_invalid_escapes,
    "crowd-quoted-numbers": _quote_out_of_range_numbers,
}
"""The changes that ``jsonb`` needs, by the header that records each."""


def _decode_body(record: QueueRecord, encoding: str, body_type: str, budget: WorkBudget) -> str:
    headers = (b"content-type", record.content_type), (b"content-encoding", encoding.encode())
    view = MessageView(b"", headers, record.body, default_charset=record.default_charset)
    view.cache.budget = budget
    try:
        is_json = body_type in _JSON
        text = _body_as_json(view, record.content_type) if is_json else view.body().decode()
        if "\0" not in text:
            return text
        reason = own_text("the body contains a NUL byte")
    except UnicodeDecodeError:
        reason = own_text("the body is not valid UTF-8")
    except WorkLimitError:
        raise
    except UnreadableBodyError as error:
        reason = ErrorText(str(error), public="the body cannot be decoded")
    advice = own_text("; a bytea column stores any body")
    raise AttemptFailedError(FailureKind.REFUSED, join_texts(reason, advice))


def _body_as_json(view: MessageView, content_type: bytes) -> str:
    """Return JSON text for a body. The server rejects it if the producer sent invalid JSON."""
    body = view.body()
    if not body:
        return "null"
    is_text = content_type[:5].lower() == b"text/"
    if is_text or view.is_form:
        charge_for_reformatting(body, view.cache.budget)
    # Clients also label JSON as a form (curl) or as text (navigator.sendBeacon).
    if view.is_form and compact_json(body) is None and (form := form_body_to_json(view)):
        return form.decode()
    if is_text and compact_json(view.utf8_body()) is None:
        return msgspec.json.encode(view.utf8_body().decode()).decode()
    if b"\0" not in body[:2]:  # otherwise it is UTF-16 or UTF-32
        try:
            return body.decode("utf-8-sig")  # whatever the declared charset (RFC 8259, 8.1)
        except UnicodeDecodeError:
            pass
    return view.utf8_body().decode()

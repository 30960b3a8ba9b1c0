"""Strict decoding of text by its declared character set. No I/O.

Labels mean what they mean to browsers (WHATWG Encoding Standard, section 4.2): ``Shift_JIS`` is
Microsoft's superset, and ``ISO-8859-1`` is Windows-1252. Text without a label is UTF-8. Bytes that
are invalid in their character set are an error: no other character set is tried, because a wrong
guess would change valid text without anybody noticing.

Only the operator can name another one, as a consumer's ``default_charset``. It applies to a body or
query that has no label and is not valid UTF-8, so it leaves the messages of other senders as they are.
"""

from __future__ import annotations

import codecs
import re
from contextlib import suppress
from contextvars import ContextVar
from encodings.aliases import aliases
from functools import partial
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.work_budget import WorkBudget

UTF8: Final = "utf-8"

INVALID_UTF8: Final = (
    "is not valid UTF-8; if its sender declares no charset, set the consumer's `default_charset`"
)

_SINGLE_BYTE_LABELS: Final = {
    **{f"iso8859_{part}": f"iso8859{part}" for part in (2, 3, 4, 5, 7, 10, 13, 14, 15, 16)},
    **{f"cp{page}": f"xcp{page}" for page in (1250, 1251, 1253, 1255, 1256, 1257, 1258)},
    "cp866": "",
    "cp874": "windows874 dos874 iso8859_11 tis_620",
    "cp1252": "xcp1252 latin_1",
    "cp1254": "xcp1254 iso8859_9",
    "iso8859_6": "iso88596e iso88596i csiso88596e csiso88596i",
    "iso8859_7": "suneugreek",
    "iso8859_8": "iso88598e iso88598i csiso88598e csiso88598i visual logical",
    "iso8859_15": "csisolatin9",
    "koi8_r": "koi koi8",
    "koi8_u": "koi8ru",
    "mac_cyrillic": "xmaccyrillic xmacukrainian",
    "mac_roman": "mac csmacintosh xmacroman",
}
_MULTI_BYTE_LABELS: Final = {
    "big5hkscs": "big5 cnbig5 xxbig5",
    "cp932": "shift_jis windows31j xsjis",
    "cp949": "euc_kr cseuckr csksc56011987 isoir149 ksc56011989 windows949",
    "euc_jp": "xeucjp cseucpkdfmtjapanese",
    "gb18030": "gbk gb2312 csgb2312 xgbk",
    "iso2022_jp_ext": "iso2022_jp",
    # ASCII is a subset of UTF-8. Browsers read other bytes as Windows-1252, which is a guess.
    UTF8: "utf_8 ascii unicode11utf8 unicode20utf8 xunicode20utf8 utf8mb4",
    "utf_16": "unicode csunicode ucs2 iso10646ucs2",
    "utf_16_be": "unicodefffe",
    "utf_16_le": "unicodefeff",
    "utf_32": "",
    "utf_32_be": "",
    "utf_32_le": "",
}
"""By Python codec: the labels that Python lacks, and the narrower codecs that it replaces.

This is an allowlist, because Python also has codecs that are not character sets, some quadratic.
"""

_JIS_CORRECTIONS: Final = str.maketrans(
    "\u301c\u2016\u2212\xa2\xa3\xac", "\uff5e\u2225\uff0d\uffe0\uffe1\uffe2"
)
_CORRECTIONS: Final = {
    "big5hkscs": str.maketrans(
        "\u2022\uff64\u203e\u223c\u2641\u2609\xa5\xa2\xa3",
        "\u2027\ufe51\xaf\uff5e\u2295\u2299\uffe5\uffe0\uffe1",
    ),
    "cp1255": {},
    "euc_jp": _JIS_CORRECTIONS,
    "gb18030": str.maketrans(
        "\ue5e5\ue7c7\u1e3f\ue78d\ue78e\ue78f\ue790\ue791\ue792\ue793\ue794\ue795\ue796"
        "\ue81e\ue826\ue82b\ue82c\ue832\ue843\ue854\ue864",
        "\u3000\u1e3f\ue7c7\ufe10\ufe12\ufe11\ufe13\ufe14\ufe15\ufe16\ufe17\ufe18\ufe19"
        "\u9fb4\u9fb5\u9fb6\u9fb7\u9fb8\u9fb9\u9fba\u9fbb",
    ),
    "iso2022_jp_ext": _JIS_CORRECTIONS,
    "koi8_u": str.maketrans("\u255d\u256c", "\u045e\u040e"),
}
"""The codecs that differ from the Encoding Standard's indexes: Python's character to the browser's."""

_ADDITIONS: Final = {
    "big5hkscs": (b"\xa3\xe1", "\N{EURO SIGN}"),
    "cp1255": (b"\xca", "\N{HEBREW POINT HOLAM HASER FOR VAV}"),
    "gb18030": (b"\x80", "\N{EURO SIGN}"),
}
"""Characters that browsers send and Python's codec lacks."""

_JIS_FIRST_BYTE: Final = {"euc_jp": 0xA1, "iso2022_jp_ext": 0x21}
"""The byte of the first row and cell of JIS X 0208, which has 94 of each."""

_CORRECTED: Final = {
    codec: re.compile(f"[{''.join(map(chr, table))}]")
    for codec, table in _CORRECTIONS.items()
    if table
}

_LABEL_BYTES_MAX: Final = 128
"""Longer labels are unknown. A form field can hold one of any length."""

_BYTE_WORK: Final = 8
_CORRECTION_WORK: Final = 400
_ADDITION_WORK: Final = 6_000
"""Work to decode a byte of a character set other than UTF-8, and to correct or add a character."""

_handler_budget: Final[ContextVar[WorkBudget | None]] = ContextVar("budget", default=None)
"""The budget of the decoding in progress. A codec passes no argument to its error handler."""

_UTF8_CHARACTER: Final = (
    rb"(?:[\xc2-\xdf]|[\xe0-\xef][\x80-\xbf]|[\xf0-\xf4][\x80-\xbf]{2})[\x80-\xbf]"
)
_UTF8_RUN: Final = re.compile(rb"(?<![\x80-\xff])(?:%b)++(?![\x80-\xff])" % _UTF8_CHARACTER)
_UTF8_WORD: Final = re.compile(
    rb"(?<![0-\xff])[0-\x7f]*+(?:%b[0-\x7f]*+)++(?![0-\xff])" % _UTF8_CHARACTER
)
"""UTF-8 amid single-byte and multi-byte text. In the latter, any byte from "0" up can end a character."""

_SEARCH_BYTE_WORK: Final = 50
_UTF8_WORD_WORK: Final = 3_000

_PUNCTUATION: Final = re.compile(r"[^a-z0-9]")


def _normalize(label: str) -> str:
    return _PUNCTUATION.sub("", label.lower())


def _build_codec_table() -> dict[str, str]:
    table = {
        _normalize(label): codec
        for codec, labels in (_SINGLE_BYTE_LABELS | _MULTI_BYTE_LABELS).items()
        for label in (codec, *labels.split())
    }
    for alias, codec in aliases.items():
        if _normalize(codec) in table:
            table.setdefault(_normalize(alias), table[_normalize(codec)])
    return table


_CODEC_BY_LABEL: Final = _build_codec_table()


def _decode_addition(codec: str, error: UnicodeError, *, is_strict: bool) -> tuple[str, int]:
    """Error handler that decodes what Python's `codec` lacks."""
    assert isinstance(error, UnicodeDecodeError)
    if (budget := _handler_budget.get()) is not None:
        budget.charge(_ADDITION_WORK)
    pair = error.object[error.start : error.start + 2]
    if codec in _ADDITIONS and pair.startswith(_ADDITIONS[codec][0]):
        return _ADDITIONS[codec][1], error.start + len(_ADDITIONS[codec][0])
    if codec in _JIS_FIRST_BYTE and len(pair) == 2:
        row, cell = (each - _JIS_FIRST_BYTE[codec] for each in pair)
        if 0 <= row < 94 and 0 <= cell < 94:
            # The NEC and IBM rows: Shift_JIS has the same index (Encoding Standard, section 12.3).
            lead, trail = divmod(row * 94 + cell, 188)
            lead += 0x81 if lead < 0x1F else 0xC1
            trail += 0x40 if trail < 0x3F else 0x41
            with suppress(UnicodeDecodeError):
                return bytes((lead, trail)).decode("cp932"), error.start + 2
    if is_strict:
        raise error
    return "\N{REPLACEMENT CHARACTER}", error.end


for _codec in _CORRECTIONS:
    codecs.register_error(f"crowd-{_codec}", partial(_decode_addition, _codec, is_strict=True))
    codecs.register_error(
        f"crowd-{_codec}-replace", partial(_decode_addition, _codec, is_strict=False)
    )


def lenient_decoder(codec: str) -> Callable[[bytes], str]:
    """Return a decoder of consecutive chunks that replaces invalid bytes. Only for searching."""
    if codec not in _CORRECTIONS:
        return codecs.getincrementaldecoder(codec)("replace").decode
    decoder = codecs.getincrementaldecoder(codec)(f"crowd-{codec}-replace")
    return lambda chunk: decoder.decode(chunk).translate(_CORRECTIONS[codec])


def find_codec(label: bytes) -> str | None:
    """Return the Python codec for a charset label: UTF-8 if it is empty, None if it is unknown."""
    if len(label) > _LABEL_BYTES_MAX:
        return None
    return _CODEC_BY_LABEL.get(_normalize(label.decode("latin-1"))) if label else UTF8


def can_be_default(label: str) -> bool:
    """Return whether `label` names a character set that extends ASCII with bytes above 127.

    Text in the others is valid UTF-8, or is recognized by its zero bytes.
    """
    codec = find_codec(label.encode()) if label.isascii() else None
    return codec is not None and not codec.startswith(("utf", "iso2022"))


def is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def is_single_byte(codec: str) -> bool:
    return codec in _SINGLE_BYTE_LABELS


def is_plain_ascii(data: bytes) -> bool:
    """Return whether `data` is the same text in every character set but UTF-16 and UTF-32."""
    return data.isascii() and b"\x1b" not in data  # ISO-2022-JP is ASCII with escape sequences


def decode_text(data: bytes, codec: str | None = UTF8, budget: WorkBudget | None = None) -> str:
    """Decode text with a result of `find_codec`. A text from a body needs a `budget`.

    Raises ValueError with a predicate such as "is not valid UTF-8", which quotes no input.
    """
    if codec is None:
        if is_plain_ascii(data):
            return data.decode()
        raise ValueError("has an unsupported charset")
    if budget is not None:
        budget.charge(len(data) * (1 if codec == UTF8 else _BYTE_WORK))
    try:
        if codec in _CORRECTIONS:
            return _decode_as_browsers_do(data, codec, budget)
        return data.decode(codec)
    except UnicodeError:
        if codec == UTF8:
            raise ValueError(INVALID_UTF8) from None
        raise ValueError(f"is not valid in its declared charset ({codec})") from None


def decode_mixed_text(
    data: bytes, codec: str | None = UTF8, budget: WorkBudget | None = None
) -> str:
    """Like `decode_text`, but decode each word that is valid UTF-8 as UTF-8.

    A word can be valid by chance, so this only shows whether a result depends on the character set.
    """
    if codec is None or codec.startswith("utf") or data.decode(errors="ignore").isascii():
        return decode_text(data, codec, budget)
    if budget is not None:
        budget.charge(_SEARCH_BYTE_WORK * len(data))
    texts: list[str] = []
    start = 0
    for word in (_UTF8_RUN if is_single_byte(codec) else _UTF8_WORD).finditer(data):
        if budget is not None:
            budget.charge(_UTF8_WORD_WORK)
        if is_utf8(word[0]):  # the pattern also matches surrogates and overlong forms
            texts += decode_text(data[start : word.start()], codec, budget), word[0].decode()
            start = word.end()
    return "".join(texts) + decode_text(data[start:], codec, budget)


def _decode_as_browsers_do(data: bytes, codec: str, budget: WorkBudget | None) -> str:
    token = _handler_budget.set(budget)
    try:
        text = data.decode(codec, f"crowd-{codec}")
    finally:
        _handler_budget.reset(token)
    if codec not in _CORRECTED or not _CORRECTED[codec].search(text):
        return text
    table: dict[int, Any] = _CORRECTIONS[codec]
    if budget is not None:
        budget.charge(_BYTE_WORK * len(text))
        budget.charge(_CORRECTION_WORK * sum(text.count(chr(each)) for each in table))
    return _CORRECTED[codec].sub(lambda found: chr(table[ord(found[0])]), text)


def decode_header_value(value: bytes) -> str:
    """Decode a header as UTF-8, or else in HTTP's historical ISO-8859-1 (RFC 9110, section 5.5).

    Raises ValueError for damaged UTF-8, which has both valid and invalid multi-byte sequences.
    """
    try:
        return value.decode()
    except UnicodeDecodeError:
        if not value.decode(errors="ignore").isascii():
            raise ValueError("is not valid UTF-8") from None
    return decode_text(value, "cp1252")

"""Strict decoding of text by its declared character set. No I/O.

Labels mean what they mean to browsers (WHATWG Encoding Standard, section 4.2): ``Shift_JIS`` is
Microsoft's superset, and ``ISO-8859-1`` is Windows-1252. Text without a label is UTF-8. Bytes that
are invalid in their character set are an error: no other character set is tried, because a wrong
guess would change valid text without anybody noticing.
"""

from __future__ import annotations

import re
from encodings.aliases import aliases
from typing import Final

UTF8: Final = "utf-8"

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
    "iso2022_jp": "",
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


def find_codec(label: bytes) -> str | None:
    """Return the Python codec for a charset label: UTF-8 if it is empty, None if it is unknown."""
    return _CODEC_BY_LABEL.get(_normalize(label.decode("latin-1"))) if label else UTF8


def is_single_byte(codec: str) -> bool:
    return codec in _SINGLE_BYTE_LABELS


def is_plain_ascii(data: bytes) -> bool:
    """Return whether `data` is the same text in every character set but UTF-16 and UTF-32."""
    return data.isascii() and b"\x1b" not in data  # ISO-2022-JP is ASCII with escape sequences


def decode_text(data: bytes, codec: str | None = UTF8) -> str:
    """Decode text with a result of `find_codec`.

    Raises ValueError with a predicate such as "is not valid UTF-8", which quotes no input.
    """
    if codec is None:
        if is_plain_ascii(data):
            return data.decode()
        raise ValueError("has an unsupported charset")
    try:
        return data.decode(codec)
    except UnicodeDecodeError:
        if codec == UTF8:
            raise ValueError("is not valid UTF-8, and declares no other charset") from None
        raise ValueError(f"is not valid in its declared charset ({codec})") from None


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

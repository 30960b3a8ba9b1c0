"""Masking of a stored request's credentials in a consumer's error that quotes them. No I/O.

`crowd.model.credential_mask` decides what a credential is. Errors are stored unmasked, so this runs
when one is shown. A client chooses the values, and nodes run this on the reactor. So unlike
``crowd.delivery.redaction``, it compiles no pattern for a value, but masks a whole word of the error.
"""

from __future__ import annotations

import html
import re
from base64 import b64decode, b64encode
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from crowd.model.credential_mask import REDACTED, CredentialMask

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

WITHHELD: Final = "(may quote credentials; use --json)"
"""Replaces an error whose request is not available."""

CUT_LENGTH_MIN: Final = 200
"""A node may have cut off an error text of this length, even within a credential."""

_SECRET_PART: Final = re.compile(r'[^\s=;,&?"]{8,}')
"""A token, or the value of a cookie or parameter. Shorter ones would also match ordinary words."""

_PREFIX_LENGTH: Final = 16
"""A credential is recognized by this many characters, because a consumer may shorten a long one."""

_WORD: Final = re.compile(r'[^\s=,?"\0]+')
_CODE_ESCAPE: Final = re.compile(r"\\(?:u([0-9a-fA-F]{4})|x([0-9a-fA-F]{2}))")
_CUT_ESCAPE: Final = re.compile(r"(?:%\w?|&#?\w*|\\[ux]\w{0,3})\Z")
_ESCAPE_LAYERS: Final = 2

_MARK: Final = "\0"
"""Stands for the mask until the end, because a credential may be a part of the mask."""

_USUAL_NAMES: Final = CredentialMask()
"""For responses of nodes up to 0.4, which do not mask requests themselves."""


class EchoMask:
    """Masks the credentials of `message`, as the admin API describes it. None withholds each error."""

    def __init__(self, message: Mapping[str, Any] | None, mask: str = REDACTED) -> None:
        self._has_message = message is not None
        self._mask = mask
        secrets = set() if message is None else _credentials_of(message)
        self.secrets = sorted(secrets, key=lambda each: (-len(each), each))
        encoded = {b64encode(each.encode()).decode().rstrip("=") for each in secrets}
        unescaped = {each.replace("\\", "") for each in secrets}
        self._prefixes = {each[:_PREFIX_LENGTH] for each in unescaped | encoded} - {""}
        self._lengths = set(map(len, self._prefixes))

    def mask_error(self, text: str) -> str:
        """Return `text` without the credentials, even if they are escaped, in base64 or cut off."""
        if not (text and self._has_message):
            return text and WITHHELD
        may_be_cut = len(text) >= CUT_LENGTH_MIN
        for secret in self.secrets:
            text = text.replace(secret, _MARK)

        def mask_word(word: re.Match[str]) -> str:
            is_cut = may_be_cut and word.end() == len(text)
            found = (self._has_credential(each, is_cut=is_cut) for each in _readings_of(word[0]))
            return _MARK if any(found) else word[0]

        return _WORD.sub(mask_word, text).replace(_MARK, self._mask)

    def _has_credential(self, word: str, *, is_cut: bool) -> bool:
        plain = word.replace("\\", "")
        parts = (plain[at : at + n] for n in self._lengths for at in range(len(plain) - n + 1))
        if not self._prefixes.isdisjoint(parts):
            return True
        if not is_cut:
            return False
        plain = _CUT_ESCAPE.sub("", word).replace("\\", "")
        starts = range(max(0, len(plain) - _PREFIX_LENGTH), len(plain))
        ends = tuple(plain[at:] for at in starts if not plain[at - 1 : at].isalnum())
        return any(each.startswith(ends) for each in self._prefixes)


def mask_attempts(consumer: dict[str, Any], mask_error: Callable[[str], str]) -> None:
    """Mask the errors of a consumer of ``/api/why/ID`` in place."""
    # The last text is the longest, and `why` cites it.
    for attempt in reversed(consumer["last"]):
        field = "answer" if attempt["status"] is None else "said"
        text = attempt[field]
        attempt[field] = mask_error(text)
        if field == "answer":
            consumer["why"] = consumer["why"].replace(text, attempt[field])


def _credentials_of(message: Mapping[str, Any]) -> set[str]:
    masked = message.get("masked_headers") or _USUAL_NAMES.mask_headers(message["headers"])
    target = message.get("masked_target") or _USUAL_NAMES.mask_url(message["target"])
    headers = zip(message["headers"], masked, strict=True)
    pairs = [(value, shown or "") for (_, value), (_, shown) in headers]
    secrets: set[str] = set()
    for value, shown in [(message["target"], target), *pairs]:
        secrets |= {*_SECRET_PART.findall(value)} - {*_SECRET_PART.findall(shown)}
        if value != shown and value[:6].lower() == "basic ":
            with suppress(ValueError):  # some APIs take the key as the user, so both parts count
                secrets.update(
                    _SECRET_PART.findall(b64decode(value[6:]).decode().replace(":", " ", 1))
                )
    decoded = set(map(unquote, secrets))
    # A decoded value, such as a cookie with JSON, can span several words of an error.
    return secrets.union(decoded, *map(_SECRET_PART.findall, decoded))


def _readings_of(word: str) -> set[str]:
    """Return `word`, and what it is without each layer of URL, HTML and string escapes."""
    readings = {word}
    for _ in range(_ESCAPE_LAYERS):
        word = html.unescape(unquote(word))
        word = _CODE_ESCAPE.sub(lambda code: chr(int(code[1] or code[2], 16)), word)
        readings.add(word)
    return readings

"""Redaction of a consumer's configured secrets from the errors that it returns.

Debug pages and proxies echo request headers, and an error is stored with its dead letter, replicated
and backed up. So each sender redacts an error before anything else receives it.

Unlike message contents (``crowd.model.disclosure``), secrets are known and can be searched for.
Encoders disagree on which characters to escape, so a secret is matched by character: an ASCII letter
or digit as itself, and any other in each spelling of `_spellings_of`. Not recognized: a secret that
is escaped in three layers, or whose letters are escaped.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from codecs import BOM_UTF8
from functools import cached_property, lru_cache
from html.entities import html5
from itertools import starmap, takewhile
from operator import eq
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from crowd.credentials.signing import ASYMMETRIC, SYMMETRIC
from crowd.delivery.scheduling.outcome import AttemptFailure
from crowd.model.command import DETAIL_LENGTH_MAX
from crowd.model.disclosure import ErrorText

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from crowd.credentials.signing import Secret
    from crowd.delivery.scheduling.outcome import AttemptResult

REDACTED: Final = b"[redacted]"

SHORT_BYTES_MAX: Final = 3
"""A secret this short is redacted only as a whole word, because it occurs inside many others."""

PREFIX_BYTES: Final = 16
"""A secret is recognized by this many leading bytes, because a consumer may shorten a long one."""

DISTINCT_BYTES_MIN: Final = 16
"""A token that starts like a secret is another one only if this much of the secret is left over."""

IN_HEADER_BYTES_MIN: Final = 8
"""The shortest secret that is redacted from a response header."""

_TAIL_BYTES: Final = 8

MATCHED_BYTES_MAX: Final = 128 << 10
"""Work on the occurrences of one form, at which the rest of the text is redacted unread: about 4,000
short ones, or 10 ms. Only a response that is relayed to a waiting client is long enough.
"""

ERRORS_PER_STEP: Final = 500
"""Errors of one batch that are redacted without a pause: about 20 ms, and a batch's default size."""

_MATCH_OVERHEAD_BYTES: Final = 32

_WINDOW_BYTES: Final = 2048
_SEARCH_DISCOUNT: Final = 8
"""A pattern is searched for in windows, whose bytes count this much less than matched ones. So at
least 1 MiB without a secret is read, even if it is full of parts of one.
"""

_SPELLING_BYTES_MAX: Final = 48
"""The longest spelling of one character: HTML's longest entity has 33 bytes, and two to escape."""

_CACHED_MAX: Final = 1024
"""Compiling a form takes milliseconds. A consumer has about ten, and they share their characters."""

_PIECE: Final = re.compile(r"[A-Za-z0-9]+|.", re.DOTALL)
_CUT_ESCAPE: Final = rb"[%%\\&\x80-\xff][%%\\&;#\w\x80-\xff]{0,%d}\Z" % _SPELLING_BYTES_MAX
_REST_OF_WORD: Final = re.compile(rb"[^\s\"'<>,]*")
_TOKEN_CONTINUES: Final = re.compile(rb"\.?[A-Za-z0-9_+/-]")
_AUTH_SCHEME: Final = re.compile(rb"[A-Za-z-]+ +")


class _Form:
    """A secret or its base64, and the patterns that find its first `PREFIX_BYTES`, the *prefix*."""

    def __init__(self, value: bytes) -> None:
        self.value = value
        self._prefix = _characters(value)[: len(value[:PREFIX_BYTES].decode("utf-8", "replace"))]
        self._anchor = max(re.findall(rb"[A-Za-z0-9]*", value[:PREFIX_BYTES]), key=len)

    @cached_property
    def prefix_pattern(self) -> re.Pattern[bytes]:
        return re.compile(b"".join(_spellings_of(each).pattern for each in self._prefix))

    @cached_property
    def _cut_prefix_pattern(self) -> re.Pattern[bytes]:
        pattern = b""
        for char in reversed(self._prefix):
            cut = b"" if char.isascii() and char.isalnum() else b"|" + _CUT_ESCAPE
            pattern = rb"(?:%b(?:\Z|%b)%b)" % (_spellings_of(char).pattern, pattern or b"(?!)", cut)
        return re.compile(pattern)

    @cached_property
    def _pieces(self) -> list[tuple[bytes, re.Pattern[bytes] | None]]:
        """Runs of letters and digits, and the other characters with their spellings."""
        pieces = [_bytes(each) for each in _PIECE.findall(_characters(self.value))]
        return [
            (each, None if each.isalnum() else _spellings_of(_characters(each))) for each in pieces
        ]

    def skip(self, text: bytes, start: int) -> int:
        """Return the first offset from `start` on at which the prefix may be, or -1.

        Its longest run of letters and digits is much faster to search for than its pattern.
        """
        if start >= len(text) or (anchor := text.find(self._anchor, start)) < 0:
            return -1
        return max(start, anchor - self.value.index(self._anchor) * _SPELLING_BYTES_MAX)

    def find_cut(self, text: bytes) -> re.Match[bytes] | None:
        """Find the longest end of `text` that spells a part of the prefix."""
        earliest = len(text) - len(self._prefix) * _SPELLING_BYTES_MAX
        return self._cut_prefix_pattern.search(text, max(0, earliest))

    def follow(self, text: bytes, start: int) -> tuple[int, bytes]:
        """Return where `text` stops spelling the form from `start` on, and the rest of the form."""
        if text.startswith(self.value, start):  # even if it contains what looks like an escape
            return start + len(self.value), b""
        ends, size = {start}, 0
        for piece, spellings in self._pieces:
            following = set()
            for end in ends:
                if text.startswith(piece, end):
                    following.add(end + len(piece))
                found = spellings.match(text, end) if spellings else None
                while found:
                    following.add(found.end())
                    if piece not in b"%&\\":
                        break
                    # "%25" is an escaped "%", or a "%" before "25".
                    found = found.re.match(text, end, found.end() - 1)
            if not following:
                end = max(ends)
                pairs = zip(text[end : end + len(piece)], piece, strict=False)
                common = sum(takewhile(bool, starmap(eq, pairs)))
                return end + common, self.value[size + common :]
            ends, size = following, size + len(piece)
        return max(ends), b""


_cached_form: Final = lru_cache(_CACHED_MAX)(_Form)


def redact_secrets(text: bytes, secrets: Iterable[Secret], *, is_truncated: bool) -> bytes:
    """Replace the secrets in `text`. If it `is_truncated`, it may end with the start of one."""
    return _redact_forms(text, _all_forms(secrets), is_truncated=is_truncated)


def redact_headers(
    headers: Iterable[tuple[bytes, bytes]], secrets: Iterable[Secret], labels: Iterable[Secret]
) -> list[tuple[bytes, bytes]]:
    """Replace the secrets in header values, except short ones and those that are `labels`.

    A client acts on headers, and a tenant's name or a short word can rightly be in a ``Location``.
    """
    forms = _all_forms(secrets) - _all_forms(labels)
    forms = {each for each in forms if len(each.value) >= IN_HEADER_BYTES_MIN}
    return [(name, _redact_forms(value, forms, is_truncated=False)) for name, value in headers]


def _all_forms(secrets: Iterable[Secret]) -> set[_Form]:
    return {_cached_form(form) for secret in secrets for form in _forms_of(secret)}


def _redact_forms(text: bytes, forms: set[_Form], *, is_truncated: bool) -> bytes:
    spans = [span for form in forms for span in _find_spans(text, form)]
    if is_truncated:
        spans += [found.span() for form in forms if (found := form.find_cut(text))]
    parts, end = [], 0
    for start, stop in sorted(spans):
        if start >= end:  # otherwise it overlaps the previous span, and extends it
            parts += [text[end:start], REDACTED]
        end = max(end, stop)
    return b"".join([*parts, text[end:]]) if parts else text


def redact_results(
    results: list[AttemptResult], secrets: Callable[[], Sequence[Secret]], clock: Any
) -> list[AttemptResult] | Deferred[list[AttemptResult]]:
    """Redact a batch's results. Messages that share one result object still do afterwards.

    The reactor runs after every `ERRORS_PER_STEP` errors, so use this in a Deferred's callback.
    """
    errors = {
        id(each): each for each in results if isinstance(each, AttemptFailure) or each.body_excerpt
    }
    if not errors:
        return results
    forms = _all_forms(secrets())  # once, because a bulk response has an error for each message

    async def redact_in_steps() -> list[AttemptResult]:
        redacted: dict[int, AttemptResult] = {}
        for key, error in errors.items():
            if redacted and len(redacted) % ERRORS_PER_STEP == 0:
                await deferLater(clock, 0)
            redacted[key] = _redact_result(error, forms)
        return [redacted.get(id(each), each) for each in results]

    return Deferred.fromCoroutine(redact_in_steps())


def _redact_result(result: AttemptResult, forms: set[_Form]) -> AttemptResult:
    if isinstance(result, AttemptFailure):
        reason = _redact_forms_in_text(result.reason, forms, is_truncated=False)
        return result if reason is result.reason else replace(result, reason=reason)
    is_truncated = len(result.body_excerpt) >= DETAIL_LENGTH_MAX
    excerpt = _redact_forms(result.body_excerpt, forms, is_truncated=is_truncated)
    return result if excerpt is result.body_excerpt else replace(result, body_excerpt=excerpt)


def redact_text(text: str, secrets: Iterable[Secret], *, is_truncated: bool = False) -> str:
    """Return `text` without the secrets, and with the same public form."""
    return _redact_forms_in_text(text, _all_forms(secrets), is_truncated=is_truncated)


def _redact_forms_in_text(text: str, forms: set[_Form], *, is_truncated: bool) -> str:
    if isinstance(text, ErrorText) and text == text.public:
        return text  # crowd's own wording, in which a short password may be an ordinary word
    before = text.encode("utf-8", "replace")
    after = _redact_forms(before, forms, is_truncated=is_truncated)
    if after is before:
        return text
    full = after.decode("utf-8", "replace")
    return ErrorText(full, public=text.public) if isinstance(text, ErrorText) else full


def _forms_of(secret: Secret) -> Iterator[bytes]:
    """Yield a secret and its base64, also without a prefix such as "Bearer " or "whsec_"."""
    whole = secret.reveal().removeprefix(BOM_UTF8).strip()
    scheme = _AUTH_SCHEME.match(whole)
    bare = whole[scheme.end() :] if scheme else whole.removeprefix(SYMMETRIC)
    for value in {whole, bare.removeprefix(ASYMMETRIC)} - {b""}:
        yield value
        yield b64encode(value).rstrip(b"=")


def _characters(value: bytes) -> str:
    return value.decode("utf-8", "surrogateescape")


def _bytes(characters: str) -> bytes:
    return characters.encode("utf-8", "surrogateescape")


@lru_cache(_CACHED_MAX)
def _spellings_of(char: str) -> re.Pattern[bytes]:
    """Return the pattern for a character as itself, or in one or two layers of escapes."""
    raw = _bytes(char)
    if raw.isalnum():
        return re.compile(raw)
    # The lookahead spares a search from trying every branch at every letter.
    return re.compile(b"(?![A-Za-z0-9])" + _bytes(_either(_branches(char, layers=2))))


@lru_cache(_CACHED_MAX)
def _branches(char: str, layers: int) -> tuple[str, ...]:
    """Return patterns for a character as URLs, JSON, strings and HTML escape it up to `layers` times.

    An outer layer escapes the punctuation of an inner one: a quote is ``&quot;`` in HTML, and that
    is ``%26quot%3B`` in a URL. The character itself comes last, because "%", "&" and a backslash
    also start their own escapes.
    """
    raw = _bytes(char)
    if not layers or raw.isalnum():
        return (re.escape(char),)

    def outer(punctuation: str) -> str:
        return _either(_branches(punctuation, layers - 1))

    read = raw.decode("utf-8", "replace")  # as encoders read an invalid byte
    units = read.encode("utf-16-be").hex(" ", 2).split()
    names = [name[:-1] for name, each in html5.items() if each == read and name.endswith(";")]
    number = f"{outer('#')}(?:0{{0,6}}{ord(read)}|x0{{0,6}}{ord(read):x})"
    escapes = {
        "%": [raw.hex("%").replace("%", outer("%"))],
        "\\": [
            "u" + (outer("\\") + "u").join(units),
            "x" + raw.hex(" ").replace(" ", outer("\\") + "x"),
            outer(json.dumps(read, ensure_ascii=False)[-2]),  # itself, or the "n" of a newline
        ],
        "&": [_either([number, *names]) + outer(";")],
    }
    # The longest match comes first: a backslash is "%5C%5C" as well as "%5C".
    starts = sorted(escapes, key=lambda start: start != char)
    branches = [f"{outer(start)}(?i:{'|'.join(escapes[start])})" for start in starts]
    plus = _branches("+", layers - 1) if char == " " else ()
    return (*branches, *plus, *map(re.escape, sorted({char, read})))


def _either(patterns: Sequence[str]) -> str:
    return patterns[0] if len(patterns) == 1 else f"(?:{'|'.join(patterns)})"


def _find_spans(text: bytes, form: _Form) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each occurrence of `form`, complete or not."""
    end, bytes_left = 0, MATCHED_BYTES_MAX
    while (first := form.skip(text, end)) >= 0:
        last = first + _WINDOW_BYTES
        prefix = form.prefix_pattern.search(text, first, last + PREFIX_BYTES * _SPELLING_BYTES_MAX)
        start, is_secret = prefix.start() if prefix else last, True
        bytes_left -= (start - first) // _SEARCH_DISCOUNT
        if bytes_left <= 0:
            yield first, len(text)
            return
        if prefix is None:
            end = last
            continue
        end, missing = form.follow(text, start)
        if missing:
            # The rest of the secret may follow in an unknown encoding.
            end = max(end, prefix.end())
            rest = _REST_OF_WORD.match(text, end, end + bytes_left)
            assert rest is not None, "the pattern matches an empty string"
            end, is_secret = rest.end(), not _is_another_token(rest[0], missing)
        bytes_left -= _MATCH_OVERHEAD_BYTES + end - start
        if bytes_left <= 0:
            yield start, len(text)
            return
        is_inside_word = text[start - 1 : start].isalnum() or text[end : end + 1].isalnum()
        if not is_secret:
            end = start + 1  # the secret itself may follow within the same word
        elif len(form.value) > SHORT_BYTES_MAX or not is_inside_word:
            yield start, end


def _is_another_token(rest_of_word: bytes, rest_of_secret: bytes) -> bool:
    """Return whether a word that begins like a secret goes on as a different token.

    All JWTs of an issuer share their header and often their first claims, and API keys share a
    prefix. A secret that was shortened or re-encoded instead goes on with ``...``, ``%`` or a
    backslash, has other punctuation in place of its own, or still has its end.
    """
    return (
        len(rest_of_secret) >= DISTINCT_BYTES_MIN
        and _TOKEN_CONTINUES.match(rest_of_word) is not None
        and (rest_of_word[:1].isalnum() or rest_of_secret[:1].isalnum())
        and rest_of_secret[-_TAIL_BYTES:] not in rest_of_word
    )

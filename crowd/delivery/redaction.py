"""Redaction of a consumer's configured secrets from the errors that it returns.

Debug pages and proxies echo request headers, and an error is stored with its dead letter, replicated
and backed up. So each sender redacts an error before anything else receives it.

Unlike message contents (``crowd.model.disclosure``), secrets are known and can be searched for.
Not recognized: a secret in an encoding that `_encodings_of` lacks.
"""

from __future__ import annotations

import html
import json
import re
from base64 import b64encode
from codecs import BOM_UTF8
from itertools import starmap, takewhile
from operator import eq
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, quote_plus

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

_REST_OF_WORD: Final = re.compile(rb"[^\s\"'<>,]*")
_TOKEN_CONTINUES: Final = re.compile(rb"\.?[A-Za-z0-9_+/-]")
_PERCENT_ESCAPE: Final = re.compile("%[0-9A-F]{2}")
_AUTH_SCHEME: Final = re.compile(rb"[A-Za-z-]+ +")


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
    forms = {each for each in forms if len(each) >= IN_HEADER_BYTES_MIN}
    return [(name, _redact_forms(value, forms, is_truncated=False)) for name, value in headers]


def _all_forms(secrets: Iterable[Secret]) -> set[bytes]:
    return {form for secret in secrets for form in _forms_of(secret)}


def _redact_forms(text: bytes, forms: set[bytes], *, is_truncated: bool) -> bytes:
    starts = {form: text.find(form[:PREFIX_BYTES]) for form in forms}
    spans = [span for form, at in starts.items() if at >= 0 for span in _find_spans(text, form, at)]
    if is_truncated:
        spans += [(len(text) - size, len(text)) for form in forms if (size := _overlap(text, form))]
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


def _redact_result(result: AttemptResult, forms: set[bytes]) -> AttemptResult:
    if isinstance(result, AttemptFailure):
        reason = _redact_forms_in_text(result.reason, forms, is_truncated=False)
        return result if reason is result.reason else replace(result, reason=reason)
    is_truncated = len(result.body_excerpt) >= DETAIL_LENGTH_MAX
    excerpt = _redact_forms(result.body_excerpt, forms, is_truncated=is_truncated)
    return result if excerpt is result.body_excerpt else replace(result, body_excerpt=excerpt)


def redact_text(text: str, secrets: Iterable[Secret], *, is_truncated: bool = False) -> str:
    """Return `text` without the secrets, and with the same public form."""
    return _redact_forms_in_text(text, _all_forms(secrets), is_truncated=is_truncated)


def _redact_forms_in_text(text: str, forms: set[bytes], *, is_truncated: bool) -> str:
    if isinstance(text, ErrorText) and text == text.public:
        return text  # crowd's own wording, in which a short password may be an ordinary word
    before = text.encode("utf-8", "replace")
    after = _redact_forms(before, forms, is_truncated=is_truncated)
    if after is before:
        return text
    full = after.decode("utf-8", "replace")
    return ErrorText(full, public=text.public) if isinstance(text, ErrorText) else full


def _forms_of(secret: Secret) -> Iterator[bytes]:
    """Yield the encodings of a secret, also without a prefix such as "Bearer " or "whsec_"."""
    whole = secret.reveal().removeprefix(BOM_UTF8).strip()
    scheme = _AUTH_SCHEME.match(whole)
    bare = whole[scheme.end() :] if scheme else whole.removeprefix(SYMMETRIC)
    for value in {whole, bare.removeprefix(ASYMMETRIC)} - {b""}:
        yield from _encodings_of(value)


def _encodings_of(value: bytes) -> Iterator[bytes]:
    yield value
    yield b64encode(value).rstrip(b"=")
    for url_encoded in (quote(value), quote(value, safe=""), quote_plus(value)):
        yield url_encoded.encode()
        yield _PERCENT_ESCAPE.sub(lambda found: found[0].lower(), url_encoded).encode()
    text = value.decode("utf-8", "replace")
    in_json = json.dumps(text)[1:-1]
    yield in_json.encode()
    yield in_json.replace("/", "\\/").encode()  # as PHP writes it
    yield html.escape(text).encode()


def _find_spans(text: bytes, form: bytes, first: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each occurrence of `form` from `first` on, complete or not."""
    end, bytes_left = first, MATCHED_BYTES_MAX
    while (start := text.find(form[:PREFIX_BYTES], end)) >= 0:
        end, is_secret = start + len(form), True
        if not text.startswith(form, start):
            pairs = zip(text[start:end], form, strict=False)
            common = sum(takewhile(bool, starmap(eq, pairs)))
            # The rest of the secret may follow in an unknown encoding.
            rest = _REST_OF_WORD.match(text, start + common, start + common + bytes_left)
            assert rest is not None, "the pattern matches an empty string"
            end, is_secret = rest.end(), not _is_another_token(rest[0], form[common:])
        bytes_left -= _MATCH_OVERHEAD_BYTES + end - start
        if bytes_left <= 0:
            yield start, len(text)
            return
        is_inside_word = text[start - 1 : start].isalnum() or text[end : end + 1].isalnum()
        if not is_secret:
            end = start + 1  # the secret itself may follow within the same word
        elif len(form) > SHORT_BYTES_MAX or not is_inside_word:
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


def _overlap(text: bytes, form: bytes) -> int:
    """Return the length of the longest end of `text` that is too short for `_find_spans`."""
    if text.find(form[0], -PREFIX_BYTES) < 0:
        return 0
    sizes = range(min(len(form), PREFIX_BYTES) - 1, 0, -1)
    return next((size for size in sizes if text.endswith(form[:size])), 0)

"""Allowlist of the error text that may appear in the log and in responses without the admin token.

Error text often quotes a message: PostgreSQL repeats the value that it rejected, and so does
Python's ``int``. No pattern can find such quotations, so text is classified by its type instead:

- A plain `str` is private. So is the result of formatting or slicing any string.
- An `ErrorText` has a public form, which consists of crowd's own wording and error codes.
- An exception's text is private, unless its class is in `_PUBLIC_ERRORS`.

Invariant: text that nobody has classified is withheld. The rule is in docs/reference/redaction.md.
"""

from __future__ import annotations

import errno
from typing import Final

from crowd.model.errors import AttemptFailedError, FatalError, NoSpaceError, SecretUnreadableError

_PUBLIC_ERRORS: Final = (AttemptFailedError, FatalError, NoSpaceError, SecretUnreadableError)
"""Exceptions whose text crowd writes itself. To quote another program, they take an `ErrorText`."""


class ErrorText(str):
    """The full text of an error, and the `public` form that replaces it without the admin token."""

    __slots__ = ("public",)
    public: str

    def __new__(cls, full: str, *, public: str) -> ErrorText:  # noqa: PYI034  it has no subclasses
        text = super().__new__(cls, full)
        text.public = public
        return text


def own_text(text: str) -> ErrorText:
    """Mark `text` as public: crowd's own wording, with only numbers and configured names in it."""
    return text if isinstance(text, ErrorText) else ErrorText(text, public=text)


def public_form(text: str) -> str:
    """Return the public form of `text`, or "" if it has none."""
    return text.public if isinstance(text, ErrorText) else ""


def join_texts(*parts: str) -> ErrorText:
    """Concatenate texts and their public forms. Plain strings are left out of the public form."""
    return ErrorText("".join(parts), public="".join(map(public_form, parts)))


def public_exception_text(error: BaseException | None) -> str:
    """Return what may be shown of an exception's text, or "" if nothing may."""
    if isinstance(error, AttemptFailedError):
        return own_text(error.detail).public
    if isinstance(error, _PUBLIC_ERRORS):
        return str(error)
    # Subclasses such as ssl.SSLError keep unrelated codes in `errno`.
    is_system_error = isinstance(error, OSError) and type(error).__module__ == "builtins"
    number = getattr(error, "errno", None)
    return errno.errorcode.get(number, "") if is_system_error and isinstance(number, int) else ""


def describe_exception(error: BaseException | None) -> ErrorText:
    """Return an exception's class and text. The public form may have only the class."""
    name, public = type(error).__name__, public_exception_text(error)
    return ErrorText(f"{name}: {error}", public=f"{name}: {public}" if public else name)

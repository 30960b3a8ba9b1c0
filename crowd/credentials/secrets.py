"""Loads and periodically reloads secrets from files and environment variables.

Definitions and policies contain only references (``file:/path`` or ``env:NAME``), which each node
resolves locally. ``crowd.credentials.signing`` parses keys for outgoing requests, and
``crowd.producers.admission.signatures`` for incoming ones.

Invariant: a secret never appears in a repr, an error message or the frames of a traceback.
"""

from __future__ import annotations

import os
import stat
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

from crowd.config.encoding import strip_secret_bom
from crowd.credentials.signing import Secret, parse_signing_key
from crowd.model.errors import SecretUnreadableError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


READ_EVERY_S: Final = 60.0
"""Reload interval: every node picks up a changed secret file within a minute, without a signal."""

READ_AGAIN_S: Final = 1.0
"""Delay before an unreadable secret is read again, matching the delay of a first retry."""

FILE_BYTES_MAX: Final = 4096
"""Maximum size of a secret file. Secrets are far shorter, so a larger file is the wrong file."""


class SecretKeyring[ParsedKey]:
    """Cache of the secret keys of one consumer or route, reloaded every `READ_EVERY_S`.

    Reads block the reactor thread. They cover a few small files once a minute, which the
    documentation requires to be on a local disk.
    """

    def __init__(
        self,
        references: Sequence[str],
        seconds: Callable[[], float],
        getenv: Callable[[str], str | None] = os.getenv,
        parse: Callable[[Secret], ParsedKey] = parse_signing_key,  # type: ignore[assignment]  # the default key type
        on_error: Callable[[SecretUnreadableError], None] = lambda _: None,
    ) -> None:
        """Create a keyring that reads on first use. `seconds` is a monotonic clock.

        `parse` turns a secret into a key, or raises a ValueError that does not reveal it.
        `on_error` is called at most once per `READ_AGAIN_S`. `getenv` looks up one environment
        variable: the whole environment is never passed, because a traceback could print all of its
        secrets.
        """
        self._references = tuple(references)
        self._seconds = seconds
        self._getenv = getenv
        self._parse = parse
        self._on_error = on_error
        self._keys: tuple[ParsedKey, ...] = ()
        # An attempt in flight may still use the value from before a rotation.
        self._recent: dict[str, deque[Secret]] = {each: deque(maxlen=2) for each in references}
        self._error: SecretUnreadableError | None = None
        self._read_at_s = self._last_read_s = float("-inf")

    def get_or_reload_keys(self) -> tuple[ParsedKey, ...]:
        """Return one key per reference, in order.

        Raises SecretUnreadableError if any is unreadable. Previously loaded keys are not used then,
        so a revoked secret stops signing.
        """
        if not self._references:
            return ()
        now_s = self._seconds()
        if now_s >= self._read_at_s:
            self._reload(now_s)
        if self._error is not None:
            raise self._error.with_traceback(None)
        return self._keys

    def reload_on_next_use(self) -> None:
        """Reread the secrets early, after a server rejected them; at most once a second."""
        self._read_at_s = self._last_read_s + READ_AGAIN_S

    def recent_secrets(self, reference: str | None = None) -> list[Secret]:
        """Return the current and previous values of one reference or of all, for redaction."""
        references = self._references if reference is None else (reference,)
        return [secret for each in references for secret in self._recent[each]]

    def _parse_and_remember(self, reference: str, secret: Secret) -> ParsedKey:
        key, recent = self._parse(secret), self._recent[reference]
        if not recent or recent[-1].reveal() != secret.reveal():
            recent.append(secret)
        return key

    def _reload(self, now_s: float) -> None:
        self._last_read_s = now_s
        try:
            self._keys = tuple(
                [
                    load_secret_key(each, self._getenv, partial(self._parse_and_remember, each))
                    for each in self._references
                ]
            )
        except SecretUnreadableError as error:
            self._keys, self._error = (), error
            self._read_at_s = now_s + READ_AGAIN_S
            self._on_error(error)
        else:
            self._error = None
            self._read_at_s = now_s + READ_EVERY_S


def load_secret_key[ParsedKey](
    reference: str, getenv: Callable[[str], str | None], parse: Callable[[Secret], ParsedKey]
) -> ParsedKey:
    """Parse the secret at ``file:/path`` or ``env:NAME``. Raises SecretUnreadableError."""
    try:
        return parse(_read_secret(reference, getenv))
    except OSError as error:
        raise SecretUnreadableError(reference, error.strerror or "read failed") from None
    except ValueError as error:
        raise SecretUnreadableError(reference, str(error)) from None


def _read_secret(reference: str, getenv: Callable[[str], str | None]) -> Secret:
    kind, _, name = reference.partition(":")
    if kind == "env":
        if getenv(name) is None:
            raise ValueError("the environment variable is not set")
        return Secret(os.fsencode(getenv(name) or ""))
    if kind == "file":
        return _read_file(name)
    raise ValueError("expected file:/path or env:NAME")


def _read_file(path: str) -> Secret:
    # Non-blocking, in case the path is a FIFO without a writer.
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise ValueError("expected a regular file")
        secret = Secret(os.read(fd, FILE_BYTES_MAX + 1))
    finally:
        os.close(fd)
    if len(secret.reveal()) > FILE_BYTES_MAX:
        raise ValueError(f"expected at most {FILE_BYTES_MAX:,} bytes")
    return Secret(strip_secret_bom(secret.reveal()))

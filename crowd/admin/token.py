"""The admin port's bearer token.

The token is 32 random bytes in hexadecimal, stored in the file ``token`` in the node's directory
and readable only by its owner. It is created at the first start. To rotate it, delete the file and
send the node SIGHUP.
"""

from __future__ import annotations

import os
import re
import secrets
from pathlib import Path
from typing import Final

from crowd.model.errors import DataDirectoryError

FILE_NAME: Final = "token"
TOKEN_BYTES: Final = 32
"""Size of the admin token: 256 bits, so guessing is infeasible at any request rate."""

_TOKEN: Final = re.compile(rb"[0-9a-f]{%d}" % (2 * TOKEN_BYTES))


def read_token(path: Path) -> str:
    """Read a token file; raise DataDirectoryError if it is unreadable or invalid."""
    try:
        with path.open("rb") as file:
            found = file.read(4 * TOKEN_BYTES).strip()
    except OSError as error:
        raise DataDirectoryError(
            f"cannot read the admin token from {path}: {error.strerror}"
        ) from error
    if _TOKEN.fullmatch(found) is None:
        raise DataDirectoryError(
            f"{path}: invalid admin token; expected {2 * TOKEN_BYTES} hexadecimal digits. "
            "To generate a new token, delete the file, then restart the node or send it SIGHUP"
        )
    return found.decode("ascii")


def load_or_create_token(directory: str) -> str:
    """Return the token in a node's directory, creating it if it does not exist.

    The caller must hold the directory's lock. Raises DataDirectoryError.
    """
    path = Path(directory) / FILE_NAME
    if path.exists():
        return read_token(path)
    token = secrets.token_hex(TOKEN_BYTES)
    part = path.with_name(f"{FILE_NAME}.new")  # after a crash, the next start removes it
    try:
        # Set the mode at creation, so that others can never read the file.
        descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            file.write(token + "\n")
            file.flush()
            # fsync before the rename, so that `token` is never incomplete.
            os.fsync(file.fileno())
        part.replace(path)
        # An operator may copy the token next, so it must survive a crash.
        _fsync_directory(directory)
    except OSError as error:
        raise DataDirectoryError(
            f"cannot create the admin token {path}: {error.strerror}"
        ) from error
    return token


def _fsync_directory(directory: str) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

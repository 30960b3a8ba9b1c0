"""The optional admin token that all nodes of a cluster share: ``node.admin_token``.

Each node reads it from its own file or environment, and accepts it in addition to the token in its
data directory (`crowd.admin.token`). It never enters the log, so members need not agree on it.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from crowd.admin.token import parse_token
from crowd.credentials.secrets import load_secret_key
from crowd.model.errors import ConfigurationError, SecretUnreadableError

if TYPE_CHECKING:
    from collections.abc import Callable


def read_shared_token(reference: str, getenv: Callable[[str], str | None] = os.getenv) -> str:
    """Return the token at ``file:/path`` or ``env:NAME``. Raises ConfigurationError."""
    try:
        return load_secret_key(reference, getenv, lambda secret: parse_token(secret.reveal()))
    except SecretUnreadableError as error:
        problem = f"node.admin_token: {reference}: cannot load the token: {error.why}"
        raise ConfigurationError((problem,)) from None

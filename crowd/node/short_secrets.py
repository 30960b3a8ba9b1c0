"""Warnings about signature secrets that can be guessed, as when their file was cut off.

They remain valid, because some providers let their users choose any secret.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from crowd.credentials.secrets import load_secret_key
from crowd.model.errors import SecretUnreadableError
from crowd.producers.admission.signatures import SharedSecret, secret_parser_for_scheme

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration

SECRET_BYTES_MIN: Final = 12
"""Below the length of the secrets that providers generate."""


def short_secret_warnings(configuration: Configuration) -> Iterator[str]:
    for policy in configuration.policies:
        if (signature := policy.signature) is not None:
            yield from (
                f"route {policy.path}: the signature secret {each} is shorter than "
                f"{SECRET_BYTES_MIN} bytes, so it may be cut off, and can be guessed; "
                "copy it again, or set a longer one at the sender"
                for each in signature.secrets
                if _is_short(each, signature.form)
            )


def _is_short(reference: str, scheme: str) -> bool:
    with suppress(SecretUnreadableError):  # a start or reload fails with that error
        key = load_secret_key(reference, os.getenv, secret_parser_for_scheme(scheme))
        return isinstance(key, SharedSecret) and len(key.secret.reveal()) < SECRET_BYTES_MIN
    return False

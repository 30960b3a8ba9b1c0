"""Resolves a ``notify.url`` that is a secret reference. Chat webhooks have a token in their URL."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from msgspec.structs import replace

from crowd.config import value_types
from crowd.credentials.secrets import load_secret_key
from crowd.model.definition import url_origin
from crowd.model.errors import ConfigurationError, SecretUnreadableError

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings
    from crowd.credentials.signing import Secret


def with_resolved_url(notify: ConsumerSettings) -> ConsumerSettings:
    """Return `notify` with the URL that it refers to, if any. Raises ConfigurationError."""
    if not value_types.is_secret_reference(notify.url):
        return notify
    try:
        url = load_secret_key(notify.url, os.getenv, _parse_url)
    except SecretUnreadableError as error:
        problem = f"notify.url: {notify.url}: cannot load the secret: {error.why}"
        raise ConfigurationError((problem,)) from None
    # 0.4.0 accepted other spellings of the scheme, and an error here would stop their alerts.
    if notify.tls.has_files and url.startswith("http://"):
        problem = f"notify.url: {notify.url}: expected an https:// URL, because tls is set"
        raise ConfigurationError((problem,))
    origin = url_origin(url)
    return replace(notify, urls=(origin,), path=url[len(origin) :])


def _parse_url(secret: Secret) -> str:
    try:
        return value_types.WEBHOOK_URL.parse(secret.reveal().decode().strip())
    except ValueError:  # its message may quote the URL
        raise ValueError(f"expected {value_types.WEBHOOK_URL.expected}") from None

"""Authentication headers for consumers and upstreams: HTTP Basic, Bearer and custom headers.

``crowd.credentials.secrets`` loads and refreshes the secrets, which never appear in an error or repr.
See RFC 7617 (Basic), RFC 6750, 2.1 (Bearer) and RFC 9110, 5.5 (valid header values).
"""

from __future__ import annotations

import re
from base64 import b64encode
from codecs import BOM_UTF8
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.value_types import is_secret_reference
from crowd.credentials.secrets import SecretKeyring
from crowd.credentials.signing import Secret
from crowd.model.header_classes import is_credential, normalize_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.settings import ServiceSettings
    from crowd.model.message import Message

type Fields = tuple[tuple[bytes, bytes], ...]

_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]")


class HTTPAuthCredentials:
    def __init__(self, service: ServiceSettings, seconds: Callable[[], float]) -> None:
        """Prepare a service's headers, reading secrets lazily. `seconds` is a monotonic clock."""
        self._user = service.auth.user
        self._password = service.auth.password
        self._bearer = service.auth.bearer
        configured = service.headers
        headers = [(name, value) for name, value in configured if is_secret_reference(value)]
        self._constants = tuple(
            (name.encode(), value.encode())
            for name, value in configured
            if not is_secret_reference(value)
        )
        self._names = [name.encode() for name, _ in headers]
        custom = [reference for _, reference in headers]
        values = (self._password, self._bearer, self._user)
        # A secret reference contains a colon; a literal user name cannot.
        references = custom + [value for value in values if value is not None and ":" in value]
        self._keyring: SecretKeyring[Secret] = SecretKeyring(
            references, seconds, parse=clean_single_line_secret
        )
        self._label_references = {
            *(value for name, value in headers if not is_credential(name.encode())),
            *(each for each in references if each == self._user),
        } - {self._password, self._bearer}
        self.adds_headers = bool(references or self._constants)
        self.sends_credentials = bool(references) or any(
            is_credential(name) for name, _ in self._constants
        )
        """Whether a 401 may concern crowd. It cannot for a label such as ``X-Source``."""

    def reload_on_next_use(self) -> None:
        self._keyring.reload_on_next_use()

    def recent_secrets(self) -> list[Secret]:
        """Return the secrets that requests may have carried, including Basic credentials."""
        recent = self._keyring.recent_secrets
        if self._user is None or self._password is None:
            return recent()
        users = recent(self._user) if ":" in self._user else [Secret(self._user.encode())]
        return recent() + [
            Secret(b64encode(_as_line(user) + b":" + _as_line(password)))
            for user in users
            for password in recent(self._password)
        ]

    def recent_labels(self) -> list[Secret]:
        """Return the recent secrets that only name something, such as a user or a tenant."""
        return [x for each in self._label_references for x in self._keyring.recent_secrets(each)]

    def auth_headers(self) -> Fields:
        """Return the configured headers, if any. Raises SecretUnreadableError."""
        secrets = self._keyring.get_or_reload_keys()
        if not secrets:
            return self._constants
        values = [secret.reveal() for secret in secrets]
        custom = tuple(zip(self._names, values, strict=False))
        del values[: len(custom)]
        custom += self._constants
        if self._bearer is not None:
            return (*custom, (b"Authorization", b"Bearer " + values[0]))
        if self._user is not None:
            user = values[1] if len(values) > 1 else self._user.encode()
            return (*custom, (b"Authorization", b"Basic " + b64encode(user + b":" + values[0])))
        return custom


def _as_line(secret: Secret) -> bytes:
    return secret.reveal().removeprefix(BOM_UTF8).rstrip(b"\r\n")


def clean_single_line_secret(secret: Secret) -> Secret:
    """Return a secret as a header value, without a trailing newline or byte order mark.

    Raises ValueError if it is empty or has control characters. The error never includes the secret.
    """
    text = _as_line(secret)
    is_usable = bool(text) and not _CONTROL.search(text)
    line, text = Secret(text), b""  # keep the secret out of traceback frames
    if not is_usable:
        raise ValueError("expected one line of text, without control characters")
    return line


def replace_headers(message: Message, credential_headers: Fields) -> Message:
    """Return the message with `credential_headers` replacing the producer's of the same names.

    `X_Api_Key` counts as `X-Api-Key`, since a server that conflates them might trust either.
    """
    names = {normalize_name(name) for name, _ in credential_headers}
    kept = (pair for pair in message.headers if normalize_name(pair[0]) not in names)
    return msgspec.structs.replace(message, headers=(*kept, *credential_headers))

"""Warnings of ``crowd check --secrets`` and of a reload about credentials for outgoing requests.

A node starts without them, but every request that needs one fails.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, NamedTuple

from twisted.internet.task import Clock

from crowd.config.codec import decode_consumer, decode_upstream
from crowd.config.settings import ConsumerSettings
from crowd.credentials.files import line_secrets
from crowd.credentials.http_auth import clean_single_line_secret
from crowd.credentials.secrets import load_secret_key
from crowd.credentials.signing import parse_signing_key
from crowd.http.client.tls import ConsumerTLS
from crowd.model.errors import AttemptFailedError, SecretUnreadableError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ServiceSettings, TlsSettings
    from crowd.credentials.signing import Secret


class _Problem(NamedTuple):
    text: str
    is_unreadable: bool = False


def unusable_credentials(configuration: Configuration) -> list[str]:
    return [f"{user}: {each.text}" for user, each in _all_problems(configuration)]


def credential_warnings(configuration: Configuration) -> Iterator[str]:
    """Leave out the unreadable secrets, which `unreadable_secret_warning` reports with their option."""
    return (f"{user}: {x.text}" for user, x in _all_problems(configuration) if not x.is_unreadable)


def _all_problems(configuration: Configuration) -> Iterator[tuple[str, _Problem]]:
    for consumer in configuration.consumer_settings:
        yield from ((f"consumer {consumer.name}", each) for each in _problems(consumer))
    for route in (*configuration.routes, *configuration.pass_through):
        problems = _problems(decode_upstream(route))
        yield from ((f"upstream of route {route.path}", each) for each in problems)
    for policy in configuration.policies:
        if policy.jwt is not None:
            yield from ((f"jwt of route {policy.path}", x) for x in _tls_problems(policy.jwt.tls))
    if configuration.notify is not None:
        yield from (("notify", each) for each in _problems(decode_consumer(configuration.notify)))


def _problems(service: ServiceSettings) -> Iterator[_Problem]:
    yield from _unusable_secrets(line_secrets(service), clean_single_line_secret)
    if isinstance(service, ConsumerSettings):
        yield from _unusable_secrets(service.signing_secrets, parse_signing_key)
    yield from _tls_problems(service.tls)


def _tls_problems(tls: TlsSettings) -> Iterator[_Problem]:
    if tls.has_files:
        try:  # nothing connects, so the host is irrelevant
            ConsumerTLS(Clock(), "localhost", tls).reload_if_changed()
        except AttemptFailedError as error:
            yield _Problem(error.detail)


def _unusable_secrets(
    references: Iterable[str], parse: Callable[[Secret], object]
) -> Iterator[_Problem]:
    for reference in references:
        try:
            secret = load_secret_key(reference, os.getenv, lambda secret: secret)
        except SecretUnreadableError as error:
            yield _Problem(str(error), is_unreadable=True)
            continue
        try:
            parse(secret)
        except ValueError as error:
            yield _Problem(f"the secret {reference} cannot be used: {error}")

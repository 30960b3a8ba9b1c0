"""Warnings about a valid configuration file that need more than its text, or several tables.

``crowd check`` prints them, and a node logs them at startup.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from crowd.config.codec import decode_upstream
from crowd.config.destinations import error_text_if_library_missing, sqs_over_http_warning
from crowd.config.options import DEFAULT_CONCURRENCY, KEEPALIVE, THANKS
from crowd.credentials.secrets import load_secret_key
from crowd.delivery.scheduling.redirect import RedirectClassifier
from crowd.ledger.route_coverage import routes_without_consumer
from crowd.model.errors import ConfigurationError, SecretUnreadableError
from crowd.model.message_filter import form_only_fields
from crowd.model.url_scheme import scheme_of
from crowd.node.auth_warnings import (
    lost_auth_warnings,
    shared_credential_warnings,
)
from crowd.node.config_record import (
    read_recorded_files,
)
from crowd.node.key_scope_warnings import (
    first_claims_warnings,
    moved_key_warnings,
    scope_change_warnings,
)
from crowd.node.key_warnings import key_change_warnings, shared_key_warnings, unreplaced_keys
from crowd.node.opened_methods import opened_method_warnings
from crowd.node.record_warnings import lost_header_warnings
from crowd.node.route_warnings import no_consumer_warning_text
from crowd.node.selector_warnings import selector_warnings
from crowd.node.shadowed_routes import bare_prefix_warnings, shadowed_route_warnings
from crowd.node.startup_refusals import refusals_from_record
from crowd.node.truncated_files import require_complete_since_last_load
from crowd.node.undefined_producers import misspelling_warnings
from crowd.node.unset_variables import find_changing_defaults
from crowd.storage.copied_directory import require_newest_copy
from crowd.storage.journal import DiskFileSystem
from crowd.storage.journal.opening import LOCK_NAME

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.loader import CheckedConfiguration
    from crowd.credentials.signing import Secret
    from crowd.node.config_record import FileDigests

_FOREIGN_SYNTAX: Final = re.compile(r"\*|(?<=/):\w+|(?<!\$)\{.*?\}|\$[A-Z_][A-Z0-9_]*\b")
"""Wildcard and parameter syntax of other frameworks' routes, which crowd matches literally."""


def startup_warnings(checked: CheckedConfiguration) -> Iterator[str]:
    """Yield the warnings that do not depend on the consumers that the cluster already has."""
    yield from checked.warnings
    configuration = checked.configuration
    yield from selector_warnings(configuration)
    yield from misspelling_warnings(configuration)
    yield from lost_header_warnings(configuration)
    yield from shared_credential_warnings(configuration)
    yield from shared_key_warnings(configuration)
    yield from shadowed_route_warnings(configuration)
    for consumer in configuration.consumer_settings:
        if error := error_text_if_library_missing(consumer):
            yield f"consumer {consumer.name}: {error}"
    for route in (*configuration.routes, *configuration.pass_through):
        if match := _FOREIGN_SYNTAX.search(route.path):
            yield (
                f"route {route.path}: {match[0]} is matched literally; use <name> for one path "
                "segment, or <path:rest> for the rest of the path"
            )
        if any(segment != segment.strip() for segment in route.path.split("/")):
            yield (
                f'route "{route.path}": a path segment begins or ends with whitespace, which '
                "requests must contain too; remove it"
            )


def warnings_since_last_load(configuration: Configuration) -> Iterator[str]:
    """Compare with the file that the node loaded last, if its data directory is accessible."""
    directory = configuration.node.directory
    files = read_recorded_files(DiskFileSystem(), directory)
    if not files and os.path.exists(f"{directory}/{LOCK_NAME}"):  # noqa: PTH110  never raises
        when = "if this node last ran 0.3.0 or earlier"
        yield from key_change_warnings(unreplaced_keys(configuration), configuration, when)
    for last in files[-1:]:
        yield from warnings_since(last, configuration)
        changing = find_changing_defaults(configuration, files)
        for refusal in (*refusals_from_record(configuration, last), *changing):
            yield f"the node would not start: {refusal}"


def warnings_since(last: FileDigests, configuration: Configuration) -> Iterator[str]:
    """Warn of what changes if a node that loaded `last` starts with `configuration`."""
    yield from lost_auth_warnings(last.required_auth, configuration)
    yield from opened_method_warnings(last.open_methods, configuration)
    if not last.routes:  # the record of 0.5.0 or earlier
        yield from bare_prefix_warnings(configuration)
    if last.kept_keys is None:  # 0.4.0 wrote the record, and earlier releases have none
        yield from _lost_burst_warnings(configuration)
        yield from _keepalive_warnings(configuration)
        yield from _unchecked_bulk_warnings(configuration)
        yield from _unsplit_batch_warnings(configuration)
        yield from _form_in_query_warnings(configuration)
        yield from _login_redirect_warnings(configuration)
        yield from _page_copy_warnings(configuration)
        yield from first_claims_warnings(configuration)
    else:
        when = "when it loads this file"
        yield from key_change_warnings(last.kept_keys, configuration, when)
        yield from scope_change_warnings(last.key_scopes, configuration, when)
        yield from moved_key_warnings(last, configuration)


def _lost_burst_warnings(configuration: Configuration) -> Iterator[str]:
    waited = {each.path for each in configuration.policies if each.wait_s}
    for consumer in configuration.consumer_settings:
        is_default = consumer.concurrency == DEFAULT_CONCURRENCY and not consumer.burst_concurrency
        has_clients = consumer.subscribed_among(waited)
        if is_default and has_clients and consumer.gets_unmodified_request:
            yield (
                f"consumer {consumer.name}: waiting clients now share the limit of "
                f"{DEFAULT_CONCURRENCY} requests, which 0.4.0 exceeded unless concurrency was set; "
                "if the API has spare capacity, raise concurrency or set burst_concurrency"
            )


def _keepalive_warnings(configuration: Configuration) -> Iterator[str]:
    for route in configuration.pass_through:
        is_tls = scheme_of(decode_upstream(route).url) == "https"
        if is_tls and route.methods and KEEPALIVE.value_or_default(route) is None:
            yield (
                f"route {route.path}: writes now reuse connections to the https:// upstream, so one "
                "can get 502 while it reloads; for a new connection per write, as in 0.4.0, set "
                "keepalive = false"
            )


def _login_redirect_warnings(configuration: Configuration) -> Iterator[str]:
    for policy in configuration.policies:
        path, consumers = policy.path, configuration.consumer_settings
        subscribers = [each for each in consumers if each.subscribes_to(path)]
        if not subscribers or RedirectClassifier(subscribers[0].on_redirect).has_patterns:
            continue
        api, *others = subscribers
        if policy.answer == "upstream" and others:
            change = "now also goes to the route's other consumers, and becomes a dead letter"
        elif policy.answer == "upstream":
            change = "now becomes a dead letter, and keeps its idempotency key"
        elif THANKS.value_or_default(policy) and api.gets_unmodified_request:
            change = "is no longer retried, but becomes a dead letter"
        else:
            continue
        yield (
            f"route {path}: a form that consumer {api.name} redirects to a login page {change}; "
            "to keep the behaviour of 0.4.0, list that page in on_redirect.failure"
        )


def _page_copy_warnings(configuration: Configuration) -> Iterator[str]:
    for consumer in configuration.consumer_settings:
        redirects = RedirectClassifier(consumer.on_redirect, consumer.forward_headers)
        if consumer.is_http and consumer.batch is None and redirects.doubts_pages:
            yield (
                f"consumer {consumer.name}: a form or a write with a cookie that gets an HTML page with 200 "
                "now keeps an unconfirmed copy, unless a client sees the page; to keep none, as in "
                '0.4.0, add "none" to on_redirect.success'
            )


def _unchecked_bulk_warnings(configuration: Configuration) -> Iterator[str]:
    for policy in configuration.policies:
        if policy.many is True and not (policy.content and policy.content.json):
            yield (
                f"route {policy.path}: a bulk request with invalid JSON is now stored; to reject "
                "it with 400, as 0.4.0 did, set content.json = true"
            )


def _unsplit_batch_warnings(configuration: Configuration) -> Iterator[str]:
    for consumer in configuration.consumer_settings:
        if any(each.selector.reads_json for table in consumer.filter or () for each in table):
            yield (
                f"consumer {consumer.name}: a message that lacks the value of its filter now becomes "
                "a dead letter if an item of one of its arrays matches; to drop such messages, as "
                "0.4.0 did, match them in `exclude`"
            )


def _form_in_query_warnings(configuration: Configuration) -> Iterator[str]:
    for consumer in configuration.consumer_settings:
        for key, tables in (("filter", consumer.filter), ("exclude", consumer.exclude)):
            for name in form_only_fields(tables or ()):
                yield (
                    f"consumer {consumer.name}: a message without a form now becomes a dead letter "
                    f"if its query matches form:{name} in {key}; to ignore the query, as 0.4.0 did, "
                    f"add a table with query:{name} and an unused value"
                )


def access_log_warnings(setting: str | None, *, is_on_node: bool) -> Iterator[str]:
    """Warn of an access log that cannot be opened. Its directory may exist only on the node."""
    if setting is None:
        return
    # Unlike those of Path, these functions do not raise PermissionError.
    if os.path.isdir(setting):  # noqa: PTH112
        yield f"node.access_log: {setting} is a directory, so every line is dropped; name a file"
    elif is_on_node and not os.path.isdir(directory := Path(setting).parent):  # noqa: PTH112
        yield f"node.access_log: the directory {directory} does not exist, so every line is dropped; create it"


def all_warnings(checked: CheckedConfiguration) -> Iterator[str]:
    """Yield every warning about a file. A node derives the additional ones from its ledger."""
    yield from startup_warnings(checked)
    configuration = checked.configuration
    yield from warnings_since_last_load(configuration)
    try:
        require_complete_since_last_load(checked, DiskFileSystem())
    except ConfigurationError as error:
        yield from (f"the node would not start or reload: {each}" for each in error.problems)
    try:
        require_newest_copy(configuration.node.directory)
    except ConfigurationError as error:
        yield from (f"the node would not start: {each}" for each in error.problems)
    for consumer in configuration.consumer_settings:
        if sqs_warning := sqs_over_http_warning(consumer):
            yield ": ".join(sqs_warning)
    unconsumed = routes_without_consumer(configuration.routes, configuration.consumers)
    if warning := no_consumer_warning_text(unconsumed):
        yield warning


def secret_warning(reference: str) -> str:
    """Return a warning if the secret at `reference` has stray whitespace, and otherwise "".

    An unreadable secret gets none, because files are often checked on a machine without secrets.
    """
    try:
        is_padded = load_secret_key(reference, os.getenv, _is_padded)
    except SecretUnreadableError:
        return ""
    if not is_padded:
        return ""
    return f"refers to {reference}, which begins or ends with whitespace; remove it, or it may be used as part of the secret"


def unreadable_secret_warning(reference: str) -> str:
    """Like `secret_warning`, but for the node's own machine, where every secret should exist."""
    try:
        load_secret_key(reference, os.getenv, _is_padded)
    except SecretUnreadableError as error:
        return f"refers to {reference}, which cannot be loaded: {error.why}"
    return secret_warning(reference)


def _is_padded(secret: Secret) -> bool:
    """Ignores line breaks, which crowd removes, and binary secrets, in which any byte is normal."""
    text = secret.reveal().strip(b"\r\n")
    return text.isascii() and text != text.strip()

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
from crowd.config.doubtful_routes import new_disk_notes
from crowd.config.options import DEFAULT_CONCURRENCY, KEEPALIVE, THANKS
from crowd.config.route_methods import served_methods
from crowd.credentials.secrets import load_secret_key
from crowd.delivery.renamed_variables import renamed_variable_notes
from crowd.delivery.scheduling.redirect import RedirectClassifier
from crowd.ledger.filter_rollouts import StoredRoutes
from crowd.ledger.revisions import consumer_label
from crowd.ledger.route_coverage import routes_without_consumer
from crowd.model.errors import ConfigurationError, SecretUnreadableError
from crowd.model.message_filter import form_only_fields
from crowd.model.route_overlap import OverlapIndex
from crowd.model.url_scheme import scheme_of
from crowd.node.api_warnings import replaced_api_warnings
from crowd.node.auth_warnings import (
    lost_auth_warnings,
    revocation_notes,
    shared_credential_warnings,
)
from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import digest_tables, edited_tables
from crowd.node.config_record import (
    read_objections,
    read_predecessor,
    read_recorded_files,
)
from crowd.node.discarding_edits import discarding_edit_notes
from crowd.node.exposed_routes import exposure_notes
from crowd.node.guard_notes import guard_notes
from crowd.node.key_scope_warnings import first_claims_warnings, scope_change_warnings
from crowd.node.key_warnings import key_change_warnings, shared_key_warnings, unreplaced_keys
from crowd.node.opened_methods import opened_method_warnings
from crowd.node.partial_rollbacks import partial_rollback_notes
from crowd.node.producer_filters import defined_producers, named_producers
from crowd.node.record_warnings import lost_header_warnings
from crowd.node.relaxing_edits import relaxing_edit_notes
from crowd.node.renamed_consumers import renamed_consumer_notes
from crowd.node.restart_settings import open_requests
from crowd.node.restricting_edits import earlier_restriction_notes, restricting_edit_warnings
from crowd.node.route_edits import route_shapes
from crowd.node.route_warnings import no_consumer_warning_text
from crowd.node.selector_edits import changed_body_notes
from crowd.node.selector_warnings import selector_warnings
from crowd.node.shadowed_routes import bare_prefix_warnings, shadowed_route_warnings
from crowd.node.startup_refusals import refusals_from_record
from crowd.node.truncated_files import require_complete_since_last_load
from crowd.node.undefined_producers import first_file_warnings, misspelling_warnings
from crowd.node.unreceived_producers import unreceived_producer_notes
from crowd.node.unset_variables import find_changing_defaults, new_default_warnings
from crowd.node.value_warnings import changed_value_warnings
from crowd.producers.idempotency import routes_that_compare_users
from crowd.storage.copied_directory import require_newest_copy
from crowd.storage.journal import DiskFileSystem
from crowd.storage.journal.opening import LOCK_NAME
from crowd.waiting.api_choice import upstream_paths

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


def refusal_notes(configuration: Configuration) -> Iterator[str]:
    """Yield the node's last objections to this file. They may have ended, so they are not warnings."""
    node = configuration.node
    for each in read_objections(DiskFileSystem(), node.directory, configuration.file_hash):
        yield f"node {node.name} refused this file when it last tried it: {each}"


def upgrade_notes(configuration: Configuration) -> Iterator[str]:
    """Yield the changes since 0.4.0 whose effect depends on the clients, and not on the file.

    They are not warnings, because ``--strict`` would then fail for nearly every file.
    """
    files = read_recorded_files(DiskFileSystem(), configuration.node.directory)
    is_restored = read_predecessor(DiskFileSystem(), configuration.node.directory) is not None
    is_first_file = is_restored or (configuration.cluster and not files)
    yield from new_disk_notes(configuration) if is_first_file else ()
    yield from () if files else first_file_warnings(configuration)
    yield from unreceived_producer_notes(configuration)
    yield from new_default_warnings(files[-1], configuration) if files else ()
    yield from _consumer_edit_notes(files[-1], configuration) if files else ()
    if (
        files
        and files[-1].file_hash != configuration.file_hash
        and _may_restrict_old_messages(files[-1], configuration)
    ):
        yield (
            "stored messages need `crowd dlq replay --force` if `exclude` has a later or another member's name of their producer, or reads a value that `bulk` or a claim's header has changed, if they "
            "were excluded and their producer is removed (a new consumer inherits every such exclusion), or if a more specific route took such requests before their "
            "consumer got its destination. So may those of a `transform` that is edited with or after these settings. "
            "If the members' routes are meant to differ, put the consumer's table in every file"
        )
    is_upgrade = bool(files and configuration.consumers and not files[-1].options)
    if is_upgrade or read_predecessor(DiskFileSystem(), configuration.node.directory):
        yield (
            "on a new disk or with restored data, a node responds 503 while a consumer's "
            "definition differs from its table in more than the pace; "
            "`crowd consumer apply` with either one ends that. It refuses a copy of the definition that was "
            "written for other producers, claims or `bulk`, until you apply that with --force"
        )
    if (
        is_upgrade
        and len(configuration.consumers) > 1
        and any(x.wait_s for x in configuration.policies)
    ):
        yield (
            "if a command takes a route from its first consumer, and several may replace that, waiting "
            "clients get 503; to use the next consumer, as 0.5.0 did, list it first and reload"
        )
    if files and _compares_event_senders(files[-1], configuration, is_upgrade=is_upgrade):
        yield (
            "an event with a known ID is stored if both its credential and its content differ, so a changed retry "
            "can arrive twice while you rotate a key or secret; to discard it, as 0.5.0 did, set compare_users = false on its route"
        )
    if is_upgrade and upstream_paths(configuration):
        yield (
            'a route with response_from = "upstream" responds 503 once a command removes its last consumer; '
            "to keep storing its messages, as 0.5.0 did, pause the consumer instead, or remove that option"
        )
    if files:
        yield from _route_edit_notes(files[-1], configuration)
        yield from revocation_notes(files[-1], configuration)
        yield from discarding_edit_notes(files[-1], configuration)
        yield from renamed_consumer_notes(files[-1], configuration)
        yield from earlier_restriction_notes(files, configuration)
        yield from partial_rollback_notes(files, configuration)
    if not files or files[-1].kept_keys is not None:  # 0.4.0 did not write the record
        return
    yield from guard_notes(configuration)
    if any(map(named_producers, configuration.consumer_settings)):
        yield (
            "a filter names producers, and 0.4.0 kept no record of them, so the node may refuse "
            "an edited file; upgrade with the unchanged file, and edit it afterwards"
        )
    if configuration.cluster is not None and configuration.consumers:
        yield (
            "an edit that takes a route from a consumer, or changes routes and a filter together, "
            "now needs log format 5, and keeps the affected messages until every member has the file; to drop them "
            "at once, as 0.4.0 did, run `crowd consumer apply --force` first"
        )
    if routes_that_compare_users(configuration):
        yield (
            "from log format 5, a retry with another cookie, token, custom header or Host name gets "
            "422, unless its Idempotency-Key is a random UUID and it names the same tenant; for 200, "
            "as in 0.4.0, set compare_users = false on its route"
        )


def _consumer_edit_notes(old: FileDigests, new: Configuration) -> Iterator[str]:
    if _edits_a_consumer(old, new):
        yield (
            "this file edits a consumer, so reload it on every node; the node refuses it if it undoes "
            "a command or an edit that it missed, leaves messages to a table that is not in force (so does `crowd consumer apply`), or exposes or misreads a route that the consumer still gets, and may respond 503 if it missed an edit, or if a restart undoes an edit that discards messages; a reload does that at once. `crowd consumer apply --force` applies it, but can "
            "drop messages that a reload would keep. A route that the edit takes from the consumer keeps its "
            "old filter; `crowd replay --filtered --route` delivers what only the new one passes. Dead letters of a "
            "taken route need `crowd dlq replay --force` once the destination or the forwarded values change, and so do those that an `exclude` or a removed condition excludes during the rollout. "
            "Rename a producer in another edit than one that selects it differently"
        )
    if new.consumer_variables and (old.file_hash != new.file_hash or old.unset_variables is None):
        yield "`crowd consumer apply` changes no option from a shell that lacks its variable, and a node refuses a new variable without a value if that changes a table; to use the default, set the variable to that value"
    if any(consumer_label(x.name) not in old.tables for x in new.consumers):
        yield "this file adds a consumer; if a command defined it, copy its table from `crowd consumer show`, and change that in a later edit. If members have different routes or producers, reload the one with the revision in force first; if it has an `exclude` or selects a renamed producer, give every member its routes in an earlier edit. Until then, `crowd consumer apply` may need --force"
    if _deletes_a_consumer(old, new):
        yield (
            "this file deletes a consumer; reload every node before `crowd consumer remove`, which otherwise "
            "asks for a confirmation on a terminal; --yes skips that"
        )


def _route_edit_notes(old: FileDigests, new: Configuration) -> Iterator[str]:
    yield from bypass_warnings(old, new)
    yield from changed_value_warnings(old, new)
    yield from changed_body_notes(old, new)
    yield from restricting_edit_warnings(old, new)
    yield from relaxing_edit_notes(old, new)
    yield from replaced_api_warnings(old.apis, new)
    yield from exposure_notes(old, new)
    yield from renamed_variable_notes(old.routes, new)
    if old.routes and _adds_unauthenticated_requests(old, new):
        yield (
            "this file adds a route or method that is open, or that admits client certificates. If it also removes a listener, or changes client certificates, "
            "allowed_hosts or the trusted proxies, a reload fails; restart the node, or add that in an earlier edit"
        )
    before, after = (StoredRoutes.of(x.tables, x.message_shape) for x in (old, digest_tables(new)))
    if old.kept_keys is not None and not after.covers(before):
        yield (
            "this file edits routes, so the node refuses it if they take messages from a consumer that "
            "is not in the file; to allow that, first add the consumer's table to every member's file. "
            "It also refuses to change a value that a filter reads, such as a producer or path variable, unless you edit that filter too. "
            "What only a replaced or removed `exclude` matches becomes a dead letter during the rollout; to deliver it, edit that separately. "
            "Reload every member before you remove a consumer, or an outdated one may respond 503, or accept messages that reach nobody"
        )


def _adds_unauthenticated_requests(old: FileDigests, new: Configuration) -> bool:
    paths = {path for path, _ in open_requests(new)} | {
        x.path for x in new.policies if x.certificates
    }
    methods = {path: served_methods(shape) for path, shape in old.routes.items()}
    shapes = route_shapes(new)
    return any(methods.get(path, ()) != served_methods(shapes[path]) for path in paths)


def _may_restrict_old_messages(previous: FileDigests, configuration: Configuration) -> bool:
    """Return whether `crowd.delivery.old_messages` may apply after this edit."""
    shapes, consumers = route_shapes(configuration), configuration.consumer_settings
    if defined_producers(previous.routes.values()) - defined_producers(shapes.values()):
        return True
    if previous.message_shape != configuration.message_shape and any(
        x.transform != "original" for x in consumers
    ):
        return True
    excluded = (x.selector for each in consumers for table in each.exclude or () for x in table)
    if any(each.reads_sender or each.reads_body for each in excluded):
        return True
    index, stored = OverlapIndex(shapes), frozenset(each.path for each in configuration.routes)
    subscriptions = {frozenset(each.routes) or stored for each in consumers}
    return any(not own.issuperset(index.overlapping(x)) for own in subscriptions for x in own)


def _compares_event_senders(old: FileDigests, new: Configuration, *, is_upgrade: bool) -> bool:
    with_ids = {x.path for x in new.policies if x.idempotency != "header"}
    is_news = is_upgrade or old.message_shape != new.message_shape
    return is_news and bool(with_ids & routes_that_compare_users(new))


def _edits_a_consumer(old: FileDigests, new: Configuration) -> bool:
    edited = edited_tables([old, digest_tables(new)]) & old.tables.keys()
    return any(consumer_label(each.name) in edited for each in new.consumers)


def _deletes_a_consumer(old: FileDigests, new: Configuration) -> bool:
    deleted = old.tables.keys() - digest_tables(new).tables.keys()
    return any(each.startswith(consumer_label("")) for each in deleted)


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


def _lost_burst_warnings(configuration: Configuration) -> Iterator[str]:
    waited = {each.path for each in configuration.policies if each.wait_s}
    for consumer in configuration.consumer_settings:
        is_default = consumer.concurrency == DEFAULT_CONCURRENCY and not consumer.burst_concurrency
        has_clients = waited.intersection(consumer.routes or waited)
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
        subscribers = [each for each in consumers if not each.routes or path in each.routes]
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

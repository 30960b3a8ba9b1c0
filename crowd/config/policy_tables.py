"""Builds a route's `AdmissionPolicy` from its ``[[route]]`` table, and cross-checks its keys."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.config import access_tables, options
from crowd.config.encoding import decode_text_file
from crowd.config.json_schema import compile_schema
from crowd.config.policy import (
    RETRY_HOURS,
    SIGNATURE_SCHEMES,
    AdmissionPolicy,
    ContentPolicy,
    CorsPolicy,
    CustomReply,
    SignaturePolicy,
    SignatureScheme,
)
from crowd.config.table_reader import format_for_error, repeated_strings
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import IdempotencyKeyLimits, RouteDefinition

SCHEMA_BYTES_MAX: Final = 1024 * 1024
"""Maximum JSON Schema size, ten times a large one. Schemas are compiled at startup and on SIGHUP."""

KEYS_MAX: Final = 1_000
"""Maximum producers with API keys on one route. More than that call for a dedicated service."""

REPLY_BYTES_MAX: Final = 64 * 1024
"""Maximum ``response`` body: enough for a small image. Every waiting response holds a copy."""

_BODILESS_STATUSES: Final = frozenset({204, 205})  # RFC 9110, 15.3.5 and 15.3.6
_TYPES_BY_FIRST_BYTE: Final = {b"<": "text/xml; charset=utf-8", b"{": "application/json"}
_HOUR_US: Final = 3_600_000_000
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}


def read_admission_policy(
    route: TableReader, definition: RouteDefinition, body_bytes_max: int
) -> AdmissionPolicy:
    """Read the checks that requests must pass, such as authentication, from a ``[[route]]``.

    `definition` has its path and methods. `body_bytes_max` is the node's limit on a request body.
    """
    fields, path = options.ADMISSION.parse_to_struct_kwargs(route), definition.path
    decoded_bytes_max = body_bytes_max
    if keys := fields["signature"]:
        fields["signature"] = _build_signature_policy(route.subtable("signature"), path, keys)
    if keys := fields["content"]:
        fields["content"] = _build_content_policy(route.subtable("content"), keys, body_bytes_max)
        decoded_bytes_max = min(body_bytes_max, keys["decoded_bytes_max"])
    if keys := fields["reply"]:
        fields["reply"] = _build_custom_reply(route.subtable("response"), **keys)
    policy = AdmissionPolicy(
        path, definition.methods, decoded_bytes_max=decoded_bytes_max, **fields
    )
    _check_producer_credentials(route, policy)
    policy = access_tables.check_jwt_policy(route, policy)
    if policy.cors is not None:
        _check_cors(route.subtable("cors"), policy.cors)
    if policy.rate is not None and policy.rate.by == "credential" and not policy.requires_auth:
        expected = '"address", because this route does not authenticate producers'
        route.subtable("rate").add_problem("by", expected)
    return policy


def drop_settings_that_need_storage(route: TableReader, policy: AdmissionPolicy) -> AdmissionPolicy:
    """Return `policy` without the settings that cannot apply with ``store = false``.

    A check that would be skipped is an error. A key that only affects stored messages is a warning.
    """
    for name in ("signature", "content"):
        if route.has(name):
            expected = "store = true, because pass-through routes forward bodies unchecked"
            route.add_problem(name, expected, found=f"a {name} table with store = false")
    if any(each.startswith(("query:", "json:", "form:")) for each in policy.key_from):
        expected = "headers only, because pass-through routes forward the URL and body unchanged"
        route.add_problem("key_from", expected)
    for name in ("response", "handshake"):
        if route.has(name):
            expected = "store = true, because the upstream responds on a pass-through route"
            route.add_problem(name, expected, found=f"a {name} table with store = false")
    for name in (
        "bulk",
        "idempotency",
        "compare_users",
        "allow_loops",
        "response_from",
        "wait",
        "redirect",
        "error_redirect",
    ):
        route.warn_no_effect(name, "a route with store = false only forwards requests")
    kept = tuple(each for each in policy.options if each[0] == options.SCRIPT_NAMES.name)
    return msgspec.structs.replace(
        policy, many=False, idempotency="header", answer="crowd", wait_s=0.0, options=kept
    )


def check_route_response_conflicts(
    table: TableReader, route: RouteDefinition, policy: AdmissionPolicy
) -> None:
    """Report a route's ``reads``, ``response_from``, ``response`` and ``handshake`` keys if they conflict.

    They may conflict with each other, or with the HTTP methods that the route stores.
    """
    stores_gets, is_proxy = "GET" in route.methods, route.reads == "proxy"
    if stores_gets and is_proxy:
        table.add_problem("reads", '"refuse", because a GET is either stored or proxied')
    if stores_gets and policy.answer == "upstream":
        expected = (
            '"crowd", because GET is stored; to return the API\'s response, use reads = "proxy"'
        )
        table.add_problem("response_from", expected)
    if policy.reply is not None and policy.answer == "upstream":
        table.warn(
            "response",
            'is sent only if the API\'s response is unavailable, because response_from = "upstream"',
        )
    if policy.handshake and policy.handshake.form == "get" and (stores_gets or is_proxy):
        expected = "another type, because this route already stores or proxies GET"
        table.subtable("handshake").add_problem("type", expected)
    elif policy.handshake and "POST" not in route.methods:
        table.add_problem("methods", '"POST" among the methods, because handshake is set')


def add_deduplication_keys_to_route(
    table: TableReader,
    route: RouteDefinition,
    policy: AdmissionPolicy,
    limits: IdempotencyKeyLimits,
) -> RouteDefinition:
    """Check which request values, such as ``json:/id``, deduplicate webhooks; add them to `route`.

    Unlike `policy`, `route` is replicated, so the setting is refused while a member is too old to
    apply it and would store duplicates.
    """
    if not policy.idempotency_selectors:
        return route
    for each in policy.idempotency_selectors:
        if each.startswith("path:") and each[5:] not in parse_route_pattern(route.path).names:
            table.add_problem(
                "idempotency", f"a variable of the path {route.path}", found=format_for_error(each)
            )
    form = policy.signature.form if policy.signature else ""
    hours = RETRY_HOURS.get(form, 1)
    if not limits.count_max:
        table.warn_no_effect("idempotency", "limits.idempotency_keys is 0")
    elif limits.window_us < hours * _HOUR_US:
        retries = (
            f"{form} retries for {hours} h"
            if form in RETRY_HOURS
            else "most providers retry for hours"
        )
        table.warn(
            "idempotency",
            f"misses late retries, because {retries} and "
            f'limits.idempotency_window is shorter. Set it to at least "{hours} h"',
        )
    option = options.PROVIDER_ID.name, msgspec.json.encode(policy.idempotency_selectors).decode()
    return msgspec.structs.replace(route, options=tuple(sorted((*route.options, option))))


def _check_producer_credentials(route: TableReader, policy: AdmissionPolicy) -> None:
    """Report too many API keys, and API keys or certificate names that are ambiguous."""
    if not policy.keys:
        route.warn_no_effect("key_from", "the route has no [[route.key]]")
    # Only a warning, so that it never delays the revocation of a key.
    for name in sorted(set(policy.keep_idempotency_keys or ()) - policy.producer_names):
        route.warn("keep_idempotency_keys", f"names {name}, which is not a producer of this route")
    if len(policy.keys) > KEYS_MAX:
        route.add_problem("key", f"at most {KEYS_MAX:,}", found=f"{len(policy.keys):,} tables")
    for name in repeated_strings(key.name for key in policy.keys):
        route.add_problem("key", "unique names", found=f"{format_for_error(name)} twice")
    if repeated_strings(each for key in policy.keys for each in key.sha256):
        route.add_problem("key", "unique API keys", found="the same API key under two names")
    if repeated_strings(name for each in policy.certificates for name in each.names):
        route.add_problem("certificate", "unique names", found="the same name in two tables")


def _build_signature_policy(
    table: TableReader, route_path: str, fields: dict[str, Any]
) -> SignaturePolicy:
    """Cross-check the parsed `fields` of a route's ``signature`` table, and build its policy."""
    scheme = dict(fields)  # what remains defines a custom scheme, or renames a preset's headers
    name, form, secrets, tolerance_s, base_url = map(
        scheme.pop, ("name", "form", "secrets", "tolerance_s", "base_url")
    )
    custom: SignatureScheme | None = None
    if form == "hmac":
        scheme["timestamp"] = scheme["timestamp"] or ""
        is_pair = scheme["timestamp"].endswith("=")
        custom = SignatureScheme(**scheme, list="pairs" if is_pair else "one")
        if is_pair and not custom.prefix:
            table.add_problem(
                "prefix", 'the key of the signature, such as "v1=", because timestamp is a key'
            )
        if custom.content and ("{timestamp" in custom.content) != bool(custom.timestamp):
            table.add_problem(
                "timestamp", "a header name if content includes {timestamp}, otherwise no value"
            )
    elif renamed := {key: header for key, header in scheme.items() if header}:
        custom = msgspec.structs.replace(SIGNATURE_SCHEMES[form], **renamed)
    if "{url" not in (custom or SIGNATURE_SCHEMES[form]).content:
        table.warn_no_effect("base_url", "this scheme does not sign the URL")
    elif base_url is None:
        expected = 'the public URL of crowd, such as "https://hooks.example", because this scheme signs the URL'
        table.add_problem("base_url", expected)
    elif route_path != "/" and base_url.rstrip("/").endswith(route_path.rstrip("/")):
        table.add_problem("base_url", "the URL without the route's path, which crowd appends")
    return SignaturePolicy(name, form, secrets, tolerance_s, custom, base_url)


def _check_cors(table: TableReader, cors: CorsPolicy) -> None:
    reason = 'browsers do not allow "*" with credentials'
    if cors.credentials and "*" in cors.origins:
        table.add_problem("credentials", f"false or explicit origins, because {reason}")
    if cors.credentials and "*" in cors.expose:
        table.add_problem("expose", f"explicit header names, because {reason}")
    for origin in cors.origins:
        default_port = _DEFAULT_PORTS.get(origin.partition("://")[0])
        if default_port is not None and origin.endswith(default_port):
            expected = "the origin without its default port, which browsers omit"
            table.add_problem("origins", expected, found=format_for_error(origin))


def _build_content_policy(
    table: TableReader, fields: dict[str, Any], body_bytes_max: int
) -> ContentPolicy:
    schema_text = _load_json_schema(table, fields["schema"]) if fields["schema"] else None
    content = ContentPolicy(**fields, schema_text=schema_text)
    if content.body_bytes_max > body_bytes_max:
        table.warn_no_effect("max_body_size", "limits.max_body_size is smaller")
        content = msgspec.structs.replace(content, body_bytes_max=body_bytes_max)
    if content.decoded_bytes_max > body_bytes_max:
        table.warn_no_effect("max_decoded_size", "limits.max_body_size is smaller")
    if content.schema is not None and not content.json:
        table.add_problem("json", "true, because schema is set")
    return content


def _load_json_schema(table: TableReader, path: str) -> str | None:
    """Read and validate a JSON Schema file. On failure, record the problem and return None."""
    try:
        with Path(path).open("rb") as file:
            content = file.read(SCHEMA_BYTES_MAX + 1)
        if len(content) <= SCHEMA_BYTES_MAX:
            text = decode_text_file(content)
            compile_schema(text)
            return text
        found, expected = "the file is too large", f"at most {SCHEMA_BYTES_MAX:,} bytes"
    except OSError as error:
        found, expected = str(error.strerror), "a file with a JSON Schema"
    except ValueError as error:
        found, expected = str(error), "a JSON Schema"
    table.add_problem("schema", expected, found=f"{path}: {found}")
    return None


def _build_custom_reply(
    table: TableReader, status: int, headers: tuple[tuple[str, str], ...], body: str | None,
    file: str | None,
) -> CustomReply:  # fmt: skip
    key = "body" if file is None else "file"
    if file is not None and body is not None:
        table.add_problem("file", "either response.body or response.file, not both")
    content = _read_reply_file(table, file) if file else (body or "").encode("utf-8")
    if len(content) > REPLY_BYTES_MAX:
        table.add_problem(key, f"at most {REPLY_BYTES_MAX:,} bytes", found="a larger body")
    if content and status in _BODILESS_STATUSES:
        table.add_problem(key, f"no body, because status = {status}")
    if content and not any(name.lower() == "content-type" for name, _ in headers):
        other = "application/octet-stream" if file else "text/plain; charset=utf-8"
        content_type = _TYPES_BY_FIRST_BYTE.get(content.lstrip()[:1], other)
        headers = (("Content-Type", content_type), *headers)
    return CustomReply(status, headers, content)


def _read_reply_file(table: TableReader, path: str) -> bytes:
    try:
        with Path(path).open("rb") as file:
            return file.read(REPLY_BYTES_MAX + 1)
    except OSError as error:
        table.add_problem("file", "a readable file", found=f"{path}: {error.strerror}")
        return b""

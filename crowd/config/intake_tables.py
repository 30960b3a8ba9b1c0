"""Parses and cross-checks a route's ``reply``, webhook ``handshake`` and stored GET requests."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from crowd.config.destinations import destination_of
from crowd.config.policy import CustomReply

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.policy import AdmissionPolicy, WebhookHandshakePolicy
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import ConsumerDefinition, RouteDefinition

REPLY_BYTES_MAX: Final = 64 * 1024
"""Maximum ``reply`` body: enough for a small image. Every waiting response holds a copy."""

_BODILESS_STATUSES: Final = frozenset({204, 205})  # RFC 9110, 15.3.5 and 15.3.6
_TYPES_BY_FIRST_BYTE: Final = {b"<": "text/xml; charset=utf-8", b"{": "application/json"}


def build_reply_policy(
    table: TableReader, status: int, headers: tuple[tuple[str, str], ...], body: str | None,
    file: str | None,
) -> CustomReply:  # fmt: skip
    key = "body" if file is None else "file"
    if file is not None and body is not None:
        table.add_problem("file", "either reply.body or reply.file, not both")
    content = _read_reply_file(table, file) if file else (body or "").encode("utf-8")
    if len(content) > REPLY_BYTES_MAX:
        table.add_problem(key, f"at most {REPLY_BYTES_MAX:,} bytes", found="a larger body")
    if content and status in _BODILESS_STATUSES:
        table.add_problem(key, f"no body, because status = {status}")
    if content and not any(name.lower() == "content-type" for name, _ in headers):
        other = "application/octet-stream" if file else "text/plain; charset=utf-8"
        headers = (
            ("Content-Type", _TYPES_BY_FIRST_BYTE.get(content.lstrip()[:1], other)),
            *headers,
        )
    return CustomReply(status, headers, content)


def _read_reply_file(table: TableReader, path: str) -> bytes:
    try:
        with Path(path).open("rb") as file:
            return file.read(REPLY_BYTES_MAX + 1)
    except OSError as error:
        table.add_problem("file", "a readable file", found=f"{path}: {error.strerror}")
        return b""


def check_get_reply_and_handshake(
    table: TableReader, route: RouteDefinition, policy: AdmissionPolicy
) -> None:
    """Report route settings that conflict with storing GETs, a custom reply or a handshake."""
    stores_gets = "GET" in route.methods
    if stores_gets and route.reads == "proxy":
        table.add_problem("reads", '"refuse", because a GET is either stored or proxied')
    if stores_gets and policy.answer == "upstream":
        expected = (
            '"crowd", because GET is stored; to return the API\'s response, use reads = "proxy"'
        )
        table.add_problem("answer", expected)
    if policy.reply is not None and policy.answer == "upstream":
        table.report.warnings.append(
            f"{table.qualified_key('reply')} is sent only if the API's response is unavailable, "
            'because answer = "upstream"'
        )
    if policy.handshake is not None:
        _check_handshake(table, route, policy.handshake)


def _check_handshake(
    table: TableReader, route: RouteDefinition, policy: WebhookHandshakePolicy
) -> None:
    if policy.form == "get" and ("GET" in route.methods or route.reads == "proxy"):
        expected = "another form, because this route already stores or proxies GET"
        table.subtable("handshake").add_problem("form", expected)
    elif "POST" not in route.methods:
        table.add_problem("methods", '"POST" among the methods, because handshake is set')


def warn_if_query_is_not_delivered(
    table: TableReader, consumer: ConsumerDefinition, paths: Iterable[str]
) -> None:
    """Warn about batches that carry only the body of a stored GET, whose data is in its query.

    `paths` are the routes that store GETs.
    """
    if consumer.batch is None or destination_of(consumer.url):
        return
    has_template = table.has("body") and not table.raw_string("body")
    if has_template or consumer.form != "request" or consumer.batch.form == "cloudevents":
        return
    for path in paths:
        if not consumer.routes or path in consumer.routes:
            table.report.warnings.append(
                f"{table.qualified_key('batch')}: the GET requests of {path} arrive as empty "
                'bodies, without their query; set batch.form = "cloudevents", or body = { x = "query:x" }'
            )

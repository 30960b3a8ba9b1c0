"""The report of `crowd test`, as JSON and as text.

Invariant: it contains no credential, because it often goes to CI logs. The configuration's secrets
are not read for it, and the sample's credential headers and API key are redacted.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, quote, quote_plus

from crowd.config.codec import encode_consumer
from crowd.config.policy import AdmissionPolicy
from crowd.delivery.preview import REDACTED, preview_delivery
from crowd.http.client.request import DeliveryMetadata
from crowd.ledger.definition_marks import definition_mark
from crowd.model.credential_mask import CredentialMask
from crowd.model.definition import url_origin
from crowd.model.header_classes import IDEMPOTENCY_KEY
from crowd.model.message import ConsumerId, Message, Position
from crowd.model.message_view import MessageView
from crowd.model.printable import escape_unprintable
from crowd.model.route_trace import delivery_trace
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError
from crowd.model.units import format_count
from crowd.node.dry_run import SAMPLE_IDS, SAMPLE_ROUTE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from crowd.cli.admin_client import JsonObject
    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.preview import DeliveryPreview
    from crowd.node.dry_run import AcceptedMessage, DryRunResult

_RESULTS: Final = {"delivered": "would receive", "filtered": "filtered", "dead": "dead letter"}

_SECRET_BYTES_MIN: Final = 8
"""A shorter value is redacted only in its header or the request line: elsewhere it would match unrelated text."""

_BASE64_DATA: Final = re.compile(rb'(?<="data_base64":")(?:[A-Za-z0-9+/=]{4})*+(?=")')
"""A body inside a CloudEvent."""


def build_report(configuration: Configuration, result: DryRunResult) -> JsonObject:
    """Describe a dry run, and what each consumer of its route would receive."""
    policies = {each.path: each for each in configuration.policies}
    policy = policies.get(result.route) or AdmissionPolicy(result.route)
    is_rejected = result.status is not None and not result.messages and result.status >= 300
    admission = "rejected" if is_rejected else "stored" if result.messages else "answered"
    return {
        "route": result.route or None,
        "admission": "proxied" if result.status is None else admission,
        # With ``response_from = "upstream"``, the consumer decides the status.
        "status": None if result.messages and policy.answer == "upstream" else result.status,
        "reason": _problem_text(result.response_body) if is_rejected else None,
        "messages": [
            _describe_message(configuration, policy, each, Position(position))
            for position, each in enumerate(result.messages, 1)
        ],
    }


def has_failure(report: JsonObject) -> bool:
    """Return whether the request would be rejected, or would make a dead letter."""
    results = [each["result"] for message in report["messages"] for each in message["consumers"]]
    return report["admission"] == "rejected" or "dead" in results


def _problem_text(body: bytes) -> str:
    try:
        problem = json.loads(body)
    except ValueError:
        return "the route redirects to its error page"
    return ": ".join(problem[key] for key in ("title", "detail") if problem.get(key))


def _describe_message(
    configuration: Configuration, policy: AdmissionPolicy, accepted: AcceptedMessage,
    position: Position,
) -> JsonObject:  # fmt: skip
    message, route = accepted.message, policy.path
    view = MessageView.from_message(message, route)
    mask = CredentialMask(source for each in configuration.policies for source in each.key_from)
    to_text = _redacting_decoder(policy, mask, message)

    def preview(consumer: ConsumerSettings) -> DeliveryPreview:
        trace = delivery_trace(SAMPLE_IDS.tag, SAMPLE_ROUTE, consumer.name)
        mark = definition_mark(SAMPLE_IDS, ConsumerId(1), encode_consumer(consumer))
        sample_id = SAMPLE_IDS.id_for_position(position)
        metadata = DeliveryMetadata(sample_id, position, 1, trace=trace, definition=mark)
        return preview_delivery(consumer, message, route, metadata)

    return {
        "deduplication_key": accepted.deduplication_key.hex() or None,
        "deduplication_source": to_text(_describe_key_source(policy, view).encode()),
        "consumers": [
            {"name": each.name, "url": url_origin(each.url)}
            | _describe_preview(preview(each), mask, to_text)
            for each in configuration.consumer_settings
            if each.subscribes_to(route)
        ],
    }


def _describe_key_source(policy: AdmissionPolicy, view: MessageView) -> str:
    selectors = policy.idempotency_selectors or ("header:Idempotency-Key",)
    if policy.idempotency == "event" and not view.header_values(IDEMPOTENCY_KEY):
        return "a CloudEvent's source and id"
    parts = []
    for selector in selectors:
        try:
            value = view.select_text(MessageFieldSelector.parse(selector))
            parts.append(f"{selector} is {'absent' if value is None else repr(value)}")
        except UnreadableBodyError as error:
            parts.append(f"cannot evaluate {selector}: {error}")
    return ", ".join(parts)


def _redacting_decoder(
    policy: AdmissionPolicy, mask: CredentialMask, message: Message
) -> Callable[[bytes], str]:
    """Return a function that decodes text, without the credentials of `message`.

    They are found by value, because a template can copy one to any place.
    """
    view = MessageView.from_message(message, policy.path)
    query = parse_qsl(message.target.partition(b"?")[2].decode("latin-1"))
    found = [value.decode("latin-1") for name, value in view.headers if mask.hides_header(name)]
    found += [value for name, value in query if mask.hides_parameter(name)]
    found = [value for value in found if len(value) >= _SECRET_BYTES_MIN]
    for source in policy.key_from:
        if source not in {"bearer", "basic"}:
            with suppress(UnreadableBodyError):
                found += view.select_values_as_text(MessageFieldSelector.parse(source))
    spellings = {
        spelling.encode()
        for each in filter(None, found)
        for spelling in (each, quote(each, ""), quote_plus(each), json.dumps(each)[1:-1])
    }

    def redact_base64(match: re.Match[bytes]) -> bytes:
        with suppress(ValueError):
            data = b64decode(match[0])
            if any(spelling in data for spelling in spellings):
                return REDACTED
        return match[0]

    def decode(content: bytes) -> str:
        content = _BASE64_DATA.sub(redact_base64, content)
        for spelling in sorted(spellings, key=len, reverse=True):
            content = content.replace(spelling, REDACTED)
        return content.decode("utf-8", "backslashreplace")

    return decode


def _describe_preview(
    preview: DeliveryPreview, mask: CredentialMask, to_text: Callable[[bytes], str]
) -> JsonObject:
    if preview.result != "delivered":
        return {"result": preview.result, "reason": preview.reason}
    body = preview.body
    with suppress(UnreadableBodyError):
        body = MessageView(b"", preview.headers, body).body()  # decompressed, to be readable
    return {
        "result": preview.result,
        "ordering_key": None if preview.ordering_key is None else to_text(preview.ordering_key),
        "unordered_because": preview.order_note or None,
        "request_line": to_text(_mask_request_line(preview.request_line, mask)) or None,
        "properties": {name.decode(): to_text(value) for name, value in preview.properties},
        "headers": [
            [name.decode("latin-1"), to_text(REDACTED if mask.hides_header(name) else value)]
            for name, value in preview.headers
        ],
        "body": to_text(body),
    }


def _mask_request_line(line: bytes, mask: CredentialMask) -> bytes:
    words = line.decode("latin-1").split(" ")
    return " ".join(mask.mask_url(word, REDACTED.decode()) for word in words).encode("latin-1")


def format_report(report: JsonObject) -> list[str]:
    lines = [f"route: {report['route'] or 'none'}", f"admission: {_format_admission(report)}"]
    messages = report["messages"]
    for number, message in enumerate(messages, 1):
        if len(messages) > 1:
            lines += ["", f"message {number} of {len(messages)}"]
        key, source = message["deduplication_key"], message["deduplication_source"]
        lines.append(f"deduplication key: {key or 'none'} ({source})")
        if not message["consumers"]:
            lines += ["", "no consumer in this file subscribes to the route"]
        for consumer in message["consumers"]:
            lines += ["", *_format_consumer(consumer)]
    # A stored message is a stranger's text, which must not control the terminal.
    return [*map(escape_unprintable, lines)]


def _format_admission(report: JsonObject) -> str:
    status = report["status"]
    match report["admission"]:
        case "stored":
            response = "the consumer's response" if status is None else status
            return (
                f"accepted with {response}, as {format_count(len(report['messages']), 'message')}"
            )
        case "proxied":
            return "admitted, and proxied to the upstream without being stored"
        case "answered":
            return f"answered with {status}, without being stored"
    return f"rejected with {status}: {report['reason']}"


def _format_consumer(consumer: JsonObject) -> Iterator[str]:
    heading = f"consumer {consumer['name']}: {_RESULTS[consumer['result']]}"
    if consumer["result"] != "delivered":
        yield f"{heading}: {consumer['reason']}"
        return
    yield f"{heading} this {'request' if consumer['request_line'] else 'record'} at {consumer['url']}"
    for name, value in consumer["properties"].items():
        yield f"  {name}: {value}"
    if consumer["ordering_key"] is not None:
        yield f"  ordering key: {consumer['ordering_key']}"
    if consumer["unordered_because"]:
        yield f"  no ordering key: {consumer['unordered_because']}"
    head = [consumer["request_line"]] if consumer["request_line"] else []
    head += [f"{name}: {value}" for name, value in consumer["headers"]]
    for line in (*head, "", *consumer["body"].splitlines()):
        yield f"  > {line}".rstrip()

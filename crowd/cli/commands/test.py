"""`crowd test`: show what a configuration file would do with a sample request or a stored message."""

from __future__ import annotations

import base64
import os
import sys
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

from msgspec.structs import replace

from crowd.cli.admin_client import endpoints_from_options
from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.cli.dry_run_report import build_report, format_report, has_failure
from crowd.cli.output import CommandOutput, print_output
from crowd.cli.terminal import ExitStatus, print_error
from crowd.config.credentials import TOKEN_PRODUCER
from crowd.config.loader import load_with_defaults_and_warnings, node_selections
from crowd.config.shared_file import NodeSelection
from crowd.model.errors import CrowdError, UsageError
from crowd.model.key_scope import has_idempotency_key, key_owner, key_scope_header
from crowd.model.message import (
    ISSUER_HEADER,
    PRODUCER_HEADER,
    SUBJECT_HEADER,
    Message,
    producer_name,
    verified_claims,
    verified_user,
)
from crowd.node.dry_run import DryRunRequest, dry_run_request
from crowd.node.file_warnings import all_warnings
from crowd.producers.admission.claims import encode_claim
from crowd.producers.admission.jwt import user_id
from crowd.producers.shared_keys import kept_keys, producers_with_replaced_keys

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable

    from crowd.cli.arguments import CommandParser
    from crowd.config.configuration import Configuration
    from crowd.config.policy import JwtPolicy
    from crowd.http.server.headers import Header
    from crowd.node.dry_run import DryRunResult


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Show what a configuration file would do with a request. Nothing is stored or sent.",
        "crowd test node.toml /leads -d 'email=anna@example.com'",
        "crowd test node.toml /stripe --producer stripe -H 'Content-Type: application/json' -d @event.json",
        "crowd test new.toml --id 5f3a9c01-000000000000002a",
    )
    add = command.add_argument
    add("file", metavar="FILE", help="the configuration file")
    add("url", metavar="URL", nargs="?", help="the request's path and query, or its URL")
    add("-X", "--request", metavar="METHOD", help="the method (default: POST with -d, or else GET)")
    add(
        "-H", "--header", action="append", default=[], help="a header, as 'Name: value'; repeatable"
    )
    add(
        "-d", "--data", "--data-binary", metavar="BODY",
        help="the body, or @FILE, or @- for standard input; as in curl, its default type is a form",
    )  # fmt: skip
    add("--producer", metavar="NAME", help="skip authentication, and assume this producer")
    add("--subject", metavar="USER", help="skip authentication, and assume a JWT with this subject")
    add(
        "--claim", action="append", default=[], metavar="NAME=TEXT",
        help="with --subject, assume this value of a claim in jwt.claim_to_headers; repeatable",
    )  # fmt: skip
    add(
        "--client", metavar="IP", type=ip_address,
        help="the address that the request comes from (default: 127.0.0.1)",
    )  # fmt: skip
    add("--id", help="use this stored message instead of a request; needs the admin token")
    add("--node", metavar="NAME", help="the node of a shared file (default: the first)")
    command.add_json_option()
    command.add_connection_options()
    command.set_defaults(run=run_test)


def run_test(options: argparse.Namespace) -> ExitStatus:
    if (options.url is None) == (options.id is None):
        raise UsageError(
            "expected either a request's path or --id; to validate a file, use `crowd check FILE`"
        )
    has_sender = options.subject or options.client
    if options.id and (options.request or options.header or options.data is not None or has_sender):
        raise UsageError(
            "-X, -H, -d, --subject and --client describe a request, and cannot be combined with --id"
        )
    if options.claim and not (options.subject and all("=" in each for each in options.claim)):
        raise UsageError("expected --claim NAME=TEXT, together with --subject")
    selection = NodeSelection(options.node) if options.node else node_selections(options.file)[0]
    checked = load_with_defaults_and_warnings(options.file, selection)
    for warning in all_warnings(checked):
        print_error(f"WARNING: {options.file}: {warning}")
    configuration, producer = checked.configuration, options.producer
    if options.id is not None:
        result = _run_stored_message(configuration, _fetch_message(options), producer)
    elif producer is not None or options.subject:
        request, subject = (
            _sample_request(options, configuration),
            os.fsencode(options.subject or ""),
        )
        claims = partial(_assumed_claim_headers, options.claim)
        result = _run_as_producer(configuration, request, producer or "", subject, claims)
    else:
        result = dry_run_request(configuration, _sample_request(options, configuration))
    report = build_report(configuration, result)
    output = CommandOutput(report, format_report(report), int(has_failure(report)))
    return print_output(options, lambda: output)


def _sample_request(options: argparse.Namespace, configuration: Configuration) -> DryRunRequest:
    url, host, over_tls = options.url, next(iter(configuration.node.hosts), "localhost"), False
    if not url.startswith("/"):
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"}:
            raise UsageError("invalid URL; expected a path such as /leads, or an http(s):// URL")
        host, over_tls = parts.netloc.rpartition("@")[2], parts.scheme == "https"
        url = (parts.path or "/") + (parts.query and f"?{parts.query}")
    headers = [_parse_header(each) for each in options.header]
    defaults = [(b"Host", os.fsencode(host))]
    if options.data is not None:
        defaults.append((b"Content-Type", b"application/x-www-form-urlencoded"))
    given = {name.lower() for name, _ in headers}
    headers[:0] = [each for each in defaults if each[0].lower() not in given]
    method = options.request or ("GET" if options.data is None else "POST")
    body = _read_body(options.data or "")
    client = str(options.client or "127.0.0.1")
    return DryRunRequest(os.fsencode(method), os.fsencode(url), headers, body, client, over_tls)


def _parse_header(text: str) -> Header:
    name, colon, value = os.fsencode(text).partition(b":")
    if not colon or "\n" in text:
        raise UsageError("invalid header; expected -H 'Name: value'")  # it may be a credential
    return name, value.strip()


def _read_body(data: str) -> bytes:
    if data == "@-":
        return sys.stdin.buffer.read()
    return Path(data[1:]).read_bytes() if data.startswith("@") else os.fsencode(data)


def _fetch_message(options: argparse.Namespace) -> Message:
    endpoint = select_leader_or_freshest_node(endpoints_from_options(options))
    path = f"/api/find/{quote(options.id.strip(), '')}"
    found = endpoint.request("GET", path, token=endpoint.read_token())["message"]
    body = base64.b64decode(found["body"])
    if len(body) < found["body_bytes"]:
        raise CrowdError(
            f"the message has {found['body_bytes']:,} bytes, but the admin API returns only the "
            f"first {len(body):,}; pass the body with -d @FILE instead"
        )
    method, target, client, scheme = (
        found[key].encode("latin-1") for key in ("method", "target", "client", "scheme")
    )
    headers = tuple((n.encode("latin-1"), v.encode("latin-1")) for n, v in found["headers"])
    return Message(method, target, headers, body, found["received_us"], client, scheme)


def _assumed_claim_headers(arguments: list[str], jwt: JwtPolicy) -> list[Header]:
    header_by_claim, headers = dict(jwt.claim_to_headers or ()), {}
    for name, _, text in (each.partition("=") for each in arguments):
        if name not in header_by_claim:
            raise UsageError(f"--claim: found {name}; expected a claim in jwt.claim_to_headers")
        value = os.fsencode(text).decode(errors="replace")
        headers[header_by_claim[name].encode()] = encode_claim(value)
    return [(name, value) for name, value in headers.items() if value]


def _run_as_producer(
    configuration: Configuration, request: DryRunRequest, producer: str, subject: bytes,
    claim_headers: Callable[[JwtPolicy], list[Header]],
) -> DryRunResult:  # fmt: skip
    result = dry_run_request(configuration, request, skips_authentication=True)
    jwt = next((each.jwt for each in configuration.policies if each.path == result.route), None)
    added: list[Header] = []
    replaced = producers_with_replaced_keys(kept_keys(configuration), result.route or "")
    sender = producer if producer in replaced else ""
    if subject and jwt is not None:
        sender = user_id(jwt.issuer, os.fsdecode(subject))
        added += claim_headers(jwt)
        added += (ISSUER_HEADER, jwt.issuer.encode()), (SUBJECT_HEADER, subject)
        producer = producer or TOKEN_PRODUCER
    if producer:
        added.append((PRODUCER_HEADER, producer.encode()))
    if sender and has_idempotency_key(request.headers):
        added.append(key_scope_header(key_owner(sender, added)))
    messages = [
        each._replace(message=replace(each.message, headers=(*each.message.headers, *added)))
        for each in result.messages
    ]
    return result._replace(messages=messages)


def _run_stored_message(
    configuration: Configuration, stored: Message, producer: str | None
) -> DryRunResult:
    """Run a stored message without authentication: its key is gone, and its signature has expired."""
    request = DryRunRequest(
        stored.method, stored.target, stored.headers, stored.body, stored.client.decode("latin-1"),
        over_tls=stored.scheme == b"https",
    )  # fmt: skip
    _, subject = verified_user(stored) or (b"", b"")
    result = _run_as_producer(
        configuration,
        request,
        producer or producer_name(stored),
        subject,
        lambda _: verified_claims(stored),
    )
    if producer is None and [each.message.body for each in result.messages] == [stored.body]:
        # The original has its time of arrival, and the headers that a trusted proxy added.
        return result._replace(messages=[result.messages[0]._replace(message=stored)])
    return result

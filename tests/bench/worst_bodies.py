"""How long the worst bodies within the default limits hold the main thread, and their memory.

    .venv/bin/python -m tests.bench.worst_bodies [--all] [--large] [WORD...]

Every body goes through every use of a message's content. For each use this prints the body with
the longest hold, in CPU time of the thread, and the body with the highest peak of memory. `--all`
prints every pair that takes over 20 ms, with the ratio of time to counted work, by which the costs
in ``crowd.model`` are calibrated. `--large` adds uncompressed bodies of the highest
``max_body_size``. Words select the uses by name.

The uses named "consumers" run a dispatcher, and report the longest of its runs. Redaction reads
responses, so it has its own inputs.
"""

from __future__ import annotations

import argparse
import gc
import gzip
import json
import random
import time
import tracemalloc
from base64 import b64encode
from collections.abc import Generator
from contextlib import suppress
from functools import cache, partial
from types import SimpleNamespace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from crowd.config.policy import ContentPolicy, SignaturePolicy
from crowd.credentials.secrets import SecretKeyring
from crowd.credentials.signing import Secret
from crowd.delivery.destinations.postgresql_row import to_transactions
from crowd.delivery.destinations.record import QueueRecord
from crowd.delivery.destinations.sqs import to_sqs_batch_entry
from crowd.delivery.formats.batch import batch_body
from crowd.delivery.formats.cloudevents import to_binary_event, to_structured_event
from crowd.delivery.formats.compression import gzip_message
from crowd.delivery.formats.conversion import convert_body
from crowd.delivery.redaction import redact_results, redact_secrets
from crowd.delivery.replay_filter import ReplayTextFilter
from crowd.delivery.scheduling.order import OrderingKeyExtractor
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.http.client.request import DeliveryMetadata
from crowd.model.command import UpgradeLogFormat
from crowd.model.errors import AttemptFailedError, MalformedMessageError
from crowd.model.message import EVENT_MARK, encode_message
from crowd.model.message_filter import MessageFilter, parse_filter_conditions
from crowd.model.message_view import MessageView, MessageWithParseCache
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError
from crowd.model.work_budget import work_limit_for
from crowd.node.gc_tuning import THRESHOLDS
from crowd.producers.admission.api_keys import ApiKeyAuthenticator
from crowd.producers.admission.body_check import BodyValidatorSettings, RouteBodyValidator
from crowd.producers.admission.signatures import (
    SIGNATURES_MAX,
    SignatureAuthenticator,
    secret_parser_for_scheme,
)
from crowd.producers.admission.signed_content import FORM_BYTES_MAX
from crowd.producers.admission.verdict import RequestToCheck
from tests.unit.delivery.rig import OK, Cluster, Node, consumer

MIB = 1 << 20
JSON, EVENT = b"application/json", b"application/cloudevents+json"
FORM, MULTIPART = b"application/x-www-form-urlencoded", b"multipart/form-data; boundary=b"
PART = b'--b\r\nContent-Disposition: form-data; name="a"'
EVENT_START = b'{"specversion":"1.0","id":"1","source":"s","type":"t",'
METADATA = DeliveryMetadata("id", 1, 1, False, False, True)


def repeated(start, item, end):
    """Return a function that builds a body of at most a given size."""
    return lambda size: start + item * ((size - len(start + end)) // len(item)) + end


def items(item, count=500_000):
    """Like `repeated`, for the array ``/a``, which stays within the limit on JSON values."""

    def build(size):
        number = min(count // (item.count(b",") + 1), size // (len(item) + 1) - 8)
        return b'{"a":[%b]}' % b",".join([item] * number)

    return build


def wide_object(size, start=b"{"):
    members = (b'"%x":0' % number for number in range(min(size // 10, 500_000)))
    return start + b",".join(members) + b"}"


SHAPES = {
    "empty lists": (JSON, items(b'{"a":[]}')),
    "numbers": (JSON, items(b"0")),
    "strings": (JSON, items(b'"tea"')),
    "objects": (JSON, items(b'{"a":[{"a":"tea"}]}')),
    "100,000 objects": (JSON, items(b'{"a":[{"a":"tea"}]}', 100_000)),
    "mixed items": (JSON, items(b'{"a":1},"a",[1],{"a":[2]}', 50_000)),
    "invalid items": (JSON, items(b'"\xff"', 40_000)),
    "deep items": (JSON, items(b"[" * 400 + b"]" * 400)),
    "deep pointer": (JSON, repeated(b'{"a":' * 9 + b'"', b"\\n", b'"' + b"}" * 9)),
    "wide object": (JSON, wide_object),
    "event with data": (EVENT, lambda size: EVENT_START + items(b'{"a":"tea"}')(size - 80)[1:].replace(b'"a"', b'"data"', 1)),
    "signed form": (FORM, lambda size: b"a=" + b"%" * (min(size, FORM_BYTES_MAX) - 2)),
    "too many values": (JSON, repeated(b"[", b"0,", b"0]")),
    "long string": (JSON, repeated(b'{"a":"', b"te", b'"}')),
    "blank string": (JSON, repeated(b'{"a":"', b" ", b'"}')),
    "escapes": (JSON, repeated(b'{"a":"\\u0000', b"\\\\a", b'"}')),
    "lone surrogates": (JSON, repeated(b'{"a":"', b"\\n\\ud800", b'"}')),
    "log events": (JSON, repeated(b"[", '"%s \u2028 \\u0000 \\ud83d",'.encode() % (b"x" * 20_000), b"0]")),
    "line breaks": (JSON, repeated(b'{"a":"\\u0000', b"\\n", b'"}')),
    "escaped letters": (JSON, repeated(b'{"a":"', b"\\u00e9", b'"}')),
    "long exponents": (JSON, items(b"1e99999")),
    "white space": (JSON, repeated(b"", b" ", b"{}")),
    "UTF-16": (JSON, lambda size: items(b"0")(size // 2).decode().encode("utf-16")),
    "EUC-JP": (JSON + b"; charset=euc-jp", repeated(b'{"a":"', b"\xad\xa1", b'"}')),
    "EUC-JP dashes": (JSON + b"; charset=euc-jp", repeated(b'{"a":"', b"\xa1\xc1", b'"}')),
    "wide event": (EVENT, partial(wide_object, start=EVENT_START)),
    "form fields": (FORM, lambda size: b"&".join([b"a=" + b"%c3%a9" * (size // 70_000)] * 9_999)),
    "form escapes": (FORM, repeated(b"a=", b"%41", b"")),
    "form percents": (FORM, repeated(b"a=", b"%", b"")),
    "form equals": (FORM, repeated(b"a=%", b"=", b"")),
    "form charset": (FORM, repeated(b"_charset_=", b"-", b"")),
    "form GB18030": (FORM + b"; charset=gbk", repeated(b"a=", b"\x80", b"")),
    "form JSON": (FORM, lambda size: b"a=" + items(b'{"a":[]}')(size - 2)),
    "many parts": (MULTIPART, lambda size: (PART + b"\r\n\r\nx\r\n") * min(9_999, size // 60) + b"--b--"),
    "part parameters": (MULTIPART, repeated(PART, b";a=", b"\r\n\r\nx\r\n--b--")),
    "part name": (MULTIPART, repeated(PART + b';b="', b"\\a", b'"\r\n\r\nx\r\n--b--')),
    "two letters": (b"text/plain", lambda size: bytes(random.Random(1).choices(b"ab", k=min(size, MIB)))),
}  # fmt: skip

SIZES = {"1 MiB": MIB, "16 KiB in gzip": 16 << 10, "1 MiB in gzip": MIB, "4 MiB in gzip": 4 * MIB,
         "16 MiB in gzip": 16 * MIB, "16 MiB": 16 * MIB}  # fmt: skip


@cache
def request_of(shape, size):
    """Return the headers and the body."""
    content_type, build = SHAPES[shape]
    headers, body = [(b"Content-Type", content_type)], build(SIZES[size])
    if "gzip" in size:
        headers, body = [*headers, (b"Content-Encoding", b"gzip")], gzip.compress(body, 4)
    return (*headers, EVENT_MARK), body


def message_of(shape, size):
    headers, body = request_of(shape, size)
    view = MessageView(b"/", headers, body)
    return MessageWithParseCache(b"POST", b"/", headers, body, 0, b"", b"http", view)


def filter_by(*selectors, patterns="x*"):
    tables = parse_filter_conditions([{each: patterns} for each in selectors])
    return lambda message: MessageFilter(tables).describe_exclusion(message.view)


def template_of(*selectors):
    template = {str(key): MessageFieldSelector.parse(each) for key, each in enumerate(selectors)}
    return partial(convert_body, template=template)


def column_of(column_type):
    def convert(message):
        headers = dict(message.headers)
        coding = (("content-encoding", headers.get(b"Content-Encoding", b"").decode()),)
        record = QueueRecord(
            "id", 1, None, (), message.body, False, coding, headers[b"Content-Type"],
            work_limit=work_limit_for(len(message.body)),
        )  # fmt: skip
        return to_transactions([record], {"body": column_type})

    return convert


def sqs_entry(message):
    record = QueueRecord("id", 1, None, (), message.body, False)
    to_sqs_batch_entry(record, is_fifo=False, consumer_name="c")


def as_request(message):
    return RequestToCheck(b"POST", list(message.headers), message.body, b"", 0, 0, target=b"/")


def validation_of(*, content=None, many=False, by_event=False, ids=()):
    """Large bodies are checked in another process, so only the decision counts for them."""
    validator = RouteBodyValidator(BodyValidatorSettings(content, many, by_event, MIB, ids))

    def validate(message):
        if validator.is_cheap_enough_for_reactor(request := as_request(message)):
            validator.validate(request)

    return validate


def api_key_in(source):
    keys = ApiKeyAuthenticator((), (source,), MIB)
    return lambda message: keys.authenticate(as_request(message))


def admission_of(*checks):
    return lambda message: [check(message) for check in checks]


def signature_of(scheme, secret, *headers):
    """Check as many wrong signatures as a request may have, against two secrets."""
    parse = secret_parser_for_scheme(scheme)
    keyring = SecretKeyring(["env:A", "env:B"], lambda: 0, lambda _: secret, parse)
    policy = SignaturePolicy("p", scheme, (), 300, None, "https://example.com")
    check = SignatureAuthenticator(policy, keyring).authenticate
    return lambda message: check(replace(as_request(message), headers=[*message.headers, *headers]))


def ed25519_signatures():
    key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    signatures = b" ".join([b"v1a," + b64encode(key.sign(b""))] * SIGNATURES_MAX)
    headers = (
        (b"webhook-id", b"1"),
        (b"webhook-timestamp", b"1"),
        (b"webhook-signature", signatures),
    )
    secret = "whpk_" + b64encode(key.public_key().public_bytes_raw()).decode()
    return signature_of("standard", secret, *headers)


def consumers_with(count, transform, encode=None):
    """Deliver to consumers with a filter, an ordering key and a transform, each with other selectors."""

    def deliver(message):
        cluster = Cluster()
        cluster.append(UpgradeLogFormat(5))
        for_each = (
            (
                ("body", json.dumps(transform)),
                ("unless", json.dumps({f"json:/a/*/{n or 'a'}": "x*"})),
            )
            for n in range(count)
        )
        cluster.define(*(consumer(f"c{n}", order="json:/a/*/a/0/a", options=each) for n, each in enumerate(for_each)))  # fmt: skip

        def respond(_name, sent, metadata):
            if encode is not None:
                encode(sent, metadata)
            return OK

        node = Node(cluster, respond=respond)
        node.dispatcher.start_delivering()
        node.pass_s(2, step=1)
        yield from reactor_turns(cluster, encode_message(message))
        assert not node.dispatcher.failures
        assert not any(each.backlog for each in cluster.ledger.consumers.values())

    return deliver


def reactor_turns(cluster, stored):
    """Accept a message, and yield after each timer. The clock advances with the thread's CPU time."""
    clock, started_s = cluster.clock, time.thread_time()
    clock.seconds = lambda: clock.rightNow + time.thread_time() - started_s
    yield cluster.accept(stored)
    while any(each.backlog for each in cluster.ledger.consumers.values()) and clock.rightNow < 30:
        call = clock.calls.pop(0)
        clock.rightNow += max(0, call.getTime() - clock.seconds())
        call.called = 1
        yield call.func(*call.args, **call.kw)


def redaction_steps(errors, secrets):
    """Yield wherever the redaction of a batch's errors lets the reactor run."""
    calls = []
    clock = SimpleNamespace(callLater=lambda _, *call: calls.append(partial(*call)))
    redact_results(errors, lambda: secrets, clock)
    while calls:
        yield
        calls.pop()()


def redactions():
    token = b"eyJ" + b"0123456789" * 10
    secrets = [Secret(b"Bearer " + token), Secret(b"p@ss word/1")]
    errors = [ConsumerResponse(400, None, b"%1000d %b" % (n, token)) for n in range(10_000)]
    responses = {"text": b"some text ", "secrets": token + b" ", "one word": token[:20]}
    for count in (500, 10_000):  # the default `batch.count`, and its maximum
        yield f"{count:,} bulk errors", partial(redaction_steps, errors[:count], secrets)
    for name, item in responses.items():
        body = item * (16 * MIB // len(item))
        yield f"16 MiB of {name}", partial(redact_secrets, body, secrets, is_truncated=False)


def replay_search(message):
    """Yield after each of the first scans, which run in different iterations of the reactor."""
    stored = encode_message(message)
    search = ReplayTextFilter("u", lambda _: stored)
    for _ in range(30):
        yield search.search_bodies([1])


def uses():
    nested = {"anyOf": [{"items": {"$ref": "#"}, "uniqueItems": True, "type": "array"},
                        {"additionalProperties": {"$ref": "#"}, "pattern": "(t+e)+x"}]}  # fmt: skip
    schema = ContentPolicy((), True, 64, True, "", json.dumps(nested), MIB, MIB, 1 << 15, 128)
    return {
        "filter json:/a": filter_by("json:/a"),
        "filter, 9 steps": filter_by("json:" + "/a" * 9),
        "filter json:/a/*/a/*/a": filter_by("json:/a/*/a/*/a"),
        "filter, 20 selectors": filter_by(*(f"json:/a/*/{key}" for key in "abcdefghijklmnopqrst")),
        "filter, 50 patterns": filter_by("json:/a", patterns=[f"*te*{n}*" for n in range(50)]),
        "filter form:a": filter_by("form:a"),
        "filter form-json:": filter_by("form-json:a/a/*/a"),
        "order json:/a": OrderingKeyExtractor.from_text("json:/a").read_key,
        "order json:/a/*/a": OrderingKeyExtractor.from_text("json:/a/*/a").read_key,
        "transform json": partial(convert_body, template="json"),
        "transform template": template_of("json:/a", "json:/a/*/a", "json:/a/*"),
        "CloudEvents binary": partial(to_binary_event, metadata=METADATA),
        "CloudEvents structured": partial(to_structured_event, metadata=METADATA),
        "batch": lambda message: batch_body("ndjson", [(message, METADATA)]),
        "compression": gzip_message,
        "PostgreSQL jsonb": column_of("jsonb"),
        "SQS": sqs_entry,
        "replay --text": replay_search,
        "API key json:": api_key_in("json:/a"),
        "API key form:": api_key_in("form:a"),
        "validation, JSON Schema": validation_of(content=schema),
        "validation, bulk": validation_of(many=True, ids=("json:/a",)),
        "idempotency json:": validation_of(ids=("json:/a/*/a",)),
        "idempotency form:": validation_of(ids=("form:a",)),
        "idempotency, CloudEvents": validation_of(by_event=True),
        "key, schema, bulk and id": admission_of(
            api_key_in("json:/a/*/a"),
            validation_of(content=schema, many=True, ids=("json:/a/*/a",)),
        ),
        "signature, {form}": signature_of("twilio", "s", (b"X-Twilio-Signature", b"x")),
        "signature, 16 HMACs": signature_of(
            "stripe", "s", (b"Stripe-Signature", b"t=1" + b",v1=00" * SIGNATURES_MAX + b"," * 8_000)
        ),
        "signature, 16 Ed25519": ed25519_signatures(),
        "consumers: 1": consumers_with(1, {"b": "json:/a/*"}),
        "consumers: 1, CloudEvents": consumers_with(1, "json", to_structured_event),
        "consumers: 5": consumers_with(5, {"b": "json:/a/*"}),
    }


def longest_hold_s(use, message):
    holds_s, started_s = [], time.thread_time()
    with suppress(UnreadableBodyError, MalformedMessageError, AttemptFailedError):
        result = use(message)
        for _ in result if isinstance(result, Generator) else ():
            holds_s.append(time.thread_time() - started_s)
            started_s = time.thread_time()
    return max([*holds_s, time.thread_time() - started_s])


def peak_bytes(use, message):
    tracemalloc.start()
    longest_hold_s(use, message)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("words", nargs="*")
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--large", action="store_true")
    arguments = parser.parse_args()
    gc.freeze()
    gc.set_threshold(*THRESHOLDS)
    if not arguments.words or "redaction" in arguments.words:
        for name, redact in redactions():
            hold_s = longest_hold_s(lambda call: call(), redact)
            print(f"{'redaction':25}{hold_s * 1e3:5.0f} ms  {name}")
    for name, use in uses().items():
        if arguments.words and not any(word in name for word in arguments.words):
            continue
        holds = []
        for body in [(shape, size) for shape in SHAPES for size in SIZES]:
            if body[1] == "16 MiB" and not arguments.large:
                continue
            hold_s = longest_hold_s(use, message := message_of(*body))
            if hold_s > 0.1:  # other processes slow this one down through shared caches
                hold_s = min(hold_s, longest_hold_s(use, message := message_of(*body)))
            holds.append((hold_s, body))
            if arguments.all and hold_s > 0.02:
                work = message.view.cache.work_max
                ratio = f"{hold_s * 1e9 / work:.1f} ns per unit" if work else ""
                print(f"  {hold_s * 1e3:4.0f} ms  {name}: {', '.join(body)}  {ratio}")
        holds.sort(reverse=True)
        # Tracing is slow, and much memory cannot be filled in little time.
        peak, largest = max((peak_bytes(use, message_of(*body)), body) for _, body in holds[:5])
        print(
            f"{name:25}{holds[0][0] * 1e3:5.0f} ms  {', '.join(holds[0][1]):33}"
            f"{peak / MIB:5.0f} MiB  {', '.join(largest)}",
            flush=True,
        )


if __name__ == "__main__":
    main()

"""Delivery of messages whose content is expensive to evaluate."""

from __future__ import annotations

import gzip
import json

import pytest
from msgspec.structs import replace
from twisted.logger import capturedLogs

from crowd.cli.commands.check import _summary, check_file
from crowd.config.codec import decode_consumer
from crowd.credentials.signing import Secret
from crowd.delivery.containment import AttemptErrorTranslator
from crowd.delivery.destinations.postgresql_row import to_table_row, to_transactions
from crowd.delivery.destinations.record import QueueRecord, QueueRecordEncoder
from crowd.delivery.formats.cloudevents import encode_event_json
from crowd.delivery.formats.cloudevents_parser import parse_event
from crowd.delivery.preview import preview_delivery
from crowd.delivery.redaction import REDACTED, redact_secrets
from crowd.delivery.replay_filter import ReplayTextFilter
from crowd.delivery.scheduling.order import OrderingKeyExtractor
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.model.command import ReplayDeadLetters, UpgradeLogFormat
from crowd.model.definition import BatchLimits
from crowd.model.errors import AttemptFailedError, MalformedMessageError, MessageProcessingError
from crowd.model.message import EVENT_MARK, decode_message
from crowd.model.message_filter import MessageFilter
from crowd.model.work_budget import WORK_MAX
from tests.unit.delivery.rig import DOWN, consumer, stored
from tests.unit.delivery.test_filters import SINGLE_AND_BATCH, Stage, crm

GZIP = (b"Content-Encoding", b"gzip")
EVENT = ((b"Content-Type", b"application/cloudevents+json"), GZIP, EVENT_MARK)
SKU = "json:/orders/*/items/*/sku"
TEA = b'{"orders":[{"items":[{"sku":"tea"}]}]}'


def orders(count):
    body = b'{"orders":[%b]}' % b",".join([b'{"items":[]}'] * count)
    return stored(gzip.compress(body, 1), headers=(GZIP,))


def event(**members):
    attributes = {"specversion": "1.0", "id": "1", "source": "s", "type": "t"}
    return stored(gzip.compress(json.dumps(attributes | members).encode(), 1), headers=EVENT)


TOO_EXPENSIVE, EXPENSIVE = orders(500_000), orders(60_000)
USES = {
    "filter": {"options": (("only", json.dumps({SKU: "tea"})),)},
    "order": {"order": SKU},
    "transform": {"options": (("body", json.dumps({"skus": SKU})),)},
}


@SINGLE_AND_BATCH
@pytest.mark.parametrize("use", USES)
def test_message_beyond_the_budget_is_kept_until_the_consumer_is_changed(use, batch):
    stage = Stage(consumer("crm", batch=batch, **USES[use]))
    stage.accept(TOO_EXPENSIVE, TEA)
    assert (stage.positions(), stage.outcomes()) == ([2], ["dead", "delivered"])
    assert "work limit" in stage.ledger.dead_letters[1].detail
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(3)
    assert stage.positions() == [2]
    stage.cluster.define(consumer("crm", batch=batch))
    stage.cluster.append(ReplayDeadLetters(1, tuple(stage.ledger.dead_letters)))
    stage.node.pass_s(5)
    assert stage.positions() == [2, 1]


@pytest.mark.parametrize("use", USES)
def test_preview_agrees_with_delivery(use):
    message, metadata = (
        decode_message(TOO_EXPENSIVE),
        DeliveryMetadata("a", 1, 1, False, False, True),
    )
    assert (
        preview_delivery(
            decode_consumer(consumer("crm", **USES[use])), message, "", metadata
        ).result
        == "dead"
    )


def with_limit(definition, work_limit):
    options = (*definition.options, ("work_limit", json.dumps(work_limit)))
    return replace(definition, options=tuple(sorted(options)))


def stage_at_format_5(definition):
    stage = Stage(consumer("crm"))
    stage.cluster.append(UpgradeLogFormat(5))
    stage.cluster.define(definition)
    stage.node.pass_s(2)
    return stage


@SINGLE_AND_BATCH
@pytest.mark.parametrize("use", USES)
def test_replay_works_once_the_limit_in_the_remedy_is_raised(use, batch):
    body = b'{"orders":[%b{"items":[{"sku":"tea"}]}]}' % (b'{"items":[{"sku":"tea"}]},' * 120_000)
    definition = consumer("crm", batch=batch, **USES[use])
    stage = stage_at_format_5(definition)
    stage.accept(stored(gzip.compress(body, 1), headers=(GZIP,)))
    assert "work_limit" in stage.ledger.dead_letters[1].detail
    stage.cluster.define(with_limit(definition, "1 s"))
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(5)
    assert (stage.positions(), len(stage.ledger.dead_letters)) == ([1], 0)


def test_limit_of_one_consumer_does_not_apply_to_another():
    strict, generous = (consumer(name, **USES["transform"]) for name in ("crm", "other"))
    stage = stage_at_format_5(strict)
    stage.cluster.define(with_limit(strict, "10 ms"), generous)
    body = b'{"orders":[%b]}' % b",".join([b'{"items":[{"sku":"tea"}]}'] * 20_000)
    stage.accept(stored(gzip.compress(body, 1), headers=(GZIP,)))
    assert (stage.positions("crm"), stage.positions("other")) == ([], [1])
    assert "work_limit" in stage.ledger.dead_letters[1].detail


def test_limit_reaches_the_encoders_of_events_and_rows():
    definition = with_limit(consumer("crm"), "2 s")
    stage = stage_at_format_5(definition)
    stage.accept(event(**{f"a{n}": 0 for n in range(50_000)}))
    stage.accept(stored(gzip.compress(b"[%b0]" % (b"1e99999," * 100_000)), headers=(GZIP,)))
    (_, wide_event, _), (_, numbers, metadata) = stage.node.attempts
    assert len(parse_event(wide_event).attributes) > 50_000
    record = QueueRecordEncoder(decode_consumer(definition)).encode(numbers, metadata)
    assert to_table_row(record, {"body": "jsonb"})
    with pytest.raises(AttemptFailedError, match="work_limit"):
        to_table_row(replace(record, work_limit=WORK_MAX), {"body": "jsonb"})


@pytest.mark.parametrize("is_new_leader", [False, True])
def test_filter_key_and_transform_share_one_budget(is_new_leader):
    lists = {name: [{"k": "tea"}] * 40_000 for name in "abc"}
    message = stored(gzip.compress(json.dumps(lists).encode(), 1), headers=(GZIP,))
    only, body = ("only", '{"json:/a/*/k": "tea"}'), ("body", '{"k": "json:/c/*/k"}')
    definitions = [
        consumer("crm", order="json:/b/*/k", options=(body, only)),
        consumer("filter", options=(only,)),
        consumer("order", order="json:/b/*/k"),
        consumer("transform", options=(body,)),
    ]
    stage = Stage(*definitions)
    if is_new_leader:
        stage.node.dispatcher.stop_delivering()
    stage.cluster.accept(message)
    stage.node = stage.lead() if is_new_leader else stage.node
    stage.node.pass_s(5)
    assert [stage.positions(each.name) for each in definitions] == [[], [1], [1], [1]]
    assert "work_limit" in stage.ledger.dead_letters[1].detail
    metadata = DeliveryMetadata("a", 1, 1, False, False, True)
    previews = [
        preview_delivery(decode_consumer(each), decode_message(message), "", metadata).result
        for each in definitions
    ]
    assert previews == ["dead", "delivered", "delivered", "delivered"]


def test_failed_attempt_does_not_read_the_key_again():
    reads = []

    class CountingExtractor(OrderingKeyExtractor, frozen=True):
        def read_key(self, message):
            reads.append(message)
            return OrderingKeyExtractor.read_key(self, message)

    stage = Stage(consumer("crm", order=SKU))
    stage.node.dispatcher.pipeline(1)._reader._order = CountingExtractor.from_text(SKU)
    stage.accept(TOO_EXPENSIVE)
    assert (stage.outcomes(), len(reads)) == (["dead"], 2)  # to queue it, and for its attempt


def test_reactor_runs_between_an_expensive_key_and_the_attempt():
    stage = Stage(consumer("crm", order=SKU))
    stage.node.pass_s(2)
    stage.cluster.accept(orders(40_000), orders(40_000))
    assert not stage.positions()
    stage.node.pass_s(1)
    assert stage.positions() == [1, 2]


@pytest.mark.parametrize(
    ("options", "limit_ms", "warns"),
    [
        ('order = "header:X-Key"', None, False),
        ('order = "json:/id"', 100, False),
        ('transform = "json"\nwork_limit = "300 ms"', 300, False),
        ('order = "json:/id"\nwork_limit = "1 s"', 1000, True),
    ],
)
def test_check_states_the_limit_and_warns_of_elections(tmp_path, options, limit_ms, warns):
    file = tmp_path / "node.toml"
    file.write_text(
        f'[[route]]\npath = "/a"\n[[consumer]]\nname = "crm"\nurl = "http://127.0.0.1:1"\n{options}'
    )
    verdict = check_file(str(file))
    assert not verdict.problems
    lines = [line for line in _summary(verdict.nodes) if "work_limit" in line]
    assert [f" {limit_ms} ms" in line for line in lines] == ([True] if limit_ms else [])
    assert any("work_limit" in each for each in verdict.warnings) is warns


@pytest.mark.parametrize("item", [b"0123456789abcdefghij ", b"0123456789abcdef"])
def test_redaction_drops_the_rest_of_a_response_that_is_full_of_secrets(item):
    secret = Secret(b"0123456789abcdefghij")
    text = redact_secrets(b"error " + item * 100_000 + b" end", [secret], is_truncated=False)
    assert (text[:6], text.endswith(REDACTED), b"0123" in text) == (b"error ", True, False)


class SlowFilter(MessageFilter):
    """Takes as long on the fake clock as its counted work says, and records when it ran."""

    clock: object = None
    runs: list = []  # noqa: RUF012  msgspec copies it

    def excluding_conditions(self, view):
        started_s = self.clock.seconds()
        try:
            return MessageFilter.excluding_conditions(self, view)
        finally:
            self.clock.rightNow += view.cache.budget.spent / 1e9
            self.runs.append((started_s, self.clock.seconds()))


def test_reactor_runs_between_expensive_evaluations_of_any_consumers():
    stage, runs = Stage(*(crm({SKU: "tea"}, name) for name in "abc")), []
    for pipeline in stage.node.dispatcher.pipelines():
        scanner = pipeline.loader.scanner
        scanner._filter = SlowFilter(scanner._filter.only, (), stage.cluster.clock, runs)
    for _ in range(3):
        stage.cluster.accept(EXPENSIVE)
    assert len(runs) == 1
    stage.node.pass_s(2, step=0.001)
    assert [each.filtered.count for each in stage.ledger.consumers.values()] == [3] * 3
    assert all(later[0] > earlier[1] for earlier, later in zip(runs, runs[1:], strict=False))  # noqa: RUF007


def test_attempts_start_while_expensive_messages_are_scanned():
    stage = Stage(crm({SKU: "tea"}))
    stage.cluster.accept(TEA, *[EXPENSIVE] * 4)
    assert not stage.positions()
    stage.node.pass_s(0.01)
    assert (stage.positions(), stage.node.dispatcher.pipeline(1).loader.scanner._cursor) == ([1], 2)


def test_new_leader_reads_the_keys_of_expensive_dead_letters_one_at_a_time():
    stage = Stage(consumer("crm", order=SKU, on_dead="hold"))
    stage.accept(*[TOO_EXPENSIVE] * 3)
    stage.node.dispatcher.stop_delivering()
    stage.node, stage.response = stage.lead(), DOWN
    stage.cluster.accept(TEA)
    loader, counts = stage.node.dispatcher.pipeline(1).dead_letters, set()
    for _ in range(170):
        stage.node.pass_s(0.01)
        counts.add(len(loader._keys_read))
    assert (counts, set(stage.positions())) == ({0, 1, 2, 3}, {4})


def test_batch_holds_few_events_that_expand_and_many_ordinary_ones():
    stage = Stage(consumer("crm", batch=BatchLimits("cloudevents", 100)))
    stage.accept(*[event(data={"a": 1})] * 100)
    stage.accept(*[event(data=[[]] * 500_000)] * 6)
    sizes = [len(batch) for _, batch in stage.node.batches]
    assert (sizes[0], sum(sizes)) == (100, 106)
    assert max(sizes[1:]) <= 3


def test_event_beyond_the_budget_is_undeliverable_and_not_an_ordinary_message():
    with pytest.raises(MalformedMessageError) as raised:
        parse_event(decode_message(event(**{f"a{n}": 0 for n in range(50_000)})))
    with capturedLogs() as logged:
        failure = AttemptErrorTranslator("c").to_failure(
            MessageProcessingError("encode", raised.value)
        )
    assert (failure.kind, logged) == (FailureKind.UNDELIVERABLE, [])


def test_large_event_with_many_values_is_encoded():
    message = decode_message(event(data=["tea-cup"] * 160_000))
    encoded = encode_event_json(message, DeliveryMetadata("a", 1, 1, False, False, True))
    assert len(json.loads(encoded)["data"]) == 160_000


def record_of(body, content_type=b"application/json"):
    coding = (("content-encoding", "gzip"),)
    return QueueRecord("id", 1, None, (), gzip.compress(body, 1), False, coding, content_type)


def test_table_gets_expensive_rows_in_separate_transactions():
    form = record_of(b"a=1&" * 9_000, b"application/x-www-form-urlencoded")
    sizes = [len(rows) for rows in to_transactions([form] * 6, {"body": "jsonb"})]
    assert (sum(sizes), max(sizes)) == (6, 2)


@pytest.mark.parametrize("item", [b"1e99999", b'"\\u0000"'])
def test_row_beyond_the_budget_is_refused_unless_its_column_is_binary(item):
    record = record_of(b"[%b]" % b",".join([item] * 500_000))
    with pytest.raises(AttemptFailedError, match="work limit"):
        to_table_row(record, {"body": "jsonb"})
    assert to_table_row(record, {"body": "bytea"})[-1] == record.body


def test_replay_searches_a_body_of_escapes_in_more_scans_than_plain_text():
    def scans(body):
        search = ReplayTextFilter("z", lambda _: stored(body + b"z"))
        return next(count for count in range(1, 99) if search.search_bodies([1]).searched)

    assert scans(b"abc" * 70_000) == 1
    assert scans(b"\\na" * 70_000) >= 4

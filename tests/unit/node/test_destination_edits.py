"""Edits of a consumer that delivers to a queue or a table."""

from __future__ import annotations

import pytest

from crowd.config.loader import load_with_defaults_and_warnings
from crowd.ledger.renames import Resemblance, resemblance
from crowd.model.errors import ConfigurationError
from crowd.node.config_edits import digest_tables
from crowd.node.config_warnings import ConfigMonitor
from crowd.node.discarding_edits import discarding_edit_notes
from crowd.node.duplicate_consumers import duplicate_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import post, roll_out, start
from tests.unit.node.test_route_edits import route

ROUTE = route("/k")
BATCH = "[consumer.batch]\n"
HTTP_BATCH = BATCH + 'format = "ndjson"'
VOID = '[[consumer]]\nname = "shop"\nurl = "void:"\n'
HTTP = VOID.replace("void:", "http://shop")
QUEUE = VOID.replace("void:", "amqp://broker") + 'amqp.queue = "leads"\n'


def inserting(table="leads", more="", name="shop"):
    head = f'[[consumer]]\nname = "{name}"\nurl = "postgresql://db/shop"\n'
    return f'{head}postgresql.table = "{table}"\n{more}\n'


def refusal(cluster, tables):
    """Return why the file is refused while a message is pending."""
    post(cluster, "a", "/k")
    edited = parse(ROUTE + tables)
    try:
        cluster.run(3).proposers["a"].require_no_objection(edited)
    except ConfigurationError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("old", "is_refused"), [(inserting(), False), (QUEUE, False), (HTTP, True)]
)
def test_only_an_http_batch_omits_parts_of_a_backlog(old, is_refused):
    batch = BATCH if old != HTTP else HTTP_BATCH
    assert bool(refusal(start(ROUTE + old), old + batch)) == is_refused


@pytest.mark.parametrize("old", [inserting(), QUEUE, HTTP])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_file_sends_no_backlog_to_void(old, is_rollback):
    cluster = roll_out(start(ROUTE + (VOID if is_rollback else old)), ROUTE + old)
    assert "url could discard" in refusal(cluster, VOID)
    (note,) = discarding_edit_notes(digest_tables(parse(ROUTE + old)), parse(ROUTE + VOID))
    assert "changes url of consumer shop" in note


def test_void_may_be_edited_and_replaced():
    assert not refusal(start(ROUTE + VOID), VOID + "concurrency = 2")
    assert not refusal(start(ROUTE + VOID), HTTP)


def test_refusal_explains_the_default_headers_of_a_table():
    assert "queue or table gets only" in refusal(start(ROUTE + HTTP), inserting())


@pytest.mark.parametrize(
    ("former", "is_refused"), [("leads", True), ("public.leads", True), ("other.leads", False)]
)
def test_former_table_goes_to_no_other_consumer(former, is_refused):
    edit = inserting("archive") + inserting(former, name="new")
    assert ("keep the name" in refusal(start(ROUTE + inserting()), edit)) == is_refused


MAIL, NOTE = (f'transform.x = "json:/{each}"\n' for each in ("mail", "note"))


@pytest.mark.parametrize(
    ("first", "second", "warns"),
    [
        (inserting(more=MAIL), inserting(more=NOTE, name="b"), True),
        (inserting(more=MAIL), inserting("public.leads", name="b"), True),
        (inserting(), inserting(more='forward_headers = ["X-A"]', name="b"), True),
        (inserting(more=MAIL), inserting(more='filter."query:a" = "1"', name="b"), True),
        (inserting(more=MAIL), inserting(more=MAIL, name="b"), False),
        (inserting(more=MAIL), inserting("notes", NOTE, "b"), False),
        (inserting(more=MAIL + 'routes = ["/k"]'), inserting(more='routes = ["/l"]', name="b"), False),
        (inserting(more=MAIL + 'filter."query:a" = "1"'), inserting(more='filter."query:a" = "2"', name="b"), False),
    ],
)  # fmt: skip
def test_check_warns_of_two_rows_with_one_id(tmp_path, first, second, warns):
    (tmp_path / "crowd.toml").write_text(ROUTE + route("/l") + first + second)
    warnings = load_with_defaults_and_warnings(tmp_path / "crowd.toml").warnings
    assert any("keeps only the first row" in each for each in warnings) == warns


def test_status_says_that_a_table_keeps_one_of_two_rows():
    ledger = start(ROUTE + inserting(more=MAIL) + inserting(more=NOTE, name="b")).ledger
    (warning,) = duplicate_warnings(list(ledger.non_replay_consumers()), (), (), ledger)
    assert "keeps only the first row" in warning.why


FROM_HEADER = 'transform.tenant = "header:X-Tenant"\n'


@pytest.mark.parametrize(
    ("old", "new", "option"),
    [
        ("", 'forward_headers = ["X-Trace"]', "forward_headers"),
        ("", "forward_headers = []", "forward_headers"),
        ("", 'forward_headers = ["Content-Type", "ce-type"]', "forward_headers"),
        ("", 'forward_headers = ["Content-Type", "X-Trace"]', ""),
        ('forward_headers = ["Content-Type", "ce-type"]', "", ""),
        (FROM_HEADER, "", "transform"),
        (FROM_HEADER, 'forward_headers = ["Content-Type", "x-tenant"]', ""),
        ('transform.id = "json:/id"', "", ""),
    ],
)
def test_file_takes_no_header_from_the_records_of_a_backlog(old, new, option):
    found = refusal(start(ROUTE + inserting(more=old)), inserting(more=new))
    assert f"its new {option} could discard" in found if option else not found


def test_http_batch_has_no_header_to_lose_to_a_queue():
    assert not refusal(start(ROUTE + HTTP + HTTP_BATCH), QUEUE)


@pytest.mark.parametrize(
    ("brokers", "is_same"), [("k2,k1", True), ("K1:9092,k2,k3", True), ("k3", False)]
)
def test_topic_keeps_its_address_while_it_keeps_a_broker(brokers, is_same):
    tables = (
        VOID.replace("void:", f"kafka://{x}") + 'kafka.topic = "t"' for x in ("k1,k2", brokers)
    )
    old, new = (parse(each).consumer_settings[0] for each in tables)
    assert (resemblance(old, new) >= Resemblance.ADDRESS) == is_same


def test_withheld_file_blames_no_consumer_of_the_logged_one():
    cluster = roll_out(start(ROUTE + HTTP + inserting(name="old")), ROUTE + HTTP)
    post(cluster, "a", "/k")
    cluster.run(3).restart("a", ROUTE + VOID).run(5)
    (warning,) = ConfigMonitor(cluster.engines["a"], cluster.proposers["a"]).refusals()
    assert "responds 503" in warning.why
    assert "consumer old" not in warning.why


def test_batch_keeps_the_attributes_that_its_format_sends():
    events = 'format = "cloudevents-structured"\n'
    assert "could discard" in refusal(start(ROUTE + HTTP + events + HTTP_BATCH), HTTP + HTTP_BATCH)


def test_void_has_no_parts_to_lose_or_gain():
    assert not refusal(start(ROUTE + VOID), HTTP + HTTP_BATCH)
    assert "its new url could" in refusal(start(ROUTE + HTTP), VOID)


def sending(name, queue, more):
    return f'[[consumer]]\nname = "{name}"\nurl = "sqs://eu-central-1/123456789012/{queue}"\n{more}auth = {{ user = "A", password = "env:B" }}\n'


@pytest.mark.parametrize(
    ("first", "second", "warns"),
    [("a.fifo", "a.fifo", True), ("a.fifo", "b.fifo", False), ("a", "a", False)],
)
def test_check_and_status_say_that_a_fifo_queue_keeps_one_copy(tmp_path, first, second, warns):
    text = ROUTE + sending("mail", first, MAIL) + sending("note", second, NOTE)
    (tmp_path / "crowd.toml").write_text(text)
    checked = load_with_defaults_and_warnings(tmp_path / "crowd.toml").warnings
    assert any("keeps only the first copy" in each for each in checked) == warns
    ledger = start(text).ledger
    reported = duplicate_warnings(list(ledger.non_replay_consumers()), (), (), ledger)
    assert any("keeps only the first copy" in each.why for each in reported) == warns

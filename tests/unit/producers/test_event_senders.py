"""Two senders under one producer's name keep their events, and a rotation duplicates no retry."""

from __future__ import annotations

import hmac
from hashlib import sha256

import pytest

from crowd.cli import main
from crowd.config.loader import from_text
from crowd.credentials.secrets import SecretKeyring
from crowd.model.command import FORMAT, AcceptMessages, EraseMessages, UpgradeLogFormat
from crowd.model.idempotency import pack_idempotency_key, possible_key_ids
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.signatures import secret_parser_for_scheme
from crowd.producers.admission.verdict import RequestToCheck
from tests.unit.ledger.test_resends import Events
from tests.unit.node.test_kept_keys import check
from tests.unit.producers.access_control import Node
from tests.unit.producers.conftest import Producer

BY_ID = "bulk = true\nidempotency = 'json:/id'\n"
ROUTE = "[[route]]\npath = '/x'\n" + BY_ID
HASHES = [sha256(each).hexdigest() for each in (b"a", b"b", b"c")]
KEYS = f"[[route.key]]\nname = 'shop'\nsha256 = {HASHES}\n"


def proposed(tmp_path, settings, sent, log_format=FORMAT):
    node = Node(tmp_path, settings)
    node.log.log_format_version = log_format
    Producer(node.server.buildProtocol(None)).send(sent)
    node.reactor.advance(0)
    return (node.log.keys or node.log.digests)[0][-32:]


@pytest.fixture(params=[b"application/json", b"application/x-ndjson"])
def event(tmp_path, post, request):
    """Return a function that posts event 7 with an API key, and returns the proposed digests."""

    def digests(key, content, *headers, log_format=FORMAT, query=b"", option=""):
        headers += (b"Authorization: Bearer " + key, b"Content-Type: " + request.param)
        sent = post(b"/leads" + query, b'{"id": 7, "n": %d}' % content, *headers)
        return proposed(tmp_path, option + BY_ID + KEYS, sent, log_format)

    return digests


@pytest.fixture
def events(event):
    return Events(log_format=FORMAT, key=event(b"a", 1))


def test_each_sender_keeps_its_event_once(event, events):
    assert [events.is_stored(event(key, 2)) for key in (b"a", b"b", b"c")] == [False, True, True]
    events.compact_and_restart()
    assert not any(events.is_stored(event(key, 3)) for key in (b"a", b"b", b"c"))


def test_unchanged_retry_with_a_new_key_is_a_duplicate(event, events):
    varying = b"Stripe-Signature: t=2", b"X-Hub-Signature-256: 2", b"Webhook-Timestamp: 2"
    assert not events.is_stored(event(b"b", 1, b"X-Request-Id: 2", *varying))


def test_senders_may_differ_only_outside_the_body(event, events):
    assert events.is_stored(event(b"b", 1, b"X-Branch: north"))
    assert events.is_stored(event(b"c", 1, query=b"?total=5"))


def test_node_that_lags_needs_no_knowledge_of_the_first_event(event, events):
    keys = b"".join(pack_idempotency_key(n, event(b"b", 2 + n)) for n in range(2))
    assert not events.ledger.find_duplicates(keys, 2)
    events.apply(AcceptMessages(events.session, 2, 2, (1, 1), (b"m", b"m"), keys))
    assert events.ledger.last_position == 2
    assert events.ledger.find_duplicates(keys, 2)
    assert events.ledger.idempotency.key_id_of(2) in possible_key_ids(keys)


def test_second_senders_id_outlasts_the_first(event, events):
    assert events.is_stored(event(b"b", 2))
    events.ledger.idempotency.delete_idempotency_key_of(1)
    assert not events.is_stored(event(b"b", 3))


def test_resend_and_erasure_concern_one_sender(event, events):
    assert events.is_stored(event(b"b", 2))
    events.filter(2)
    assert [events.is_stored(event(key, 2)) for key in (b"a", b"b", b"b")] == [False, True, False]
    events.apply(EraseMessages((3,)))
    assert not events.is_stored(event(b"b", 2))


def test_retry_is_a_duplicate_across_an_upgrade(event, events):
    old = event(b"a", 2, log_format=5)
    assert old.endswith(bytes(16))
    assert not events.is_stored(old)
    upgraded = Events(log_format=5, key=old)
    upgraded.apply(UpgradeLogFormat(FORMAT))
    assert not upgraded.is_stored(event(b"a", 1))
    assert upgraded.ledger.idempotency.counters.mismatches == 0


@pytest.mark.parametrize(("require", "key"), [("any", b"wrong"), ("any", b"a"), ("all", b"a")])
def test_signing_secret_is_a_credential(require, key):
    text = (
        f"require = '{require}'\nsignature = {{ type = 'github', secrets = ['env:A', 'env:B'] }}\n"
    )
    (policy,) = from_text(ROUTE + text + KEYS, "a").policies
    secrets = SecretKeyring(["env:A", "env:B"], float, str, secret_parser_for_scheme("github"))

    def credential(secret):
        signature = b"sha256=" + hmac.digest(secret, b"{}", "sha256").hex().encode()
        headers = [(b"X-Hub-Signature-256", signature), (b"Authorization", b"Bearer " + key)]
        request = RequestToCheck(b"POST", headers, b"{}", b"", 0.0, 0.0)
        return RouteAdmissionChecker(policy, secrets).check_request(request).credential

    assert credential(b"A") == credential(b"A") != credential(b"B")


def test_comparison_can_be_disabled(event, events):
    option = "compare_users = false\n"
    assert not events.is_stored(event(b"b", 1, option=option))
    events = Events(log_format=FORMAT, key=event(b"a", 1, option=option))
    assert not events.is_stored(event(b"b", 2, option=option))


@pytest.mark.parametrize("option", ["", "compare_users = false\n"])
def test_check_notes_the_change_before_an_upgrade(tmp_path, capsys, option):
    text = ROUTE + option + KEYS + '[[consumer]]\nname = "crm"\nurl = "http://crm"\n'
    check(tmp_path, text, text, options={})
    main(["check", str(tmp_path / "node.toml")])
    assert ("can arrive twice" in capsys.readouterr().err) == (not option)


@pytest.mark.parametrize("header", [b"X-Api-Key: %d", b"X-Tenant: %d"])
def test_senders_behind_one_key_keep_their_events(event, header):
    gate = "key_from = 'bearer'\n"
    events = Events(log_format=FORMAT, key=event(b"a", 1, header % 1, option=gate))
    assert [events.is_stored(event(b"a", 2, header % n, option=gate)) for n in (1, 2)] == [
        False,
        True,
    ]


def test_unchanged_retry_may_have_a_new_token_for_the_consumer(event):
    first, retry = (
        event(b"a", 1, b"X-Api-Key: %d" % n, option="key_from = 'bearer'\n") for n in (1, 2)
    )
    assert not Events(log_format=FORMAT, key=first).is_stored(retry)


@pytest.mark.parametrize("option", ["", "compare_users = false\n"])
def test_item_is_no_duplicate_of_an_unsplit_batch(tmp_path, post, option):
    body = b'{"id": 7, "batch": [{"id": 7}]}'
    sent = post(b"/leads", body, b"Content-Type: application/json")
    whole, item = (
        proposed(tmp_path, option + BY_ID.replace("true", x), sent)
        for x in ("false", "'json:/batch'")
    )
    assert Events(log_format=FORMAT, key=whole).is_stored(item)


def test_messages_of_another_cluster_that_share_an_id_are_kept(event):
    """Each item of a bulk request is delivered with that request's headers and query."""

    def delivery(number, content):
        return event(b"a", content, b"Via: 1.1 crowd", b"Crowd-Message-Id: 99999999-%016x" % number)

    events = Events(log_format=FORMAT, key=delivery(1, 1))
    assert [events.is_stored(delivery(each, each)) for each in (2, 3, 2)] == [True, True, False]
    assert not events.is_stored(delivery(4, 1)), "a sender's retry that the first cluster stored"


def test_batched_messages_that_share_an_id_are_kept(event):
    """A batch omits the credentials that set its senders apart."""

    def batch(content, attempt=1, **more):
        headers = b"Via: 1.1 crowd", b"Crowd-Batch: 1", b"Crowd-Attempt: %d" % attempt
        return event(b"a", content, *headers, **more)

    events = Events(log_format=FORMAT, key=batch(1))
    assert [events.is_stored(batch(each, 2)) for each in (1, 2, 3, 2)] == [False, True, True, False]
    by_id = {"option": "compare_users = false\n"}
    assert not Events(log_format=FORMAT, key=batch(1, **by_id)).is_stored(batch(2, **by_id))


def test_message_in_another_batch_is_a_duplicate(tmp_path, post):
    headers = b"Via: 1.1 crowd", b"Crowd-Batch: 2", b"Content-Type: application/x-ndjson"
    first, retry = (
        proposed(tmp_path, BY_ID, post(b"/leads", b'{"id":%d}\n{"id":7}\n' % other, *headers))
        for other in (1, 2)
    )
    assert first == retry

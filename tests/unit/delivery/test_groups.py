"""Attempts that start together, and messages that consumers share, stay independent."""

from __future__ import annotations

import gzip

import pytest

from crowd.delivery.interfaces import GroupSender
from crowd.delivery.message_reader import SharedMessageCache
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.http.client.request import DeliveryMetadata
from crowd.model.errors import MessageProcessingError
from crowd.model.message import Message, decode_message
from tests.unit.delivery.rig import Cluster, FakeSender, consumer, stored
from tests.unit.delivery.wire import OK, WireNode

PAGE = b"<!DOCTYPE html><title>Setup Error</title>"


class GroupRecorder(FakeSender, GroupSender):
    def attempt_each(self, items):
        self.node.batches.append(items)
        return [self.attempt(*item) for item in items]


class GroupNode(WireNode):
    def sender(self, definition):
        return GroupRecorder(self, definition)


def group_sizes(message, options="", memory_bytes=1 << 30):
    node = GroupNode(options)
    node.dispatcher.memory.limit_bytes = memory_bytes
    node.cluster.accept(*[message] * 7)
    node.pass_s(0.1)
    return [len(each) for each in node.batches]


def test_group_is_limited_in_bytes():
    assert group_sizes(b"x") == [1, 6]
    assert group_sizes(b"x" * 20_000) == [1, 2, 2, 2]
    assert group_sizes(b"x" * 1_000, memory_bytes=6_000) == [1, 2]


def test_message_that_may_be_decompressed_ends_its_group():
    message = stored(gzip.compress(b'{"a":"b"}'), headers=((b"Content-Encoding", b"gzip"),))
    assert group_sizes(message) == [1, 6]
    assert group_sizes(message, 'filter = { "json:/a" = "b" }') == [1] * 7


@pytest.mark.parametrize("allowed", [3, 20], ids=["immediate writes", "coalesced writes"])
def test_lease_is_checked_before_every_write_of_a_group(allowed):
    node = WireNode("")
    node.cluster.accept(*[b"opens a connection"] * 32)
    node.pass_s(0.2)
    node.writes.clear()

    def expire_lease(_):
        node.cluster.quorum = len(node.writes) < allowed
        return OK

    node.reply = expire_lease
    node.cluster.accept(*[b"x"] * 32)
    node.pass_s(0.2)
    assert len(node.writes) == allowed
    node.reply, node.cluster.quorum = lambda _: OK, True
    node.pass_s(1)
    assert [b"Crowd-Attempt: 1\r" in data for _, data in node.writes] == [True] * 32


def test_malformed_message_fails_alone():
    node = WireNode("", "")
    node.cluster.accept(b"1", b"2", b"\x88malformed", b"4")
    node.pass_s(1)
    assert bytes(sorted(data[-1] for _, data in node.writes)) == b"112244"
    assert [each.stats.counts.dead for each in node.dispatcher.pipelines()] == [1, 1]
    assert node.dispatcher.memory.used_bytes == 0


def test_encoding_error_fails_one_attempt_of_a_group():
    node, results = WireNode(""), []
    good, bad = decode_message(stored(b"x")), Message(None, b"/", (), None, 1, b"", b"http")
    items = [(each, DeliveryMetadata("id", 1, 1)) for each in (good, bad, good)]
    attempts = node.dispatcher.pipelines()[0].senders.current.attempt_each(items)
    node.pass_s(0.1)
    for each in attempts:
        each.addErrback(lambda failure: failure.type).addCallback(results.append)
    assert results == [ConsumerResponse(200), MessageProcessingError, ConsumerResponse(200)]


def test_redirect_is_classified_with_the_stored_message():
    redirect = b"HTTP/1.1 302 \r\nLocation: https://shop.example/leads\r\nContent-Length: 0\r\n\r\n"
    node, host = WireNode("", reply=lambda _: redirect), ((b"Host", b"shop.example"),)
    node.cluster.accept(stored(b"x", headers=host), stored(b"x" * 9_000, headers=host))
    node.pass_s(0.1)
    small, large = list(node.dispatcher.pipelines()[0].stats.activity.attempts)[:2]
    assert small.result == large.result


def test_page_in_place_of_a_redirect_is_classified_with_the_stored_message():
    page = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 0\r\n\r\n"
    node = WireNode('on_redirect.success = ["/thanks"]', reply=lambda _: page)
    form = ((b"Content-Type", b"application/x-www-form-urlencoded"),)
    node.cluster.accept(stored(b"x", headers=form), stored(b"x" * 9_000, headers=form))
    node.pass_s(1)
    letters = node.cluster.ledger.dead_letters.values()
    assert [each.state for each in letters] == ["unconfirmed"] * 2


@pytest.mark.parametrize(
    ("options", "sent", "received", "copies"),
    [
        ("", b"Cookie", b"Content-Type: text/html", 1),
        ("", b"Cookie", b"HX-Redirect: /login", 1),
        ("", b"Cookie", b"Content-Type: application/json", 0),
        ("", b"X-Other", b"Content-Type: text/html", 0),
        ('on_redirect.success = ["none"]', b"Cookie", b"Content-Type: text/html", 0),
        ("forward_headers = []", b"Cookie", b"Content-Type: text/html", 0),
        ('forward_headers = ["Cookie"]', b"cookie", b"Content-Type: text/html", 1),
        ('on_redirect.success = ["/thanks"]', b"X-Other", b"hx-location: /login", 1),
    ],
)
def test_form_is_kept_if_its_200_may_be_a_login_page(options, sent, received, copies):
    page = b"HTTP/1.1 200 OK\r\n%s\r\nContent-Length: 0\r\n\r\n" % received
    node = WireNode(options, reply=lambda _: page)
    form = ((b"Content-Type", b"application/x-www-form-urlencoded"), (sent, b"id=1"))
    node.cluster.accept(stored(b"x", headers=form))
    node.pass_s(1)
    letters = node.cluster.ledger.dead_letters.values()
    assert [each.state for each in letters] == ["unconfirmed"] * copies


@pytest.mark.parametrize(
    ("options", "sent", "received", "body", "copies"),
    [
        ("", b"Cookie", b"Content-Type: text/html", PAGE, 1),
        ("", b"Cookie", b"HX-Redirect: /login", b"", 1),
        ("", b"Cookie", b"Content-Type: text/html", b"", 0),
        ("", b"Cookie", b"Content-Type: text/html", b'{"status": "ok"}', 0),
        ("", b"Cookie", b"Content-Type: application/json", PAGE, 0),
        ("", b"X-Other", b"Content-Type: text/html", PAGE, 0),
        ("forward_headers = []", b"Cookie", b"Content-Type: text/html", PAGE, 0),
        ('on_redirect.success = ["none"]', b"Cookie", b"Content-Type: text/html", PAGE, 0),
        ('on_redirect.success = ["/thanks"]', b"Cookie", b"Content-Type: text/html", b"", 1),
    ],
)
def test_sessions_upload_is_kept_if_it_gets_a_page(options, sent, received, body, copies):
    page = b"HTTP/1.1 200 OK\r\n%s\r\nContent-Length: %d\r\n\r\n%s" % (received, len(body), body)
    node = WireNode(options, reply=lambda _: page)
    upload = ((b"Content-Type", b"application/octet-stream"), (sent, b"id=1"))
    node.cluster.accept(stored(b"x", headers=upload))
    node.pass_s(1)
    letters = node.cluster.ledger.dead_letters.values()
    assert [each.state for each in letters] == ["unconfirmed"] * copies


@pytest.mark.parametrize(
    ("options", "sent", "body", "copies"),
    [
        ("", b"Authorization", PAGE, 1),
        ("", b"Origin", PAGE, 1),
        ("forward_headers = []", b"Referer", PAGE, 1),
        ("", b"Authorization", b"OK", 0),
        ("", b"X-Other", PAGE, 1),
        ("", b"X-Other", b"OK", 0),
        ('on_redirect.success = ["none"]', b"Origin", PAGE, 0),
    ],
)
def test_form_without_a_cookie_is_kept_if_it_gets_a_page(options, sent, body, copies):
    head = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: %d\r\n\r\n" % len(body)
    node = WireNode(options, reply=lambda _: head + body)
    form = ((b"Content-Type", b"application/x-www-form-urlencoded"), (sent, b"x"))
    node.cluster.accept(stored(b"x", headers=form))
    node.pass_s(1)
    letters = node.cluster.ledger.dead_letters.values()
    assert [each.state for each in letters] == ["unconfirmed"] * copies


def test_shared_message_is_kept_until_its_last_reader():
    cache = SharedMessageCache(Cluster(consumer("a"), consumer("b", routes=("/b",))).ledger)
    assert cache.decode(stored(b"x"), 2) is cache.decode(stored(b"x"), 2)
    cache.decode(stored(b"for one consumer"), 1)
    assert cache.size_bytes == 0


def test_shared_messages_are_limited_while_a_consumer_lags():
    cache = SharedMessageCache(Cluster(consumer("a"), consumer("b")).ledger, bytes_max=10_000)
    for number in range(100):
        assert cache.decode(stored(b"%d" % number), 1).body == b"%d" % number
        assert 0 < cache.size_bytes <= 10_000

"""Changes of a consumer's definition: attempts in flight finish, and senders are kept if possible."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace
from twisted.logger import capturedLogs, formatEvent
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Site

from crowd.config.codec import decode_consumer
from crowd.config.loader import from_text
from crowd.delivery.backlog_loader import TAKEOVER_DELAY_S
from crowd.delivery.dispatcher import Dispatcher
from crowd.delivery.http_sender import HTTPSender
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import (
    MarkMessagesDelivered,
    PauseOrResumeConsumer,
    PurgeDeadLetters,
    RemoveConsumer,
    ReplayDeadLetters,
)
from crowd.model.definition import BatchLimits
from crowd.waiting.policy import waiting_hooks
from crowd.waiting.table import WaiterTable
from tests.unit.delivery.front import Front, response
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer, stored
from tests.unit.memory_network import MemoryNetwork

NOT_IDEMPOTENT = "idempotent = false"
URL = "http://127.0.0.1:1"


def defined(*lines, url=URL):
    text = "\n".join(('[[consumer]]\nname = "c"', f'url = "{url}"', *lines))
    return from_text(text, "file").consumers[0]


def with_attempts_in_flight(*lines):
    node = Node(Cluster(defined(*lines)))
    node.dispatcher.start_delivering()
    node.cluster.accept(b"1", b"2")
    node.pass_s(0.2)
    assert node.bodies("c") == [b"1", b"2"]
    return node


def redefine(node, *lines, url=URL):
    node.cluster.define(defined(*lines, url=url))
    node.pass_s(0.2)


CHANGES = [
    'timeout = "40 s"',
    'order = "all"',
    'exclude = { "header:X-Test" = "1" }',
    "rate = '5/s'",
]


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("base", ["", NOT_IDEMPOTENT, "batch.format = 'ndjson'"])
def test_no_series_of_changes_aborts_or_repeats_an_attempt(base, change):
    node = with_attempts_in_flight(base)
    for number in range(1, 6):
        redefine(node, base, change, f"concurrency = {number}")
        redefine(node, base, change, f"concurrency = {number}")  # the next node reloads
    node.pass_s(12)
    assert node.dispatcher.progress_of_consumers()[0].in_flight == len(node.open) > 0
    node.end()
    node.respond = lambda *_: OK
    node.cluster.accept(b"3")
    node.pass_s(5)
    ledger = node.cluster.ledger
    assert node.bodies("c") == [b"1", b"2", b"3"]
    assert (ledger.consumers[1].backlog, len(ledger.dead_letters)) == (0, 0)
    assert {action for action, _ in node.closed} == {"close"}


def test_each_replaced_sender_is_closed_when_its_own_attempts_end():
    node = with_attempts_in_flight()
    redefine(node, url="http://second")
    node.cluster.accept(b"3")
    redefine(node, url="http://unused")
    redefine(node, url="http://last")
    assert node.closed == [("close", "http://unused")]
    node.open.pop()[1].callback(OK)
    node.pass_s(0.2)
    assert node.closed[1:] == [("close", "http://second")]
    node.end(DOWN)
    assert node.closed[2:] == [("close", URL)]


@pytest.mark.parametrize("change", [
    "", 'exclude = { "header:X-Test" = "1" }', 'filter = { "header:X-Test" = "1" }', "rate = '5/s'",
    "retry.max_attempts = 3", "retry.max_interval = '9 s'", "breaker.consecutive_failures = 3",
    "breaker.failure_ratio = 0.5", "order = 'all'", "backlog = '1 GiB'", "when_full = 'skip'",
    "dead_letter.max_age = '1 d'", "adaptive = false", NOT_IDEMPOTENT,
])  # fmt: skip
def test_sender_outlives_a_change_that_it_does_not_read(change):
    node = with_attempts_in_flight()
    sender = node.dispatcher.pipeline(1).senders.current
    redefine(node, change)
    node.end()
    node.pass_s(2)
    pipeline = node.dispatcher.pipeline(1)
    assert pipeline.settings == decode_consumer(defined(change))
    assert (pipeline.senders.current, node.closed) == (sender, [])


def test_new_order_replaces_the_sender_of_a_queue_because_it_sends_the_key():
    node = Node(Cluster(consumer("c", url="kafka://broker:9092")))
    node.dispatcher.start_delivering()
    node.cluster.define(consumer("c", url="kafka://broker:9092", order="path"))
    assert node.closed == [("close", "kafka://broker:9092")]


def test_only_the_format_of_a_batch_concerns_the_sender():
    node = Node(Cluster(consumer("c", batch=BatchLimits("json", 5))))
    node.dispatcher.start_delivering()
    node.cluster.define(consumer("c", batch=BatchLimits("json", 50)))
    assert node.closed == []
    node.cluster.define(consumer("c", batch=BatchLimits("ndjson", 50)))
    assert node.closed == [("close", URL)]


@pytest.mark.parametrize("setting", [
    'auth.bearer = "file:{}"', 'auth.user = "me"\nauth.password = "file:{}"',
    'headers.X-Key = "file:{}"', 'signing_secrets = ["file:{}"]', 'tls.ca_file = "{}"',
    ('auth.oauth2.token_url = "https://idp/token"\nauth.oauth2.client_id = "id"\n'
    'auth.oauth2.client_secret = "file:{}"'),
])  # fmt: skip
def test_rotated_file_replaces_the_sender_at_the_next_definition(setting, tmp_path):
    file, url = tmp_path / "secret", "https://api"
    file.write_text("old")
    node = Node(Cluster(defined(setting.format(file), url=url)))
    node.dispatcher.start_delivering()
    redefine(node, setting.format(file), "rate = '5/s'", url=url)
    assert node.closed == []
    file.write_text("rotated")
    redefine(node, setting.format(file), url=url)
    assert node.closed == [("close", url)]


@pytest.mark.parametrize("event", ["lose leadership", "remove"])
def test_draining_senders_are_closed_with_the_current_one(event):
    node = with_attempts_in_flight()
    redefine(node, url="http://second")
    if event == "remove":
        node.cluster.append(RemoveConsumer(1, "drop"))
    else:
        node.dispatcher.stop_delivering()
    assert node.closed == [("close", URL), ("close", "http://second")]
    node.end()
    node.pass_s(1)
    assert (node.cluster.settled("c"), node.dispatcher.failures) == ([], {})


def test_paused_consumer_drains_and_gets_its_new_definition():
    node = with_attempts_in_flight()
    node.cluster.append(PauseOrResumeConsumer(1, "pause"))
    redefine(node, 'order = "all"', url="http://second")
    node.cluster.accept(b"3")
    node.end()
    node.pass_s(3)
    assert (node.bodies("c"), node.closed) == ([b"1", b"2"], [("close", URL)])
    assert node.cluster.ledger.consumers[1].backlog == 1


def test_unsupported_option_stops_delivery_although_the_sender_does_not_read_it():
    node = with_attempts_in_flight()
    node.cluster.define(replace(defined(), options=(("breaker.failure_ratio", "7"),)))
    node.cluster.accept(b"3")
    node.end()
    node.pass_s(1)
    assert (node.bodies("c"), node.cluster.ledger.consumers[1].backlog) == ([b"1", b"2"], 1)
    assert node.dispatcher.pipeline(1).has_invalid_definition


def test_replaced_filter_drops_nothing_while_attempts_finish():
    node = with_attempts_in_flight('exclude = { "header:X-Test" = "1" }')
    redefine(node)
    node.cluster.accept(stored(b"3", headers=((b"X-Test", b"1"),)))
    node.pass_s(5)
    assert node.dispatcher.progress_of_consumers()[0].held
    node.end()
    node.pass_s(TAKEOVER_DELAY_S + 0.1)
    assert node.bodies("c") == [b"1", b"2", b"3"]


EXCLUDING = 'exclude = { "header:X-Test" = "1" }'
SKIPPING = 'when_full = "skip"\nbacklog_messages = 5'


@pytest.mark.parametrize("base", ["", "batch.format = 'ndjson'"])
@pytest.mark.parametrize(("old", "new"), [("", ""), (EXCLUDING, 'order = "all"')])
def test_excluded_messages_do_not_fill_the_backlog_while_attempts_finish(old, new, base):
    node = with_attempts_in_flight(SKIPPING, base, old)
    redefine(node, SKIPPING, base, EXCLUDING, new)
    for _ in range(10):
        node.cluster.accept(stored(b"x", headers=((b"X-Test", b"1"),)))
        node.pass_s(0.3)
    node.cluster.accept(b"3")
    node.end()
    node.respond = lambda *_: OK
    node.pass_s(TAKEOVER_DELAY_S + 0.5)
    state = node.cluster.ledger.consumers[1]
    assert (node.bodies("c"), state.skipped, state.filtered.count) == ([b"1", b"2", b"3"], 0, 10)


def test_excluded_messages_do_not_fill_the_backlog_before_delivery_resumes():
    node = with_attempts_in_flight(SKIPPING)
    node.end()  # the new pipeline starts before these results are committed
    redefine(node, SKIPPING, EXCLUDING)
    for _ in range(10):
        node.cluster.accept(stored(b"x", headers=((b"X-Test", b"1"),)))
        node.pass_s(0.1)
    node.cluster.accept(b"3")
    node.pass_s(TAKEOVER_DELAY_S)
    assert (node.bodies("c"), node.cluster.ledger.consumers[1].skipped) == ([b"1", b"2", b"3"], 0)


def test_new_filter_does_not_count_an_uncommitted_delivery_as_filtered():
    node = Node(Cluster(defined(EXCLUDING)))
    node.cluster.accept(stored(b"1", headers=((b"X-Test", b"1"),)))
    node.cluster.define(defined())
    node.dispatcher.start_delivering()
    node.pass_s(0.2)
    node.cluster.held = True
    node.end()
    redefine(node, EXCLUDING)
    node.pass_s(2 * TAKEOVER_DELAY_S)
    assert [type(each) for each in node.cluster.pending] == [MarkMessagesDelivered]


def test_new_filter_does_not_count_a_message_in_flight_as_filtered():
    node = Node(Cluster(defined(EXCLUDING)))
    node.cluster.accept(stored(b"1", headers=((b"X-Test", b"1"),)))
    node.cluster.define(defined())
    node.dispatcher.start_delivering()
    node.pass_s(0.2)
    assert node.bodies("c") == [b"1"]
    redefine(node, EXCLUDING)
    node.pass_s(2)
    assert node.cluster.ledger.consumers[1].filtered.count == 0


def test_skipping_by_a_full_backlog_is_logged_once_a_minute():
    node = with_attempts_in_flight(SKIPPING)
    with capturedLogs() as events:
        for _ in range(8):
            node.cluster.accept(b"x")
            node.pass_s(0.2)
    (line,) = (each for each in map(formatEvent, events) if "when_full" in each)
    assert (node.cluster.ledger.consumers[1].skipped, "1 skipped in total" in line) == (5, True)


@pytest.mark.parametrize("change", [{"timeout_us": 9_000_000}, {"order": "all"}])
@pytest.mark.parametrize(("status", "state"), [(201, "delivered"), (422, "rejected")])
def test_waiting_client_gets_the_response_across_changes(change, status, state):
    front = Front(lambda _: (response(status), 4.0), options=(("idempotent", "false"),))
    result = front.post(b"order")
    for concurrency in range(1, 4):
        front.pass_s(0.5)
        front.cluster.define(replace(front.definition, concurrency=concurrency, **change))
    front.pass_s(8)
    assert (result, front.received) == ([(state, status)], [b"order"])


FILTER = 'exclude = { "header:X-Test" = "1" }'
SUPERSEDING = [FILTER, 'order = "path"', 'order = "all"', "batch.format = 'ndjson'"]
TRY_LATER = ConsumerResponse(503, 240.0)


def with_open_breaker(result, for_s=100):
    node = Node(Cluster(defined()), respond=lambda *_: result)
    node.dispatcher.start_delivering()
    node.cluster.accept(*(b"%d" % number for number in range(12)))
    node.pass_s(for_s, step=0.25)
    assert node.dispatcher.progress_of_consumers()[0].breaker == "open"
    return node


@pytest.mark.parametrize("other", ["", FILTER])
@pytest.mark.parametrize("result", [DOWN, TRY_LATER])
def test_corrected_url_is_tried_at_once(result, other):
    node = with_open_breaker(result)
    node.respond = lambda *_: OK
    redefine(node, other, url="http://corrected")
    node.pass_s(TAKEOVER_DELAY_S + 0.2 if other else 0.2)
    assert node.cluster.ledger.consumers[1].backlog == 0


@pytest.mark.parametrize("has_untried_url", [True, False])
def test_added_url_is_tried_although_the_old_one_got_the_first_probe(has_untried_url):
    node = with_open_breaker(TRY_LATER, for_s=5)
    responses = [replace(TRY_LATER, has_untried_url=has_untried_url)]
    node.respond = lambda *_: responses.pop() if responses else OK
    redefine(node, url="http://old-and-new")
    node.pass_s(5)
    # The first probe's message has its own Retry-After.
    assert node.cluster.ledger.consumers[1].backlog == (1 if has_untried_url else 12)


@pytest.mark.parametrize("base", ["", "batch.format = 'ndjson'"])
def test_late_retry_after_from_the_old_url_does_not_delay_the_new_one(base):
    node = with_attempts_in_flight(base, "on_status.open_breaker = [503]")
    redefine(node, base, "on_status.open_breaker = [503]", url="http://corrected")
    node.respond = lambda *_: OK
    node.end(TRY_LATER)
    node.pass_s(0.5)
    assert node.cluster.ledger.consumers[1].backlog == 0


@pytest.mark.parametrize("change", [*SUPERSEDING, 'timeout = "40 s"'])
def test_open_breaker_and_counters_outlive_other_changes(change):
    node = with_open_breaker(TRY_LATER)
    (before,) = node.dispatcher.progress_of_consumers()
    redefine(node, change)
    node.pass_s(5)
    (after,) = node.dispatcher.progress_of_consumers()
    assert (after.breaker, after.attempts) == ("open", before.attempts)
    assert len(node.attempts) == before.attempts
    node.respond = lambda *_: OK
    node.pass_s(300, step=0.25)
    assert node.cluster.ledger.consumers[1].backlog == 0


@pytest.mark.parametrize("change", SUPERSEDING)
def test_rate_limit_outlives_the_pipeline(change):
    node = Node(Cluster(defined("rate = '2/min'")), respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    node.cluster.accept(b"1", b"2")
    redefine(node, "rate = '2/min'", change)
    node.pass_s(29, step=0.1)
    assert node.bodies("c") == [b"1"]
    node.pass_s(2)
    assert node.bodies("c") == [b"1", b"2"]


def test_deliveries_before_a_change_are_no_evidence_against_a_later_message():
    node = Node(Cluster(defined()), respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    node.cluster.accept(b"1")
    node.respond = lambda *_: ConsumerResponse(500)
    node.cluster.accept(b"2")
    redefine(node, FILTER)
    node.pass_s(5)
    retry = node.dispatcher.pipeline(1).scheduler.retry_state_of(2)
    assert (retry.attempts > 1, retry.own_failures) == (True, 0)


@pytest.mark.parametrize("other", ["", FILTER])
@pytest.mark.parametrize("base", ["", "batch.format = 'ndjson'"])
def test_request_in_flight_is_not_retried_once_the_consumer_is_not_idempotent(base, other):
    node = with_attempts_in_flight(base)
    redefine(node, base, other, NOT_IDEMPOTENT)
    node.end(ConsumerResponse(500))
    node.pass_s(10)
    assert (node.bodies("c"), len(node.cluster.ledger.dead_letters)) == ([b"1", b"2"], 2)


@pytest.mark.parametrize("edited", ["api", "audit"])
def test_write_accepted_while_a_pipeline_is_replaced_can_be_rejected(edited):
    front = Front(lambda body: (response(201 if body == b"slow" else 422), 1.0), consumer("audit"))
    definitions = {"api": front.definition, "audit": consumer("audit")}
    respond = front.node.respond
    front.node.respond = lambda name, *more: respond(name, *more) if name == "api" else (OK, 1.0)
    front.store(b"slow")
    definitions[edited] = replace(definitions[edited], order="path")
    front.cluster.define(*definitions.values())
    front.pass_s(0.7 if edited == "audit" else 0.2)
    result = front.post(b"invalid")
    front.pass_s(8)
    assert (result, len(front.ledger.dead_letters)) == ([("rejected", 422)], 0)
    assert front.node.bodies("audit") == [b"slow"]


class TokenAndAPI(Resource):
    """A token endpoint that responds when the test says so, and an API that records its clients."""

    isLeaf = True  # noqa: N815  Twisted's name

    def __init__(self):
        super().__init__()
        self.token_requests, self.ports = [], []

    def render(self, request):
        if request.path == b"/token":
            self.token_requests.append(request)
            return NOT_DONE_YET
        self.ports.append(request.getClientAddress().port)
        return b""

    def issue_token(self):
        self.token_requests[-1].write(b'{"access_token": "t"}')
        self.token_requests[-1].finish()


class CrashingAPI(Resource):
    """Responds to its first request, and to no other."""

    isLeaf = True  # noqa: N815  Twisted's name

    def __init__(self):
        super().__init__()
        self.requests = []

    def render(self, request):
        self.requests.append(request)
        return NOT_DONE_YET if self.requests[1:] else b""


@pytest.mark.parametrize(("change", "requests"), [
    ("rate = '50/s'", 3), (NOT_IDEMPOTENT, 2), (f"{NOT_IDEMPOTENT}\n{FILTER}", 2),
])  # fmt: skip
def test_request_on_a_reused_connection_is_resent_only_while_idempotent(change, requests):
    api, cluster = CrashingAPI(), Cluster(defined())
    network = MemoryNetwork(cluster.clock, {1: Site(api, reactor=cluster.clock)})

    class HTTPNode(Node):
        def sender(self, definition):
            return HTTPSender(network, definition, lambda: True, lambda _: None)

    node = HTTPNode(cluster)
    node.dispatcher.start_delivering()
    for body in (b"1", b"2"):
        cluster.accept(body)
        node.pass_s(0.2)
    redefine(node, change)
    api.requests[1].transport.abortConnection()
    node.pass_s(0.2)
    assert len(api.requests) == requests


def test_http_consumer_keeps_its_token_and_connection(reactor, tmp_path):
    server = TokenAndAPI()
    port = reactor.listenTCP(0, Site(server, reactor=reactor), interface="127.0.0.1")
    url = f"http://127.0.0.1:{port.getHost().port}"
    (tmp_path / "secret").write_text("secret")
    oauth2 = (
        f'auth.oauth2.token_url = "{url}/token"\nauth.oauth2.client_id = "id"\n'
        f'auth.oauth2.client_secret = "file:{tmp_path}/secret"'
    )
    cluster = Cluster(defined(oauth2, url=url))
    cluster.clock = reactor
    dispatcher = Dispatcher(
        reactor, random.Random(1), cluster.ledger, cluster,
        lambda known: HTTPSender(reactor, known, lambda: True, lambda _: None),
        waiting_hooks(WaiterTable()), lambda: False, pytest.fail,
    )  # fmt: skip
    cluster.listeners.append(dispatcher)
    dispatcher.start_delivering()

    def run_until(condition):
        deadline_s = reactor.seconds() + 60
        while not condition():
            assert reactor.seconds() < deadline_s, "the condition was never met"
            reactor.iterate(0.002)

    cluster.accept(b"1")
    run_until(lambda: server.token_requests)
    cluster.define(defined(oauth2, "retry.max_attempts = 3", url=url))
    server.issue_token()
    run_until(lambda: not cluster.ledger.consumers[1].backlog)
    cluster.define(defined(oauth2, "rate = '100/s'", url=url))
    cluster.accept(b"2")
    run_until(lambda: not cluster.ledger.consumers[1].backlog)
    assert (len(server.token_requests), len(server.ports), len(set(server.ports))) == (1, 2, 1)

    # A replaced sender still gets the token that its attempt is waiting for.
    cluster.define(defined(oauth2, "timeout = '50 s'", url=url))
    cluster.accept(b"3")
    run_until(lambda: len(server.token_requests) == 2)
    cluster.define(defined(oauth2, "timeout = '55 s'", url=url))
    server.issue_token()
    run_until(lambda: not cluster.ledger.consumers[1].backlog)
    assert (len(server.token_requests), dispatcher.progress_of_consumers()[0].attempts) == (2, 3)
    dispatcher.stop_delivering()


REPLACING = [
    'order = "all"',
    'exclude = { "header:X-Test" = "1" }',
    'default_charset = "windows-1252"',
    "batch.format = 'ndjson'",
]
SMALL_QUEUE = (NOT_IDEMPOTENT, 'dead_letter.max_bytes = "1 MiB"')
LARGE = [b"%d" % number + b"0" * 400_000 for number in (1, 2, 3, 4)]


def failing_node(*lines):
    node = Node(Cluster(defined(*lines)), respond=lambda *_: ConsumerResponse(500))
    node.dispatcher.start_delivering()
    return node


@pytest.mark.parametrize("change", REPLACING)
@pytest.mark.parametrize("pause_s", [0, 5])
def test_message_that_awaits_dead_letter_space_is_not_repeated_after_a_change(change, pause_s):
    node = failing_node(*SMALL_QUEUE)
    node.cluster.accept(*LARGE)
    node.pass_s(5)
    for lines in ((change,), (), (change,)):
        redefine(node, *SMALL_QUEUE, *lines)
        node.pass_s(pause_s)
    node.pass_s(5)
    assert (len(node.attempts), len(node.cluster.ledger.dead_letters)) == (4, 2)
    assert "no_room" in node.dispatcher.progress_of_consumers()[0].troubles
    node.cluster.append(PurgeDeadLetters("operator", (1, 2)))
    node.pass_s(5)
    letters = node.cluster.ledger.dead_letters.values()
    assert [(each.position, each.status) for each in letters] == [(3, 500), (4, 500)]
    node.cluster.accept(b"5")
    node.pass_s(30)
    assert [metadata.position for _, _, metadata in node.attempts] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("status", [200, 500])
def test_result_that_commits_slowly_is_not_repeated_after_a_change(status):
    node = with_attempts_in_flight(NOT_IDEMPOTENT)
    redefine(node, NOT_IDEMPOTENT, REPLACING[1])
    node.cluster.held = True
    node.end(ConsumerResponse(status))
    node.pass_s(3 * TAKEOVER_DELAY_S)
    node.cluster.commit()
    node.cluster.accept(b"3")
    node.pass_s(5)
    assert node.bodies("c") == [b"1", b"2", b"3"]


def test_replayed_dead_letter_that_failed_again_is_not_repeated_after_a_change():
    node = failing_node(NOT_IDEMPOTENT)
    node.cluster.accept(b"1")
    node.pass_s(1)
    node.respond = None
    node.cluster.append(ReplayDeadLetters(node.cluster.ledger.consumer_id("c"), (1,)))
    node.pass_s(1)
    node.cluster.try_propose = lambda _: False  # as during a transfer of leadership
    node.end(ConsumerResponse(500))
    redefine(node, NOT_IDEMPOTENT, REPLACING[0])
    del node.cluster.try_propose
    node.pass_s(10)
    assert (len(node.attempts), list(node.cluster.ledger.dead_letters)) == (2, [2])

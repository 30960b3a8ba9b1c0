"""Measure the leader's CPU time per delivery, compared with stock treq.

    python tests/bench/delivery.py [--deliveries 4000] [--concurrency 32] [--rounds 5]
                                   [--profile | --batch [500]]

Four senders deliver varied POSTs to a consumer process that always returns 200: stock
treq on Twisted's pooled Agent, crowd's agent without and with treq, and the full dispatcher
(decoding, scheduling and settling). They take turns, so that background load affects all equally.
Prints medians over the rounds: CPU microseconds per delivery, deliveries per second, and the ratio
to stock treq in the same round.

--profile profiles treq on crowd's agent. --batch measures only the dispatcher, with that many
messages per NDJSON request, and can be combined with --profile.
"""

from __future__ import annotations

import argparse
import cProfile
import itertools
import pstats
import random
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import httptools
from treq.client import HTTPClient
from twisted.internet import reactor
from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.protocol import Factory, Protocol
from twisted.web.client import Agent, HTTPConnectionPool
from twisted.web.http_headers import Headers

from crowd.delivery.dispatcher import Dispatcher
from crowd.delivery.http_sender import HTTPSender
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.http.client.buffered_exchange import BufferedExchange
from crowd.http.client.endpoint import make_endpoint
from crowd.http.client.pool import Pool
from crowd.http.client.request import DeliveryMetadata, build_request_head, parse_destination
from crowd.ledger import Ledger
from crowd.model.command import (
    AcceptMessages,
    ApplyConfig,
    BootstrapCluster,
    Index,
    Member,
    OpenProposalSession,
    SessionId,
    Term,
)
from crowd.model.definition import BatchLimits, ConsumerDefinition, RetryPolicy, RouteDefinition
from crowd.model.message import ConsumerId, Position, RouteId, encode_message
from crowd.waiting.policy import waiting_hooks
from crowd.waiting.table import WaiterTable
from tests.bench.traffic import Traffic, response

_TRAFFIC = Traffic()
MESSAGES = itertools.cycle([_TRAFFIC.message() for _ in range(509)])
NUMBERS = itertools.count(1)
METADATA = DeliveryMetadata("0123abcd-0000000000000001", Position(1), 1)
ENTRY = 100
"""Messages per log entry; typical at about 20,000 messages per second."""


class Sink(Protocol):
    """Responds to every request with 200."""

    def connectionMade(self):  # noqa: N802
        self.parser = httptools.HttpRequestParser(self)

    def dataReceived(self, data):  # noqa: N802
        self.parser.feed_data(data)

    def on_message_complete(self):
        self.transport.write(response(next(NUMBERS), b"200 OK"))


def serve():
    """Run the consumer: print its port, and serve until standard input closes."""
    factory = Factory.forProtocol(Sink)
    print(reactor.listenTCP(0, factory, interface="127.0.0.1").getHost().port, flush=True)
    reactor.callInThread(lambda: (sys.stdin.read(), reactor.callFromThread(reactor.stop)))
    reactor.run()


def definition(url, concurrency, batch=None):
    retry = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)
    return ConsumerDefinition(
        "c", url, None, (), concurrency, None, 15_000_000, "none", "beginning", retry, 10**9,
        "refuse", batch=batch,
    )  # fmt: skip


def stock_treq(url, concurrency):
    pool = HTTPConnectionPool(reactor)
    pool.maxPersistentPerHost = concurrency
    client = HTTPClient(Agent(reactor, pool=pool))

    def once():
        message = next(MESSAGES)
        headers = Headers({name: [value] for name, value in message.headers[1:-1]})
        target = url + message.target.decode()
        request = client.post(target, headers=headers, data=message.body, timeout=15)
        return request.addCallback(lambda received: received.content())

    return once


def agent_alone(url, concurrency):
    destination = parse_destination(url, None)
    endpoint = make_endpoint(reactor, destination, definition(url, concurrency))
    agent = Pool(reactor, endpoint, 15.0, secure=False, concurrency_max=concurrency)

    def once():
        message = next(MESSAGES)
        prepared = BufferedExchange(
            build_request_head(message, destination, METADATA), message.body
        )
        return agent.request(b"POST", b"", None, prepared)

    return once


def sender(url, concurrency):
    made = HTTPSender(reactor, definition(url, concurrency), lambda: True, lambda _: None)

    def once():
        return made.attempt(next(MESSAGES), METADATA).addCallback(check)

    return once


def check(result):
    assert result == ConsumerResponse(200), result


async def closed_loop(once, deliveries, concurrency):
    """Keep `concurrency` deliveries in flight."""
    left = deliveries

    async def worker():
        nonlocal left
        while left > 0:
            left -= 1
            await once()

    await DeferredList(
        [Deferred.fromCoroutine(worker()) for _ in range(concurrency)], fireOnOneErrback=True
    )


class Log:
    """An in-memory log and ledger. Proposals commit after 2 ms."""

    def __init__(self, url, deliveries, concurrency, batch=None):
        self.ledger = Ledger()
        self.ledger.apply_noop(Index(1), Term(0))
        self.entries = {}
        self.lease = self.reader = self.letters = self
        self.done = Deferred()
        self.deliveries = deliveries
        self.append(BootstrapCluster("bench", "0123abcd", (Member("a", "", bytes(16)),), 1))
        self.append(OpenProposalSession("a", bytes(16)))
        session = SessionId(self.ledger.applied_index)
        route = RouteDefinition("/leads", ("POST",), "refuse", None)
        self.append(ApplyConfig("a", bytes(32), (route,), (definition(url, concurrency, batch),)))
        for number in range(1, deliveries // ENTRY + 1):
            stored = tuple(encode_message(next(MESSAGES)) for _ in range(ENTRY))
            self.append(AcceptMessages(session, number, number, (RouteId(1),) * ENTRY, stored))

    def append(self, command):
        index = Index(self.ledger.applied_index + 1)
        self.entries[index] = command
        self.ledger.apply(index, Term(1), 1, command)

    def is_valid(self):
        return True

    def read_messages(self, index):
        return self.entries[index].messages

    def get_or_load_payload(self, number):
        return None

    def current_log_timestamp_us(self):
        return 1

    def last_proposed_log_index(self):
        return self.ledger.applied_index  # only called before the first proposal

    def try_propose(self, command):
        reactor.callLater(0.002, self.commit, command)
        return True

    def commit(self, command):
        self.append(command)
        self.dispatcher.on_entries_applied()
        if self.ledger.delivery_watermark(ConsumerId(1)) >= self.deliveries // ENTRY * ENTRY:
            self.dispatcher.stop_delivering()
            self.done.callback(None)


async def dispatched(log):
    """Deliver the whole log."""
    dispatcher = log.dispatcher = Dispatcher(
        reactor,
        random.Random(1),
        log.ledger,
        log,
        lambda known: HTTPSender(reactor, known, lambda: True, dispatcher.record_reactor_time_s),
        waiting_hooks(WaiterTable()),
        lambda: False,
        print,
    )
    dispatcher.start_delivering()
    await log.done


async def measure(url, options):
    """Run the senders in turn, and print a line for each."""
    concurrency = options.concurrency
    found = {}
    await one_round(url, ENTRY, concurrency)  # warm-up
    for _ in range(options.rounds):
        figures = await one_round(url, options.deliveries // ENTRY * ENTRY, concurrency)
        _, stock_rate = figures["stock treq and Agent"]
        for name, (cpu_us, rate) in figures.items():
            found.setdefault(name, []).append((cpu_us, rate, rate / stock_rate))
    for name, rounds in found.items():
        cpu_us, rate, ratio = map(statistics.median, zip(*rounds, strict=True))
        print(
            f"{name:24} {cpu_us:6.0f} us of CPU per delivery {rate:8.0f} deliveries/s "
            f"{ratio:6.2f} times stock",
            flush=True,
        )


async def profile(url, options):
    """Print a profile of treq on crowd's agent."""
    await closed_loop(sender(url, options.concurrency), ENTRY, options.concurrency)
    profiler = cProfile.Profile()
    profiler.enable()
    await closed_loop(sender(url, options.concurrency), options.deliveries, options.concurrency)
    profiler.disable()
    pstats.Stats(profiler).sort_stats("tottime").print_stats(30)


async def measure_batches(url, options):
    """Print the CPU time per message and the throughput with batches, or a profile."""
    batch = BatchLimits("ndjson", options.batch)
    deliveries = max(options.deliveries, 100 * options.batch) // ENTRY * ENTRY
    profiler = cProfile.Profile()
    found = []
    for turn in range(options.rounds + 1):
        log = Log(url, deliveries, options.concurrency, batch)
        began, cpu = time.perf_counter(), time.process_time()
        if options.profile:
            profiler.enable()
        await dispatched(log)
        profiler.disable()
        cpu_us = (time.process_time() - cpu) / deliveries * 1e6
        if turn:  # the first round is a warm-up
            found.append((cpu_us, deliveries / (time.perf_counter() - began)))
    cpu_us, rate = map(statistics.median, zip(*found, strict=True))
    best = max(rate for _, rate in found)
    print(
        f"batches of {options.batch:<5} {cpu_us:6.1f} us of CPU per message {rate:8.0f} messages/s "
        f"(best {best:.0f})",
        flush=True,
    )
    if options.profile:
        pstats.Stats(profiler).sort_stats("tottime").print_stats(30)


async def one_round(url, n, concurrency):
    """Return each sender's CPU microseconds per delivery, and its rate."""
    log = Log(url, n, concurrency)
    senders = {
        "stock treq and Agent": lambda: closed_loop(stock_treq(url, concurrency), n, concurrency),
        "crowd's agent alone": lambda: closed_loop(agent_alone(url, concurrency), n, concurrency),
        "treq on crowd's agent": lambda: closed_loop(sender(url, concurrency), n, concurrency),
        "the whole dispatcher": lambda: dispatched(log),
    }
    figures = {}
    for name, send in senders.items():
        began, cpu = time.perf_counter(), time.process_time()
        await send()
        cpu_us = (time.process_time() - cpu) / n * 1e6
        figures[name] = cpu_us, n / (time.perf_counter() - began)
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--deliveries", type=int, default=4_000)
    parser.add_argument("--concurrency", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--profile", action="store_true")
    parser.add_argument("--batch", type=int, nargs="?", const=500, default=0)
    parser.add_argument("--sink", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.sink:
        serve()
        return
    reactor.seconds = time.monotonic
    command = [sys.executable, __file__, "--sink"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as sink:
        url = f"http://127.0.0.1:{int(sink.stdout.readline())}"

        async def run():
            run_it = profile if options.profile else measure
            try:
                await (measure_batches if options.batch else run_it)(url, options)
            finally:
                sink.stdin.close()
                reactor.stop()

        reactor.callWhenRunning(lambda: Deferred.fromCoroutine(run()))
        reactor.run()


if __name__ == "__main__":
    main()

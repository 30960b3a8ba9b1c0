"""Delivery pays for the CPU that it uses and for its disk reads, but not for being descheduled."""

from __future__ import annotations

from copy import copy

import pytest
from twisted.internet.task import Clock

from crowd.delivery.budgets import BURST_S, ITERATION_S
from crowd.http.client.pool import Pool
from tests.unit.delivery.rig import OK, Cluster, Node, consumer
from tests.unit.http.client.test_buffered_exchange import REQUEST, Endpoint, Transport

STALL_S = 0.05


class ContendedClock(Clock):
    """A clock with a CPU time that advances only with `work`."""

    used_s = 0.0

    def cpu_seconds(self):
        return self.used_s

    def work(self, seconds):
        self.used_s += seconds
        self.rightNow += seconds

    def wait(self, seconds):
        self.rightNow += seconds


def budget_after_one_delivery(*, while_sending=lambda _: None, while_reading=lambda _: None):
    """Return the seconds that delivery may still use on a saturated reactor."""
    cluster = Cluster(consumer("c"))
    clock = cluster.clock = ContendedClock()
    read = cluster.reader.read_messages

    def read_slowly(index):
        while_reading(clock)
        return read(index)

    def respond(*_):
        while_sending(clock)
        return OK

    cluster.reader.read_messages = read_slowly
    node = Node(cluster, producers_wait=lambda: True, respond=respond)
    node.dispatcher.start_delivering()
    cluster.accept(b"x")
    assert len(node.attempts) == 1
    return node.dispatcher.budget.available_s(0.0, ITERATION_S)


def test_time_without_the_cpu_is_not_charged():
    assert budget_after_one_delivery(while_sending=lambda clock: clock.wait(STALL_S)) == BURST_S


def test_cpu_time_is_charged():
    left_s = budget_after_one_delivery(while_sending=lambda clock: clock.work(0.0005))
    assert left_s == pytest.approx(BURST_S - 0.0005)


def test_a_blocking_read_of_the_log_is_charged_once():
    """Producers wait for the disk too, because the read blocks the reactor."""

    def read_from_disk(clock):
        clock.wait(0.001)
        clock.work(0.0005)

    left_s = budget_after_one_delivery(while_reading=read_from_disk)
    assert left_s == pytest.approx(BURST_S - 0.0015)


def test_a_response_is_charged_its_cpu_time():
    clock, endpoint, charged_s = ContendedClock(), Endpoint(Transport), []
    pool = Pool(clock, endpoint, 15.0, secure=False, record_time=charged_s.append)
    response = pool.request(b"POST", b"http://h/", None, copy(REQUEST))
    response.addCallback(lambda _: (clock.work(0.0005), clock.wait(STALL_S)))
    endpoint.succeed().answer(b"HTTP/1.1 204 No Content\r\n\r\n")
    assert charged_s == [0.0005]


def test_sampled_responses_are_charged_their_total_time():
    clock, endpoint, charged_s, server = ContendedClock(), Endpoint(Transport), [], None
    pool = Pool(clock, endpoint, 15.0, secure=False, record_time=charged_s.append)
    for _ in range(160):
        pool.send(copy(REQUEST)).addCallback(lambda _: clock.work(0.0005))
        server = server or endpoint.succeed()
        server.answer(b"HTTP/1.1 204 No Content\r\n\r\n")
    assert len(charged_s) < 40
    assert sum(charged_s) == pytest.approx(160 * 0.0005)


def test_responses_are_charged_by_the_next_run():
    cluster = Cluster(consumer("c"))
    cluster.clock = ContendedClock()
    dispatcher = Node(cluster, producers_wait=lambda: True).dispatcher
    dispatcher.start_delivering()
    dispatcher.record_reactor_time_s(0.0005)
    for _ in range(2):
        cluster.accept(b"x")
    assert dispatcher.budget.available_s(0.0, ITERATION_S) == pytest.approx(BURST_S - 0.0005)

"""Seeded differential test: a FusedDeferred behaves like Twisted's Deferred."""

from __future__ import annotations

import random

from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure

from crowd.http.client.fused_deferred import FusedDeferred


def run_random_program(deferred_type, seed):
    rng, events, pending = random.Random(seed), [], []
    deferred = deferred_type(lambda _: events.append("cancelled"))

    def step(result, *args, **kwargs):
        events.append((result.type if isinstance(result, Failure) else result, args, kwargs))
        return rng.choice([
            rng.random, rng.random, rng.random, lambda: 1 / 0, lambda: Failure(KeyError()),
            lambda: succeed(1), lambda: fail(OSError()), deferred.cancel,
            lambda: pending.append(Deferred()) or pending[-1],
        ])()  # fmt: skip

    def add_steps(target):
        for _ in range(rng.randrange(6)):
            args, kwargs = tuple(range(rng.randrange(3))), rng.choice([{}, {}, {"a": 1}])
            add = rng.choice([target.addCallback, target.addErrback, target.addBoth, None])
            if add is None:
                target.addCallbacks(step, step, args, kwargs, ("error",), {"b": 2})
            else:
                add(step, *args, **kwargs)

    add_steps(deferred)
    outer = deferred if rng.random() < 0.5 else succeed(None).addCallback(lambda _: deferred)
    rng.choice([lambda: deferred.callback(0), lambda: deferred.errback(EOFError()), outer.cancel])()
    add_steps(outer)
    while pending:
        inner = pending.pop()
        outer.cancel() if rng.random() < 0.3 else inner.callback(2)
    outer.addErrback(lambda failure: failure.type).addCallback(events.append)
    return events


def test_coroutine_gets_the_result_of_the_callbacks():
    deferred, results = FusedDeferred().addCallback(str), []

    async def wait():
        return await deferred

    Deferred.fromCoroutine(wait()).addBoth(results.append)
    deferred.callback(1)
    assert results == ["1"]


def test_random_callback_chains_give_the_same_results():
    for seed in range(2_000):
        assert run_random_program(FusedDeferred, seed) == run_random_program(Deferred, seed), seed

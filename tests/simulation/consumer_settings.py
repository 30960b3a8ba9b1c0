"""Random consumer definitions, drawn from the seed.

Limits are small enough that messages are dead-lettered, windows fill and breakers open within a
run, and waits short enough that recovery is quick. A *plain* consumer has no ordering and unlimited
retries. `settings_profile` biases the choices for profiles that target one feature.
"""

from __future__ import annotations

import msgspec

from crowd.config.codec import encode_consumer
from crowd.config.settings import DEFAULT_MAX_DURATION_US
from crowd.model.definition import (
    BatchLimits,
    BreakerSettings,
    ConsumerDefinition,
    DeadLetterRetention,
    ResponseStatusRules,
    RetryPolicy,
)

PLAIN_RETRY = RetryPolicy(50_000, 2.0, 500_000, DEFAULT_MAX_DURATION_US)
BATCHES = 0.3
"""Fraction of consumers that receive batches."""
CUSTOMIZED_SHARE = 0.6
"""Default fraction of consumers that are not plain."""
KEYS = 7
"""Number of distinct ordering keys in the header and in the JSON body."""
TIMEOUT_US = 300_000
RETRY_AFTER_MAX_US = 1_500_000
DEAD_LETTER_MAX_AGE_US = 1_500_000
DEAD_LETTER_STATUSES = ResponseStatusRules(dead=("400", "410", "422"))
EXACT_LIMITS = 0.4
"""Fraction of the consumers with random settings that use `with_exact_limits`."""
ORDERINGS = ("all", "path", "header:X-Key", "json:/key")


_definitions = {}
"""By id: recently used settings, and their definition. Encoding in each attempt would be slow."""


def definition_of(settings):
    """Return the stored form of a pipeline's or sender's settings, which the checks read."""
    if id(settings) not in _definitions:
        if len(_definitions) > 1_000:
            _definitions.clear()
        _definitions[id(settings)] = settings, encode_consumer(settings)
    return _definitions[id(settings)][1]


def host_of(definition):
    """Return the first label of the host in a definition's URL."""
    return definition.url.removeprefix("http://").partition(".")[0]


def plain(name, routes, rng, batch_rng):
    """Return a plain consumer definition, sometimes with batching."""
    batch = BatchLimits(
        "ndjson", batch_rng.choice((1, 3, 20)), linger_us=batch_rng.choice((0, 20_000))
    )
    return ConsumerDefinition(
        name=name, url=f"http://{name}.example/", path=None, routes=routes,
        concurrency=rng.randrange(1, 8), rate=None, timeout_us=TIMEOUT_US, order="none",
        from_="beginning", retry=PLAIN_RETRY, backlog_bytes=1 << 30, when_full="refuse",
        batch=batch if batch_rng.random() < BATCHES else None,
    )  # fmt: skip


def draw(definition, rng, *, settings_profile="", messages, body_bytes):
    """Return a plain definition with randomized delivery settings.

    Rates and byte limits scale with the run's load: about `messages` messages of at most
    `body_bytes` each.
    """
    batch = definition.batch
    if batch is not None and rng.random() < 0.5:
        batch = msgspec.structs.replace(batch, form="bulk")
    if settings_profile in {"ordering", "poison"} and rng.random() < 0.7:
        batch = None
    ordered_share = {"ordering": 0.95, "renames": 0.8, "poison": 0.05, "retries": 0.2}.get(
        settings_profile, 0.45
    )
    order = rng.choice(ORDERINGS) if rng.random() < ordered_share else "none"
    blocks_key = order != "none" and rng.random() < 0.4
    small_bytes = messages * (body_bytes // 2 + 150) // 8
    is_small = rng.random() < (0.5 if settings_profile == "poison" else 0.15)
    rate = f"{max(15, messages // 5)}/s" if rng.random() < 0.25 else None
    return msgspec.structs.replace(
        definition,
        batch=batch,
        order=order,
        on_dead="hold" if blocks_key else "release",
        from_=rng.choice(("beginning", "beginning", "now", "position:20")),
        retry=_retry(rng, settings_profile),
        breaker=_breaker(rng, settings_profile),
        adaptive=rng.random() < 0.5,
        answers=DEAD_LETTER_STATUSES
        if rng.random() < (0.7 if settings_profile == "letters" else 0.25)
        else ResponseStatusRules(),
        rate=rate,
        backlog_bytes=small_bytes if is_small else 1 << 30,
        when_full=rng.choice(("refuse", "skip", "skip")),
        dead=_retention(rng, small_bytes, settings_profile),
    )


def with_exact_limits(definition):
    """Return the definition with `retry.max_attempts` and `breaker.consecutive_failures`.

    They keep the drawn values, and need the newest log format.
    """
    options = {"breaker.consecutive_failures": str(definition.breaker.failures)}
    if definition.retry.attempts:
        options["retry.max_attempts"] = str(definition.retry.attempts)
    return msgspec.structs.replace(definition, options=tuple(sorted(options.items())))


def counts_every_response(definition):
    return "retry.max_attempts" in dict(definition.options)


def counts_every_failure(definition):
    is_set = "breaker.consecutive_failures" in dict(definition.options)
    return is_set or definition.breaker.failures != BreakerSettings().failures


def _retry(rng, settings_profile):
    if settings_profile == "poison":  # long waits, so that failing messages stay pending
        return RetryPolicy(
            200_000, 1.0, 400_000, DEFAULT_MAX_DURATION_US, rng.choice((0, 30)), rng.choice((0.0, 0.5)),
            asked_most_us=RETRY_AFTER_MAX_US,
        )  # fmt: skip
    attempts = rng.choice((0, 2, 3, 6)) if settings_profile != "letters" else rng.choice((1, 2, 3))
    for_us = rng.choice(
        (DEFAULT_MAX_DURATION_US, DEFAULT_MAX_DURATION_US, 400_000, 800_000, 2_000_000)
    )
    schedule = rng.choice(((), (), (40_000, 150_000, 300_000), (100_000,)))
    return RetryPolicy(
        rng.choice((20_000, 60_000, 150_000)), rng.choice((1.0, 2.0)), 600_000, for_us,
        attempts, rng.choice((1.0, 0.3, 0.0)), schedule, RETRY_AFTER_MAX_US,
    )  # fmt: skip


def _breaker(rng, settings_profile):
    failures = rng.choice((4, 10, 10)) if settings_profile != "poison" else 40
    ratio = rng.choice((0.5, 0.9, 0.9)) if settings_profile != "poison" else 2.0
    first_us = rng.choice((60_000, 200_000, 500_000))
    return BreakerSettings(failures, ratio, first_us, rng.choice((600_000, 1_500_000)))


def _retention(rng, small_bytes, settings_profile):
    share = 0.3 if settings_profile == "letters" else 0.15
    for_us = DEAD_LETTER_MAX_AGE_US if rng.random() < share else 30 * 86_400_000_000
    return DeadLetterRetention(for_us, small_bytes // 4 if rng.random() < share else 1 << 30)


def with_new_limits(definition, rng):
    """Return the definition with new concurrency, breaker and rate settings."""
    return msgspec.structs.replace(
        definition,
        concurrency=rng.randrange(1, 8),
        adaptive=rng.random() < 0.5,
        breaker=_breaker(rng, ""),
        rate=rng.choice((None, definition.rate, "40/s")),
    )


def with_new_order(definition, rng):
    """Return the definition with a different `order` or `on_dead`."""
    orders = ORDERINGS if definition.order == "none" else ("none", *ORDERINGS)
    order = rng.choice(orders)
    on_dead = "release" if order == "none" else rng.choice(("release", "hold"))
    if order == definition.order:
        on_dead = "release" if definition.on_dead == "hold" else "hold"
    return msgspec.structs.replace(definition, order=order, on_dead=on_dead)


def with_other_host(definition):
    """Return the definition with its URL switched to the consumer's other host."""
    host = host_of(definition)
    host = host.removesuffix("-b") if host.endswith("-b") else f"{host}-b"
    return msgspec.structs.replace(definition, url=f"http://{host}.example/")

"""Ledger benchmark: ``python -m tests.unit.ledger.measure [ENTRIES]`` (default: a million).

Prints the cost of:

- applying an entry of one message;
- `capture`, which blocks the reactor, with nothing settled and with every other one of the newest
  100,000 messages settled;
- `restore`, a release, and a new consumer of one route;
- capture and restore with the maximum number of letters, and entries of 1,000 letters;
- half a million idempotency keys, and one lookup.
"""

from __future__ import annotations

import random
import sys
import timeit
import tracemalloc
from time import perf_counter

from crowd.ledger import Ledger
from crowd.ledger.dead_letter_records import RECORDS_MAX
from crowd.model.command import (
    RETRY_STATES_MAX,
    AcceptMessages,
    AllowCompaction,
    ApplyConfig,
    CreateDeadLetters,
    MarkMessagesDelivered,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
    StoredRetryState,
    StoreRetryStates,
)
from crowd.model.definition import IdempotencyKeyLimits
from crowd.model.idempotency import pack_idempotency_key
from tests.unit.ledger.history import History, consumer, dead_letter_payload, route

ROUTES = 10
WINDOW = 100_000


def filled(entries: int) -> tuple[Ledger, float]:
    """Return a ledger of `entries` one-message entries, and the seconds per applied entry."""
    history = History(chunk_rows=4096)
    history.define(*(route(f"/{n}") for n in range(ROUTES)))
    history.define(*(consumer(f"c{n}", from_="beginning") for n in range(3)))
    ledger, session = history.ledger, history.open()
    commands = [
        AcceptMessages(session, n, n, (1 + n % 7 % ROUTES,), (bytes(300 + n * 7919 % 97),))
        for n in range(1, entries + 1)
    ]
    began_s = perf_counter()
    for command in commands:
        ledger.apply(ledger.applied_index + 1, 1, 1, command)
    return ledger, (perf_counter() - began_s) / entries


def held(ledger: Ledger) -> str:
    """Return the best and worst time of 20 captures, as text."""
    times_s = timeit.repeat(ledger.take_snapshot, number=1, repeat=20)
    return f"{min(times_s) * 1e3:.2f} to {max(times_s) * 1e3:.2f} ms"


def took(ledger: Ledger, *commands: object) -> str:
    """Return how long these commands took to apply."""
    began_s = perf_counter()
    for command in commands:
        ledger.apply(ledger.applied_index + 1, 1, 1, command)
    return f"{(perf_counter() - began_s) * 1e3:.2f} ms"


def main() -> None:
    entries = int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000
    ledger, apply_s = filled(entries)
    print(f"  apply {apply_s * 1e6:.2f} us an entry")
    print(f"  capture, nothing settled: {held(ledger)}")
    last = ledger.last_position
    settled = tuple((n, n) for n in range(last - WINDOW + 2, last, 2))
    for start in range(0, len(settled), 16_384):
        ledger.apply(
            ledger.applied_index + 1,
            1,
            1,
            MarkMessagesDelivered(1, settled[start : start + 16_384]),
        )
    print(f"  capture, {len(settled)} ranges settled: {held(ledger)}")
    sections = ledger.take_snapshot()
    print(f"  {len(sections)} sections, {sum(map(len, sections)) / 2**20:.1f} MiB")
    restored = Ledger()
    began_s = perf_counter()
    restored.restore(sections)
    print(f"  restore {perf_counter() - began_s:.2f} s")
    settle = (MarkMessagesDelivered(number, ((1, last // 2),)) for number in (1, 2, 3))
    print(f"  settle half, three times: {took(restored, *settle)}")
    floor = restored.locate_message(last // 2).index
    print(f"  release that half: {took(restored, AllowCompaction(floor))}")
    one = ApplyConfig("b", bytes(32), (), (consumer("one", "/1", from_="beginning"),))
    print(f"  a consumer of one route begins in the middle: {took(restored, one)}")
    with_letters()
    with_keys()


def with_letters() -> None:
    """Print the costs with the maximum number of letters."""
    history = History(chunk_rows=4096)
    history.define(route("/x"), consumer("c"))
    ledger, session = history.ledger, history.open()
    for _ in range(RECORDS_MAX // 4_000):
        history.accept(session, *[1] * 4_000, size=300)
    message, worst_s = bytes(300), 0.0
    for start in range(1, RECORDS_MAX, 1_000):
        positions = range(start, start + 1_000)
        create_dead_letters = CreateDeadLetters(
            1, tuple(dead_letter_payload(n, detail="w" * 40, message=message) for n in positions)
        )
        began_s = perf_counter()
        ledger.apply(ledger.applied_index + 1, 1, 1, create_dead_letters)
        worst_s = max(worst_s, perf_counter() - began_s)
        ledger.dead_letters.pop_added_and_removed_payloads()
    print(
        f"  {len(ledger.dead_letters)} letters; 1 000 of them cost {worst_s * 1e3:.2f} ms at the worst"
    )
    print(f"  capture with them: {held(ledger)}")
    sections = ledger.take_snapshot()
    print(f"  {len(sections)} sections, {sum(map(len, sections)) / 2**20:.1f} MiB")
    numbers = tuple(range(1, 1_001))
    print(f"  replay 1,000: {took(ledger, ReplayDeadLetters(1, numbers))}")
    print(f"  settle 1,000: {took(ledger, RemoveDeliveredDeadLetters(1, numbers))}")
    states = tuple(
        StoredRetryState(n, 0, 1, 1 << 50, 1 << 50) for n in range(1, RETRY_STATES_MAX + 1)
    )
    print(
        f"  store {RETRY_STATES_MAX} retry states: {took(ledger, StoreRetryStates(1, 0, 0, 0, states))}"
    )
    print(f"  capture with them: {held(ledger)}")
    restored = Ledger()
    began_s = perf_counter()
    restored.restore(ledger.take_snapshot())
    print(f"  restore {perf_counter() - began_s:.2f} s")


def with_keys() -> None:
    """Print the costs with the default maximum number of idempotency keys."""
    history = History(chunk_rows=4096)
    history.define(route("/x"), consumer("c"))
    ledger, session = history.ledger, history.open()
    count, rng = ledger.idempotency.limits.count_max, random.Random(1)
    plain_s = keyed_s = 0.0
    tracemalloc.start()
    before, _ = tracemalloc.get_traced_memory()
    for number in range(1, count // 250):
        keys = b"".join(pack_idempotency_key(offset, rng.randbytes(32)) for offset in range(250))
        messages = (bytes(300),) * 250
        command = AcceptMessages(session, number, number, (1,) * 250, messages, keys)
        ledger.apply(ledger.applied_index + 1, 1, 1, command)
    after, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    print(
        f"  {ledger.idempotency.key_count} keys, {(after - before) / ledger.idempotency.key_count:.0f} bytes each"
    )
    for number in range(count // 250, count // 250 + 40):
        for with_key in (False, True):
            some = range(250) if with_key else ()
            keys = b"".join(pack_idempotency_key(offset, rng.randbytes(32)) for offset in some)
            number_now = 2 * number + with_key
            command = AcceptMessages(session, number_now, number_now, (1,) * 250, messages, keys)
            began_s = perf_counter()
            ledger.apply(ledger.applied_index + 1, 1, 1, command)
            took_s = perf_counter() - began_s
            plain_s, keyed_s = plain_s + took_s * (not with_key), keyed_s + took_s * with_key
    print(f"  a message costs {plain_s * 100:.2f} us, one with a new key {keyed_s * 100:.2f} us")
    index = ledger.idempotency._index
    unknown = iter([rng.randbytes(16) for _ in range(100_000)])
    find_s = timeit.timeit(lambda: index.find_record(next(unknown)), number=100_000)
    print(f"  an unknown key takes {find_s * 10:.2f} us to miss")
    print(f"  capture with them: {held(ledger)}")
    sections = ledger.take_snapshot()
    print(f"  {len(sections)} sections, {sum(map(len, sections)) / 2**20:.1f} MiB")
    restored = Ledger()
    began_s = perf_counter()
    restored.restore(sections)
    print(f"  restore {perf_counter() - began_s:.2f} s")
    bound = ApplyConfig("a", b"b" * 32, (), (), IdempotencyKeyLimits(1, 16))
    print(f"  a bound of next to none: {took(restored, bound)}")
    number = 10 * count
    later = AcceptMessages(
        session, number, number, (1,), (b"",), pack_idempotency_key(0, bytes(32))
    )
    began_s = perf_counter()
    restored.apply(restored.applied_index + 1, 1, 2, later)
    print(
        f"  an entry that drops as much as may go at once: {(perf_counter() - began_s) * 1e3:.2f} ms"
    )


if __name__ == "__main__":
    main()

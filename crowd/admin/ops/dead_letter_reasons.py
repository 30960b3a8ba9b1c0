"""Estimates why each consumer's messages were dead-lettered, by sampling its dead letters."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from crowd.ledger import Ledger
    from crowd.model.message import ConsumerId

LETTERS_MAX: Final = 200
"""Dead letters sampled per consumer, which takes 2 ms. The first ones are usually representative.
"""

SAMPLES_MAX: Final = 8
"""Maximum consumers sampled per call. The others are sampled by later calls."""


class DeadLetterReasonCache:
    """Cache of each consumer's dead letter counts by failure reason. Reactor thread only."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._cache: dict[ConsumerId, tuple[Any, list[dict[str, Any]]]] = {}

    def reason_counts_by_consumer(self) -> dict[ConsumerId, list[dict[str, Any]]]:
        """Return each consumer's failure reasons, with a `count` and `answers` by HTTP status.

        A consumer's dead letters are sampled again only after their totals have changed.
        """
        ledger, samples_left, found = self._ledger, SAMPLES_MAX, {}
        for consumer in ledger.consumers:
            counts = ledger.dead_letters.counts_by_state(consumer)
            cache_key = ledger.dead_letters.consumer_counters(consumer), counts
            known = self._cache.get(consumer)
            if samples_left and (known is None or known[0] != cache_key):
                samples_left -= 1
                known = cache_key, self._count_reasons_in_sample(consumer) if counts["dead"] else []
            if known is not None:
                found[consumer] = known
        self._cache = found
        return {consumer: reasons for consumer, (_, reasons) in found.items()}

    def _count_reasons_in_sample(self, consumer: ConsumerId) -> list[dict[str, Any]]:
        letters = self._ledger.dead_letters
        answers: dict[str, Counter[str]] = defaultdict(Counter)
        for number in letters.dead_letter_numbers_of(consumer, 0, LETTERS_MAX):
            letter = letters[number]
            if letter.state == "dead":
                answers[letter.reason][str(letter.status) if letter.status else "no answer"] += 1
        return [
            {"reason": reason, "count": given.total(), "answers": dict(given.most_common())}
            for reason, given in sorted(answers.items(), key=lambda each: -each[1].total())
        ]

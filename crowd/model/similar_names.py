"""Tells a likely typo of a name from the next name of a series.

A ratio from `difflib` cannot: it rates tenant1 and tenant2 as closer than acme and amce.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import zip_longest
from typing import Final

_WORD: Final = re.compile(r"\d+|[A-Z]+(?![a-z])|[A-Z]?[a-z]+|[^\W\dA-Za-z_]+")
_SHORT_WORD_LENGTH_MAX: Final = 2
"""Such a word, like a number, distinguishes the names of a series: shop-uk, shop-us."""


def resembles(first: str, second: str) -> bool:
    """Return whether two names differ only in case, punctuation, and one letter or swap within a word."""
    (text, stem, short_words), (other_text, other_stem, other_short_words) = map(
        _parts, (first, second)
    )
    if text == other_text:
        return bool(text)
    if short_words != other_short_words or (
        stem[:1] != other_stem[:1] and stem[1:] == other_stem[1:]
    ):
        return False  # another first letter makes another word: test, west
    return _differ_by_one_edit(stem, other_stem)


def nearly_matches(pattern: str, name: str) -> bool:
    """Like `resembles`. One ``*`` stands for any words; a pattern with several resembles nothing."""
    head, star, tail = pattern.partition("*")
    if not star:
        return resembles(pattern, name)
    words, first, last = _WORD.findall(name), len(_WORD.findall(head)), len(_WORD.findall(tail))
    if "*" in tail or not 0 < first + last <= len(words):
        return False
    ends = (head, words[:first]), (tail, words[len(words) - last :])
    return all(resembles(text, "-".join(own)) for text, own in ends if own)


@lru_cache(maxsize=1 << 15)  # each name of a filter is compared with every producer
def _parts(name: str) -> tuple[str, str, tuple[str, ...]]:
    """Return the letters and digits of a name, those of its long words, and its short words and numbers."""
    words = [each.casefold() for each in _WORD.findall(name)]
    short_words = tuple(x for x in words if x.isdigit() or len(x) <= _SHORT_WORD_LENGTH_MAX)
    return "".join(words), "".join(x for x in words if x not in short_words), short_words


def _differ_by_one_edit(first: str, second: str) -> bool:
    if abs(len(first) - len(second)) > 1:
        return False
    start = next((i for i, (x, y) in enumerate(zip_longest(first, second)) if x != y), 0)
    x, y = first[start:], second[start:]
    is_swap = x[:2] == y[1::-1] and x[2:] == y[2:]
    return x[1:] in {y, y[1:]} or x == y[1:] or is_swap

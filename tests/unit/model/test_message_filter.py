"""Matching of ``filter`` and ``exclude``."""

from __future__ import annotations

import random
from fnmatch import fnmatchcase

import pytest

from crowd.model.message_filter import FilterCondition, MessageFilter, parse_filter_conditions
from crowd.model.selector import MessageView, UnreadableBodyError

BODY = b'{"type": "invoice.paid", "live": true, "id": 9007199254740993, "tags": ["a", "b*"]}'
PAID, VOID = {"json:/type": "*.paid"}, {"json:/type": "*.void"}
SHOP, OTHER_SHOP = {"header:X-Shop": "7"}, {"header:X-Shop": "8"}


def exclusion(only=None, unless=None, body=BODY):
    tables = (parse_filter_conditions(each) if each else () for each in (only, unless))
    view = MessageView(b"/", [(b"x-shop", b"7")], body)
    return MessageFilter(*tables).describe_exclusion(view)


@pytest.mark.parametrize(
    ("tables", "matches"),
    [
        ({"json:/type": ["order.*", "invoice.*"]}, True),
        ({"json:/type": "invoice"}, False),
        ({"json:/type": "Invoice.*"}, False),
        ({"json:/live": True}, True),
        ({"json:/id": 9007199254740993}, True),
        ({"json:/id": 9007199254740992}, False),
        ({"json:/tags": "a"}, True),
        ({"json:/tags": "b\\*"}, True),
        ({"json:/tags": "a\\*"}, False),
        ({"json:/missing": "*"}, False),
        (PAID | SHOP, True),
        (PAID | OTHER_SHOP, False),
        ([VOID, SHOP], True),
        ([VOID, OTHER_SHOP], False),
    ],
)
def test_only_passes_and_unless_excludes_what_matches(tables, matches):
    assert (not exclusion(only=tables)) == bool(exclusion(unless=tables)) == matches


def test_exclusion_names_the_deciding_conditions():
    assert exclusion(only=VOID | SHOP) == (
        'it does not match `filter`: "json:/type" = "*.void" (the value is different)'
    )
    assert exclusion(only={"json:/kind": "*"}).endswith('"json:/kind" = "*" (the value is absent)')
    assert exclusion(PAID, PAID | SHOP) == (
        'it matches `exclude`: "header:X-Shop" = "7" and "json:/type" = "*.paid"'
    )


@pytest.mark.parametrize(
    ("only", "unless", "passes"),
    [
        (PAID | OTHER_SHOP, None, False),
        (PAID, SHOP, False),
        (None, [PAID, SHOP], False),
        ([PAID, SHOP], None, True),
        (None, PAID | OTHER_SHOP, True),
    ],
)
def test_unreadable_body_is_ignored_if_other_conditions_decide(only, unless, passes):
    assert (not exclusion(only, unless, b"<xml/>")) == passes


@pytest.mark.parametrize(
    ("only", "unless"),
    [(PAID, None), (None, PAID), ([OTHER_SHOP, PAID], None), (SHOP, PAID | SHOP)],
)
def test_unreadable_body_is_an_error_if_the_result_depends_on_it(only, unless):
    with pytest.raises(UnreadableBodyError, match="cannot evaluate json:/type: the body is not"):
        exclusion(only, unless, b"<xml/>")


def test_fuzz_globs_agree_with_fnmatch():
    rng = random.Random(1)
    for _ in range(300):
        pattern = "".join(rng.choices("ab*", k=rng.randrange(7)))
        condition = FilterCondition.parse("producer", pattern)
        for text in ("".join(rng.choices("ab", k=rng.randrange(7))) for _ in range(20)):
            assert condition.matches([text]) == fnmatchcase(text, pattern), (text, pattern)


def test_glob_that_would_backtrack_exponentially_terminates():
    assert not FilterCondition.parse("producer", "*a" * 100 + "*b*").matches(["a" * 1_000_000])

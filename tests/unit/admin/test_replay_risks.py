"""A replay names the removed producers whose messages a consumer would get for the first time."""

from __future__ import annotations

import pytest

from crowd.admin.ops.replay_risks import ReplaySideEffects, removed_producers_passing
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.node.test_route_edits import keys, table


@pytest.mark.parametrize("later", [keys(shop=1), keys(shop=1, hr=3)], ids=["gone", "reused"])
@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        ("", ("hr",)),
        ('filter.producer = "hr"', ("hr",)),
        ('exclude.producer = "hr"', ()),
        ('filter.producer = "shop"', ()),
    ],
)
def test_removed_producer_is_named_unless_the_filter_stops_it(later, selection, expected):
    cluster = roll_out(
        roll_out(start(keys(shop=1, hr=2) + table()), keys(shop=1) + table()), later + table()
    )
    (definition,) = parse(later + table(selection)).consumers
    consumer = cluster.ledger.build_unregistered_consumer(definition)
    names = removed_producers_passing(consumer, cluster.ledger)
    assert names == expected
    for new in (0, 1):
        effects = ReplaySideEffects(
            new,
            0,
            0,
            is_estimate=False,
            is_ordered=True,
            is_truncated=False,
            removed_producers=names,
        )
        is_named = "removed producers: hr" in "".join(effects.format_warnings("shop"))
        assert is_named == bool(new and expected)


def test_producer_with_a_kept_exclusion_is_not_named():
    first = keys(shop=1, hr=2, it=3) + table('exclude.producer = "hr"')
    ledger = roll_out(start(first), keys(shop=1) + table()).ledger
    assert removed_producers_passing(ledger.consumers[1], ledger) == ("it",)


def test_replay_to_a_table_overwrites_and_corrects_nothing():
    effects = ReplaySideEffects(
        0, 0, 5, is_estimate=False, is_ordered=False, is_truncated=False, keeps_first_copy=True
    )
    (warning,) = effects.format_warnings("shop")
    assert "keeps its existing rows" in warning


def test_replay_to_void_warns_only_that_it_discards():
    effects = ReplaySideEffects(
        1, 0, 5, is_estimate=False, is_ordered=False, is_truncated=False, discards=True
    )
    (warning,) = effects.format_warnings("shop")
    assert "shop delivers to void:" in warning

"""Warnings about messages and routes that have no consumer."""

from __future__ import annotations

import pytest

from crowd.ledger.unclaimed import left_behind, loose_ends, sentence_of, unclaimed
from crowd.model.command import Dismiss, OpenSession, Release
from crowd.model.definition import RouteDefinition
from tests.unit.ledger.history import History, consumer, route


@pytest.mark.parametrize(
    ("consumers", "paths"),
    [
        ([], ["/x", "/y"]),
        ([consumer("all")], []),
        ([consumer("one", "/x")], ["/y"]),
        ([consumer("one", "/x"), consumer("other", "/y", "/z")], []),
    ],
)
def test_routes_that_no_consumer_takes(consumers, paths):
    reads = RouteDefinition("/reads", (), "proxy", "http://h")
    assert unclaimed([route("/x"), route("/y"), reads], consumers) == paths


def test_the_sentence_stays_short():
    assert sentence_of([]) == ""
    assert "messages of /x, so nobody" in sentence_of(["/x"])
    assert "messages of /0, /1, /2 and 5 more, so" in sentence_of([f"/{n}" for n in range(8)])


@pytest.fixture
def history():
    """Return a history: five messages per route, a new consumer of /y, then two more each."""
    made = History()
    made.define(route("/x"), route("/y"))
    made.session = made.open()
    for _ in range(5):
        made.accept(made.session, 1, 2)
    made.define(consumer("y", "/y"))
    for _ in range(2):
        made.accept(made.session, 1, 2)
    return made


def test_what_a_new_consumer_leaves_behind_is_what_no_other_one_has_had(history):
    ledger = history.ledger
    assert left_behind(ledger, consumer("new")) == 7 + 5
    assert left_behind(ledger, consumer("new", "/x")) == 7
    assert left_behind(ledger, consumer("new", "/y")) == 5
    assert left_behind(ledger, consumer("new", from_="beginning")) == 0
    assert left_behind(ledger, consumer("new", from_="position:3")) == 2
    history.define(consumer("all"))
    assert left_behind(ledger, consumer("new")) == 7 + 5, "all began behind them, too"


def test_what_was_released_is_not_offered(history):
    history.settle(1, (11, 14))
    history.apply(Release(history.ledger.applied_index))
    assert left_behind(history.ledger, consumer("new")) == 0


# --- Renamed routes ---


@pytest.fixture
def renamed():
    """Return a history with two messages on /old; the route and `crm` then move to /new."""
    made = History()
    made.define(route("/old"), consumer("crm", "/old"))
    made.session = made.open()
    made.accept(made.session, 1, 1)
    made.define(route("/new"), consumer("crm", "/new"))
    return made


def told(history, *paths):
    return [each.why for each in loose_ends(history.ledger, [route(path) for path in paths])]


def test_a_node_with_the_older_file_says_that_nobody_gets_what_it_accepts(renamed):
    assert told(renamed, "/old") == [
        "no consumer takes the messages of /old, so nobody gets them",
        "consumer crm waits for messages of /new, which the node's file does not have",
    ]
    assert told(renamed, "/new") == [], "crm had what came before"


def test_what_came_on_the_older_path_is_told_of_for_some_time(renamed):
    renamed.accept(renamed.session, 1)
    (end,) = loose_ends(renamed.ledger, [route("/new")])
    assert "messages of /old came lately, and no consumer takes them" in end.sentence
    assert "`crowd replay CONSUMER --route /old`" in end.sentence
    for minutes in (50, 70):
        assert told(renamed, "/new")
        ledger = renamed.ledger
        log_time_us = ledger.log_time_us + minutes * 60_000_000
        ledger.apply(ledger.applied_index + 1, 1, log_time_us, OpenSession("b", b"n" * 16))
        renamed.accept(renamed.session, 2)
    assert not told(renamed, "/new")


def test_what_a_replay_brought_is_told_of_no_more(renamed):
    renamed.accept(renamed.session, 1)
    renamed.define(consumer("replay", "/old"))
    renamed.apply(Dismiss(renamed.ledger.consumer_id("replay"), "drop"))
    assert not told(renamed, "/new")

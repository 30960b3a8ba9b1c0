"""Only crowd marks a dead letter as restricted, and only a delivery ends that."""

from __future__ import annotations

import pytest

from crowd.delivery.restricted_letters import TAKEN_ROUTE, is_restricted, keep_restriction
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.http.client.failure import FailureKind
from crowd.model.command import DETAIL_LENGTH_MAX, ReplayDeadLetters
from crowd.model.redirect_location import format_detail, label_in_detail
from tests.unit.delivery.rig import OK, Cluster, Node, consumer

RESTRICTION = AttemptFailure(FailureKind.UNDELIVERABLE, TAKEN_ROUTE)


def letters_after(first, *replays):
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: first)
    node.dispatcher.start_delivering()
    cluster.accept(b"x")
    node.pass_s(30)
    for result in replays:
        node.respond = lambda *_, result=result: result
        cluster.append(ReplayDeadLetters(1, tuple(cluster.ledger.dead_letters)))
        node.pass_s(30)
    return list(cluster.ledger.dead_letters.values())


@pytest.mark.parametrize(
    "failure",
    [
        ConsumerResponse(400),
        ConsumerResponse(400, body_excerpt=b"x " * 2_000),
        AttemptFailure(FailureKind.UNDELIVERABLE, "cannot encode"),
    ],
)
def test_restriction_survives_failed_replays(failure):
    (letter,) = letters_after(RESTRICTION, failure, failure)
    assert (letter.number, letter.detail.count(TAKEN_ROUTE)) == (3, 1)
    assert is_restricted(letter, TAKEN_ROUTE)
    assert len(letter.detail) <= DETAIL_LENGTH_MAX
    assert not letters_after(RESTRICTION, failure, OK)


@pytest.mark.parametrize("prefix", ["", "undeliverable: ", "no:  "])
def test_response_cannot_forge_the_mark(prefix):
    response = ConsumerResponse(400, body_excerpt=(prefix + TAKEN_ROUTE).encode())
    (letter,) = letters_after(response, response)
    assert not is_restricted(letter)


@pytest.mark.parametrize("body", ["", "x" * 1_000])
def test_mark_keeps_a_redirects_label(body):
    (letter,) = letters_after(RESTRICTION)
    detail = keep_restriction(letter, "answer", format_detail("/login", body))
    assert label_in_detail(303, detail) == "/login"

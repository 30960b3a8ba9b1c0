"""The dead letters of a removed consumer or replay follow the `max_age` of later consumers of its name."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.config.replays import build_replay_consumer
from crowd.delivery.dead_letter_expiry import DeadLetterExpiry
from crowd.model.command import (
    NO_FILE_HASH,
    ApplyConfig,
    CreateDeadLetters,
    PurgeDeadLetters,
    RemoveConsumer,
)
from tests.unit.ledger.history import dead_letter_payload
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_discarded_backlogs import deliver, file, with_backlog
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import replace_disk, roll_out, start

HOUR_US = 3_600_000_000


def aged(hours):
    return file(f'dead_letter.max_age = "{hours} h"')


def define(cluster, table):
    return cluster._command(ApplyConfig("a", NO_FILE_HASH, (), (table,)))


def hours_kept(cluster):
    ledger = cluster.ledger
    created_us = ledger.dead_letters[1].created_us
    return next(x for x in range(99) if ledger.expired_dead_letters(created_us + x * HOUR_US, 1))


@pytest.fixture(params=["removed consumer", "cancelled replay"])
def cluster(request):
    cluster, owner = with_backlog(start(aged(2))), 1
    if request.param == "cancelled replay":
        table, owner = deliver(cluster).ledger.consumers[1].definition, 2
        define(
            cluster, build_replay_consumer(table, f"{table.name}.replay-1", ("/a",), "1/s", 1, 1)
        )
    cluster._command(CreateDeadLetters(owner, (dead_letter_payload(1),)))
    return cluster._command(RemoveConsumer(owner, "drop"))


@pytest.mark.parametrize(("hours", "expected"), [(1, 2), (72, 72)])
def test_later_table_can_only_extend_the_age(cluster, hours, expected):
    assert not objection(cluster, aged(hours))
    assert hours_kept(roll_out(cluster, aged(hours))) == expected


def test_table_that_has_yet_to_apply_extends_the_age(cluster):
    ledger, tables = cluster.ledger, parse(aged(4)).consumer_settings
    times_us = (ledger.log_time_us + hours * HOUR_US for hours in (3, 5))
    assert [ledger.expired_dead_letters(each, 1, tables) for each in times_us] == [[], [1]]


def test_another_name_extends_nothing(cluster):
    table = replace(parse(aged(72)).consumers[0], name="crm2")
    assert hours_kept(define(cluster, table)) == 2


def test_extension_outlasts_its_consumer(cluster):
    (later,) = roll_out(cluster, aged(72)).ledger.consumers
    assert hours_kept(cluster._command(RemoveConsumer(later, "drop"))) == 72


def test_edit_that_ends_an_extension_waits_for_the_dead_letters(cluster):
    roll_out(cluster, aged(72))
    assert "delete within a day" in objection(cluster, aged(3))
    assert hours_kept(roll_out(cluster, aged(48))) == 48


def test_purge_by_an_older_leader_applies_as_in_its_release(cluster):
    ledger = roll_out(cluster, aged(72)).ledger
    due_us = ledger.dead_letters[1].created_us + 2 * HOUR_US
    ledger.apply(ledger.applied_index + 1, 99, due_us, PurgeDeadLetters("age", (1,)))
    assert not ledger.dead_letters


def remains_after_expiry(cluster):
    leader = cluster.run(3).engines[cluster.leader]
    DeadLetterExpiry(leader.ledger, leader, list).purge_expired(0)
    return bool(cluster.run(1).ledger.dead_letters)


def test_leader_keeps_what_its_undecided_file_would_keep():
    short = file('dead_letter.max_age = "1 s"')
    cluster = with_backlog(start(short))._command(CreateDeadLetters(1, (dead_letter_payload(1),)))
    for hours, name in enumerate("abc", 2):  # the files differ, so none applies
        replace_disk(cluster, name, aged(hours)).run(5)
    assert cluster.ledger.consumers[1].definition == parse(short).consumers[0]
    assert remains_after_expiry(cluster)
    assert not remains_after_expiry(roll_out(cluster, short))


def test_file_that_a_command_overrode_keeps_nothing():
    cluster = with_backlog(start(aged(2)))._command(CreateDeadLetters(1, (dead_letter_payload(1),)))
    define(cluster, parse(file('dead_letter.max_age = "1 s"')).consumers[0])
    assert not remains_after_expiry(cluster)

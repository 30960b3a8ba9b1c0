"""Only a command discards a backlog, its fields, or existing dead letters."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.config.replays import build_replay_consumer
from crowd.model.command import (
    FORMAT,
    NO_FILE_HASH,
    PREVIOUS_FORMAT,
    UNCONFIRMED_REASON,
    ApplyConfig,
    CreateDeadLetters,
    MarkMessagesDelivered,
    PauseOrResumeConsumer,
    PurgeDeadLetters,
    ReplayDeadLetters,
)
from crowd.node.config_edits import digest_tables
from crowd.node.discarding_edits import discarding_edit_notes
from crowd.node.withheld_file import withheld_file_warning
from tests.unit.delivery.test_old_messages import crm
from tests.unit.ledger.history import dead_letter_payload
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_restored_routes import SOURCES, rebuild
from tests.unit.node.test_revisions import RESTART, post, roll_out, start

SKIP, NARROW = 'when_full = "skip"\n', 'transform.a = "json:/a"\n'
WIDE = NARROW + 'transform.b = "json:/b"\n'
CLIENT_ERRORS, THANKS = 'on_status.success = ["4xx"]\n', 'on_redirect.success = ["/thanks/*"]\n'


def file(options=""):
    return '[[route]]\npath = "/a"\n' + crm(options, name="shop")


def with_backlog(cluster):
    post(cluster, "b", "/a")
    return cluster.run(1.5)


def deliver(cluster):
    return cluster._command(MarkMessagesDelivered(1, ((1, cluster.ledger.last_position),)))


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, FORMAT])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (WIDE, NARROW),
        ('batch.format = "cloudevents"', 'batch.format = "ndjson"'),
        ("", 'dead_letter.max_age = "1 h"'),
        ("", NARROW),
        ("", 'forward_headers = ["A"]'),
        ("", "batch.format = 'ndjson'"),
        ("", "on_status.success = [409]"),
        (CLIENT_ERRORS + "on_status.retry = [429]", CLIENT_ERRORS),
        ("on_status.success = [409]", CLIENT_ERRORS),
        ("", THANKS),
        (THANKS, ""),
        (THANKS + 'on_status.retry = ["3xx"]', THANKS),
        ("on_status.open_breaker = [302]", ""),
        ('on_redirect.failure = ["/busy"]', ""),
        (THANKS + 'on_redirect.failure = ["/thanks/not"]', THANKS),
    ],
)
def test_edit_waits_for_the_backlog(old, new, log_format):
    cluster = with_backlog(start(file(old), first_format=log_format))
    assert "has a backlog" in objection(cluster, file(new))
    assert not objection(deliver(cluster), file(new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (SKIP, ""),
        (NARROW, WIDE),
        (SKIP + "backlog_messages = 5", SKIP),
        ("", "backlog_messages = 5"),
        (CLIENT_ERRORS, "on_status.success = [409]"),
        (CLIENT_ERRORS, CLIENT_ERRORS + "on_status.retry = [429]"),
        ("on_status.retry = [429]", ""),
        ("on_status.retry = [307]", ""),
        ("on_status.success = [302]", ""),
        ("on_status.retry = [302]", "on_status.open_breaker = [302]"),
        ('on_redirect.success = ["/thanks/*", "/ok"]', THANKS),
        ("", 'on_redirect.failure = ["/login"]'),
    ],
)
def test_edit_that_sends_the_whole_backlog_applies(old, new):
    assert not objection(with_backlog(start(file(old))), file(new))


@pytest.mark.parametrize("old", ["", SKIP])
def test_skipping_applies_at_once_and_keeps_the_backlog(old):
    cluster, full = (
        with_backlog(with_backlog(start(file(old)))),
        file(SKIP + "backlog_messages = 1"),
    )
    assert not objection(cluster, full)
    shop = with_backlog(roll_out(cluster, full)).ledger.consumers[1]
    assert (list(shop.pending_positions(0, 9)), shop.skipped) == ([1, 2], 1)


def test_command_confirms_the_edit():
    cluster = with_backlog(start(file())).apply(file(NARROW))
    assert not objection(cluster, file(NARROW))


def test_messages_in_flight_are_no_backlog_unless_the_consumer_is_paused():
    cluster = with_backlog(start(file()))
    for _ in range(8):
        post(deliver(cluster), "a", "/a")
        assert not objection(cluster, file(NARROW))
    assert objection(cluster._command(PauseOrResumeConsumer(1, "pause")), file(NARROW))


def test_void_waits_even_for_the_messages_in_flight():
    cluster = with_backlog(start(file()))
    void = '[[route]]\npath = "/a"\n[[consumer]]\nname = "shop"\nurl = "void:"'
    for _ in range(8):
        post(deliver(cluster), "a", "/a")
        assert "has a backlog" in objection(cluster, void)
    assert not objection(deliver(cluster), void)


@pytest.mark.parametrize(
    ("first", "is_refused"),
    [(NARROW, False), ('dead_letter.max_age = "1 h"', True), (CLIENT_ERRORS, True)],
)
def test_rollback_may_omit_fields_but_no_message(first, is_refused):
    cluster = with_backlog(roll_out(start(file(first)), file()))
    assert bool(objection(cluster, file(first))) == is_refused


def test_restarted_node_applies_its_file_after_the_backlog():
    cluster = RESTART(with_backlog(start(file())), "a", file(NARROW)).run(5)
    assert cluster.ledger.consumers[1].settings.transform == "original"
    (waiting,) = cluster.proposers["a"].objections()
    assert "without another reload" in withheld_file_warning("a", waiting).do
    assert deliver(cluster).sync().ledger.consumers[1].settings.transform != "original"


def test_shorter_age_waits_for_the_dead_letters_that_it_would_soon_delete():
    cluster = with_backlog(start(file()))._command(CreateDeadLetters(1, (dead_letter_payload(1),)))
    short = file('dead_letter.max_age = "1 h"')
    assert not objection(cluster, file('dead_letter.max_age = "2 d"'))
    assert "has dead letters" in objection(cluster, short)
    assert not RESTART(cluster, "a", short).run(5).is_applied("a")
    assert cluster._command(PurgeDeadLetters("operator", (1,))).run(2).is_applied("a")


@pytest.mark.parametrize("source", ["log", "dead letters"])
def test_replay_keeps_its_fields(source):
    cluster = with_backlog(start(file(WIDE)))
    cluster._command(CreateDeadLetters(1, (dead_letter_payload(1),)))
    assert not objection(cluster, file(NARROW))
    replay = build_replay_consumer(
        cluster.ledger.consumers[1].definition, "x", ("/a",), "1/s", 1, 1
    )
    from_log = ApplyConfig("a", NO_FILE_HASH, (), (replay,))
    cluster._command(from_log if source == "log" else ReplayDeadLetters(1, (1,)))
    assert "its new transform" in objection(cluster, file(NARROW))


def test_replayed_dead_letters_are_not_settled_by_a_new_status():
    cluster = with_backlog(start(file()))._command(CreateDeadLetters(1, (dead_letter_payload(1),)))
    assert not objection(cluster, file(CLIENT_ERRORS))
    cluster._command(ReplayDeadLetters(1, (1,)))
    assert "on_status.success could discard" in objection(cluster, file(CLIENT_ERRORS))


@pytest.mark.parametrize(
    ("old", "new"),
    [("", CLIENT_ERRORS), ("on_status.retry = [302]", ""), ('on_redirect.failure = ["/busy"]', "")],
)
def test_check_announces_that_a_wider_success_may_be_refused(old, new):
    notes = discarding_edit_notes(digest_tables(parse(file(old))), parse(file(new)))
    assert "may refuse it" in "".join(notes)


def test_dead_letters_of_a_finished_replay_are_protected_like_the_consumers():
    cluster = deliver(with_backlog(start(file(WIDE))))
    replay = build_replay_consumer(
        cluster.ledger.consumers[1].definition, "x", ("/a",), "1/s", 1, 1
    )
    cluster._command(ApplyConfig("a", NO_FILE_HASH, (), (replay,)))
    cluster._command(CreateDeadLetters(2, (dead_letter_payload(1),)))
    assert "delete within a day" in objection(cluster, file(WIDE + 'dead_letter.max_age = "1 h"'))
    assert not objection(cluster, file(NARROW))
    cluster._command(ReplayDeadLetters(2, (1,)))
    assert "send incomplete" in objection(cluster, file(NARROW))


@pytest.mark.parametrize(
    ("limit", "is_refused"),
    [
        ('max_age = "1 h"', True),
        ('max_age = "2 d"', False),
        ('max_bytes = "1 MiB"', True),
        ('max_bytes = "2 MiB"', False),
    ],
)
def test_lower_limit_waits_for_the_unconfirmed_copies_that_it_would_delete(limit, is_refused):
    cluster, lower = start(file()), file(f"dead_letter.{limit}")
    for position in (1, 2):
        letter = dead_letter_payload(position, message=b"m" * 300_000)
        copy = replace(letter, reason=UNCONFIRMED_REASON, status=302)
        with_backlog(cluster)._command(CreateDeadLetters(1, (copy,)))
    assert ("has unconfirmed copies" in objection(cluster, lower)) == is_refused
    assert not objection(cluster._command(PurgeDeadLetters("operator", (1, 2))), lower)


def test_check_announces_the_503s_of_a_rollback_by_restart():
    (note,) = discarding_edit_notes(digest_tables(parse(file())), parse(file(SKIP)))
    assert "by a reload" in note
    assert "503" in note


def test_check_announces_that_a_lower_size_may_be_refused():
    before, after = parse(file()), parse(file('dead_letter.max_bytes = "1 MiB"'))
    assert "unconfirmed copies" in "".join(discarding_edit_notes(digest_tables(before), after))


@SOURCES
def test_edit_between_a_restore_and_the_start_applies_to_the_backlog(has_record):
    cluster = rebuild(with_backlog(start(file(WIDE))), file(WIDE), has_record, edited=file(NARROW))
    assert cluster.ledger.consumers[1].definition == parse(file(NARROW)).consumers[0]
    assert "has a backlog" in objection(cluster, file('transform.c = "json:/c"'))


@SOURCES
@pytest.mark.parametrize(
    "edited",
    [file().partition("url =")[0] + 'url = "void:"\n', file("on_status.success = [409]")],
    ids=["void", "on_status"],
)
@pytest.mark.parametrize("is_alone", [False, True])
def test_edit_between_a_restore_and_the_start_discards_no_whole_message(
    edited, has_record, is_alone
):
    cluster = with_backlog(start(file()))
    cluster = rebuild(
        cluster, file(), has_record, others=file() if is_alone else None, edited=edited
    )
    assert cluster.ledger.consumers[1].definition == parse(file()).consumers[0]
    found = cluster.proposers["a"].objections()[0]
    for name in "bc":
        assert not any("wait until they" in x.remedy for x in cluster.proposers[name].objections())
    assert "has a backlog" in found.cause
    assert found.remedy.startswith("restore the previous table")
    assert cluster.proposers["a"].holds_delivery()
    assert not cluster.apply(edited).sync().proposers["a"].holds_delivery()


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("leader_checks", [False, True])
def test_lagging_member_judges_its_file_by_the_backlog_that_it_missed(is_paused, leader_checks):
    cluster = start(file()).run(2)
    lagging, leader = min({*cluster.proposers} - {cluster.leader}), cluster.leader
    if not leader_checks:  # as in 0.5.0
        cluster.engines[leader].discards_messages = lambda _: False
    cluster.wires.partition(lagging)
    cluster.reload(lagging, file(NARROW))
    assert not cluster.proposers[lagging].objections()
    if is_paused:
        assert cluster.engines[leader].try_propose(PauseOrResumeConsumer(1, "pause"))
    post(cluster, leader, "/a")
    cluster.run(0.2 if is_paused else 3).wires.heal()
    assert cluster.run(5).ledger.consumers[1].settings.transform == "original"
    assert cluster.proposers[lagging].objections()
    assert deliver(cluster).sync().ledger.consumers[1].settings.transform != "original"


@pytest.mark.parametrize("is_reverted", [False, True])
def test_delayed_file_discards_no_backlog_that_formed_meanwhile(is_reverted):
    cluster = start(file()).run(2)
    slow, leader = min({*cluster.proposers} - {cluster.leader}), cluster.leader
    cluster.reload(slow, file(NARROW))
    link = cluster.wires.queues[slow, leader]
    cluster.run_until(lambda: any(b"json:/a" in repr(each).encode() for each in link))
    delayed = [*link]
    link.clear()
    cluster.wires.partition(slow)
    post(cluster, leader, "/a")
    cluster.run(3)
    if is_reverted:
        cluster.reload(slow, file())
    cluster.wires.heal()
    cluster.wires.connect()
    cluster.wires.queues[slow, leader].extendleft(delayed)
    cluster.run(5)
    assert not cluster.ledger.revisions.was_in_force(parse(file(NARROW)).consumers[0])
    assert bool(cluster.proposers[slow].objections()) != is_reverted
    transform = deliver(cluster).sync().ledger.consumers[1].settings.transform
    assert (transform == "original") == is_reverted

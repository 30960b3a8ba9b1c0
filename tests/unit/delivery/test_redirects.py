"""What each meaning of a redirect does to a message, its client and its other consumers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.delivery.scheduling.redirect import Redirect, RedirectMeaning
from crowd.ledger.dead_letter_records import RECORDS_BYTES_MAX
from crowd.model.command import ReplayDeadLetters
from crowd.model.definition import DeadLetterRetention, ResponseStatusRules
from crowd.node.alerts import consumer_alerts
from tests.unit.delivery.front import API, NOT_IDEMPOTENT, Front, response
from tests.unit.delivery.rig import consumer


def redirect(meaning, label="/page"):
    return response(302, redirect=Redirect(RedirectMeaning[meaning], f"http://api{label}", label))


def by_body(body):
    return redirect("PROBABLE_SUCCESS", "/" + body.decode().split()[0])


def letter_states(front):
    return [each.state for each in front.ledger.dead_letters.values()]


def locations(front):
    found = front.ledger.dead_letters.redirects(API).main_locations(99)
    return {each.label: each.unconfirmed for each in found}


@pytest.mark.parametrize(
    ("meaning", "outcome", "kept"),
    [
        ("SUCCESS", "delivered", []),
        ("FAILURE", None, []),
        ("UNLISTED", "dead", ["dead"]),
        ("PROBABLE_SUCCESS", "delivered", ["unconfirmed"]),
        ("PROBABLE_FAILURE", None, []),
        ("LOGIN", None, []),
        ("LOGIN_AFTER_FORM", "dead", ["dead"]),
    ],
)
def test_redirect_that_no_client_sees(meaning, outcome, kept):
    front = Front(lambda _: redirect(meaning))
    front.store(b"x")
    front.pass_s(10, step=0.1)
    assert (len(front.received) > 1) == (outcome is None)
    front.fail_over()
    front.pass_s(10, step=0.1)
    assert (front.ledger.final_outcome(API, 1), letter_states(front)) == (outcome, kept)
    assert outcome is None or front.received == []


@pytest.mark.parametrize(
    ("meaning", "alone", "with_others"),
    [
        ("SUCCESS", "delivered", "delivered"),
        ("FAILURE", "rejected", "rejected"),
        ("UNLISTED", "dead", "dead"),
        ("PROBABLE_SUCCESS", "delivered", "delivered"),
        ("PROBABLE_FAILURE", "delivered", "delivered"),
        ("LOGIN", "rejected", "dead"),
        ("LOGIN_AFTER_FORM", "dead", "dead"),
    ],
)
def test_only_a_configured_failure_withholds_a_write_from_others(meaning, alone, with_others):
    for state, others in ((alone, []), (with_others, [consumer("crm")])):
        front = Front(lambda _: redirect(meaning), *others)
        assert front.call(b"x") == (state, 302)
        front.pass_s(10, step=0.1)
        assert (front.received, letter_states(front)) == ([b"x"], ["dead"] * (state == "dead"))
        assert front.node.bodies("crm") == [b"x"] * (bool(others) and state != "rejected")


def test_client_that_registers_after_the_redirect_needs_no_copy():
    front = Front(by_body)
    front.store(b"thanks", *Front.marks)
    front.pass_s(0.02)
    got = front.wait(1)
    front.pass_s(1)
    assert (got, letter_states(front)) == ([("delivered", 302)], [])


def test_copy_is_kept_if_the_client_was_acknowledged_first():
    front = Front(lambda body: (by_body(body), 2.0))
    front.post(b"oops", within_s=1.0)
    front.pass_s(5)
    assert locations(front) == {"/oops": 1}


def test_copy_is_kept_if_a_retry_gets_the_redirect_from_the_next_leader():
    front = Front(lambda body: (by_body(body), 2.0))
    front.post(b"oops")
    front.fail_over()
    got = front.wait(1)
    front.pass_s(5)
    assert (got, locations(front)) == ([("delivered", 302)], {"/oops": 1})


@pytest.mark.parametrize(("meaning", "count"), [("PROBABLE_SUCCESS", 0), ("UNLISTED", 60)])
def test_only_real_dead_letters_count_in_a_burst(meaning, count):
    front = Front(lambda _: redirect(meaning))
    for _ in range(60):
        front.store(b"x")
    front.pass_s(5)
    (pipeline,) = front.node.dispatcher.pipelines()
    assert (len(front.ledger.dead_letters), pipeline.stats.burst.count) == (60, count)


def test_configured_status_is_no_guess():
    front = Front(by_body, options=(("answers.done", '["302"]'),))
    front.store(b"thanks")
    front.pass_s(1)
    assert (front.ledger.final_outcome(API, 1), letter_states(front)) == ("delivered", [])


def test_configured_status_retries_a_form_that_is_redirected_to_a_login():
    rules = ResponseStatusRules(retry=("3xx",))
    front = Front(lambda _: redirect("LOGIN_AFTER_FORM"), answers=rules, options=NOT_IDEMPOTENT)
    front.store(b"x")
    front.pass_s(10, step=0.1)
    assert (len(front.received) > 1, letter_states(front)) == (True, [])


def test_copy_does_not_block_or_slow_its_ordering_key():
    front = Front(by_body, order="all", on_dead="hold")
    front.pass_s(2)
    bodies = [b"thanks %d" % number for number in range(30)]
    for body in bodies:
        front.store(body)
    front.pass_s(1)
    assert front.received == bodies
    front.fail_over()
    front.store(b"thanks again")
    front.pass_s(3)
    assert front.received == [b"thanks again"]


def test_replayed_copy_is_kept_under_its_new_location():
    front = Front(by_body)
    front.store(b"oops")
    front.pass_s(1)
    front.respond = lambda _: by_body(b"thanks")
    front.cluster.append(ReplayDeadLetters(API, (1,)))
    front.pass_s(10)
    assert (front.received, locations(front)) == ([b"oops"] * 2, {"/thanks": 1})


def test_copies_of_the_common_location_are_evicted_and_leave_space_for_dead_letters():
    front = Front(by_body, dead=DeadLetterRetention(bytes_max=4_000))
    for number in range(300):
        front.store(b"oops" if number in {3, 4} else b"thanks")
        front.pass_s(0.5, step=0.1)
    front.pass_s(60, step=0.5)
    letters = front.ledger.dead_letters
    assert (len(front.received), front.ledger.consumers[API].backlog) == (300, 0)
    assert 1_500 < letters.stored_bytes(API) <= 2_000
    assert (locations(front)["/oops"], 1 in letters) == (2, True)


def test_first_copies_are_evicted_without_waiting_for_the_expiry_of_dead_letters():
    front = Front(by_body, dead=DeadLetterRetention(bytes_max=4_000))
    while front.ledger.dead_letters.stored_bytes(API) <= 2_000:
        front.store(b"thanks " + b"x" * 300)
        front.pass_s(0.2, step=0.1)
    front.pass_s(2, step=0.1)
    assert front.ledger.dead_letters.stored_bytes(API) <= 2_000


def test_new_copies_replace_old_ones_if_dead_letters_use_most_of_the_space():
    front = Front(
        lambda body: redirect("UNLISTED") if body.startswith(b"bad") else by_body(body),
        dead=DeadLetterRetention(bytes_max=4_000),
    )
    for body in [b"bad" * 900, b"oops", b"oops", *[b"thanks"] * 100]:
        front.store(body)
        front.pass_s(0.5, step=0.1)
    front.pass_s(10, step=0.1)
    assert (len(front.received), front.ledger.consumers[API].backlog) == (103, 0)
    assert (letter_states(front).count("dead"), locations(front)["/oops"]) == (1, 2)


def test_copy_that_is_too_large_stays_pending_and_replaces_nothing():
    front = Front(by_body, dead=DeadLetterRetention(bytes_max=4_000))
    for body in [*[b"thanks " + b"x" * 300] * 5, b"large " + b"x" * 4_000]:
        front.store(body)
    front.pass_s(10, step=0.1)
    assert (front.ledger.final_outcome(API, 6), locations(front)) == (None, {"/thanks": 5})


def small_queue(rejection=None, **definition):
    """Return a consumer with 10,000 bytes for dead letters, half of which copies have filled."""
    front = Front(
        lambda body: rejection if body.startswith(b"bad") else by_body(body),
        dead=DeadLetterRetention(bytes_max=10_000),
        **definition,
    )
    for body in [b"oops", b"oops", *[b"thanks " + b"x" * 300] * 20]:
        front.store(body)
        front.pass_s(1, step=0.1)
    return front


def troubles(front):
    return front.node.dispatcher.progress_of_consumers()[0].troubles


def test_large_copy_replaces_only_the_copies_that_it_must_and_blocks_no_ordered_consumer():
    front = small_queue(order="all")
    bodies = [b"large " + b"x" * 6_000, b"thanks"]
    for body in bodies:
        front.store(body)
    front.pass_s(10, step=0.1)
    assert (front.received[22:], front.ledger.consumers[API].backlog) == (bodies, 0)
    assert (locations(front)["/large"], locations(front)["/oops"], troubles(front)) == (1, 2, {})
    assert 9_500 < front.ledger.dead_letters.stored_bytes(API) <= 10_000


def test_large_copy_that_fits_is_kept_and_evicts_nothing_also_after_a_failover():
    front = Front(by_body, dead=DeadLetterRetention(bytes_max=10_000))
    for body in (b"oops", b"large " + b"x" * 6_000, b"thanks"):
        front.store(body)
    front.pass_s(5, step=0.1)
    front.fail_over()
    front.pass_s(5, step=0.1)
    assert locations(front) == {"/oops": 1, "/large": 1, "/thanks": 1}


def test_large_copies_replace_each_other():
    front = small_queue(order="all")
    for _ in range(5):
        front.store(b"large " + b"x" * 6_000)
    front.pass_s(10, step=0.1)
    assert (len(front.received), front.ledger.consumers[API].backlog) == (27, 0)
    assert (locations(front)["/large"], locations(front).get("/oops")) == (1, 2)


@pytest.mark.parametrize("rejection", [redirect("UNLISTED"), response(422)])
def test_large_dead_letter_replaces_copies_while_new_ones_keep_arriving(rejection):
    front = small_queue(rejection, answers=ResponseStatusRules(dead=("422",)))
    front.store(b"bad" * 2_000)
    for _ in range(50):
        front.store(b"thanks " + b"x" * 300)
        front.pass_s(0.05)
        assert front.ledger.dead_letters.stored_bytes(API) <= 10_000
    assert front.ledger.final_outcome(API, 23) == "dead"


def test_large_copy_takes_no_space_from_dead_letters():
    front = small_queue(redirect("UNLISTED"), order="all")
    for body in (b"large " + b"x" * 6_000, *[b"bad" * 500] * 3):
        front.store(body)
    front.pass_s(10, step=0.1)
    assert (letter_states(front).count("dead"), front.ledger.consumers[API].backlog) == (3, 0)


def test_large_copy_replaces_nothing_if_dead_letters_leave_too_little_space():
    front = small_queue(redirect("UNLISTED"))
    front.store(b"bad" * 1_400)
    front.pass_s(2, step=0.1)
    before = locations(front)
    front.store(b"large " + b"x" * 6_000)
    front.pass_s(10, step=0.1)
    assert (locations(front), front.ledger.consumers[API].backlog) == (before, 1)
    assert "Replay or purge" in troubles(front)["no_room"]


@pytest.mark.parametrize(("start", "outcome"), [(b"large ", "delivered"), (b"bad ", "dead")])
def test_message_larger_than_the_whole_queue_is_reported_until_the_limit_is_raised(start, outcome):
    front = small_queue(redirect("UNLISTED"), order="all")
    bodies = [start + b"x" * 10_000, b"thanks"]
    for body in bodies:
        front.store(body)
    front.pass_s(10, step=0.1)
    text = troubles(front)["no_room"]
    assert "position 23 needs 10," in text
    assert "Raise `dead_letter.max_bytes`" in text
    assert "purge" not in text
    definition = front.ledger.consumers[API].definition
    front.cluster.define(replace(definition, dead=DeadLetterRetention(bytes_max=50_000)))
    front.pass_s(3, step=0.1)
    assert (front.received[22:], troubles(front)) == (bodies, {})
    assert front.ledger.final_outcome(API, 23) == outcome


def test_alert_for_a_message_larger_than_the_whole_queue_advises_no_purge():
    front = small_queue()
    front.store(b"large " + b"x" * 10_000)
    front.pass_s(2, step=0.1)
    (report,) = front.node.dispatcher.progress_of_consumers()
    alerts = consumer_alerts(report, dead_letter_count=0, backlog_age_s=0)
    (alert,) = (each for each in alerts if each.name == "CrowdConsumerFull")
    assert alert.do == "Raise `dead_letter.max_bytes`"


@pytest.mark.parametrize("size", [1_000, 6_000])
def test_copy_is_not_evicted_while_its_replay_commits(size):
    front = small_queue()
    copies = tuple(front.ledger.dead_letters)
    front.respond = lambda body: by_body(body) if body.startswith(b"new") else response(200)
    front.store(b"new " + b"x" * size)
    while size < 5_000 and len(front.ledger.dead_letters) == len(copies):
        front.pass_s(0.001, step=0.001)
    front.cluster.held = True
    front.cluster.try_propose(ReplayDeadLetters(API, copies))
    front.pass_s(2)
    with front.cluster.one_turn():
        front.cluster.commit()
    front.pass_s(10)
    assert (len(front.received), front.ledger.consumers[API].backlog) == (23 + len(copies), 0)


@pytest.mark.long
def test_copies_leave_half_of_the_space_for_error_texts_to_dead_letters():
    page = "\N{GRINNING FACE}".encode() * 1_000
    front = Front(lambda body: replace(by_body(body), body_excerpt=page))
    for _ in range(13):
        front.cluster.accept(*[b"thanks"] * 1_000)
        front.pass_s(1, step=0.1)
    front.pass_s(5, step=0.1)
    assert front.ledger.consumers[API].backlog == 0
    assert front.ledger.dead_letters.has_capacity(0, RECORDS_BYTES_MAX // 2)


@pytest.mark.parametrize("meaning", ["PROBABLE_SUCCESS", "UNLISTED", "LOGIN_AFTER_FORM"])
def test_message_stays_pending_and_is_not_repeated_if_it_cannot_be_kept(meaning):
    front = Front(lambda _: redirect(meaning), dead=DeadLetterRetention(bytes_max=1))
    front.store(b"x")
    front.pass_s(30, step=0.1)
    assert (front.received, front.ledger.final_outcome(API, 1)) == ([b"x"], None)


def test_form_that_is_shown_again_is_kept_unless_its_client_sees_the_page():
    front = Front(lambda _: response(200, redirect=Redirect(RedirectMeaning.PROBABLE_SUCCESS)))
    assert front.call(b"seen") == ("delivered", 200)
    front.store(b"unseen")
    front.pass_s(10, step=0.1)
    assert (front.received, locations(front)) == ([b"seen", b"unseen"], {"none": 1})

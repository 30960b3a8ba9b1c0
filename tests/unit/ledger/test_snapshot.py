"""Ledger snapshots: a restore reproduces the state, and invalid input changes nothing."""

from __future__ import annotations

import zlib
from hashlib import sha256

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.ledger import Ledger
from crowd.ledger.snapshot_header import DIGEST_EVERY, SnapshotHeader
from crowd.model.codec import pack, unpack
from crowd.model.command import FORMAT
from crowd.model.errors import MalformedError, UnsupportedFormatError
from tests.unit.ledger.history import History, consumer, route, row_count
from tests.unit.ledger.test_model import STEP, check, play, scripted


def query_results(ledger: Ledger) -> list[object]:
    """Return the result of every query, for every position, proposal number and consumer."""
    positions = range(ledger.compactable_position + 1, ledger.last_position + 1)
    return [
        [ledger.locate_message(position) for position in positions],
        [
            (
                known.definition,
                ledger.consumer_id(known.definition.name),
                ledger.delivery_watermark(consumer_id),
                ledger.pending_message_count(consumer_id),
                known.paused,
                ledger.pending_positions(consumer_id, 0, ledger.last_position + 1),
                [ledger.is_settled(consumer_id, position) for position in positions],
                (known.backlog_bytes, known.skipped, known.is_backlog_full),
                ledger.dead_letters.dead_letters_to_redeliver(consumer_id, 0, 999),
                ledger.saved_retry_states(consumer_id),
                [
                    ledger.dead_letters.find_dead_letter_number(consumer_id, position)
                    for position in positions
                ],
            )
            for consumer_id, known in ledger.consumers.items()
        ],
        [
            (
                ledger.sessions.is_session_open(session),
                [
                    (
                        ledger.sessions.first_position_of_proposal(session, n),
                        ledger.sessions.duplicate_messages_of_proposal(session, n),
                    )
                    for n in range(90)
                ],
            )
            for session in range(1, ledger.applied_index + 1)
        ],
        dict(ledger.dead_letters),
        dict(ledger.removed_consumers),
        [
            (
                ledger.dead_letters.counts_by_state(one),
                ledger.dead_letters.consumer_counters(one),
                ledger.dead_letters.stored_bytes(one),
            )
            for one in (*ledger.consumers, *ledger.removed_consumers)
        ],
        ledger.expired_dead_letters(2**62, 999),
        dict(ledger.members),
        dict(ledger.routes),
        dict(ledger.config_hash_by_node),
        dict(ledger.digests),
        (
            ledger.last_membership_change_index,
            ledger.compactable_index,
            ledger.compactable_position,
            row_count(ledger.position_index),
        ),
        (
            ledger.lowest_delivery_watermark,
            ledger.backlog_bytes,
            ledger.last_position,
            ledger.refused,
        ),
        (ledger.idempotency.key_count, ledger.idempotency.limits, ledger.idempotency.counters),
        (ledger.cluster, ledger.tag, ledger.format, ledger.log_time_us),
        (ledger.applied_index, ledger.applied_term, ledger.snapshot_state(), ledger.state_digest()),
    ]


# --- Valid snapshots ---


@settings(deadline=None)
@given(st.lists(STEP, max_size=30), st.integers(0, 29), st.integers(0, 40))
def test_i5_restored_ledger_behaves_like_the_original(steps, cut, below):
    complete = [history.ledger.state_digest() for history, _ in play(steps)]
    digests = []
    for step, (history, model) in enumerate(play(steps)):
        if step == cut:
            captured = history.ledger
            captured.compact_position_index(min(below, captured.compactable_index + 1))
            sections = captured.take_snapshot()
            history.ledger = scripted()  # its earlier state must leave no trace
            history.ledger.restore(sections)
            assert history.ledger.take_snapshot() == sections
            assert query_results(history.ledger) == query_results(captured)
        check(history.ledger, model)
        digests.append(history.ledger.state_digest())
    assert digests == complete


def test_restore_replaces_state_in_place():
    """References to the ledger or its bound methods see the restored state."""
    ledger, source = Ledger(), scripted()
    route_id, offset = ledger.route_id, ledger.locate_message
    ledger.restore(source.take_snapshot())
    assert route_id("/r2") == 2
    assert offset(ledger.last_position) == source.locate_message(source.last_position)


def test_later_entries_do_not_change_a_snapshot():
    ledger = scripted()
    sections, digest = ledger.take_snapshot(), ledger.state_digest()
    for _ in range(20):
        ledger.apply_noop(ledger.applied_index + 1, ledger.applied_term)
    restored = Ledger()
    restored.restore(sections)
    assert restored.state_digest() == digest


def test_empty_and_newly_bootstrapped_ledgers_round_trip():
    for source in (Ledger(), History(is_bootstrapped=False).ledger, History().ledger):
        ledger = scripted()
        ledger.restore(source.take_snapshot())
        assert query_results(ledger) == query_results(source)


def test_sealed_chunks_are_identical_across_snapshots():
    """A later checkpoint reuses the sealed chunks unchanged."""
    history = History()
    history.define(route("/x"), consumer("c"))
    session = history.open()
    for _ in range(10):
        history.accept(session, 1)
    earlier = history.ledger.take_snapshot()
    for _ in range(10):
        history.accept(session, 1)
    assert history.ledger.take_snapshot()[1:3] == earlier[1:3]


def test_digest_history_survives_a_restore():
    ledger, restored = Ledger(), Ledger()
    for index in range(1, DIGEST_EVERY * 2 + 1):
        ledger.apply_noop(index, 0)
    restored.restore(ledger.take_snapshot())
    assert restored.digests == ledger.digests
    assert len(restored.digests) == 2


def test_rows_of_a_full_size_chunk_survive_a_restore():
    """Uses the production chunk size and entries of several messages."""
    history = History(chunk_rows=4096)
    history.define(route("/x"), route("/y"), consumer("c", "/y"))
    session = history.open()
    for n in range(3000):
        history.accept(session, *([1, 2] if n % 3 else [1, 1, 1]), size=n % 50)
    restored = Ledger()
    restored.restore(history.ledger.take_snapshot())
    assert len(restored.take_snapshot()) == 2
    positions = range(1, restored.last_position + 1)
    assert [restored.locate_message(p) for p in positions] == [
        history.ledger.locate_message(p) for p in positions
    ]
    assert restored.pending_positions(1, 0, 9000) == history.ledger.pending_positions(1, 0, 9000)


# --- Invalid snapshots ---

GOOD = scripted().take_snapshot()
STATE = query_results(scripted())
_FIRST_KEYS = GOOD.index(next(scripted().idempotency.snapshot_sections()))
KEYS = range(_FIRST_KEYS, _FIRST_KEYS + len(list(scripted().idempotency.snapshot_sections())))
"""Indexes of the sections that contain idempotency key records instead of CBOR."""


def assert_rejected_or_round_trips(sections: list[bytes]) -> None:
    """Assert that a restore either fails without effect or round-trips exactly."""
    ledger = scripted()
    try:
        ledger.restore(sections)
    except MalformedError, UnsupportedFormatError:
        assert query_results(ledger) == STATE
        return
    assert list(ledger.take_snapshot()) == sections
    if (
        ledger.last_position < 1000 and ledger.applied_index < 1000
    ):  # a flipped bit can make it huge
        query_results(ledger)


@pytest.mark.long
@settings(deadline=None)
@given(st.lists(st.binary(max_size=60), max_size=3))
def test_arbitrary_bytes_are_rejected(sections):
    ledger = scripted()
    with pytest.raises((MalformedError, UnsupportedFormatError)):
        ledger.restore(sections)
    assert query_results(ledger) == STATE


@pytest.mark.long
@settings(deadline=None, max_examples=150)
@given(st.data())
def test_corrupt_sections_are_rejected_or_form_a_valid_ledger(data):
    sections = list(GOOD)
    which = data.draw(st.integers(0, len(sections) - 1) | st.just(0))
    good = sections[which]
    offset = data.draw(st.integers(0, len(good) - 1))
    flipped = good[:offset] + bytes([good[offset] ^ 1 << offset % 8]) + good[offset + 1 :]
    sections[which] = data.draw(
        st.sampled_from([flipped, good[:offset], good + good[:offset], b""])
    )
    assert_rejected_or_round_trips(sections)


@pytest.mark.long
@settings(deadline=None)
@given(st.data())
def test_missing_duplicate_or_reordered_sections_are_rejected(data):
    sections = list(GOOD)
    which = data.draw(st.integers(0, len(sections) - 1))
    other = data.draw(st.integers(0, len(sections) - 1).filter(lambda n: n != which))
    ledger = scripted()
    for wrong in (
        sections[:which] + sections[which + 1 :],
        [*sections, sections[which]],
        [sections[other] if n == which else part for n, part in enumerate(sections)],
        [],
    ):
        # A chunk in the header's position may look like a header of a newer format.
        with pytest.raises((MalformedError, UnsupportedFormatError)):
            ledger.restore(wrong)
    assert query_results(ledger) == STATE


VALUE = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-2, 20),
    st.sampled_from([300, 2**31, 2**62, 2**63, 2**64 - 1]),
    st.floats(),
    st.text(max_size=3),
    st.binary(max_size=16),
    st.just([]),
)


def changed(value, data):
    """Return `value` with one element, at any depth, mutated."""
    if isinstance(value, tuple) and value and data.draw(st.integers(0, 9)):
        offset = data.draw(st.integers(0, len(value) - 1))
        part = changed(value[offset], data)
        copies = data.draw(st.sampled_from([1, 1, 1, 1, 1, 1, 2, 0]))
        return [*value[:offset], *[part] * copies, *value[offset + 1 :]]
    if isinstance(value, int) and data.draw(st.booleans()):
        return value + data.draw(st.sampled_from([-1, 1]))
    return data.draw(VALUE)


@pytest.mark.long
@settings(deadline=None, max_examples=150)
@given(st.data())
def test_mutated_fields_are_rejected_or_form_a_valid_ledger(data):
    sections = list(GOOD)
    cbor = [n for n in range(1, len(sections)) if n not in KEYS]
    which = data.draw(st.sampled_from([0, 0, 0, *cbor]))
    sections[which] = pack(changed(unpack(sections[which]), data))
    assert_rejected_or_round_trips(sections)


@settings(deadline=None)
@given(st.data())
def test_key_segments_that_do_not_match_the_header_are_rejected(data):
    sections = list(GOOD)
    which = data.draw(st.sampled_from(KEYS))
    offset = data.draw(st.integers(0, len(sections[which]) - 1))
    changed_byte = bytes([sections[which][offset] ^ data.draw(st.integers(1, 255))])
    sections[which] = sections[which][:offset] + changed_byte + sections[which][offset + 1 :]
    with pytest.raises(MalformedError):
        Ledger().restore(sections)


def with_keys(change):
    """Return valid sections with `change` applied to the key segments and their header."""
    *parts, _ = unpack(GOOD[0])
    offset = SnapshotHeader.__struct_fields__.index("keys")
    bounds, tally, segments, opened = parts[offset]
    contents = [(last_us, GOOD[n]) for (last_us, _), n in zip(segments, KEYS, strict=True)]
    contents, opened = change(contents, list(opened))
    segments = [[last_us, sha256(section).digest()] for last_us, section in contents]
    parts[offset] = [bounds, tally, segments, opened]
    before, after = GOOD[1 : KEYS.start], GOOD[KEYS.stop :]
    return [pack([*parts, ()]), *before, *[section for _, section in contents], *after]


@pytest.mark.parametrize(
    "change",
    [
        lambda sealed, opened: ([*sealed[1:], sealed[0]], opened),
        lambda sealed, opened: ([*sealed, sealed[-1]], opened),
        lambda sealed, opened: ([(10**18, sealed[0][1]), *sealed[1:]], opened),
        lambda sealed, opened: ([(0, sealed[0][1]), (sealed[0][0], b""), *sealed[1:]], opened),
        lambda sealed, opened: ([(sealed[0][0], sealed[0][1][:-1]), *sealed[1:]], opened),
        lambda sealed, opened: (sealed, [opened[0], opened[1], sealed[0][1][:40]]),
        lambda sealed, opened: (sealed, [opened[0], opened[1], b""]),
        lambda sealed, opened: (sealed, [opened[1] + 1, *opened[1:]]),
        lambda sealed, opened: (sealed, [opened[0], 10**18, opened[2]]),
        lambda sealed, opened: (sealed, [1, *opened[1:]]),
        lambda sealed, opened: (sealed, [*opened[:2], opened[2][:32] + b"\x7f" * 8]),
        lambda sealed, opened: (sealed, [*opened[:2], opened[2] + bytes(32) + b"\x00" * 8]),
    ],
)
def test_inconsistent_keys_are_rejected_despite_valid_hashes(change):
    """Segments reordered, duplicated, truncated or in the future; duplicate keys; bad positions."""
    assert with_keys(lambda *both: both) == list(GOOD)
    with pytest.raises(MalformedError):
        Ledger().restore(with_keys(change))


def test_newer_format_is_reported_before_further_parsing():
    ledger = scripted()
    with pytest.raises(UnsupportedFormatError, match=r"format 7, but .* supports formats 1-6"):
        ledger.restore([pack([FORMAT + 1, "another shape"]), b"whatever"])
    assert query_results(ledger) == STATE


def test_decompression_bomb_is_rejected():
    *fields, _ = unpack(GOOD[1])
    bomb = pack([*fields, zlib.compress(bytes(50_000_000))])
    with pytest.raises(MalformedError):
        Ledger().restore([GOOD[0], bomb, *GOOD[2:]])


def test_non_canonical_header_is_rejected():
    """The values are the same, but one integer has a longer encoding."""
    assert GOOD[0][1:2] == b"\x01"
    with pytest.raises(MalformedError, match="header encoding"):
        Ledger().restore([GOOD[0][:1] + b"\x18\x01" + GOOD[0][2:], *GOOD[1:]])


def test_fuzzed_snapshot_covers_every_part_of_the_state():
    *parts, digests = unpack(GOOD[0])
    names = SnapshotHeader.__struct_fields__

    def head_part(name):
        return parts[names.index(name)]

    assert all(parts)
    assert digests == ()
    assert len(GOOD) > 3 + 2 + 2
    assert all(map(bool, head_part("dead_letters")))
    assert all(map(all, head_part("keys")[:2]))
    assert len(head_part("keys")[2]) == len(KEYS) >= 5
    assert all(head_part("keys")[3])
    assert any(omitted for *_, omitted in head_part("sessions")[0])
    assert len(head_part("retry_states")) == 2
    assert {known.state for known in scripted().dead_letters.values()} == {
        "dead",
        "parked",
        "replay",
    }
    assert {member.is_voter for member in scripted().members.values()} == {True, False}

"""Commands round-trip through their encoding, and invalid encodings are rejected."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.model.codec import pack, unpack
from crowd.model.command import (
    DEAD_LETTER_BATCH_MAX,
    DETAIL_LENGTH_MAX,
    FORMAT,
    MEMBERS_MAX,
    MESSAGES_MAX,
    NO_FILE_HASH,
    PROPOSALS_MAX,
    AcceptMessages,
    AddMember,
    AllowCompaction,
    ApplyConfig,
    BootstrapCluster,
    CreateDeadLetters,
    DeadLetterPayload,
    DemoteVoter,
    IdempotentOperatorCommand,
    MarkMessagesDelivered,
    Member,
    OpenProposalSession,
    PauseOrResumeConsumer,
    PromoteLearner,
    PurgeDeadLetters,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    RemoveMember,
    ReplayDeadLetters,
    SkipMessages,
    StoredRetryState,
    StoreRetryStates,
    UpgradeLogFormat,
    decode_command,
    encode_command,
    encode_entry_timestamp,
    split_timestamp_and_command,
)
from crowd.model.definition import (
    ConsumerDefinition,
    ConsumerStartPoint,
    RetryPolicy,
    RouteDefinition,
    definition_as_cbor_values,
    parse_consumer_start_point,
)
from crowd.model.errors import MalformedCommandError, UnsupportedFormatError
from crowd.model.struct import INTEGER_MAX

COUNTED = st.integers(1, INTEGER_MAX)
AMOUNT = st.integers(0, INTEGER_MAX)
NAME = st.text(st.characters(codec="utf-8"), min_size=1, max_size=20)
ADDRESS = st.just("") | NAME
BYTES_16 = st.binary(min_size=16, max_size=16)

OPTIONS = st.dictionaries(NAME, NAME, max_size=2).map(lambda found: tuple(sorted(found.items())))
ROUTE = st.builds(
    RouteDefinition,
    NAME,
    st.lists(NAME, max_size=3).map(tuple),
    st.sampled_from(["proxy", "refuse"]),
    st.none() | NAME,
    options=OPTIONS,
)
CONSUMER = st.builds(
    ConsumerDefinition,
    NAME,
    NAME,
    st.none() | NAME,
    st.lists(NAME, max_size=3).map(tuple),
    COUNTED,
    st.none() | NAME,
    COUNTED,
    NAME,
    st.sampled_from(["now", "beginning", "position:1", f"position:{INTEGER_MAX}"])
    | st.integers(0, 59).map("2026-11-24T12:00:{:02}Z".format),
    st.builds(RetryPolicy, AMOUNT, st.floats(1, 1000) | st.integers(1, 1000), AMOUNT, AMOUNT),
    AMOUNT,
    st.sampled_from(["refuse", "skip"]),
    options=OPTIONS,
)


@st.composite
def accepts(draw):
    low = draw(st.integers(1, INTEGER_MAX - PROPOSALS_MAX))
    number = low + draw(st.integers(0, PROPOSALS_MAX - 1))
    messages = draw(st.lists(st.binary(max_size=30), min_size=1, max_size=6).map(tuple))
    routes = tuple(draw(COUNTED) for _ in messages)
    return AcceptMessages(draw(COUNTED), number, low, routes, messages)


def increasing(values):
    """Return a strategy for non-empty, strictly increasing tuples of `values`."""
    return st.sets(values, min_size=1, max_size=5).map(lambda found: tuple(sorted(found)))


@st.composite
def dead_letter_commands(draw):
    dead_letter_payload = st.builds(
        DeadLetterPayload,
        st.just(1),
        st.sampled_from(["dead", "parked"]),
        st.sampled_from(["answer", "attempts", "age", "undeliverable", "operator", "window"]),
        st.integers(0, 999),
        st.text(st.characters(codec="utf-8"), max_size=20),
        AMOUNT,
        AMOUNT,
        AMOUNT,
        st.binary(min_size=1, max_size=30),
    )
    letters = [
        msgspec.structs.replace(draw(dead_letter_payload), position=position)
        for position in draw(increasing(COUNTED))
    ]
    consumer = draw(COUNTED)
    target = draw(AMOUNT)
    return CreateDeadLetters(consumer, tuple(letters), 0 if target == consumer else target)


@st.composite
def retry_state_commands(draw):
    retry_states = draw(st.sets(st.tuples(COUNTED, AMOUNT), max_size=4).map(sorted))
    rest = st.tuples(COUNTED, AMOUNT, AMOUNT)
    return StoreRetryStates(
        draw(COUNTED),
        draw(AMOUNT),
        draw(AMOUNT),
        draw(AMOUNT),
        tuple(StoredRetryState(position, letter, *draw(rest)) for position, letter in retry_states),
    )


@st.composite
def settles(draw):
    bounds = draw(st.sets(COUNTED, min_size=2, max_size=8).map(sorted))
    ranges = tuple(zip(bounds[::2], bounds[1::2], strict=False))
    return MarkMessagesDelivered(draw(COUNTED), ranges)


COMMAND = st.one_of(
    st.builds(
        BootstrapCluster,
        NAME,
        st.from_regex(r"[0-9a-f]{8}", fullmatch=True),
        st.lists(st.builds(Member, NAME, ADDRESS, BYTES_16), min_size=1, max_size=3).map(tuple),
        COUNTED,
    ),
    st.builds(OpenProposalSession, NAME, BYTES_16),
    accepts(),
    settles(),
    st.builds(
        ApplyConfig,
        NAME,
        st.binary(min_size=32, max_size=32),
        st.lists(ROUTE, max_size=2).map(tuple),
        st.lists(CONSUMER, max_size=2).map(tuple),
    ),
    st.builds(PromoteLearner, NAME, BYTES_16, COUNTED),
    st.builds(PauseOrResumeConsumer, COUNTED, st.sampled_from(["pause", "resume"])),
    st.builds(UpgradeLogFormat, COUNTED),
    st.builds(AddMember, NAME, ADDRESS, COUNTED),
    st.builds(DemoteVoter, NAME, COUNTED),
    st.builds(RemoveMember, NAME, COUNTED),
    st.builds(AllowCompaction, COUNTED),
    dead_letter_commands(),
    st.builds(RemoveDeliveredDeadLetters, COUNTED, increasing(COUNTED)),
    st.builds(ReplayDeadLetters, COUNTED, increasing(COUNTED)),
    st.builds(PurgeDeadLetters, st.sampled_from(["operator", "age"]), increasing(COUNTED)),
    retry_state_commands(),
    st.builds(RemoveConsumer, COUNTED, st.sampled_from(["drop", "refuse"])),
    st.builds(SkipMessages, COUNTED, COUNTED),
    st.builds(
        IdempotentOperatorCommand,
        BYTES_16,
        st.builds(RemoveConsumer, COUNTED, st.sampled_from(["drop", "refuse"]))
        | st.builds(ReplayDeadLetters, COUNTED, increasing(COUNTED))
        | st.builds(ApplyConfig, NAME, st.just(NO_FILE_HASH), st.just(()), st.tuples(CONSUMER)),
    ),
)

ACCEPT = AcceptMessages(5, 7, 6, (1, 2), (b"one", b"two"))


@given(COMMAND)
def test_command_round_trips(command):
    assert decode_command(encode_command(command)) == command


@given(COMMAND, st.data())
def test_corrupt_command_is_rejected_or_is_a_canonical_command(command, data):
    """A bit flip or truncation must never give the ledger a partially decoded command."""
    good = encode_command(command)
    offset = data.draw(st.integers(0, len(good) - 1))
    damaged = data.draw(
        st.sampled_from([
            good[:offset],
            good[:offset] + bytes([good[offset] ^ 1 << offset % 8]) + good[offset + 1 :],
            good + good[:offset],
        ])
    )  # fmt: skip
    try:
        again = decode_command(damaged)
    except MalformedCommandError, UnsupportedFormatError:
        return
    assert encode_command(again) == damaged


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_a_documented_error(data):
    try:
        decode_command(data)
    except MalformedCommandError, UnsupportedFormatError:
        return


VALUE = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 2**64 - 1) | st.floats() | st.text(max_size=3)
    | st.binary(max_size=3),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=2), inner, max_size=2),
    max_leaves=12,
)  # fmt: skip


@given(st.integers(1, 22), st.lists(VALUE, max_size=6))
def test_arbitrary_fields_of_a_known_type_decode_or_raise_a_documented_error(kind, fields):
    data = pack([kind, *fields])
    try:
        command = decode_command(data)
    except MalformedCommandError, UnsupportedFormatError:
        return
    assert encode_command(command) == data


@pytest.mark.parametrize("kind", [99, 100, INTEGER_MAX])
def test_unknown_command_type_requires_a_newer_version(kind):
    with pytest.raises(UnsupportedFormatError, match=r"supports types 1-\d+"):
        decode_command(pack([kind, "whatever"]))


@pytest.mark.parametrize(
    "fields",
    [
        [],
        "text",
        {"kind": 3},
        [True],
        [0],
        [-1],
        [3.0, 5, 7, 6, [1], [b""]],
        [3, 5, 7, 6, [1], [b""], "one more"],
        [3, 5, 7, 6, [1]],
        [3, 0, 7, 6, [1], [b""]],
        [3, True, 7, 6, [1], [b""]],
        [3, 2**63, 7, 6, [1], [b""]],
        [3, 5, 0, 0, [1], [b""]],
        [3, 5, 6, 7, [1], [b""]],
        [3, 5, 6 + PROPOSALS_MAX, 6, [1], [b""]],
        [3, 5, 7, 6, [], []],
        [3, 5, 7, 6, [1, 2], [b""]],
        [3, 5, 7, 6, [1], [b"", b""]],
        [3, 5, 7, 6, [0], [b""]],
        [3, 5, 7, 6, [1], ["YQ=="]],  # base64 text instead of bytes
        [3, 5, 7, 6, [1] * (MESSAGES_MAX + 1), [b""] * (MESSAGES_MAX + 1)],
        [4, 1, []],
        [4, 1, [[0, 1]]],
        [4, 1, [[2, 1]]],
        [4, 1, [[1, 2], [2, 3]]],
        [4, 1, [[5, 6], [1, 2]]],
        [4, 1, [[1, 2, 3]]],
        [1, "leads", "0123ABCD", [["a", "a:1", bytes(16)]], 1],
        [1, "leads", "0123abcd\n", [["a", "a:1", bytes(16)]], 1],
        [1, "leads", "0123abcd", [], 1],
        [1, "leads", "0123abcd", [["a", bytes(16)]], 1],
        [1, "leads", "0123abcd", [["a", "a" * 256, bytes(16)]], 1],
        [1, "leads", "0123abcd", [["a", "a:1", bytes(16)]] * (MEMBERS_MAX + 1), 1],
        [1, "", "0123abcd", [["a", "a:1", bytes(16)]], 1],
        [2, "a", bytes(15)],
        [2, b"a", bytes(16)],
        [6, "a", bytes(15), 2],
        [6, "a", b"", 2],
        [6, "a", bytes(16), 0],
        [6, "a", bytes(16)],
        [7, 1, "stop"],
        [9, "", "a:1", 2],
        [9, "a", "a" * 256, 2],
        [10, "a", 0],
        [11, "a"],
        [12, 0],
        [13, 1, []],
        [13, 1, [[1, "dead", "answer", 400, "", 1, 0, 0, b""]]],
        [13, 1, [[1, "replay", "answer", 400, "", 1, 0, 0, b"m"]]],
        [13, 1, [[1, "dead", "why", 400, "", 1, 0, 0, b"m"]]],
        [13, 1, [[1, "dead", "answer", 1000, "", 1, 0, 0, b"m"]]],
        [13, 1, [[1, "dead", "answer", 400, "w" * (DETAIL_LENGTH_MAX + 1), 1, 0, 0, b"m"]]],
        [13, 1, [[1, "dead", "answer", 400, "", 1, 0, 0, b"m"]] * 2],
        [13, 1, [[1, "dead", "answer", 400, "", 1, 0, 0, b"m"]], 1],
        [13, 1, [[1, "dead", "answer", 400, "", 1, 0, 0, b"m"]]],
        [20, b"o" * 15, [19, 1, 1]],
        [20, b"o" * 16, [4, 1, [[1, 1]]]],
        [20, b"o" * 16, [20, b"o" * 16, [19, 1, 1]]],
        [20, b"o" * 16, [15, 1, [2, 1]]],
        [14, [1]],
        [14, 1, []],
        [14, 0, [1]],
        [14, 1, [2, 1]],
        [14, 1, list(range(1, DEAD_LETTER_BATCH_MAX + 2))],
        [15, 1, [1, 1]],
        [15, 0, [1]],
        [16, "whim", [1]],
        [16, "age", [0]],
        [17, 1, 0, 0, 0, [[1, 0, 1, 0, 0], [1, 0, 1, 0, 0]]],
        [17, 1, 0, 0, 0, [[1, 0, 0, 0, 0]]],
        [17, 1, 0, 0, -1, []],
        [18, 1, "keep"],
        [19, 1, 0],
    ],
)
def test_command_with_invalid_fields_is_rejected(fields):
    with pytest.raises(MalformedCommandError):
        decode_command(pack(fields))


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ("now", ConsumerStartPoint("now")),
        ("beginning", ConsumerStartPoint("beginning")),
        ("position:123", ConsumerStartPoint("position", 123)),
        ("1970-01-01T00:00:02Z", ConsumerStartPoint("time", 2_000_000)),
    ],
)
def test_consumer_start_position_is_parsed(text, start):
    assert parse_consumer_start_point(text) == start


@pytest.mark.parametrize(
    "text", ["", "then", "position:0", "position:01", f"position:{INTEGER_MAX + 1}", "2026-11-24"]
)
def test_definition_with_invalid_start_position_is_rejected(text):
    definition = definition_as_cbor_values(defined())
    assert decode_command(pack([5, "a", bytes(32), [], [definition], None]))
    fields = [part if part != "now" else text for part in definition]
    with pytest.raises(MalformedCommandError):
        decode_command(pack([5, "a", bytes(32), [], [fields], None]))


def test_non_canonical_encoding_is_rejected():
    """Overlong integers are rejected, so equal commands always have equal bytes."""
    good = encode_command(UpgradeLogFormat(1))
    assert good == b"\x82\x08\x01"
    for longer in (b"\x82\x08\x18\x01", b"\x98\x02\x08\x01", b"\x82\x18\x08\x01"):
        assert unpack(longer) == (8, 1)
        with pytest.raises(MalformedCommandError, match="not canonically encoded"):
            decode_command(longer)


def test_integer_and_float_retry_factors_encode_identically():
    assert encode_both(2) == encode_both(2.0)
    assert RetryPolicy(1, 2, 3, 4) == RetryPolicy(1, 2.0, 3, 4)


def encode_both(factor):
    definition = msgspec.structs.replace(defined(), retry=RetryPolicy(1_000_000, factor, 2, 3))
    return encode_command(ApplyConfig("a", bytes(32), (), (definition,)))


def defined():
    return ConsumerDefinition(
        "c", "http://x", None, (), 1, None, 1, "none", "now", RetryPolicy(1, 2, 3, 4), 0, "refuse"
    )


@given(st.integers(0, INTEGER_MAX), st.binary(min_size=1, max_size=20))
def test_timestamp_is_read_without_decoding_the_command(log_time_us, command):
    payload = encode_entry_timestamp(log_time_us) + command
    assert split_timestamp_and_command(payload) == (log_time_us, command)
    assert len(payload) == len(command) + 10


def test_a_stamped_command_is_one_cbor_array():
    payload = encode_entry_timestamp(1_700_000_000_000_000) + encode_command(ACCEPT)
    assert unpack(payload) == (1_700_000_000_000_000, (3, 5, 7, 6, (1, 2), (b"one", b"two"), b""))


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        encode_entry_timestamp(1),
        b"\x83" + encode_entry_timestamp(1)[1:] + b"\x01",
        b"\x82\x1a" + encode_entry_timestamp(1)[2:] + b"\x01",
        encode_entry_timestamp(INTEGER_MAX + 1) + b"\x01",
    ],
)
def test_entry_without_a_valid_timestamp_is_rejected(payload):
    with pytest.raises(MalformedCommandError):
        split_timestamp_and_command(payload)


def test_commands_are_immutable():
    with pytest.raises(AttributeError):
        ACCEPT.number = 1
    assert FORMAT == 6

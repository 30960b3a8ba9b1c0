"""What the fuzz tests of peers draw from: every message, every hello, and what is almost one."""

from __future__ import annotations

from hypothesis import strategies as st

from crowd.model.access import AccessChange
from crowd.model.struct import INTEGER_MAX
from crowd.peers.wire import (
    AWAIT_TIMEOUT_MS_MAX,
    PROTOCOL_VERSION,
    AdminRetryRequest,
    AdminStatusQuery,
    AdminStatusReply,
    AppendEntries,
    AppendResponse,
    ClientClosedNotice,
    DeadLetterFetched,
    DeliveryResultNotice,
    EntryFetched,
    FetchDeadLetter,
    FetchEntry,
    ForwardedKeyedProposal,
    ForwardedProposal,
    Hello,
    PreVote,
    PreVoteResponse,
    RequestVote,
    ResponseBodyChunk,
    ResponseBodyChunkAck,
    RevocationNotice,
    SnapshotAck,
    SnapshotChunk,
    SubscribeToDelivery,
    TimeoutNow,
    VoteGranted,
    WallClockReading,
)

numbers = st.integers(0, INTEGER_MAX)
digests = st.binary(min_size=32, max_size=32)


@st.composite
def append_entries(draw):
    prev_index = draw(st.integers(0, INTEGER_MAX - 20))
    terms = sorted(draw(st.lists(numbers, max_size=8)))
    term = draw(st.integers(terms[-1] if terms else 0, INTEGER_MAX))
    entries = tuple(
        (draw(st.binary(max_size=40)), prev_index + place, entry_term)
        for place, entry_term in enumerate(terms, 1)
    )
    return AppendEntries(term, draw(numbers), prev_index, draw(numbers), draw(numbers), entries)


@st.composite
def snapshot_chunks(draw):
    data = draw(st.binary(min_size=1, max_size=60))
    total = draw(st.integers(len(data), INTEGER_MAX))
    offset = draw(st.integers(0, total - len(data)))
    return SnapshotChunk(
        draw(numbers), draw(numbers), draw(numbers), draw(digests), total, offset, data
    )


PEER_MESSAGES = st.one_of(
    append_entries(),
    st.builds(
        AppendResponse,
        numbers,
        numbers,
        st.booleans(),
        st.booleans(),
        numbers,
        numbers,
        st.booleans(),
    ),
    st.builds(RequestVote, numbers, numbers, numbers, numbers),
    st.builds(VoteGranted, numbers),
    st.builds(TimeoutNow, numbers),
    st.builds(PreVote, numbers, numbers, numbers, numbers),
    st.builds(PreVoteResponse, numbers, st.booleans(), numbers, numbers),
    st.builds(ForwardedProposal, st.binary(max_size=100)),
    st.builds(ForwardedKeyedProposal, st.binary(max_size=100), numbers),
    st.builds(WallClockReading, numbers),
    snapshot_chunks(),
    st.builds(SnapshotAck, numbers, digests, numbers),
    st.builds(FetchEntry, numbers),
    st.builds(EntryFetched, st.binary(max_size=100), numbers, numbers),
    st.builds(FetchDeadLetter, numbers, digests),
    st.builds(DeadLetterFetched, numbers, st.binary(max_size=100)),
    st.builds(ClientClosedNotice, numbers, numbers),
    st.builds(
        RevocationNotice,
        numbers,
        numbers,
        st.tuples(st.builds(AccessChange, st.just("a"), numbers)),
        st.tuples(st.tuples(st.binary(max_size=6), st.just(()))),
    ),
    st.builds(AdminRetryRequest, numbers, numbers, numbers),
    st.builds(AdminStatusQuery, numbers, numbers),
    st.builds(AdminStatusReply, numbers, st.binary(max_size=40)),
    st.builds(SubscribeToDelivery, numbers, numbers, st.integers(0, AWAIT_TIMEOUT_MS_MAX)),
    st.builds(
        DeliveryResultNotice,
        numbers,
        numbers,
        st.sampled_from(["delivered", "dead", "settled", "unknown"]),
        st.integers(0, 999),
        st.lists(st.tuples(st.binary(max_size=9), st.binary(max_size=9)), max_size=4).map(tuple),
        st.binary(max_size=100),
    ),
)
"""Every kind of message, with any fields that it may have."""
names = st.text("abcdefghijklmnopqrstuvwxyz0123456789-", min_size=1, max_size=63)
HELLOS = st.builds(
    Hello,
    st.just(PROTOCOL_VERSION),
    numbers,
    names,
    names,
    st.binary(min_size=16, max_size=16),
    st.lists(names, min_size=1, max_size=32).map(tuple),
    numbers,
    st.binary(max_size=200),
    st.booleans(),
)
"""Every hello that decodes; whether it fits is another question."""

PLAIN = st.recursive(
    st.one_of(
        st.integers(-1, 40),
        st.integers(-(2**64), 2**64 - 1),
        st.booleans(),
        st.none(),
        st.floats(allow_nan=False),
        st.binary(max_size=20),
        st.text(max_size=20),
    ),
    lambda inner: st.one_of(
        st.lists(inner, max_size=7), st.dictionaries(st.text(max_size=3), inner, max_size=2)
    ),
    max_leaves=20,
)
"""Values of every type that crowd's CBOR has, nested."""

EXAMPLES = (
    AppendEntries(5, 8, 9, 4, 77, ((b"first", 10, 4), (b"second", 11, 5))),
    AppendEntries(5, 8, 9, 4, 77, ()),
    AppendResponse(5, 12, True, False, 77, 3, True),
    RequestVote(6, 11, 5, 3),
    VoteGranted(6),
    TimeoutNow(5),
    PreVote(6, 11, 5, 3),
    PreVoteResponse(6, True, 11, 5),
    ForwardedProposal(b"a command"),
    ForwardedKeyedProposal(b"a command", 7),
    WallClockReading(1_700_000_000_000_000),
    SnapshotChunk(5, 11, 5, bytes(range(32)), 1000, 990, b"ten bytes."),
    SnapshotAck(5, bytes(range(32)), 1000),
    FetchEntry(10),
    EntryFetched(b"first", 10, 4),
    FetchDeadLetter(7, bytes(range(32))),
    DeadLetterFetched(7, b"a message"),
    SubscribeToDelivery(9, 1, 30_000),
    AdminStatusQuery(7, 0),
    AdminStatusReply(7, b"[]"),
    AdminRetryRequest(7, 1, 0),
    DeliveryResultNotice(9, 1, "delivered", 201, ((b"X-A", b"b"), (b"X-A", b"")), b"made"),
    DeliveryResultNotice(9, 1, "unknown", 0, (), b""),
    ResponseBodyChunk(9, 1, "rejected", 422, (), b"part", 2_000_000, 262_144),
    ResponseBodyChunkAck(9, 1, 0),
    ClientClosedNotice(9, 1),
    RevocationNotice(9, 1, (AccessChange("a"),), ((b"\1", (("/k", (("methods", (b"PUT",)),)),)),)),
)
"""One or two of each kind."""


@st.composite
def mutated(draw, encodings):
    """A drawn encoding with bytes changed, left out, doubled or put in."""
    data = bytearray(draw(encodings))
    for _ in range(draw(st.integers(1, 4))):
        start = draw(st.integers(0, len(data)))
        end = draw(st.integers(start, min(len(data), start + 8)))
        data[start:end] = draw(
            st.one_of(st.binary(max_size=6), st.just(bytes(data[start:end] * 2)))
        )
    return bytes(data)

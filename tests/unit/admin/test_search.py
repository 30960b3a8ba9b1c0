"""Message search over a log file and an in-memory ledger, with a simulated child process."""

from __future__ import annotations

from array import array
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import asdict
from twisted.internet.defer import succeed
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from crowd.admin.ops import search_process
from crowd.admin.ops.search_filter import SearchCriteria
from crowd.admin.ops.search_manager import SEARCHES_MAX, SearchManager
from crowd.admin.ops.search_records import FoundMessage, SearchProgress
from crowd.model.command import (
    AllowCompaction,
    CreateDeadLetters,
    DeadLetterPayload,
    Index,
    MarkMessagesDelivered,
    RelocateMessages,
    RemoveConsumer,
    ReplayDeadLetters,
    SkipMessages,
    UpgradeLogFormat,
    encode_command,
    encode_entry_timestamp,
)
from crowd.model.errors import UnknownConsumerError
from crowd.model.message import ConsumerId, Position
from crowd.raft.interfaces import REGULAR
from crowd.sockets.frames import FrameDecoder, encode_frame
from crowd.storage.journal.format import encode_record
from crowd.storage.journal.reader import EntryFileRange
from tests.unit.delivery.rig import Cluster, consumer, stored

SALT = 7
TAKES_S = 0.001


def has_ended(records):
    return any(isinstance(each, SearchProgress) and each.end for each in records[-1:])


def positions_in(records):
    return [each.position for each in records if isinstance(each, FoundMessage)]


class World:
    """Test setup: a cluster's log, written as a file of records, and the searches over it."""

    def __init__(self, path, *consumers):
        self.path = path
        self.cluster = Cluster(*consumers)
        self.cluster.clock.advance(10)
        self.clock, self.ledger = self.cluster.clock, self.cluster.ledger
        self.ledger.position_index._chunk_rows = 1  # drop each row together with its entry
        self.first_index = 2
        self.unsynced_entries = 0
        self.journal = self.reader = self
        self.calls = []
        self.processes = 0
        letters = SimpleNamespace(
            fetch_payload=lambda number: succeed(self.cluster.letter_bytes.get(number))
        )
        self.searches = SearchManager(self.clock, self, letters, self.start)

    @property
    def durable_index(self):
        return self.ledger.applied_index - self.unsynced_entries

    def locate_entries(self, index, last_index, bytes_max):
        assert self.first_index <= index <= last_index
        starts, data = array("I"), b"ahead"
        for each in range(index, last_index + 1):
            starts.append(len(data))
            # An entry's timestamp in seconds equals its index.
            entry = (
                REGULAR
                + encode_entry_timestamp(each * 1_000_000)
                + encode_command(self.cluster.log[each])
            )
            data += encode_record(SALT, (entry, each, 1))
            if len(starts) == 3:
                break
        self.path.write_bytes(data)
        return EntryFileRange(str(self.path), SALT, index, starts.tobytes(), len(data))

    def read_message(self, index, offset):
        return self.cluster.log[index].messages[offset]

    # --- Simulated child process ------------------------------------------------------------------

    def start(self, link):
        self.processes += 1
        self.link, frames = link, FrameDecoder()

        def write(data):
            for frame in frames.feed(data):
                request = msgspec.msgpack.decode(frame, type=search_process.SearchRequest)
                self.calls.append(request)
                output = msgspec.msgpack.encode(search_process.execute_search(request))
                self.clock.callLater(TAKES_S, link.dataReceived, encode_frame(output))

        link.makeConnection(SimpleNamespace(write=write))
        return lambda: setattr(self, "processes", self.processes - 1)

    # --- Client -----------------------------------------------------------------------------------

    def begin(self, limit=1000, within_s=60, **selection):
        records = []
        return self.searches.try_start_search(
            SearchCriteria(**selection), limit, within_s, records.append
        ), records

    def find(self, **selection):
        """Run a search and return the matching positions and the final summary."""
        _, records = self.begin(**selection)
        for _ in range(10_000):
            if has_ended(records):
                break
            self.clock.advance(TAKES_S)
        assert has_ended(records)
        assert not self.processes
        return positions_in(records), asdict(records[-1])

    def make_letters(self, name, position, state="dead"):
        whose = self.ledger.consumer_id(name)
        location = self.ledger.locate_message(Position(position))
        message = self.read_message(location.index, location.offset)
        letter_payload = DeadLetterPayload(position, state, "answer", 422, "no", 1, 1, 1, message)
        self.cluster.append(CreateDeadLetters(whose, (letter_payload,)))


@pytest.fixture
def world(tmp_path):
    return World(tmp_path / "segment", consumer("one"), consumer("two"))


def test_all_messages_are_found_in_order_across_pages(world):
    for k in range(20):
        world.cluster.accept(*(b"m%d-%d" % (k, each) for each in range(k % 3 + 1)))
    tip = world.ledger.last_position
    found, summary = world.find()
    assert found == list(range(1, tip + 1))
    assert (summary["end"], summary["share"], summary["unread"]) == ("all", 1.0, 0)
    seen = []
    while len(seen) < tip:
        more, summary = world.find(limit=7, after=seen[-1] if seen else 0)
        seen += more
    assert seen == found
    assert summary["end"] == "all" or len(more) == 7


def test_hits_beyond_one_response_are_all_returned(world, monkeypatch):
    monkeypatch.setattr(search_process, "HITS_MAX", 3)
    world.cluster.accept(*(b"x%d" % each for each in range(10)))
    world.cluster.accept(b"y")
    assert world.find()[0] == list(range(1, 12))
    assert world.find(text="x")[0] == list(range(1, 11))


def test_waiting_filter_reads_only_entries_with_pending_messages(world):
    for _ in range(200):
        world.cluster.accept(b"x")
    one = world.ledger.consumer_id("one")
    world.cluster.append(
        MarkMessagesDelivered(one, ((Position(3), Position(99)), (Position(101), Position(200))))
    )
    assert world.find(state="waiting", consumer="one")[0] == [1, 2, 100]
    assert sum(len(request.entries.starts) // 4 for request in world.calls) <= 5
    assert world.find(state="waiting")[0] == list(range(1, 201)), (
        "they are pending for the other consumer"
    )
    assert world.find(state="delivered", consumer="one")[0] == [*range(3, 100), *range(101, 201)]


def test_letters_are_found_once_whether_or_not_the_log_has_them(world):
    for k in range(8):
        world.cluster.accept(b"x%d" % k)
    world.make_letters("one", 2)
    world.make_letters("two", 2)
    world.make_letters("one", 4, "parked")
    assert world.find()[0] == list(range(1, 9))
    assert world.find(state="dead")[0] == [2]
    assert world.find(state="dead", text="x3")[0] == []
    assert world.find(state="parked")[0] == [4]
    assert world.find(state="replay")[0] == []
    assert world.find(after=1, before=5)[0] == [2, 3, 4]
    both = [ConsumerId(1), ConsumerId(2)]
    for each in both:
        world.cluster.append(MarkMessagesDelivered(each, ((Position(1), Position(6)),)))
    assert world.find(state="waiting")[0] == [4, 7, 8]
    floor = world.ledger.locate_message(Position(6)).index
    world.cluster.append(AllowCompaction(floor))
    world.first_index = floor + 1
    world.ledger.compact_position_index(Index(floor + 1))
    assert world.ledger.position_index.first == 7
    found, summary = world.find()
    assert found == [2, 4, 7, 8]
    assert summary["log_from_us"] == (floor + 1) * 1_000_000
    assert world.find(after=2)[0] == [4, 7, 8]
    assert world.find(state="dead", consumer="two")[0] == [2]
    assert world.find(state="waiting", consumer="one")[0] == [4, 7, 8]


@pytest.mark.parametrize("steps_before_compaction", range(8))
def test_a_letter_is_found_whenever_compaction_removes_its_entry(world, steps_before_compaction):
    """The ledger still has the position, because it drops rows in chunks, after the log does."""
    for k in range(12):
        world.cluster.accept(b"x%d" % k)
    _, records = world.begin()
    world.make_letters("one", 8)
    for _ in range(steps_before_compaction):
        world.clock.advance(TAKES_S)
    world.first_index = world.ledger.locate_message(Position(11)).index
    while not has_ended(records):
        world.clock.advance(TAKES_S)
    found = positions_in(records)
    assert found[-2:] == [11, 12]
    assert found.count(8) == 1
    found, summary = world.find()
    assert found == [8, 11, 12]
    assert summary["log_from_us"] == world.first_index * 1_000_000


def test_a_search_waits_for_applied_entries_to_reach_the_disk(world):
    for _ in range(6):
        world.cluster.accept(b"x")
    world.unsynced_entries = 4
    assert world.find(within_s=1)[1]["end"] == "time"
    world.clock.callLater(0.5, setattr, world, "unsynced_entries", 0)
    assert world.find()[0] == [1, 2, 3, 4, 5, 6]


def test_a_removed_consumers_letters_are_found_by_its_name(world):
    world.cluster.accept(b"x")
    world.make_letters("two", 1)
    world.cluster.append(RemoveConsumer(world.ledger.consumer_id("two"), "drop"))
    assert world.find(consumer="two")[0] == [1]
    with pytest.raises(UnknownConsumerError):
        world.begin(consumer="three")


@pytest.mark.parametrize("is_removed", [False, True])
def test_replayed_dead_letter_is_pending_for_its_recipient(world, is_removed):
    one, two = map(world.ledger.consumer_id, ("one", "two"))
    world.cluster.accept(b"a", b"b", b"c", b"d")
    for position in (1, 2, 3, 4):
        world.make_letters("two", position)
    world.cluster.append(SkipMessages(one, 3))
    world.cluster.append(ReplayDeadLetters(one, (1, 4)))
    world.cluster.append(ReplayDeadLetters(two, (2,)))
    if is_removed:
        world.cluster.append(RemoveConsumer(two, "drop"))
    assert world.find(consumer="one", state="waiting")[0] == [1, 4]
    assert world.find(consumer="one", state="dead")[0] == []


def test_time_filters_use_log_time(world):
    for _ in range(9):
        world.cluster.accept(b"x")
    index = world.ledger.locate_message(Position(4)).index
    assert world.find(since_us=index * 1_000_000, until_us=(index + 2) * 1_000_000)[0] == [4, 5]


def test_entries_compacted_during_a_search_are_skipped(world, monkeypatch):
    for _ in range(12):
        world.cluster.accept(b"x")
    _, records = world.begin()
    world.clock.advance(TAKES_S)
    world.clock.advance(TAKES_S)
    world.clock.advance(TAKES_S)
    world.first_index = 9
    answer = search_process.execute_search

    def gone(request):
        known = request.entries.index >= world.first_index
        return (
            answer(request)
            if known
            else search_process.SearchResult(request.entries.index + 1, unread=1)
        )

    monkeypatch.setattr(search_process, "execute_search", gone)
    while not has_ended(records):
        world.clock.advance(TAKES_S)
    assert records[-1].end == "all"
    assert records[-2].position == 12


def test_corrupt_entry_is_counted_as_unread(world, monkeypatch):
    world.cluster.accept(b"x")
    world.cluster.accept(b"y")
    monkeypatch.setattr(search_process, "decode_entry", lambda *_: None)
    found, summary = world.find()
    assert (found, summary["unread"] > 0) == ([], True)


def test_search_ends_on_timeout_and_on_child_process_exit(world):
    world.cluster.accept(b"x")
    slow, records = world.begin(within_s=5)
    world.clock.advance(TAKES_S)
    slow.pause()
    world.clock.advance(2)
    world.clock.advance(2)
    world.clock.advance(2)
    assert records[-1].end == "time"
    _, records = world.begin()
    world.clock.advance(TAKES_S)
    world.link.connectionLost(Failure(ConnectionDone()))
    assert records[-1].end == "broken"
    assert "search process exited" in records[-1].problem


def test_paused_search_waits_and_stopped_search_emits_nothing(world):
    for _ in range(30):
        world.cluster.accept(b"x")
    reader, records = world.begin()
    world.clock.advance(TAKES_S)
    reader.pause()
    for _ in range(99):
        world.clock.advance(TAKES_S)
    sent = len(world.calls)
    assert sent < 3
    reader.resume()
    world.clock.advance(TAKES_S)
    assert len(world.calls) > sent
    count = len(records)
    reader.cancel()
    for _ in range(99):
        world.clock.advance(TAKES_S)
    assert len(records) == count
    assert not world.processes


def test_concurrent_searches_are_limited_and_end_on_shutdown(world):
    world.cluster.accept(b"x")
    begun = [world.begin() for _ in range(SEARCHES_MAX)]
    assert world.begin()[0] is None
    world.searches.close()
    assert all(records[-1].end == "broken" for _, records in begun)
    assert world.find()[0] == [1]


def test_failure_to_start_the_child_process_is_reported(world, monkeypatch):
    def fails(link):
        raise OSError("out of memory")

    world.searches.spawn = fails
    found, summary = world.find()
    assert (found, summary["end"]) == ([], "broken")
    assert "out of memory" in summary["problem"]


def test_message_is_read_from_the_log_or_from_a_letter(world):
    world.cluster.accept(b"x")
    world.make_letters("one", 1)
    got = []
    world.searches.fetch_message(Position(1)).addCallback(got.append)
    world.searches.fetch_message(Position(2)).addCallback(got.append)
    assert got[0][1] == stored(b"x")
    assert got[0][0]["consumers"][0] == {"name": "one", "state": "dead", "letter": 1}
    assert got[1] is None


def test_a_relocated_message_is_found_after_its_entry_is_released(world):
    for k in range(8):
        world.cluster.accept(b"x%d" % k)
    world.make_letters("one", 3)
    world.cluster.append(
        MarkMessagesDelivered(
            ConsumerId(1), ((Position(1), Position(1)), (Position(5), Position(6)))
        )
    )
    world.cluster.append(MarkMessagesDelivered(ConsumerId(2), ((Position(1), Position(6)),)))
    copies = stored(b"x1"), stored(b"x3")
    world.cluster.append(RelocateMessages(0, 6, (2, 4), (5, 6), copies))
    floor = world.ledger.locate_message(Position(6)).index
    world.cluster.append(AllowCompaction(floor))
    world.first_index = floor + 1
    assert world.find()[0] == [2, 3, 4, 7, 8]
    world.ledger.compact_position_index(Index(floor + 1))
    assert world.find()[0] == [2, 3, 4, 7, 8]
    assert world.find(after=2, state="waiting", consumer="one")[0] == [4, 7, 8]
    assert world.find(state="waiting", consumer="two")[0] == [7, 8]
    assert world.find(text="x3")[0] == [4]
    got = []
    world.searches.fetch_message(Position(4)).addCallback(got.append)
    assert got[0][1] == stored(b"x3")


@pytest.mark.parametrize("limit", [1, 3, 1000])
@pytest.mark.parametrize(
    "criteria",
    [
        {},
        {"text": "m1"},
        {"state": "dead"},
        {"state": "waiting", "consumer": "one"},
        {"after": 4, "before": 30},
        {"since_us": 9_000_000, "until_us": 20_000_000},
    ],
)
def test_newest_first_reverses_the_results(world, criteria, limit):
    for k in range(20):
        world.cluster.accept(*(b"m%d-%d" % (k, each) for each in range(k % 3 + 1)))
    for position in (2, 11, 35):
        world.make_letters("one", position)
    for first_index in (world.first_index, world.ledger.locate_message(Position(12)).index):
        world.first_index = first_index  # the second pass finds 2 and 11 only as dead letters
        expected = world.find(**criteria)[0][::-1]
        assert expected
        found, summary = world.find(**criteria, newest_first=True, limit=limit)
        assert found == expected[:limit]
        assert summary["end"] == ("limit" if len(expected) >= limit else "all")


def test_newest_first_reads_only_the_end_of_the_log(world):
    for _ in range(200):
        world.cluster.accept(b"x")
    assert world.find(newest_first=True, limit=3)[0] == [200, 199, 198]
    assert len(world.calls) <= 5


def test_route_filter_applies_to_the_log_and_to_dead_letters(world):
    world.cluster.accept(b"x", b"y")
    world.make_letters("one", 2)
    route = world.ledger.route_path(world.ledger.locate_message(Position(1)).route)
    assert world.find(route=route)[0] == [1, 2]
    assert world.find(route=route, state="dead")[0] == [2]
    assert world.find(route="/other")[0] == world.find(route="/other", state="dead")[0] == []


def test_route_filter_matches_a_compacted_dead_letter_by_its_path(world):
    world.cluster.accept(b"x")
    world.cluster.accept(b"y")
    world.make_letters("one", 1)
    for consumer_id in world.ledger.consumers:
        world.cluster.append(MarkMessagesDelivered(consumer_id, ((Position(1), Position(2)),)))
    released = world.ledger.locate_message(Position(2)).index
    world.cluster.append(AllowCompaction(released))
    world.cluster.accept(b"z")
    world.first_index = released + 1
    world.ledger.compact_position_index(Index(released + 1))
    with pytest.raises(LookupError):
        world.ledger.locate_message(Position(1))
    assert world.find(route="/<path:rest>", state="dead")[0] == [1]
    assert world.find(route="/other/<name>", state="dead")[0] == []


def test_text_is_found_in_any_consumers_default_charset(tmp_path):
    """An erasure relies on the search to find what a consumer could read."""
    world = World(tmp_path / "log", consumer("a"))
    world.cluster.accept(b"name=%C0%ED%ED%E0", "name=Анна".encode("cp1251"), b"name=%CE%EB%FF")
    assert world.find(text="Анна")[0] == []
    world.cluster.append(UpgradeLogFormat(5))
    world.cluster.define(consumer("b", options=(("default_charset", '"windows-1251"'),)))
    assert world.find(text="Анна")[0] == [1, 2]

"""Frame and event boundaries, compared with an independent WebSocket implementation."""

import random
from itertools import accumulate

import pytest
from wsproto.frame_protocol import FrameProtocol

from crowd.http.long_lived import GOING_AWAY, EventStreamBoundaryScanner, WebSocketFrameScanner


@pytest.mark.parametrize("seed", range(100))
def test_fuzz_tracker_stops_exactly_at_frame_boundaries(seed):
    rng = random.Random(seed)
    sender = FrameProtocol(client=rng.random() < 0.5, extensions=[])
    sizes = [rng.choice([0, 1, 125, 126, 65_535, 65_536]) for _ in range(rng.randint(1, 6))]
    frames = [
        bytes(sender.send_data(rng.randbytes(size), fin=rng.random() < 0.5)) for size in sizes
    ]
    frames.append(bytes(sender.close(1000)))
    wire, boundaries = b"".join(frames), [0, *accumulate(map(len, frames))]
    stop = min(len(wire), max(0, rng.choice(boundaries) + rng.choice([-1, 0, 1, 2, 3, 9, 200])))
    tracker, offset = WebSocketFrameScanner(), 0
    while offset < stop:
        offset += tracker.scan(wire[offset : min(stop, offset + rng.choice([1, 3, 50_000]))])
        assert tracker.is_between_frames == (offset in boundaries)
    offset += tracker.scan(wire[offset:], stop_at_frame_end=True)
    assert offset == min(each for each in boundaries if each >= stop)
    assert tracker.saw_close == (offset == len(wire))


@pytest.mark.parametrize("seed", range(20))
def test_fuzz_tracker_consumes_arbitrary_bytes(seed):
    rng, tracker = random.Random(seed), WebSocketFrameScanner()
    for _ in range(200):
        data = bytes(rng.choices([0, 1, 2, 126, 127, 128, 136, 255], k=rng.randint(0, 20)))
        assert tracker.scan(data) == len(data)


def test_going_away_is_a_close_frame_with_status_1001():
    client = FrameProtocol(client=True, extensions=[])
    client.receive_bytes(GOING_AWAY)
    assert [frame.payload for frame in client.received_frames()] == [(1001, "")]


@pytest.mark.parametrize("newline", [b"\n", b"\r\n", b"\r"])
def test_event_ends_with_an_empty_line(newline):
    tracker = EventStreamBoundaryScanner()
    seen = [tracker.is_between_events]
    for data in (b"data: a", newline, b"id: 1" + newline, newline):
        tracker.scan(data)
        seen.append(tracker.is_between_events)
    assert seen == [True, False, False, False, True]

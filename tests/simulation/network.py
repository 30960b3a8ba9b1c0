"""Simulated peer network with latency, partitions, resets and half-open connections.

Connections behave as in `crowd.peers.transport`: the engine chooses which side dials, a newer connection
replaces an older one, entries and forwarded proposals are subject to backpressure, and an end
closes after three silent seconds. Every message passes through `crowd.peers.wire`.

Data sent in a blocked direction is queued, like TCP retransmissions, and arrives late if the
partition heals in time. Data in flight is lost when a connection ends. A half-open connection
silently discards everything.
"""

from __future__ import annotations

from collections import deque

from twisted.internet.defer import succeed

from crowd.peers.wire import (
    AppendEntries,
    ForwardedProposal,
    decode_hello,
    decode_peer_message,
    encode_hello,
    encode_peer_message,
    handshake_mismatch_reason,
)

BULK_BYTES_MAX = 32 * 1024
"""Far below the real limit, so that a slow link reaches it."""
LIVENESS_INTERVAL_S = 0.25
"""Interval of the liveness signals to both ends while a large message is in transit."""
SILENT_S = 3.0
SILENT_LATE_S = 0.5
DIAL_FIRST_S = 0.05
DIAL_MOST_S = 1.0


class End:
    """One end of a connection, in one process."""

    __slots__ = (
        "arrive_s", "connection", "is_open", "name", "peer", "process", "queue", "queued_bytes",
        "silent_since_s", "waiting",
    )  # fmt: skip

    def __init__(self, connection, process, peer):
        self.connection = connection
        self.process = process
        self.name = process.name
        self.peer = peer
        self.is_open = False  # the peer's hello has arrived
        self.queue = deque()  # sent but not yet arrived: (arrival time, data, is_hello)
        self.queued_bytes = 0
        self.arrive_s = 0.0
        self.silent_since_s = None
        self.waiting = False  # an arrival event is scheduled


class Connection:
    """A pair of ends. `is_half_open` means half-open, unknown to both sides."""

    __slots__ = ("ends", "is_half_open", "is_over")

    def __init__(self):
        self.ends = {}
        self.is_half_open = False
        self.is_over = False

    def other(self, end):
        return self.ends[end.peer]


class SimulatedLinks:
    """One process's peer transport; replaces `PeerTransport`."""

    def __init__(self, network, process, _listener, hello):
        self.network = network
        self.process = process
        self.hello = hello
        self.peers = {}
        self.dialled = frozenset()
        self.ends = {}
        self.calling = set()
        """Peers that are redialed until connected."""
        self.lost = {}
        """Disconnect reasons not yet reported to the engine, by peer."""
        self.running = False

    def startService(self):  # noqa: N802  Twisted's name
        self.running = True
        self.set_peers(self.peers, self.dialled)

    def set_peers(self, peers, dialled):
        """Set the peers (name to address), disconnect others, and dial those in `dialled`."""
        name = self.process.name
        before, self.peers = self.peers, {p: peers[p] for p in sorted(peers) if p != name}
        self.dialled = frozenset(dialled) & self.peers.keys()
        for peer in before:
            end = self.ends.get(peer)
            if peer not in self.peers and end is not None:
                self.network.close(end, "is no longer a member", notify=True)
        for peer in sorted(self.dialled):
            if self.running and peer not in self.calling:
                self.calling.add(peer)
                self.network.dial(self.process, peer, 1)

    def stopService(self):  # noqa: N802  Twisted's name
        self.running = False
        for end in list(self.ends.values()):
            self.network.close(end, "this node is stopping", notify=False)
        return succeed(None)

    def has_send_capacity(self, name):
        end = self.ends.get(name)
        return end is not None and end.is_open and end.queued_bytes < BULK_BYTES_MAX

    def send(self, name, message):
        end = self.ends.get(name)
        if end is None or not end.is_open:
            return False
        return self.network.send(end, message)

    def disconnect(self, name, reason):
        end = self.ends.get(name)
        if end is not None:
            self.network.close(end, reason, notify=True)


class Network:
    """All connections and the active network faults."""

    def __init__(self, world, nodes, checks, *, latency_s, bytes_per_s=0):
        self._world = world
        self._nodes = nodes
        self._checks = checks
        self.latency_s = latency_s
        self.bytes_per_s = bytes_per_s
        """Bandwidth in each direction; 0 means unlimited."""
        self.slow = {}
        """Maximum extra delay in seconds, by (from, to)."""
        self.blocked = {}
        """Number of partitions that block each direction, by (from, to)."""
        self.connections = []
        self.sent = 0
        self.trap = None
        """(name, count, action): run the action at that node's n-th send from now."""

    # --- Faults -----------------------------------------------------------------------------------

    def block(self, pairs):
        for pair in pairs:
            self.blocked[pair] = self.blocked.get(pair, 0) + 1
        self.poll()

    def unblock(self, pairs):
        for pair in pairs:
            self.blocked[pair] -= 1
            if not self.blocked[pair]:
                del self.blocked[pair]
        self.poll()

    def half_open(self, first, second):
        """Make the connection between two nodes silently discard all data."""
        for connection in self.connections:
            if first in connection.ends and second in connection.ends:
                connection.is_half_open = True
        self.poll()

    def reset(self, first, second, reason="connection reset"):
        """Reset the connection between two nodes; both ends see it at once."""
        for connection in list(self.connections):
            if first in connection.ends and second in connection.ends:
                for end in list(connection.ends.values()):
                    self._drop(end, reason, notify=True)

    def process_died(self, process, *, power):
        """Drop a dead process's connections.

        Unless power was lost, the kernel notifies the peers, and usually flushes buffered data
        first.
        """
        for end in list(process.links.ends.values()) if process.links is not None else ():
            other = end.connection.other(end)
            end.connection.is_over = True
            process.links.ends.pop(end.peer, None)
            if power or self._world.rng.random() < 0.3:
                end.queue.clear()
            if not power:
                self._notify_close(end, other)
        self.poll()

    def heal(self):
        self.blocked.clear()
        self.slow.clear()
        self.trap = None
        self.poll()

    def poll(self):
        """Start or clear each end's idle timeout, and resume unblocked traffic."""
        for connection in self.connections:
            for end in connection.ends.values():
                if not self._has(end):
                    continue
                other = connection.other(end)
                if self._is_silent(other, end):
                    if end.silent_since_s is None:
                        end.silent_since_s = self._world.now
                        late_s = SILENT_LATE_S * self._world.rng.random()
                        self._world.after(
                            SILENT_S + late_s, self._silent, end, end.silent_since_s,
                            owner=end.process,
                        )  # fmt: skip
                else:
                    end.silent_since_s = None
                    self._resume(other)

    def _is_silent(self, sender, receiver):
        connection = sender.connection
        return (
            connection.is_half_open
            or (sender.name, receiver.name) in self.blocked
            or not self._has(sender)
            or sender.process.stopped_until_s > self._world.now
        )

    def _silent(self, end, since_s):
        if self._has(end) and end.silent_since_s == since_s:
            self.close(end, f"no data for {SILENT_S:g} s", notify=True)

    # --- Connections --------------------------------------------------------------------------------

    def dial(self, process, peer, failures):
        """Schedule a connection attempt with exponential backoff and jitter."""
        longest_s = min(DIAL_MOST_S, DIAL_FIRST_S * 2.0 ** min(failures - 1, 10))
        delay_s = longest_s * (1.0 - self._world.rng.random() / 2.0)
        self._world.at(
            process.clock.monotonic_s() + delay_s,
            self._call,
            process,
            peer,
            failures,
            owner=process,
        )

    def _call(self, process, peer, failures):
        links = process.links
        if not links.running or peer not in links.dialled:
            links.calling.discard(peer)
            return
        if peer in links.ends:
            return
        there = self._nodes.get(peer)
        target = there.process if there is not None else None
        reachable = (
            target is not None
            and target.alive
            and target.links is not None
            and target.links.running
            and (process.name, peer) not in self.blocked
            and (peer, process.name) not in self.blocked
            and target.stopped_until_s <= self._world.now
        )
        if not reachable:
            self.dial(process, peer, failures + 1)
            return
        self._connect(process, target)

    def _connect(self, process, target):
        connection = Connection()
        for first, second in ((process, target), (target, process)):
            older = first.links.ends.get(second.name)
            if older is not None:
                self._drop(older, "replaced by a newer connection", notify=True)
        for first, second in ((process, target), (target, process)):
            end = End(connection, first, second.name)
            connection.ends[first.name] = end
            first.links.ends[second.name] = end
        self.connections = [c for c in self.connections if not c.is_over]
        self.connections.append(connection)
        for end in connection.ends.values():
            self._put(end, encode_hello(end.process.links.hello()), is_hello=True)

    def _has(self, end):
        """Return whether the process is alive and still uses this end."""
        process = end.process
        return (
            process.alive
            and process.links is not None
            and (process.links.ends.get(end.peer) is end)
        )

    def close(self, end, reason, *, notify):
        """Close this end, and notify the peer if that direction is not blocked."""
        if not self._has(end):
            return
        other = end.connection.other(end)
        self._drop(end, reason, notify=notify)
        self._notify_close(end, other)

    def _notify_close(self, end, other):
        """Notify the other end of the close, after the data in flight."""
        if end.connection.is_half_open or not self._has(other):
            return
        if (end.name, other.name) in self.blocked:
            self.poll()
            return
        arrive_s = max(self._world.now + self.latency_s, end.arrive_s)
        self._world.at(arrive_s, self._closed, other, owner=other.process)

    def _closed(self, end):
        if self._has(end):
            self._drop(end, "the peer closed the connection", notify=True)

    def _drop(self, end, reason, *, notify):
        """Remove an end from its process, and schedule the disconnect notification."""
        if not self._has(end):
            return
        process = end.process
        del process.links.ends[end.peer]
        end.connection.is_over = True
        end.queue.clear()
        was_open, end.is_open = end.is_open, False
        self._world.trace(f"{end.name} lost {end.peer}: {reason}")
        at_s = process.clock.monotonic_s()
        if was_open and notify:
            process.links.lost[end.peer] = reason
            self._world.at(
                at_s, self._notify_listener_of_disconnect, process, end.peer, owner=process
            )
        if end.peer in process.links.calling and process.links.running:
            self.dial(process, end.peer, 1)

    def _notify_listener_of_disconnect(self, process, peer):
        """Report a disconnect to the engine, unless a reconnect has already reported it."""
        reason = process.links.lost.pop(peer, None)
        if reason is not None:
            process.engine.peers.on_peer_disconnected(peer, reason)

    # --- Messages -----------------------------------------------------------------------------------

    def send(self, end, message):
        """Queue a message and return whether it was accepted; it may still be lost."""
        process = end.process
        if not process.alive:
            return False
        if end.queued_bytes >= BULK_BYTES_MAX and (
            isinstance(message, ForwardedProposal)
            or (isinstance(message, AppendEntries) and message.entries)
        ):
            return False
        self.sent += 1
        self._checks.sent(process, end.peer, message)
        self._put(end, encode_peer_message(message))
        trap = self.trap
        if trap is not None and trap[0] == process.name:
            self.trap = (trap[0], trap[1] - 1, trap[2]) if trap[1] > 1 else None
            if self.trap is None:
                trap[2](process)
        return True

    def _put(self, end, data, *, is_hello=False):
        connection = end.connection
        if connection.is_half_open:
            return
        other = connection.ends[end.peer]
        way = (end.name, end.peer)
        left_s = end.process.clock.monotonic_s()
        if not self._has(other):
            there = self._nodes.get(end.peer)
            if there is not None and there.process is not None and way not in self.blocked:
                # A running host resets a connection that it does not know.
                self._world.at(left_s + self.latency_s, self._closed, end, owner=end.process)
            return
        rng = self._world.rng
        took_s = self.latency_s * (0.5 + rng.random())
        slow_s = self.slow.get(way)
        if slow_s is not None:
            took_s += slow_s * rng.random()
        arrive_s = max(left_s + took_s, end.arrive_s)
        if self.bytes_per_s:
            begins_s = arrive_s
            arrive_s += len(data) / self.bytes_per_s
            self._signal_liveness(end, other, begins_s, arrive_s)
        end.arrive_s = arrive_s
        end.queue.append((arrive_s, data, is_hello))
        end.queued_bytes += len(data)
        if not end.waiting and way not in self.blocked:
            end.waiting = True
            self._world.at(arrive_s, self._arrive, end, other)

    def _signal_liveness(self, end, other, begins_s, arrive_s):
        """Signal liveness to both ends during a long transfer, as `crowd.peers.connection` does."""
        at_s = begins_s + LIVENESS_INTERVAL_S
        while at_s < arrive_s:
            for first in (end, other):
                self._world.at(at_s, self._on_liveness, first, owner=first.process)
            at_s += LIVENESS_INTERVAL_S

    def _on_liveness(self, end):
        if self._has(end) and end.is_open:
            end.process.engine.peers.on_partial_message_transferred(end.peer)

    def _resume(self, end):
        """Resume delivery of the data queued during a partition."""
        if end.queue and not end.waiting and not end.connection.is_half_open:
            end.waiting = True
            arrive_s = max(self._world.now + self.latency_s, end.queue[0][0])
            self._world.at(arrive_s, self._arrive, end, end.connection.other(end))

    def _arrive(self, end, other):
        """Deliver all data that is due, unless the direction is blocked."""
        end.waiting = False
        queue, now_s = end.queue, self._world.now
        if (
            end.connection.is_half_open
            or (end.name, other.name) in self.blocked
            or not self._has(other)
        ):
            return
        while queue and queue[0][0] <= now_s:
            _, data, is_hello = queue.popleft()
            end.queued_bytes -= len(data)
            call = self._on_hello if is_hello else self._received
            self._world.at(now_s, call, other, data, owner=other.process)
        if queue:
            end.waiting = True
            self._world.at(queue[0][0], self._arrive, end, other)

    def _on_hello(self, end, data):
        if not self._has(end):
            return
        links = end.process.links
        hello = decode_hello(data)
        refusal = handshake_mismatch_reason(links.hello(), hello, end.peer)
        if refusal is not None:
            self.close(end, refusal, notify=True)
            return
        self._notify_listener_of_disconnect(end.process, end.peer)
        end.is_open = True
        self._world.trace(f"{end.name} connected {end.peer}")
        end.process.engine.peers.on_peer_connected(end.peer, hello)

    def _received(self, end, data):
        if not self._has(end) or not end.is_open:
            return
        end.process.engine.peers.on_peer_message(end.peer, decode_peer_message(data))

# ruff: noqa: N802 - Twisted's names
"""An in-memory sender process that can be frozen and killed. The simulation uses it too."""

from __future__ import annotations

from crowd.senders.child import SenderService

EXIT_S = 0.01
"""Time from SIGKILL until the node learns of the exit."""


class _Socket:
    """One direction of the socket pair, which delivers on the receiver's clock."""

    def __init__(self, clock, receiver):
        self._clock, self._receiver = clock, receiver

    def writeSomeData(self, data):
        self._clock.callLater(0, self._receiver.dataReceived, data)
        return len(data)


class InMemoryProcess:
    """Runs the real `SenderService`, and is its clock: timers wait while it is frozen."""

    def __init__(self, node_clock, host_clock, link, on_exit, create_sender):
        self._node_clock, self._host_clock, self._on_exit = node_clock, host_clock, on_exit
        self.has_exited, self.is_frozen, self._due = False, False, []
        self.seconds = host_clock.seconds
        self.service = SenderService(self, create_sender, self.kill)
        link.makeConnection(_Socket(self, self.service.link))
        self.service.link.makeConnection(_Socket(node_clock, link))
        self.callLater(0, self.service.send_heartbeats)

    def callLater(self, delay, call, *arguments):
        return self._host_clock.callLater(delay, self._run, call, arguments)

    def _run(self, call, arguments):
        if self.is_frozen:
            self._due.append((call, arguments))
        elif not self.has_exited:
            call(*arguments)

    def resume(self):
        due, self._due, self.is_frozen = self._due, [], False
        for call, arguments in due:
            self._run(call, arguments)

    def kill(self):
        if not self.has_exited:
            self.has_exited = True
            self._node_clock.callLater(EXIT_S, self._on_exit, "signal 9")

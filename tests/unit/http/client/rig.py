"""In-memory upstream whose connections a test opens, responds on and closes manually."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectError, ConnectionDone
from twisted.python.failure import Failure


class UpstreamSide:
    """Upstream's side of one connection; `paused` means the client is not reading."""

    def __init__(self):
        self.protocol = None
        self.written = b""
        self.aborted = False
        self.paused = False
        self.lost = False

    def writeSequence(self, parts):  # noqa: N802
        self.written += b"".join(parts)

    def setTcpNoDelay(self, enabled):  # noqa: N802
        pass

    def abortConnection(self):  # noqa: N802
        self.aborted = True

    loseConnection = abortConnection  # noqa: N815  the tests treat both alike

    def pauseProducing(self):  # noqa: N802
        self.paused = True

    def resumeProducing(self):  # noqa: N802
        self.paused = False

    def respond(self, data):
        """Deliver `data` to the client, which must not be paused."""
        assert not self.paused, "nobody reads"
        self.protocol.dataReceived(data)

    def pop_written(self):
        """Return the request bytes received since the last call."""
        written, self.written = self.written, b""
        return written

    def lose(self, error=None):
        self.lost = True
        self.protocol.connectionLost(Failure(error or ConnectionDone()))


class Endpoint:
    """Endpoint whose connection attempts the test completes manually."""

    authority = "api.example:8080"

    def __init__(self):
        self.connecting_to = []
        self.cancelled = 0

    def connect(self, factory):
        def cancel(_):
            self.cancelled += 1

        connecting = Deferred(cancel)
        self.connecting_to.append((factory, connecting))
        return connecting

    def succeed(self):
        """Complete the oldest pending connection attempt."""
        factory, connecting = self.connecting_to.pop(0)
        side = UpstreamSide()
        side.protocol = factory.buildProtocol(None)
        side.protocol.transport = side
        side.protocol.connectionMade()
        connecting.callback(side.protocol)
        return side

    def fail(self):
        self.connecting_to.pop(0)[1].errback(Failure(ConnectError()))

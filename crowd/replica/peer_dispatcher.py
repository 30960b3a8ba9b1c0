"""Handling of peer connections and messages: Raft's outbox, and the transport's listener.

An invalid message closes the connection but does not stop the node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.command import (
    AcceptMessages,
    AddMember,
    ApplyConfig,
    OpenSession,
    OperatorRequest,
    RemoveMember,
    UpgradeLogFormat,
    decode_command,
)
from crowd.model.errors import CrowdError, MalformedError, PeerRejectedError
from crowd.peers import wire

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.replica.components import Replica
    from crowd.replica.dependencies import PeerNetwork
    from crowd.replica.snapshot_installer import SnapshotInstaller

FORWARDABLE_COMMANDS: Final = (
    AcceptMessages,
    OpenSession,
    ApplyConfig,
    AddMember,
    RemoveMember,
    OperatorRequest,
    UpgradeLogFormat,
)
"""Commands that a follower may forward. Only the leader proposes the others."""


class PeerDispatcher:
    _log = Logger()

    def __init__(self, replica: Replica, installer: SnapshotInstaller) -> None:
        self._replica = replica
        self._installer = installer
        self.network: PeerNetwork | None = None
        """None in a single-node cluster."""
        self.disconnected_at_s: dict[str, float] = {}
        self.await_hooks: list[
            Callable[[str, wire.SubscribeToDelivery | wire.DeliveryResultNotice], None]
        ] = []
        """Called with a peer's message about a consumer response that a producer is waiting for."""
        self.status_hooks: list[Callable[[str, wire.StatusQuery | wire.StatusReply], None]] = []
        """Called with a peer's query about delivery status, or its reply to one."""

    def send(self, name: str, message: wire.PeerMessage) -> bool:
        """Queue a message. Return False if the peer is disconnected or its buffer is full."""
        if type(message) is wire.VoteGranted:  # the wall clock may have changed since connecting
            self._send_wall_clock(name)
        return self.network is not None and self.network.send(name, message)

    def has_send_capacity(self, name: str) -> bool:
        return self.network is not None and self.network.has_send_capacity(name)

    def _send_wall_clock(self, name: str) -> None:
        if self.network is not None and self._replica.formats.peer_supports_format(name, 2):
            self.network.send(name, wire.WallClockReading(self._replica.wall_us()))

    def _disconnect(self, name: str, reason: str) -> None:
        if self.network is not None:
            self.network.disconnect(name, reason)

    def connected_peers(self) -> list[str]:
        membership = self._replica.membership
        return [name for name in sorted(membership.followers) if membership.is_connected(name)]

    def update_peer_addresses(self) -> None:
        membership = self._replica.membership
        if self.network is not None:
            self.network.set_peers(membership.peer_addresses, membership.peers_to_dial)

    def build_hello(self) -> wire.Hello:
        replica = self._replica
        return wire.Hello(
            protocol=wire.PROTOCOL_VERSION,
            format=replica.formats.newest,
            cluster=replica.member.cluster,
            node=replica.member.node,
            journal_id=replica.journal.journal_id,
            members=replica.membership.member_names,
            config_index=replica.membership.config.index,
            raft_config=replica.journal.bootstrap_record,
            empty=replica.journal.last_index == 1,
        )

    def try_bootstrap(self) -> None:
        replica = self._replica
        if replica.membership.try_bootstrap():
            self._log.info("bootstrapping cluster {cluster}", cluster=replica.member.cluster)
            replica.reconfiguration.persist_config(self.reconnect_all)

    def reconnect_all(self) -> None:
        """Reconnect to every member, so that the new handshake announces the new membership."""
        for name in sorted(self._replica.membership.followers):
            self._disconnect(name, "reconnecting after cluster bootstrap")

    def on_peer_connected(self, name: str, hello: wire.Hello) -> None:
        self._replica.scheduler.run_or_stop_node(lambda: self._register_peer(name, hello))

    def _register_peer(self, name: str, hello: wire.Hello) -> None:
        replica, membership = self._replica, self._replica.membership
        origins = replica.ledger.ids.origins
        fork_index = origins[-1].index if origins else membership.log_index_when_became_sole_voter
        if not hello.empty and hello.config_index < fork_index:
            # Its log is from the predecessor cluster and may have diverged.
            reason = "its data predates the cluster's restore or recovery; start it with an empty data directory"
            self._log.warn(
                "rejected peer {name}: {why} (see `crowd repair`)", name=name, why=reason
            )
            self._disconnect(name, reason)
            return
        has_no_data = replica.journal.last_index == 1 and not replica.raft.known_commit
        try:
            has_adopted_config = membership.adopt_config_from_hello(
                name, hello, has_no_data=has_no_data
            )
        except PeerRejectedError as error:
            self._log.warn("rejected peer {name}: {why}", name=name, why=str(error))
            self._disconnect(name, str(error))
            return
        except MalformedError as error:
            self._disconnect(name, str(error))
            return
        replica.formats.record_peer_format(name, hello.format)
        self._send_wall_clock(name)
        replica.raft.on_peer_connected(name)
        if membership.is_switching:
            self._disconnect_unverified_peers()
        if has_adopted_config:
            replica.reconfiguration.persist_config(self._on_cluster_joined)
        else:
            self.try_bootstrap()
        replica.scheduler.schedule_tick()

    def _disconnect_unverified_peers(self) -> None:
        for name in self._replica.membership.peers_of_unknown_cluster:
            self._disconnect(name, "reconnecting after joining the cluster")

    def _on_cluster_joined(self) -> None:
        self._disconnect_unverified_peers()  # the earlier hello lacked the configuration
        self._log.info(
            "joined cluster {cluster} as {standing}",
            cluster=self._replica.member.cluster,
            standing=self._replica.membership.state.value,
        )

    def on_peer_disconnected(self, name: str, reason: str) -> None:
        del reason  # the transport has logged it
        replica = self._replica
        self.disconnected_at_s[name] = replica.clock.seconds()
        replica.membership.on_peer_disconnected(name)
        replica.formats.forget_peer(name)
        replica.log_clock.forget_peer(name)
        replica.snapshots.on_peer_disconnected(name)
        replica.scheduler.run_or_stop_node(lambda: self._unregister_peer(name))

    def _unregister_peer(self, name: str) -> None:
        self._replica.letters.on_peer_disconnected(name)
        self._replica.raft.on_peer_disconnected(name)
        self._replica.scheduler.schedule_tick()

    def on_large_message_progress(self, name: str) -> None:
        self._replica.scheduler.run_or_stop_node(
            lambda: self._replica.raft.record_peer_activity(name)
        )

    def on_peer_message(self, name: str, message: wire.PeerMessage) -> None:
        self._replica.scheduler.run_or_stop_node(lambda: self._handle_message(name, message))

    def _handle_message(self, name: str, message: wire.PeerMessage) -> None:
        try:
            needs_tick = self._dispatch_message(name, message)
        except PeerRejectedError as error:
            self._disconnect(name, str(error))
            return
        self._replica.journal.flush()
        if needs_tick:
            self._replica.scheduler.schedule_tick()

    def _dispatch_message(self, name: str, message: wire.PeerMessage) -> bool:
        """Pass a peer's message to its handler, and return whether a Raft tick is needed."""
        replica, raft = self._replica, self._replica.raft
        match message:
            case wire.ForwardedProposal():
                self._on_forwarded_proposal(name, message.command)
            case wire.WallClockReading():
                replica.log_clock.record_peer_clock(name, message.wall_us, replica.clock.seconds())
            case wire.SnapshotChunk():
                self._on_snapshot_chunk(name, message)
            case wire.SnapshotAck():
                if message.term == raft.term and raft.is_leader:
                    replica.snapshots.on_ack(name, message)
            case wire.FetchEntry():
                replica.repairs.on_fetch_request(name, message.index, raft.commit_index)
            case wire.EntryFetched():
                replica.repairs.on_fetch_response(message)
            case wire.FetchDeadLetter():
                replica.letters.on_fetch_request(name, message)
            case wire.DeadLetterFetched():
                replica.letters.on_fetch_response(name, message)
            case (
                wire.SubscribeToDelivery()
                | wire.DeliveryResultNotice()
                | wire.StatusQuery()
                | wire.StatusReply()
            ):
                self._dispatch_wait_or_status_message(name, message)
            case _:
                return raft.receive_message(name, message)
        return False

    def _dispatch_wait_or_status_message(
        self,
        name: str,
        message: wire.SubscribeToDelivery
        | wire.DeliveryResultNotice
        | wire.StatusQuery
        | wire.StatusReply,
    ) -> None:
        if isinstance(message, wire.SubscribeToDelivery | wire.DeliveryResultNotice):
            for await_hook in self.await_hooks:
                await_hook(name, message)
        else:
            for status_hook in self.status_hooks:
                status_hook(name, message)

    def _on_snapshot_chunk(self, name: str, chunk: wire.SnapshotChunk) -> None:
        raft = self._replica.raft
        is_needed = chunk.index > raft.applied_index and self._installer.in_progress is None
        if is_needed and name == raft.leader and chunk.term == raft.term:
            self._replica.snapshots.on_chunk(name, chunk)

    def _on_forwarded_proposal(self, name: str, encoded: bytes) -> None:
        """Validate a command that a follower forwarded, and append it to the log (D13)."""
        replica = self._replica
        is_leader = replica.raft.is_leader and not replica.is_transferring
        if not is_leader or not replica.backpressure.can_accept_proposals:
            return  # the follower will resend it to the leader
        try:
            command = decode_command(encoded)
        except CrowdError as error:
            self._disconnect(name, f"the peer forwarded an invalid command: {error}")
            return
        if not isinstance(command, FORWARDABLE_COMMANDS):
            kind = type(command).__name__
            self._disconnect(name, f"the peer forwarded {kind}, which only the leader may propose")
            return
        replica.append_forwarded_command(name, command, encoded)

"""Handling of peer connections and messages: Raft's outbox, and the transport's listener.

An invalid message closes the connection but does not stop the node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.command import (
    AcceptMessages,
    AddMember,
    AnnounceWithheldFile,
    ApplyConfig,
    IdempotentOperatorCommand,
    OpenProposalSession,
    RecordEndMarker,
    RemoveMember,
    UpgradeLogFormat,
    decode_command,
)
from crowd.model.errors import CrowdError, MalformedError, NoQuorumError, PeerRejectedError
from crowd.peers import wire
from crowd.peers.transport import REPLACED_REASON, ROTATION_REASON
from crowd.raft.membership import FOREIGN_CLUSTER_ERROR
from crowd.replica.duplicate_peers import DuplicatePeers
from crowd.replica.foreign_peers import ForeignPeers
from crowd.replica.hooks import call_hooks
from crowd.replica.split_guard import join_refusal, split_refusal

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.peers.transport import PeerTransport
    from crowd.raft.consensus import MustScheduleTick
    from crowd.replica.components import RaftEngineInterface
    from crowd.replica.snapshot_installer import SnapshotInstaller

FORWARDABLE_COMMANDS: Final = (
    AcceptMessages,
    OpenProposalSession,
    ApplyConfig,
    AddMember,
    RemoveMember,
    IdempotentOperatorCommand,
    UpgradeLogFormat,
    AnnounceWithheldFile,
    RecordEndMarker,
)
"""Commands that a follower may forward. Only the leader proposes the others."""

DeliveryWaitMessage = (
    wire.SubscribeToDelivery
    | wire.DeliveryResultNotice
    | wire.ResponseBodyChunkAck
    | wire.ClientClosedNotice
)


class PeerDispatcher:
    _log = Logger()

    def __init__(self, replica: RaftEngineInterface, installer: SnapshotInstaller) -> None:
        self._replica = replica
        self._installer = installer
        self.network: PeerTransport | None = None
        """None in a single-node cluster."""
        self.disconnected_at_s: dict[str, float] = {}
        self.foreign = ForeignPeers(replica.clock.seconds)
        self._started_s: float | None = None
        self._first_handshake_s: float | None = None
        self.duplicates = DuplicatePeers(replica.clock.seconds)
        self.await_hooks: list[Callable[[str, DeliveryWaitMessage], None]] = []
        """Called with a peer's message about a consumer response that a producer is waiting for."""
        self.status_hooks: list[Callable[[str, wire.AdminMessage], None]] = []
        """Called with a peer's admin query or request, or its reply to one."""
        self.hello_hooks: list[Callable[[str, wire.Hello], None]] = []
        """Called for an accepted peer. What they send precedes all entries."""
        self.revocation_hooks: list[Callable[[wire.RevocationNotice], None]] = []

    def send(self, peer: str, message: wire.PeerMessage) -> bool:
        """Queue a message. Return False if the peer is disconnected or its buffer is full."""
        if type(message) is wire.VoteGranted:  # the wall clock may have changed since connecting
            self._send_wall_clock(peer)
        return self.network is not None and self.network.send(peer, message)

    def has_send_capacity(self, peer: str) -> bool:
        return self.network is not None and self.network.has_send_capacity(peer)

    def _send_wall_clock(self, peer: str) -> None:
        if self.network is not None and self._replica.formats.peer_supports_format(peer, 2):
            self.network.send(peer, wire.WallClockReading(self._replica.wall_us()))

    def _disconnect(self, peer: str, reason: str) -> None:
        if self.network is not None:
            self.network.disconnect(peer, reason)

    def connected_peers(self) -> list[str]:
        membership = self._replica.membership
        return [peer for peer in sorted(membership.followers) if membership.is_connected(peer)]

    def update_peer_addresses(self) -> None:
        membership = self._replica.membership
        if self.network is None:
            return
        self.network.set_peers(membership.peer_addresses, membership.peers_to_dial)
        if probed := membership.peers_to_probe:
            # A second call, so that the first closes the connection to a member just removed.
            self.network.set_peers(probed, probed.keys())

    def split_refusal(self) -> NoQuorumError | None:
        """Return the error for all producers while this cluster may be one side of a split."""
        now_s = self._replica.clock.seconds()
        if self._started_s is None:  # the engine first asks once it dials the peers
            self._started_s = now_s
        return split_refusal(self._replica.membership, self.foreign, now_s - self._started_s)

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
            raft_config=replica.journal.encoded_raft_config,
            empty=replica.journal.last_index == 1,
        )

    def try_bootstrap(self) -> None:
        replica = self._replica
        if replica.membership.try_bootstrap():
            self._log.info("bootstrapping cluster {cluster}", cluster=replica.member.cluster)
            replica.reconfiguration.persist_config(self.reconnect_all)

    def allow_bootstrap(self, *, is_allowed: bool) -> None:
        """Change `NodeIdentity.may_bootstrap` while the node runs."""
        self._replica.membership.may_bootstrap = is_allowed
        self.try_bootstrap()

    def reconnect_all(self) -> None:
        """Reconnect to every member, so that the new handshake announces the new membership."""
        for peer in sorted(self._replica.membership.followers):
            self._disconnect(peer, "reconnecting after cluster bootstrap")

    def on_peer_connected(self, peer: str, hello: wire.Hello) -> None:
        self._replica.scheduler.call_or_stop_node(self._register_peer, peer, hello)

    def on_peer_incompatible(self, peer: str, hello: wire.Hello) -> None:
        """Distinguish another cluster from a removed or outdated member, which is refused too."""
        has_entries = self._replica.journal.last_index > 1
        if has_entries and self._replica.membership.is_of_another_cluster(peer, hello):
            self._on_foreign_peer(peer, hello, FOREIGN_CLUSTER_ERROR)

    def _on_foreign_peer(self, peer: str, hello: wire.Hello, reason: str) -> None:
        is_rival = self._replica.membership.is_learner_in_config_of(hello)
        self.foreign.on_rejected(peer, reason, is_rival=is_rival)
        for each in self.connected_peers():
            self._disconnect_if_join_refused(each)

    def _disconnect_if_join_refused(self, peer: str) -> bool:
        """Apply `join_refusal` to a connected peer; return whether it was disconnected."""
        membership, now_s = self._replica.membership, self._replica.clock.seconds()
        if self._first_handshake_s is None:
            self._first_handshake_s = now_s
        reason = join_refusal(membership, self.foreign.rivals, now_s - self._first_handshake_s)
        if reason is None or membership.is_voter(peer):
            return False
        # The transport reports this in a later turn, by which time the peer could be promoted.
        membership.on_peer_disconnected(peer)
        self._disconnect(peer, reason)
        return True

    def _register_peer(self, peer: str, hello: wire.Hello) -> None:
        replica, membership = self._replica, self._replica.membership
        origins = replica.ledger.ids.origins
        fork_index = origins[-1].index if origins else membership.cluster_restored_at_index
        if not hello.empty and hello.config_index < fork_index:
            # Its log is from the predecessor cluster and may have diverged.
            reason = "its data predates the cluster's restore or recovery"
            self._on_foreign_peer(peer, hello, reason)
            self._disconnect(peer, reason)
            return
        is_local_log_empty = replica.journal.last_index == 1 and not replica.raft.known_commit
        awaits_entries = replica.journal.last_index == 1 and not is_local_log_empty
        try:
            has_adopted_config = membership.try_adopt_config_from_handshake(
                peer, hello, is_local_log_empty=is_local_log_empty, awaits_entries=awaits_entries
            )
        except PeerRejectedError as error:
            self._on_foreign_peer(peer, hello, str(error))
            self._disconnect(peer, str(error))
            return
        except MalformedError as error:
            self._disconnect(peer, str(error))
            return
        self.foreign.on_accepted(peer)
        if self._disconnect_if_join_refused(peer):
            return
        replica.formats.record_peer_format(peer, hello.format)
        self._send_wall_clock(peer)
        call_hooks(self.hello_hooks, peer, hello)
        replica.raft.on_peer_connected(peer)
        if membership.is_switching:
            self._disconnect_unverified_peers()
        if has_adopted_config:
            replica.reconfiguration.persist_config(self._on_cluster_joined)
        else:
            self.try_bootstrap()
        replica.scheduler.schedule_tick()

    def _disconnect_unverified_peers(self) -> None:
        for peer in self._replica.membership.peers_of_unknown_cluster:
            self._disconnect(peer, "reconnecting after joining the cluster")

    def _on_cluster_joined(self) -> None:
        self._disconnect_unverified_peers()  # the earlier hello lacked the configuration
        self._log.info(
            "joined cluster {cluster} as {standing}",
            cluster=self._replica.member.cluster,
            standing=self._replica.membership.state.value,
        )

    def on_peer_disconnected(self, peer: str, reason: str) -> None:
        # Not for a rejected peer: both sides keep redialing, and their connections may cross.
        if reason == REPLACED_REASON and self._replica.membership.is_connected(peer):
            self.duplicates.on_connection_replaced(peer)
        replica = self._replica
        self.disconnected_at_s[peer] = replica.clock.seconds()
        replica.membership.on_peer_disconnected(peer)
        replica.formats.forget_peer(peer)
        replica.log_clock.on_peer_lost(peer, replica.clock.seconds())
        replica.snapshots.on_peer_disconnected(peer)
        replica.scheduler.call_or_stop_node(self._unregister_peer, peer, reason)

    def _unregister_peer(self, peer: str, reason: str) -> None:
        self._replica.letters.on_peer_disconnected(peer)
        self._replica.raft.on_peer_disconnected(peer, is_expected=reason == ROTATION_REASON)
        self._replica.scheduler.schedule_tick()

    def on_partial_message_transferred(self, peer: str) -> None:
        replica = self._replica
        replica.scheduler.call_or_stop_node(lambda: replica.raft.record_peer_activity(peer))

    def on_peer_message(self, peer: str, message: wire.PeerMessage) -> None:
        self._replica.scheduler.call_or_stop_node(self._dispatch_and_flush_log, peer, message)

    def _dispatch_and_flush_log(self, peer: str, message: wire.PeerMessage) -> None:
        if type(message) is wire.AppendEntries:
            self._replica.rejections.on_entries_received(message.entries)
        try:
            needs_tick = self._dispatch_message(peer, message)
        except PeerRejectedError as error:
            self._disconnect(peer, str(error))
            return
        self._replica.journal.flush()
        if needs_tick:
            self._replica.scheduler.schedule_tick()

    def _dispatch_message(self, peer: str, message: wire.PeerMessage) -> MustScheduleTick:
        """Pass a peer's message to its handler, and return whether a Raft tick is needed."""
        replica, raft = self._replica, self._replica.raft
        match message:
            case wire.AppendEntries() | wire.AppendResponse():  # first, as the most frequent
                return raft.receive_message(peer, message)
            case wire.ForwardedProposal():
                self._on_forwarded_proposal(peer, message)
            case wire.WallClockReading():
                replica.log_clock.record_peer_clock(peer, message.wall_us, replica.clock.seconds())
            case wire.SnapshotChunk():
                self._on_snapshot_chunk(peer, message)
            case wire.SnapshotAck():
                self._on_snapshot_ack(peer, message)
            case wire.FetchEntry():
                replica.repairs.on_fetch_request(peer, message.index, raft.commit_index)
            case wire.EntryFetched():
                replica.repairs.on_fetch_response(message)
            case wire.FetchDeadLetter():
                replica.letters.on_fetch_request(peer, message)
            case wire.DeadLetterFetched():
                replica.letters.on_fetch_response(peer, message)
            case _:
                return self._dispatch_to_hooks_or_raft(peer, message)
        return False

    def _dispatch_to_hooks_or_raft(self, peer: str, message: wire.PeerMessage) -> MustScheduleTick:
        if isinstance(message, DeliveryWaitMessage):
            call_hooks(self.await_hooks, peer, message)
        elif isinstance(message, wire.AdminMessage):
            call_hooks(self.status_hooks, peer, message)
        elif isinstance(message, wire.RevocationNotice):
            call_hooks(self.revocation_hooks, message)
        else:
            return self._replica.raft.receive_message(peer, message)
        return False

    def _on_snapshot_chunk(self, peer: str, chunk: wire.SnapshotChunk) -> None:
        raft = self._replica.raft
        is_needed = chunk.index > raft.applied_index and self._installer.in_progress is None
        if is_needed and peer == raft.leader and chunk.term == raft.term:
            self._replica.snapshots.on_chunk(peer, chunk)

    def _on_snapshot_ack(self, peer: str, ack: wire.SnapshotAck) -> None:
        raft = self._replica.raft
        if ack.term == raft.term and raft.is_leader:
            self._replica.snapshots.on_ack(peer, ack)

    def _on_forwarded_proposal(self, peer: str, proposal: wire.ForwardedProposal) -> None:
        """Validate a command that a follower forwarded, and append it to the log.

        An invalid entry would stop every node that applies it (pysyncobj defect D13).
        """
        replica = self._replica
        is_leader = replica.raft.is_leader and not replica.is_transferring
        if not is_leader or not replica.backpressure.can_append_as_leader:
            return  # the follower will resend it to the leader
        try:
            command = decode_command(proposal.command)
        except CrowdError as error:
            self._disconnect(peer, f"the peer forwarded an invalid command: {error}")
            return
        if not isinstance(command, FORWARDABLE_COMMANDS):
            kind = type(command).__name__
            self._disconnect(peer, f"the peer forwarded {kind}, which only the leader may propose")
            return
        is_checked = False
        if isinstance(proposal, wire.ForwardedKeyedProposal):
            sender_index = proposal.applied_index
            is_checked = isinstance(command, IdempotentOperatorCommand)
        else:
            # An older version reports no index. A connection keeps its order, so the peer made the
            # proposal before it acknowledged any entry after this one.
            sender_index = replica.raft.match_index(peer)
        replica.append_forwarded_command(
            peer, command, proposal.command, sender_index, is_checked=is_checked
        )

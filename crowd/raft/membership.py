"""Cluster membership: bootstrap, the Raft configuration, and which members count as voters.

No I/O: the engine persists and applies the results. Fixes defects D8 and D14
(docs/internals/engine-defects.md). The rules for changes are in
docs/internals/decisions/0009-changing-members.md.

Journal ids: each data directory gets a random id when it is created. The configuration maps each
member's name to its address and, for a voter, to its journal id. A member that returns with a
different journal, because its directory was deleted or replaced, has lost its votes and
acknowledged entries. It is treated as a learner, which receives entries but is not counted or asked
to vote, until committed entries demote the old journal and promote the new one.

Bootstrap: only the member whose name sorts first bootstraps the cluster, and only while all others
are connected and report that they are empty. It persists the configuration first, and the others
adopt it from its hello. Two configurations therefore cannot be created concurrently. Empty
directories may also mean that the data is elsewhere, so `may_bootstrap` can disable this.

Identity: two clusters can have the same name, certificates, indexes and terms, for example before
and after a restore. Their configurations tell them apart. A voter's entry holds a random journal id
and the index at which the member joined, and a restore or recovery replaces all of them. So two
nodes belong to the same cluster only if they know a common voter (`is_same_cluster`). This needs
neither the log nor a new field in the hello, so it works from the start and with peers of every
version.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.model.codec import pack, unpack
from crowd.model.command import DemoteVoter, Index, PromoteLearner
from crowd.model.errors import CorruptDataError, MalformedError, PeerRejectedError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from crowd.peers.wire import Hello

_FORMAT: Final = 1

VoterId = tuple[bytes, int]
"""A voter's identity across clusters: (its data directory's random id, log index of joining)."""

FOREIGN_CLUSTER_ERROR: Final = (
    "it and this node belong to different clusters with the same name, for example after a restore "
    "or recovery, or because one of them started empty with a file that lists only itself"
)


class MembershipState(enum.Enum):
    """This node's role in the cluster membership: uninitialized, voter, learner or non-member."""

    UNINITIALIZED = "unborn"
    VOTER = "voter"
    LEARNER = "learner"
    OUTSIDER = "outsider"
    """This node is not a cluster member: it has not been added yet, or was removed."""


_EXPLANATIONS: Final = {
    MembershipState.UNINITIALIZED: ": not part of a cluster yet; waiting for the peers in the configuration file",
    MembershipState.VOTER: "",
    MembershipState.LEARNER: ": it becomes a voter once it has caught up with the leader",
    MembershipState.OUTSIDER: ": not a member of the cluster; see `crowd member add`",
}
_NEW_CLUSTER_ERROR: Final = 'it has formed a new cluster, but node.initial_state is "existing" here'
_AWAITING_DATA: Final = (
    ': the data directory is empty, and node.initial_state is "existing", so this node waits for a member '
    "that has the data. A new member needs `crowd member add`. If no node has the data, check node.data_dir "
    'and its volume, or move this directory aside and restore a backup. To form a new cluster, set "new" and reload'
)


class ConfiguredMember(msgspec.Struct, frozen=True, array_like=True):
    """One member of a Raft configuration. `journal_id` identifies a voter's data directory.

    A learner has none yet. ``since`` is the log index of the change that added the member; it is 0
    for an initial member until the bootstrap entry is applied.
    """

    name: str
    address: str
    journal_id: bytes
    since: int


class RaftConfiguration(msgspec.Struct, frozen=True):
    """A Raft configuration: the members as of the change at ``index``, which is 0 at bootstrap.

    ``term`` is that entry's term, or 0 if it is unknown. Together they identify an entry that is
    known to be committed.
    """

    index: int
    term: int
    members: tuple[ConfiguredMember, ...]

    @property
    def names(self) -> frozenset[str]:
        return frozenset(member.name for member in self.members)

    @property
    def voters(self) -> frozenset[str]:
        return frozenset(member.name for member in self.members if member.journal_id)

    @property
    def awaited_members(self) -> list[str]:
        """The members for which a restored or recovered cluster waits; none once most vote.

        A cluster's initial members share the lowest ``since``. A bootstrap makes them all voters, and
        a restore only one. Members added to a single node do not count, since it was already serving.
        """
        first_index = min((member.since for member in self.members), default=0)
        initial = [member for member in self.members if member.since == first_index]
        learners = [member.name for member in initial if not member.journal_id]
        # The second case is a cluster whose lost members were replaced under new names.
        has_majority = 2 * len(learners) < len(initial) or 2 * len(self.voters) > len(self.members)
        return [] if has_majority or len(initial) == 1 else learners

    def has_voter_with_journal_id(self, journal_id: bytes) -> bool:
        return any(member.journal_id == journal_id for member in self.members)

    def voter_ids_including(self, node: str, node_data_directory_id: bytes) -> frozenset[VoterId]:
        """Return the ids of this configuration's voters, plus that of `node`, which holds it.

        `node` is included even as a learner, since it may have been promoted without knowing it
        yet.
        """
        voters = {(each.journal_id, each.since) for each in self.members if each.journal_id}
        own = {(node_data_directory_id, each.since) for each in self.members if each.name == node}
        return frozenset(voters | own)


def encode_raft_config(cluster: str, raft_config: RaftConfiguration) -> bytes:
    """Encode the Raft membership as it is stored on disk and sent in the peer handshake."""
    members = map(msgspec.structs.astuple, raft_config.members)
    return pack([_FORMAT, cluster, raft_config.index, raft_config.term, *members])


def decode_raft_config(cluster: str, encoded: bytes) -> RaftConfiguration:
    """Decode a configuration. Raises MalformedError if it is invalid or not that of `cluster`."""
    value: Any = unpack(encoded)
    match value:
        case (int(version), str(found), int(index), int(term), *fields) if (
            version == _FORMAT and index >= 0 and term >= 0
        ):
            if found != cluster:
                raise MalformedError(
                    f"found the membership of cluster {found!r}; expected {cluster!r}"
                )
        case _:
            raise MalformedError(
                "invalid membership: expected [format, cluster, index, term, member, …]"
            )
    decoded = []
    for member in fields:
        match member:
            case (str(name), str(address), bytes(journal_id), int(since)):
                decoded.append(ConfiguredMember(name, address, journal_id, since))
            case _:
                raise MalformedError("invalid member: expected [name, address, journal id, since]")
    return RaftConfiguration(index, term, tuple(sorted(decoded, key=lambda member: member.name)))


def is_same_cluster(ours: frozenset[VoterId], theirs: frozenset[VoterId]) -> bool:
    """Return whether two nodes know a common voter, which proves that they are in one cluster.

    Voters are equal if they have the same data directory and joined at the same log index. An
    initial member has index 0 until the first entry is applied, so 0 matches any index.
    """
    return any(
        journal_id == other_id and (since == other_since or 0 in {since, other_since})
        for journal_id, since in ours
        for other_id, other_since in theirs
    )


class Membership:
    """One node's view of the cluster membership.

    `configured` maps the peers in its configuration file to their addresses. `persisted` is the
    stored Raft configuration, or empty before bootstrap. Raises CorruptDataError if that is
    invalid.
    """

    def __init__(
        self,
        cluster: str,
        name: str,
        journal_id: bytes,
        configured: Mapping[str, str],
        persisted: bytes,
        *,
        may_bootstrap: bool = True,
    ) -> None:
        self.may_bootstrap = may_bootstrap
        self._cluster = cluster
        self._name = name
        self._journal_id = journal_id
        self._configured = dict(configured)
        self._connected: dict[str, bytes] = {}
        self._empty: set[str] = set()
        self._peer_identities: dict[str, frozenset[VoterId]] = {}
        self._newest = RaftConfiguration(0, 0, ())
        if persisted:
            try:
                self._newest = decode_raft_config(cluster, persisted)
            except MalformedError as error:
                raise CorruptDataError(
                    str(error), place="the journal's membership record"
                ) from error
        self.activate_persisted_config()

    def activate_persisted_config(self) -> None:
        """Start using the newest Raft membership. Call this once `encoded_config` is durable."""
        self.config = raft_config = self._newest
        """The durable, active configuration."""
        self.is_switching = False
        """Whether this node adopted a different cluster's membership that is not yet durable. No
        log entry may be stored meanwhile.
        """
        self.voters = raft_config.voters
        self.followers = raft_config.names - {self._name}
        self._journals = {member.name: member.journal_id for member in raft_config.members}
        if not raft_config.members:
            self.state = MembershipState.UNINITIALIZED
        elif self._name not in self._journals:
            self.state = MembershipState.OUTSIDER
        elif self._journals[self._name] == self._journal_id:
            self.state = MembershipState.VOTER
        else:
            self.state = MembershipState.LEARNER

    @property
    def awaits_existing_cluster(self) -> bool:
        return not (self._newest.members or self.may_bootstrap)

    @property
    def description(self) -> str:
        """The state, and what an operator must know about it."""
        explanation = _AWAITING_DATA if self.awaits_existing_cluster else _EXPLANATIONS[self.state]
        return f"{self.state.value}{explanation}"

    @property
    def encoded_config(self) -> bytes:
        """The encoded newest configuration, to be persisted. Empty before bootstrap."""
        return encode_raft_config(self._cluster, self._newest) if self._newest.members else b""

    @property
    def member_names(self) -> tuple[str, ...]:
        """All members' sorted names, including this node's; before bootstrap, as configured."""
        known = self.config.names or self._configured.keys()
        return tuple(sorted({*known, self._name}))

    @property
    def peer_addresses(self) -> dict[str, str]:
        """The other members' addresses. The configuration file overrides the replicated ones."""
        found = {m.name: self._configured.get(m.name) or m.address for m in self.config.members}
        if self._name not in found:  # not yet a member, so also contact the peers in its file
            found = {**self._configured, **found}
        found.pop(self._name, None)
        return {name: address for name, address in sorted(found.items()) if address}

    @property
    def peers_to_probe(self) -> dict[str, str]:
        """The addresses of the other nodes in the file, if this node is its cluster's only member.

        Their handshakes show whether they run another cluster. If each is alone, none would dial.
        """
        if self.config.names != {self._name}:
            return {}
        return {name: address for name, address in self._configured.items() if name != self._name}

    def is_in_file(self, node: str) -> bool:
        return node in self._configured

    @property
    def is_only_voter(self) -> bool:
        return self.voters == {self._name}

    @property
    def peers_to_dial(self) -> frozenset[str]:
        """The peers that this node dials: those that joined earlier (on a tie, the higher names).

        The later member dials because it is certain to know the earlier ones, whereas an earlier
        member that was partitioned may not know it and could not otherwise find out. Every member
        also dials learners, since a learner does not know that it was added.
        """
        members = {member.name: member for member in self.config.members}
        own = members.get(self._name)
        if own is None:  # empty or not a member: any peer may have a newer configuration
            return frozenset(self.peer_addresses)
        return frozenset(
            member.name
            for member in members.values()
            if member.name in self.peer_addresses
            and (
                member.since < own.since
                or (member.since == own.since and member.name > own.name)
                or not member.journal_id
            )
        )

    def try_adopt_config_from_handshake(
        self,
        peer: str,
        hello: Hello,
        *,
        is_local_log_empty: bool = False,
        awaits_entries: bool = False,
    ) -> bool:
        """Record a peer's handshake, and adopt its Raft configuration if this node needs one.

        Return True if its configuration was adopted; then persist `encoded_config`.
        `is_local_log_empty` means that this node has no entries and has not been contacted by a
        leader. Its configuration is then provisional: it may have come from a leftover node of an
        earlier cluster, and is replaced by that of any peer that has data. `awaits_entries` means that
        it has no entries, but has been contacted. Its handshake then looks provisional, so a peer
        of another cluster would wait in vain for it to switch.

        Raises MalformedError if the peer's configuration is invalid, and PeerRejectedError if it is
        another cluster's.
        """
        theirs = decode_raft_config(self._cluster, hello.raft_config) if hello.raft_config else None
        identities = theirs.voter_ids_including(peer, hello.journal_id) if theirs else frozenset()
        ours, switches = self._newest, False
        # Only a bootstrap makes a voter of a journal that has never joined.
        is_founder = theirs and theirs.has_voter_with_journal_id(self._journal_id)
        if is_founder and self.awaits_existing_cluster:
            raise PeerRejectedError(_NEW_CLUSTER_ERROR)
        if theirs and ours.members and not is_same_cluster(self._known_voter_ids, identities):
            is_provisional = is_local_log_empty and not ours.has_voter_with_journal_id(
                self._journal_id
            )
            is_peer_provisional = hello.empty and not theirs.has_voter_with_journal_id(
                hello.journal_id
            )
            if awaits_entries or is_provisional == is_peer_provisional:
                raise PeerRejectedError(FOREIGN_CLUSTER_ERROR)
            switches = is_provisional  # otherwise the peer switches or disconnects
        self._connected[peer] = hello.journal_id
        self._peer_identities[peer] = identities
        if hello.empty and theirs is None:
            self._empty.add(peer)
        else:
            self._empty.discard(peer)
        if theirs is None or (ours.members and not switches):
            return False
        self._newest = theirs
        self.is_switching = switches
        return True

    def is_of_another_cluster(self, peer: str, hello: Hello) -> bool:
        """Return whether a handshake proves that the peer has the data of another cluster."""
        if hello.empty or not hello.raft_config or not self._newest.members:
            return False
        try:
            theirs = decode_raft_config(self._cluster, hello.raft_config)
        except MalformedError:
            return False
        identities = theirs.voter_ids_including(peer, hello.journal_id)
        return not is_same_cluster(self._known_voter_ids, identities)

    def is_learner_in_config_of(self, hello: Hello) -> bool:
        """Return whether a peer's cluster lists this node as a member that does not vote."""
        try:
            theirs = decode_raft_config(self._cluster, hello.raft_config)
        except MalformedError:
            return False
        return self._name in theirs.names - theirs.voters

    @property
    def _known_voter_ids(self) -> frozenset[VoterId]:
        return self._newest.voter_ids_including(self._name, self._journal_id)

    @property
    def peers_of_unknown_cluster(self) -> list[str]:
        """The connected peers whose handshake did not prove that they are in this node's cluster.

        They must reconnect after this node adopts a configuration, because they may have joined
        another cluster.
        """
        ours = self._known_voter_ids
        return sorted(
            n for n, theirs in self._peer_identities.items() if not is_same_cluster(ours, theirs)
        )

    def on_peer_disconnected(self, peer: str) -> None:
        self._connected.pop(peer, None)
        self._peer_identities.pop(peer, None)
        self._empty.discard(peer)

    def try_bootstrap(self) -> bool:
        """Form the initial membership if all peers are empty and this node's name sorts first.

        Return True if it did; the caller must then persist `encoded_config`.
        """
        others = self._configured.keys() - {self._name}
        if self.awaits_existing_cluster:
            return False
        if self._newest.members or self._empty != others or self._name > min({*others, self._name}):
            return False
        journals = {**self._connected, self._name: self._journal_id}
        members = [
            ConfiguredMember(n, self._configured.get(n, ""), journals[n], 0)
            for n in sorted(journals)
        ]
        self._newest = RaftConfiguration(0, 0, tuple(members))
        return True

    def adopt_newer_config(self, raft_config: RaftConfiguration) -> bool:
        """Adopt `raft_config` if it is newer. On True, the caller persists `encoded_config`."""
        if raft_config.index <= self._newest.index:
            return False
        self._newest = raft_config
        return True

    def is_voter(self, member: str) -> bool:
        """Return whether a member counts for quorums: a connected voter that has lost no data.

        It has lost its data if it connected with another journal id than the configuration's.
        """
        if member == self._name:
            return self.state is MembershipState.VOTER
        journal_id = self._connected.get(member)
        return journal_id is not None and journal_id == self._journals.get(member)

    def is_connected(self, member: str) -> bool:
        """Return whether a member is connected. This node itself always is."""
        return member == self._name or member in self._connected

    @property
    def cluster_restored_at_index(self) -> int:
        """The log index at which this node was restored from a backup as a new cluster, or 0.

        Such a cluster starts with this node as its only voter, plus learners. The persisted
        configuration shows that even before the log has been read.
        """
        index, members = self.config.index, self.config.members
        is_sole = len(members) > 1 and self.is_only_voter
        return index if is_sole and all(member.since == index for member in members) else 0

    @property
    def voters_with_lost_data(self) -> list[str]:
        """The voters whose data directories were wiped or replaced, if that has cost the quorum.

        The list is empty while the voters with intact data are a majority.
        """
        lost = sorted(n for n in self.voters if self.is_connected(n) and not self.is_voter(n))
        return lost if 2 * len(lost) >= len(self.voters) else []

    def next_promotion_or_demotion(
        self, is_caught_up: Callable[[str], bool]
    ) -> PromoteLearner | DemoteVoter | None:
        """Return the next membership change that the leader should propose, if any.

        The previous change must be durable on a majority. A voter that returned with a different
        journal is demoted, and a learner that has caught up is promoted. Changes are made one at a
        time so that any two majorities overlap. Both wait until the new journal has caught up,
        because until then it cannot replace the old one. Each change refers to the previous one, so
        there are none before bootstrap.
        """
        if not self.config.index:
            return None
        for member in self.config.members:
            present = self._connected.get(member.name, member.journal_id)
            if present == member.journal_id or not is_caught_up(member.name):
                continue
            after = Index(self.config.index)
            if member.journal_id:
                return DemoteVoter(name=member.name, after=after)
            return PromoteLearner(name=member.name, journal_id=present, after=after)
        return None

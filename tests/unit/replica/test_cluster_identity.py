"""Nodes of different clusters with the same name reject each other, whatever their log indexes."""

import pytest

from crowd.model.errors import PeerRejectedError
from crowd.raft.membership import ConfiguredMember, RaftConfiguration, encode_raft_config
from tests.unit.raft.test_membership import hello, member


def journal(text):
    return text.encode().ljust(16, b".")


def config(index, **members):
    """Build a config from name=(journal, joining index); an empty journal is a learner's."""
    made = (
        ConfiguredMember(n, "", journal(j) if j else b"", since)
        for n, (j, since) in sorted(members.items())
    )
    return encode_raft_config("leads", RaftConfiguration(index, 1, tuple(made)))


BOOTSTRAPPED = config(3, a=("a1", 3), b=("b1", 3), c=("c1", 3))
DISK_REPLACED = config(90, a=("a1", 3), b=("b1", 3), c=("c2", 3))
RESTORED = config(50, a=("a2", 50), b=("", 50), c=("", 50))
RECOVERED = config(50, a=("a1", 50), b=("", 50), c=("", 50))


def accepts(own, peer):
    name, journal_id, memory = own
    peer_name, peer_id, peer_memory = peer
    node = member(name, memory, journal_id=journal(journal_id))
    try:
        node.try_adopt_config_from_handshake(
            peer_name, hello(peer_name, peer_memory, empty=False, journal_id=journal(peer_id))
        )
    except PeerRejectedError:
        assert not node.is_connected(peer_name)
        return False
    return True


FOREIGN = {
    "before the restore": (("a", "a2", RESTORED), ("b", "b1", BOOTSTRAPPED)),
    "members changed after the backup": (("a", "a2", RESTORED), ("b", "b1", DISK_REPLACED)),
    "members changed after the survivor left": (("a", "a1", RECOVERED), ("b", "b1", DISK_REPLACED)),
    "the same backup restored twice": (
        ("a", "a2", RESTORED), ("b", "b2", config(50, a=("", 50), b=("b2", 50), c=("", 50))),
    ),
    "a learner of an earlier restore": (
        ("a", "a2", RESTORED), ("b", "b2", config(50, a=("a3", 50), b=("", 50), c=("", 50))),
    ),
    "bootstrapped again": (
        ("a", "a2", config(3, a=("a2", 3), b=("b2", 3), c=("c2", 3))), ("b", "b1", BOOTSTRAPPED),
    ),
}  # fmt: skip
SAME = {
    "missed a change": (("a", "a1", DISK_REPLACED), ("b", "b1", BOOTSTRAPPED)),
    "missed the first entry": (
        ("a", "a1", BOOTSTRAPPED), ("b", "b1", config(0, a=("a1", 0), b=("b1", 0), c=("c1", 0))),
    ),
    "a learner": (("a", "a2", RESTORED), ("b", "b2", RESTORED)),
    "missed the replacement of all others": (
        ("d", "d1", config(99, b=("b1", 3), d=("d1", 60), e=("e1", 70))), ("b", "b1", BOOTSTRAPPED),
    ),
    "missed its own promotion and the founder's removal": (
        ("c", "c2", config(99, b=("b2", 50), c=("c2", 50))), ("b", "b2", RESTORED),
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", FOREIGN)
def test_both_sides_reject_another_cluster(case):
    one, other = FOREIGN[case]
    assert not accepts(one, other)
    assert not accepts(other, one)


@pytest.mark.parametrize("case", SAME)
def test_both_sides_accept_a_member_that_is_behind(case):
    one, other = SAME[case]
    assert accepts(one, other)
    assert accepts(other, one)


def test_empty_node_that_met_a_leftover_node_first_still_joins():
    c = member("c", journal_id=journal("c3"))
    assert c.try_adopt_config_from_handshake(
        "b",
        hello("b", BOOTSTRAPPED, empty=False, journal_id=journal("b1")),
        is_local_log_empty=True,
    )
    c.activate_persisted_config()
    a = member("a", RESTORED, journal_id=journal("a2"))
    assert not a.try_adopt_config_from_handshake(
        "c", hello("c", c.encoded_config, journal_id=journal("c3"))
    )
    assert c.try_adopt_config_from_handshake(
        "a", hello("a", RESTORED, empty=False, journal_id=journal("a2")), is_local_log_empty=True
    )
    assert (c.encoded_config, c.peers_of_unknown_cluster, c.is_switching) == (RESTORED, ["b"], True)
    c.activate_persisted_config()
    assert not c.is_switching
    with pytest.raises(PeerRejectedError):  # its leader has contacted it by now
        c.try_adopt_config_from_handshake(
            "b", hello("b", BOOTSTRAPPED, empty=False, journal_id=journal("b1"))
        )


def test_empty_node_that_follows_a_leader_rejects_an_empty_node_of_another_cluster():
    """Both handshakes look provisional, so each side would expect the other to switch."""
    c = member("c", RESTORED, journal_id=journal("c3"))
    foreign = hello("b", BOOTSTRAPPED, journal_id=journal("b3"))
    with pytest.raises(PeerRejectedError):
        c.try_adopt_config_from_handshake("b", foreign, awaits_entries=True)
    assert not c.try_adopt_config_from_handshake("b", foreign), "accepted once it has entries"


def test_link_between_two_empty_nodes_is_unverified_after_one_joins():
    c = member("c")
    c.try_adopt_config_from_handshake("b", hello("b"), is_local_log_empty=True)
    c.try_adopt_config_from_handshake(
        "a", hello("a", RESTORED, empty=False, journal_id=journal("a2")), is_local_log_empty=True
    )
    assert c.peers_of_unknown_cluster == ["b"]

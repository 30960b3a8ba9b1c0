"""Membership decisions from configurations and journal IDs: bootstrap, voting and changes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.model.command import FORMAT, DemoteVoter, PromoteLearner
from crowd.model.errors import CorruptDataError, MalformedError, PeerRejectedError
from crowd.peers.wire import PROTOCOL_VERSION, Hello
from crowd.raft.membership import (
    ConfiguredMember,
    Membership,
    MembershipState,
    RaftConfiguration,
    decode_raft_config,
    encode_raft_config,
)

ID = {name: name.encode() * 16 for name in "abcd"}
FILE = {name: f"{name}.example:2107" for name in "abc"}


def member_entry(name, *, votes=True, journal_id=None, since=0):
    return ConfiguredMember(
        name, FILE.get(name, ""), (journal_id or ID[name]) if votes else b"", since
    )


CONFIG = RaftConfiguration(0, 0, tuple(member_entry(name) for name in "abc"))


def member(name, memory=b"", *, journal_id=None):
    return Membership("leads", name, journal_id or ID[name], FILE, memory)


def hello(name, raft_config=b"", *, empty=True, journal_id=None):
    return Hello(
        protocol=PROTOCOL_VERSION, format=FORMAT, cluster="leads", node=name,
        journal_id=journal_id or ID[name], members=("a", "b", "c"), config_index=0,
        raft_config=raft_config, empty=empty,
    )  # fmt: skip


def bootstrapped(name, config=CONFIG, *, present="abc", journal_id=None):
    """Return a member with the stored configuration `config`, connected to `present`."""
    made = member(name, encode_raft_config("leads", config), journal_id=journal_id)
    for other in present:
        if other != name:
            made.try_adopt_config_from_handshake(other, hello(other, empty=False))
    return made


# --- Bootstrap ---


def test_member_of_an_existing_cluster_neither_founds_one_nor_is_made_a_founder():
    a, b = (Membership("leads", x, ID[x], FILE, b"", may_bootstrap=False) for x in "ab")
    for name in "bc":
        a.try_adopt_config_from_handshake(name, hello(name))
    assert not a.try_bootstrap()
    assert "node.data_dir" in a.description
    with pytest.raises(PeerRejectedError, match="new cluster"):
        b.try_adopt_config_from_handshake("a", hello("a", encode_raft_config("leads", CONFIG)))


def test_member_of_an_existing_cluster_rejoins_it_on_a_new_disk():
    a = Membership("leads", "a", b"n" * 16, FILE, b"", may_bootstrap=False)
    peer = hello("b", encode_raft_config("leads", CONFIG), empty=False)
    assert a.try_adopt_config_from_handshake("b", peer)
    a.activate_persisted_config()
    assert a.description.startswith("learner: it becomes a voter")


def test_only_lowest_name_bootstraps_and_only_when_all_are_empty():
    a, b = member("a"), member("b")
    for one, others in ((a, "bc"), (b, "ac")):
        for name in others:
            assert not one.try_bootstrap()
            assert not one.try_adopt_config_from_handshake(name, hello(name))
    assert not b.try_bootstrap()
    assert a.try_bootstrap()
    assert a.encoded_config == encode_raft_config("leads", CONFIG)


def test_bootstrap_configuration_takes_effect_only_when_durable():
    a = member("a")
    a.try_adopt_config_from_handshake("b", hello("b"))
    a.try_adopt_config_from_handshake("c", hello("c"))
    a.try_bootstrap()
    assert a.state is MembershipState.UNINITIALIZED
    assert not a.voters
    a.activate_persisted_config()
    assert (a.config, a.state) == (CONFIG, MembershipState.VOTER)


def test_no_bootstrap_while_peer_has_entries():
    a = member("a")
    a.try_adopt_config_from_handshake("b", hello("b"))
    a.try_adopt_config_from_handshake("c", hello("c", empty=False))
    assert not a.try_bootstrap()


def test_no_bootstrap_after_peer_disconnects():
    a = member("a")
    a.try_adopt_config_from_handshake("b", hello("b"))
    a.try_adopt_config_from_handshake("c", hello("c"))
    a.on_peer_disconnected("b")
    assert not a.try_bootstrap()


def test_single_node_bootstraps_immediately():
    alone = Membership("leads", "a", ID["a"], {}, b"")
    assert alone.try_bootstrap()
    alone.activate_persisted_config()
    assert alone.state is MembershipState.VOTER
    assert alone.followers == frozenset()


def test_empty_node_adopts_configuration_from_hello():
    b = member("b")
    assert b.try_adopt_config_from_handshake("a", hello("a", encode_raft_config("leads", CONFIG)))
    assert b.state is MembershipState.UNINITIALIZED
    b.activate_persisted_config()
    assert b.state is MembershipState.VOTER
    assert b.is_voter("a")
    assert not b.is_voter("c")  # not connected, so its journal ID is unverified


def test_hello_with_configuration_of_other_cluster_is_rejected():
    with pytest.raises(MalformedError, match="cluster 'other'; expected 'leads'"):
        member("b").try_adopt_config_from_handshake(
            "a", hello("a", encode_raft_config("other", CONFIG))
        )


def test_bootstrapped_node_ignores_configuration_in_hello():
    """Newer configurations arrive through the log, once committed."""
    b = bootstrapped("b")
    newer = RaftConfiguration(9, 0, CONFIG.members[1:])
    assert not b.try_adopt_config_from_handshake(
        "a", hello("a", encode_raft_config("leads", newer))
    )
    b.activate_persisted_config()
    assert b.config == CONFIG


# --- Voters ---


def test_d8_a_new_journal_under_an_old_name_is_a_learner_until_promoted():
    wiped = member("b", journal_id=ID["d"])
    wiped.try_adopt_config_from_handshake(
        "a", hello("a", encode_raft_config("leads", CONFIG), empty=False)
    )
    wiped.activate_persisted_config()
    assert wiped.state is MembershipState.LEARNER
    a = bootstrapped("a", present="c")
    a.try_adopt_config_from_handshake("b", hello("b", journal_id=ID["d"]))
    assert not a.is_voter("b")
    assert "b" in a.voters  # the quorum size is unchanged, but b does not count towards it
    promoted = RaftConfiguration(
        9, 0, (member_entry("a"), member_entry("b", journal_id=ID["d"]), member_entry("c"))
    )
    for one in (a, wiped):
        assert one.adopt_newer_config(promoted)
        one.activate_persisted_config()
        assert one.is_voter("b")
    assert wiped.state is MembershipState.VOTER


def test_disconnected_member_does_not_count_as_voter():
    a = bootstrapped("a")
    assert a.is_voter("b")
    a.on_peer_disconnected("b")
    assert not a.is_voter("b")
    assert not a.is_connected("b")
    assert a.is_connected("a")


def test_node_absent_from_configuration_is_outsider():
    d = Membership("leads", "d", ID["d"], {**FILE, "d": "d.example:2107"}, b"")
    d.try_adopt_config_from_handshake(
        "a", hello("a", encode_raft_config("leads", CONFIG), empty=False)
    )
    d.activate_persisted_config()
    assert d.state is MembershipState.OUTSIDER
    assert not d.is_voter("d")
    assert d.member_names == ("a", "b", "c", "d")
    assert d.peer_addresses == FILE


def test_removed_member_is_outsider():
    c = bootstrapped("c")
    assert c.adopt_newer_config(RaftConfiguration(9, 0, (member_entry("a"), member_entry("b"))))
    c.activate_persisted_config()
    assert c.state is MembershipState.OUTSIDER
    assert not c.is_voter("c")


def test_configuration_that_is_not_newer_is_ignored():
    a = bootstrapped("a", RaftConfiguration(9, 0, CONFIG.members))
    assert not a.adopt_newer_config(RaftConfiguration(9, 0, CONFIG.members[:1]))
    assert not a.adopt_newer_config(RaftConfiguration(8, 0, CONFIG.members[:1]))
    a.activate_persisted_config()
    assert a.voters == {"a", "b", "c"}


def test_address_in_config_file_overrides_replicated_address():
    moved = RaftConfiguration(
        9,
        0,
        (
            member_entry("a"),
            ConfiguredMember("b", "elsewhere:1", ID["b"], 0),
            ConfiguredMember("d", "d:1", b"", 9),
        ),
    )
    a = bootstrapped("a", moved)
    assert a.peer_addresses == {"b": FILE["b"], "d": "d:1"}


def test_stored_configuration_survives_restart():
    a = member("a", encode_raft_config("leads", CONFIG))
    assert a.state is MembershipState.VOTER
    assert a.encoded_config == encode_raft_config("leads", CONFIG)
    assert not a.try_bootstrap()


def test_corrupt_stored_configuration_raises_error():
    with pytest.raises(CorruptDataError, match="membership record"):
        member("a", b"\xff")


# --- Dialing direction ---


def test_empty_node_dials_all_peers_in_config_file():
    """Existing members might not dial a node that returns with an empty disk."""
    assert [member(name).peers_to_dial for name in "abc"] == [{"b", "c"}, {"a", "c"}, {"a", "b"}]


def test_exactly_one_of_two_voters_dials_the_other():
    member_entries = (
        member_entry("a", since=9),
        member_entry("b"),
        member_entry("c"),
        ConfiguredMember("d", "d:1", ID["d"], 12),
    )
    config = RaftConfiguration(12, 0, member_entries)
    calls = {one: bootstrapped(one, config).peers_to_dial for one in "abcd"}
    for one in "abcd":
        for two in "abcd":
            if one < two:
                assert (two in calls[one]) != (one in calls[two])


def test_newer_member_dials_older_members():
    """They may not know about it yet."""
    config = RaftConfiguration(
        12, 0, (member_entry("a", since=9), member_entry("b"), member_entry("c"))
    )
    assert bootstrapped("a", config).peers_to_dial == {"b", "c"}
    assert bootstrapped("b", config).peers_to_dial == {"c"}


def test_learner_is_dialed_by_all_members():
    """It may not know that it was added."""
    config = RaftConfiguration(
        12, 0, (member_entry("a"), member_entry("b"), ConfiguredMember("d", "d:1", b"", 12))
    )
    assert "d" in bootstrapped("a", config).peers_to_dial
    assert "d" in bootstrapped("b", config).peers_to_dial


def test_removed_member_dials_all_members():
    """This lets it inform members that missed the removal."""
    assert bootstrapped(
        "c", RaftConfiguration(9, 0, (member_entry("a"), member_entry("b")))
    ).peers_to_dial == {"a", "b"}


# --- Next configuration change ---


def caught_up(*names):
    return lambda name: name in names


def test_no_change_while_all_journal_ids_match():
    assert bootstrapped("a").next_promotion_or_demotion(caught_up("a", "b", "c")) is None


def test_a_voter_with_another_journal_is_demoted_and_then_promoted():
    a = bootstrapped("a", RaftConfiguration(5, 0, CONFIG.members), present="c")
    a.try_adopt_config_from_handshake("b", hello("b", journal_id=ID["d"]))
    assert a.next_promotion_or_demotion(caught_up("b")) == DemoteVoter(name="b", after=5)
    a.adopt_newer_config(
        RaftConfiguration(
            9, 0, (member_entry("a"), member_entry("b", votes=False), member_entry("c"))
        )
    )
    a.activate_persisted_config()
    assert a.next_promotion_or_demotion(caught_up("b")) == PromoteLearner(
        name="b", journal_id=ID["d"], after=9
    )
    a.adopt_newer_config(
        RaftConfiguration(
            11, 0, (member_entry("a"), member_entry("b", journal_id=ID["d"]), member_entry("c"))
        )
    )
    a.activate_persisted_config()
    assert a.next_promotion_or_demotion(caught_up("b")) is None


def test_learner_is_promoted_only_when_caught_up():
    a = bootstrapped(
        "a",
        RaftConfiguration(
            9,
            0,
            (
                member_entry("a"),
                member_entry("b"),
                member_entry("c"),
                member_entry("d", votes=False),
            ),
        ),
    )
    a.try_adopt_config_from_handshake("d", hello("d"))
    assert a.next_promotion_or_demotion(caught_up("b", "c")) is None
    assert a.next_promotion_or_demotion(caught_up("d")) == PromoteLearner(
        name="d", journal_id=ID["d"], after=9
    )


def test_disconnected_learner_is_not_promoted():
    a = bootstrapped(
        "a",
        RaftConfiguration(
            9, 0, (member_entry("a"), member_entry("b"), member_entry("d", votes=False))
        ),
    )
    assert a.next_promotion_or_demotion(lambda _: True) is None


def test_only_one_of_two_pending_changes_is_chosen():
    a = bootstrapped(
        "a",
        RaftConfiguration(
            9, 0, (member_entry("a"), member_entry("b"), member_entry("c", votes=False))
        ),
        present="",
    )
    a.try_adopt_config_from_handshake("b", hello("b", journal_id=ID["d"]))
    a.try_adopt_config_from_handshake("c", hello("c"))
    assert a.next_promotion_or_demotion(lambda _: True) == DemoteVoter(name="b", after=9)


def test_no_demotion_before_bootstrap_entry_is_applied():
    """A change must name the previous one; an entry that names none would stop every node."""
    a = bootstrapped("a", CONFIG, present="")
    a.try_adopt_config_from_handshake("b", hello("b", journal_id=ID["d"]))
    assert CONFIG.index == 0
    assert a.next_promotion_or_demotion(lambda _: True) is None


# --- Encoding ---

member_entries = st.builds(
    ConfiguredMember,
    st.text(min_size=1, max_size=8),
    st.text(max_size=20),
    st.sampled_from([b"", *ID.values()]),
    st.integers(0, 2**53),
)
configs = st.builds(
    RaftConfiguration,
    st.integers(0, 2**53),
    st.integers(0, 2**53),
    st.lists(member_entries, max_size=6, unique_by=lambda one: one.name).map(
        lambda found: tuple(sorted(found, key=lambda one: one.name))
    ),
)


@given(configs)
def test_configuration_round_trips(config):
    assert decode_raft_config("leads", encode_raft_config("leads", config)) == config


def decodes_or_is_malformed(data):
    try:
        found = decode_raft_config("leads", data)
    except MalformedError:
        return
    assert decode_raft_config("leads", encode_raft_config("leads", found)) == found


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_as_configuration_or_are_malformed(data):
    decodes_or_is_malformed(data)


@given(configs, st.data())
def test_mutated_configuration_decodes_or_is_malformed(config, data):
    encoded = bytearray(encode_raft_config("leads", config))
    for _ in range(data.draw(st.integers(1, 4))):
        start = data.draw(st.integers(0, len(encoded)))
        encoded[start : start + data.draw(st.integers(0, 4))] = data.draw(st.binary(max_size=4))
    decodes_or_is_malformed(bytes(encoded))


def test_configuration_of_other_cluster_is_rejected():
    with pytest.raises(MalformedError, match="cluster 'other'; expected 'leads'"):
        decode_raft_config("leads", encode_raft_config("other", CONFIG))


def test_rebootstrap_index_is_known_before_log_is_read():
    """Other nodes' old data must not be mistaken for entries missing from this log."""
    learners = [member_entry(name, votes=False, since=7) for name in "bc"]
    restored = RaftConfiguration(7, 1, (member_entry("a", since=7), *learners))
    assert bootstrapped("a", restored).cluster_restored_at_index == 7
    assert bootstrapped("b", restored, journal_id=b"").cluster_restored_at_index == 0
    grown = RaftConfiguration(7, 1, (member_entry("a", since=2), *learners))
    for other in (CONFIG, RaftConfiguration(2, 1, (member_entry("a", since=2),)), grown):
        assert bootstrapped("a", other).cluster_restored_at_index == 0

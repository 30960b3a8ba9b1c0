"""Membership in the ledger: voters, learners and single-server changes."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.ledger.members import MemberState
from crowd.model.command import (
    MEMBERS_MAX,
    AcceptMessages,
    AddMember,
    ApplyConfig,
    DemoteVoter,
    OpenProposalSession,
    PromoteLearner,
    RemoveMember,
)
from tests.unit.ledger.history import History, route

JOURNALS = (b"1" * 16, b"2" * 16)


def change(history: History, kind, *fields) -> bool:
    """Apply a change based on the current configuration; return whether it took effect."""
    before = history.ledger.last_membership_change_index
    index = history.apply(kind(*fields, before))
    assert history.ledger.last_membership_change_index in {before, index}
    return history.ledger.last_membership_change_index == index


def test_member_is_added_promoted_demoted_and_removed():
    history = History()
    members = history.ledger.members
    assert change(history, AddMember, "d", "d:2104")
    joined = history.ledger.last_membership_change_index
    assert members["d"] == MemberState("d:2104", b"", joined)
    assert not members["d"].is_voter
    assert change(history, PromoteLearner, "d", JOURNALS[0])
    assert members["d"] == MemberState("d:2104", JOURNALS[0], joined)
    assert members["d"].is_voter
    assert change(history, DemoteVoter, "d")
    assert members["d"] == MemberState("d:2104", b"", joined)
    assert change(history, RemoveMember, "d")
    assert "d" not in members


def test_address_change_keeps_the_vote():
    history = History()
    joined = history.ledger.last_membership_change_index
    assert change(history, AddMember, "a", "elsewhere:2104")
    assert history.ledger.members["a"] == MemberState("elsewhere:2104", b"a" * 16, joined)


def test_change_based_on_a_stale_configuration_has_no_effect():
    history = History()
    seen = history.ledger.last_membership_change_index
    history.apply(AddMember("d", "d:2104", seen))
    before = history.ledger.snapshot_state()[3]
    for command in (
        AddMember("e", "e:2104", seen),
        PromoteLearner("d", JOURNALS[0], seen),
        DemoteVoter("a", seen),
        RemoveMember("a", seen),
        RemoveMember("a", history.ledger.applied_index + 1),
    ):
        history.apply(command)
    assert history.ledger.snapshot_state()[3] == before


def test_redundant_change_has_no_effect():
    history = History()
    assert not change(history, AddMember, "a", "a:2104")
    assert not change(history, PromoteLearner, "a", b"a" * 16)
    assert change(history, DemoteVoter, "a")
    assert not change(history, DemoteVoter, "a")


def test_voter_must_be_demoted_before_its_journal_id_changes():
    """D14: replacing a voter's journal would be two membership changes at once."""
    history = History()
    assert not change(history, PromoteLearner, "a", JOURNALS[0])
    assert change(history, DemoteVoter, "a")
    assert change(history, PromoteLearner, "a", JOURNALS[0])


def test_non_member_cannot_be_promoted_demoted_or_removed():
    history = History()
    assert not change(history, PromoteLearner, "z", JOURNALS[0])
    assert not change(history, DemoteVoter, "z")
    assert not change(history, RemoveMember, "z")


def test_last_voter_cannot_be_demoted_or_removed():
    history = History()
    assert change(history, RemoveMember, "c")
    assert change(history, DemoteVoter, "b")
    assert not change(history, DemoteVoter, "a")
    assert not change(history, RemoveMember, "a")
    assert change(history, PromoteLearner, "b", JOURNALS[0])
    assert change(history, RemoveMember, "a")


def test_member_count_is_limited():
    history = History()
    added = [change(history, AddMember, f"m{n}", "m:2104") for n in range(MEMBERS_MAX)]
    assert added == [True] * (MEMBERS_MAX - 3) + [False] * 3
    assert change(history, AddMember, "m0", "moved:2104")
    assert change(history, RemoveMember, "m1")
    assert change(history, AddMember, "another", "m:2104")


def test_removing_a_member_drops_its_sessions_and_file_hash():
    history = History()
    history.define(route("/x"), node="b")
    session, other = history.open("b"), history.open("a")
    history.accept(session, 1)
    assert change(history, RemoveMember, "b")
    ledger = history.ledger
    assert "b" not in ledger.config_hash_by_node
    assert not ledger.sessions.is_session_open(session)
    assert ledger.sessions.find_open_session("b", b"n" * 16) is None
    history.accept(session, 1)
    assert (ledger.last_position, ledger.refused) == (1, 1)
    history.apply(OpenProposalSession("b", b"m" * 16))
    history.apply(ApplyConfig("b", bytes(32), (route("/y"),), ()))
    assert ledger.sessions.find_open_session("b", b"m" * 16) is None
    assert ledger.route_id("/y") is None
    assert ledger.sessions.is_session_open(other)
    # A member that rejoins under the same name starts with fresh state.
    assert change(history, AddMember, "b", "b:2104")
    assert ledger.sessions.is_session_open(history.open("b"))


def test_learner_can_propose_messages_and_definitions():
    history = History()
    assert change(history, AddMember, "d", "d:2104")
    history.define(route("/x"), node="d")
    history.apply(AcceptMessages(history.open("d"), 1, 1, (1,), (b"",)))
    assert history.ledger.last_position == 1


NAME = st.sampled_from("abcd")
CHANGE = st.one_of(
    st.tuples(st.just(AddMember), NAME, st.sampled_from(["x:1", "y:1"])),
    st.tuples(st.just(PromoteLearner), NAME, st.sampled_from(JOURNALS)),
    st.tuples(st.just(DemoteVoter), NAME),
    st.tuples(st.just(RemoveMember), NAME),
)


@settings(deadline=None)
@given(st.lists(st.tuples(CHANGE, st.booleans()), max_size=30))
def test_membership_matches_a_dictionary_model(changes):
    history = History()
    model = {name: (f"{name}:2104", name.encode() * 16) for name in "abc"}
    last = history.ledger.last_membership_change_index
    for (kind, name, *rest), is_late in changes:
        index = history.apply(kind(name, *rest, last - 1 if is_late else last))
        known, after = model.get(name), dict(model)
        if kind is AddMember:
            after[name] = (rest[0], known[1] if known else b"")
        elif kind is PromoteLearner and known and not known[1]:
            after[name] = (known[0], rest[0])
        elif kind is DemoteVoter and known:
            after[name] = (known[0], b"")
        elif kind is RemoveMember:
            after.pop(name, None)
        if not is_late and after != model and any(journal for _, journal in after.values()):
            model, last = after, index
        assert history.ledger.last_membership_change_index == last
        assert {n: (m.address, m.journal_id) for n, m in history.ledger.members.items()} == model

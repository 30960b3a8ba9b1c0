"""The order in which a majority reinstates a grant does not matter."""

from __future__ import annotations

import pytest

from crowd.model.access import AccessChange
from crowd.node.revocations import Revocation


def revoked(members):
    state = Revocation(frozenset(members))
    for revision, has in ((1, True), (2, False)):
        for each in members:
            state.apply(0, AccessChange(each, revision - 1, revision), has=has, lacks=not has)
    return state


@pytest.mark.parametrize("members", ["ab", "abc"])
@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize(("baseline", "remains"), [(2, False), (1, True), (0, True)])
def test_outdated_member_counts_if_it_had_loaded_the_removal(members, order, baseline, remains):
    edits = {"a": AccessChange("a", baseline, 3, is_outdated=True), "b": AccessChange("b", 2, 3)}
    state = revoked(members)
    for each in order:
        assert state.is_in_force
        state.apply(0, edits[each], has=True, lacks=False)
    assert state.is_in_force == remains

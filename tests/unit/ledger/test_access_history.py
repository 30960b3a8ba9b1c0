"""The access history stays within its limits, and always has each member's current file."""

from __future__ import annotations

from crowd.ledger.access_history import HISTORY_BYTES_MAX, AccessHistory
from crowd.model.access import ACCESS_CHANGES_MAX, CREDENTIAL, AccessChange, group_rules
from crowd.model.codec import pack


def rules(*keys, path="/k"):
    return {(path, CREDENTIAL, each) for each in (b"", *(b"%d" % x for x in keys))}


def record(history, names, each):
    for name in names:
        history.record_file(AccessChange(name, 1, 1), group_rules(each))
        assert history.rules_of(name) == each


def test_oldest_changes_are_forgotten_except_the_file_of_an_absent_member():
    history = AccessHistory()
    record(history, "c", rules(9))
    record(history, "a", rules(8))
    for number in range(ACCESS_CHANGES_MAX):
        record(history, "a", rules(number % 2))
    assert ACCESS_CHANGES_MAX * 3 // 4 <= len(history.changes) <= ACCESS_CHANGES_MAX
    assert history.masks.keys() == rules(0, 1, 9)
    assert history.rules_of("c") == rules(9)
    assert AccessHistory(history.changes, history.rules_by_mask()).masks == history.masks


def test_size_is_limited():
    history = AccessHistory()
    for number in range(12):
        paths = (f"/{number}/{each:0999}" for each in range(500))
        record(history, "a", {x for path in paths for x in rules(path=path)})
        assert len(pack(history.rules_by_mask())) <= HISTORY_BYTES_MAX * 1.01
    assert 1 < len(history.changes) < 12


def test_new_keys_use_up_no_changes_but_a_returning_one_does():
    history = AccessHistory()
    for count in range(1, 5):
        record(history, "abcc", rules(*range(count)))
    assert len(history.changes) == 3
    record(history, "abc", rules(0))
    record(history, "abc", rules(0, 1))
    assert len(history.changes) == 9

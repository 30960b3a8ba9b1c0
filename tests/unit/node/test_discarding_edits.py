"""An edit that can discard accepted messages or their fields is never silent."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs, formatEvent

from tests.unit.delivery.test_old_layouts import PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_reload import Node
from tests.unit.node.test_revisions import RESTART, roll_out, start

ID = 'transform.id = "json:/id"\n'
BOTH = ID + 'transform.mail = "json:/mail"'
WARNING = "consumer crm can lose messages or parts of them"
pytestmark = pytest.mark.parametrize(
    ("old", "new", "discards"),
    [
        (BOTH, ID, True),
        ("", 'backlog_messages = 5\nwhen_full = "skip"', True),
        ("", 'dead_letter.max_age = "1 h"', True),
        (ID, BOTH, False),
        ('backlog_messages = 5\nwhen_full = "skip"', "", False),
        ("", "backlog_messages = 5", False),
    ],
)


def test_reload_warns(tmp_path, old, new, discards):
    (file := tmp_path / "node.toml").write_text(PLAIN + crm(old))
    node = Node(file)
    file.write_text(PLAIN + crm(new))
    assert any(WARNING in text for _, text in node.reload_and_log()) == discards


def test_every_member_warns_after_a_restart(old, new, discards):
    cluster = start(PLAIN + crm(old))
    with capturedLogs() as events:
        roll_out(cluster, PLAIN + crm(new), "a", RESTART)
    assert sum(WARNING in formatEvent(each) for each in events) == 3 * discards

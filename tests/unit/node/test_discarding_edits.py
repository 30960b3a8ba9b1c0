"""An edit that can discard accepted messages or their fields is never silent."""

from __future__ import annotations

import os

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.cli import main
from crowd.node.config_edits import digest_tables
from crowd.node.discarding_edits import discarding_edit_notes
from tests.unit.delivery.test_old_layouts import PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_reload import FILE
from tests.unit.node.test_reload_result import node  # noqa: F401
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


def test_reload_warns(node, capsys, old, new, discards):  # noqa: F811
    for options in (old, new):
        capsys.readouterr()
        node.reload.path.write_text(FILE + crm(options, name="other") + "\n# end")
        assert main(["reload", str(os.getpid())]) == 0
    assert ("can discard messages" in capsys.readouterr().err) == discards


def test_check_names_the_option(old, new, discards):
    before, after = (parse(PLAIN + crm(each)) for each in (old, new))
    may_discard = discards or bool(old)  # digests do not show the direction of a change
    assert any(discarding_edit_notes(digest_tables(before), after)) == may_discard
    assert not any(discarding_edit_notes(digest_tables(after), after))


def test_every_member_warns_after_a_restart(old, new, discards):
    cluster = start(PLAIN + crm(old))
    with capturedLogs() as events:
        roll_out(cluster, PLAIN + crm(new), "a", RESTART)
    assert sum(WARNING in formatEvent(each) for each in events) == 3 * discards

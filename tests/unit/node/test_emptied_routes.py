"""An empty list of routes selects all of them, so deleting its last route is reported."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs

from crowd.config.loader import load_file
from crowd.node.file_notes import upgrade_notes
from tests.unit.node.test_kept_keys import Node, check
from tests.unit.node.test_route_edits import route, table

ROUTES = route("/a") + route("/b")
LISTED, EMPTY = 'routes = ["/a"]', "routes = []"


@pytest.mark.parametrize(
    ("before", "after", "is_warned"),
    [
        (LISTED, EMPTY, True),
        (LISTED, "", True),
        (LISTED, 'routes = ["/b"]', False),
        ("", EMPTY, False),
        (EMPTY, f"{EMPTY}\nconcurrency = 2", False),
    ],
)
@pytest.mark.parametrize("kept", [ROUTES, route("/b")], ids=["route kept", "route deleted"])
def test_only_the_edit_that_empties_the_list_is_reported(tmp_path, before, after, is_warned, kept):
    last, text = ROUTES + table(before), f"{kept}{table(after)}\n# end"
    node = Node(tmp_path, last)
    with capturedLogs() as events:
        node.reload(text)
    check(tmp_path, text, last)
    notes = upgrade_notes(load_file(tmp_path / "node.toml"))
    for texts in (notes, [each.get("warning", "") for each in events]):
        assert sum("`routes = []`" in each for each in texts) == is_warned

"""A member that missed several edits serves the current file, as the others do.

Each edit passed the guards on its own. Their sum may look like one edit that a guard refuses.
"""

from __future__ import annotations

import pytest

from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import roll_out, start

FIRST = {"keys": [1], "name": "erp", "has_audit": True}


def render(values):
    digests = [str(each) * 64 for each in values["keys"]]
    text = f'[[route]]\npath = "/o"\nkey = [{{ name = "shop", sha256 = {digests} }}]\n'
    text += f'[[consumer]]\nname = "{values["name"]}"\nurl = "http://erp"\nroutes = ["/o"]\n'
    if values["has_audit"]:
        text += '[[consumer]]\nname = "audit"\nurl = "http://audit"\nroutes = ["/o"]\n'
    return text + "# end\n"


@pytest.mark.parametrize("is_wiped", [False, True])
@pytest.mark.parametrize(
    "edits",
    [
        [{"keys": [1, 2]}, {"name": "orders"}],
        [{"name": "orders"}, {"keys": [2]}],
        [{"keys": [1, 2]}, {"has_audit": False}],
    ],
    ids=str,
)
def test_member_serves_the_file_in_force_after_missed_edits(edits, is_wiped):
    cluster = start(render(FIRST))
    cluster.crash("c")
    values = FIRST
    for edit in edits:
        values = values | edit
        assert not objection(cluster.sync(), render(values))
        roll_out(cluster, render(values), "ab")
    cluster.files["c"] = render(values)
    if is_wiped:
        cluster.wipe("c")
    assert not refused(cluster.start("c").run(5), "c")
    assert cluster.is_applied("c")


def test_same_edits_in_one_file_are_refused():
    both = render(FIRST | {"keys": [1, 2], "name": "orders"})
    assert "admits more on /o" in objection(start(render(FIRST)), both)


def test_one_member_does_not_excuse_the_others():
    both = render(FIRST | {"keys": [1, 2], "has_audit": False})
    cluster = roll_out(start(render(FIRST)), render(FIRST | {"keys": [1, 2]}), "a")
    assert "takes it from consumer audit" in objection(roll_out(cluster, both, "a"), both, "b")


def test_renamed_consumer_can_be_edited_while_a_member_has_its_old_name():
    def file(name, *shops):
        table = f'name = "{name}"\nurl = "http://crm"\nfilter = {{ "json:/shop" = {[*shops]} }}'
        return f'[[route]]\npath = "/o"\n[[consumer]]\n{table}\n# end\n'

    cluster = start(file("crm", "a"))
    cluster.crash("c")
    for text in (file("sales", "a"), file("sales", "a", "b"), file("sales", "a", "b", "c")):
        assert not objection(cluster.sync(), text)
        roll_out(cluster, text, "ab")
    cluster.files["c"] = text
    assert not refused(cluster.start("c").run(5), "c")

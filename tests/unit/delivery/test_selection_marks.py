"""A filter or transform is final for the messages of a file that has it."""

from __future__ import annotations

import pytest

from crowd.config.selection_marks import MARKED_CONSUMERS_MAX, is_stored_for, selection_marks
from crowd.model.client_identity import hash_user
from crowd.model.command import AddMember
from crowd.model.message import SELECTION_HEADER, decode_message
from tests.unit.delivery.rig import stored
from tests.unit.delivery.test_old_layouts import BULK, PLAIN, Stored
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.configured_cluster import parse

HR, QA = (f'exclude."json:/org" = "{each}"\n' for each in ("hr", "qa"))
OTHER = PLAIN.replace("/in", "/other")


def admitted_by(text, org=b"qa"):
    mark = SELECTION_HEADER, selection_marks(parse(text))["/in"]
    return stored(b'{"org": "%b"}' % org, b"/in", (mark,))


def outcome(old, new, message, lagging=""):
    """Accept a message that was received while `new` replaced `old`. The `lagging` members keep `old`."""
    stage = Stored(old, "delivered")
    for member in lagging:
        stage.cluster.append(AddMember(member, f"{member}:1", after=2))
        stage.load(old, member=member)
    stage.load(new)
    stage.accept(message, route=stage.ledger.route_id("/in"))
    if stage.ledger.dead_letters.has_message(1, 3):
        return "dead"
    return "delivered" if stage.positions() == [3] else stage.ledger.final_outcome(1, 3)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (PLAIN + OTHER + crm(HR), PLAIN + crm(QA), "filtered"),
        (PLAIN + OTHER + crm(QA), PLAIN + crm(HR), "delivered"),
        (
            PLAIN + crm('transform.x = "json:/e"'),
            BULK + crm('transform.x = "json:/org"'),
            "delivered",
        ),
        (PLAIN + crm('transform.x = "json:/e"'), BULK + crm(), "delivered"),
        (PLAIN + crm(QA), PLAIN + "content.json = true" + crm(), "delivered"),
        (
            PLAIN + OTHER + crm('filter."json:/to" = "qa"'),
            BULK + crm('filter."json:/org" = "qa"'),
            "delivered",
        ),
    ],
    ids=[
        "new exclusion",
        "replaced exclusion",
        "transform",
        "no transform",
        "no exclusion",
        "filter",
    ],
)
def test_rollout_keeps_only_the_messages_of_another_or_unknown_file(old, new, expected):
    assert outcome(old, new, admitted_by(new)) == expected
    assert outcome(old, new, admitted_by(old)) == "dead"
    assert outcome(old, new, stored(b'{"org": "qa"}', b"/in")) == "dead"


@pytest.mark.parametrize(
    ("selection", "expected"),
    [("", "dead"), (HR, "dead"), (QA, "filtered")],
    ids=["no filter", "another filter", "the former filter"],
)
def test_former_filter_drops_a_late_message_only_if_its_own_file_had_it(selection, expected):
    """A partitioned member's batch can be committed after two edits that it has not seen."""
    old, new = PLAIN + OTHER + crm(QA), PLAIN + OTHER + crm('routes = ["/other"]')
    assert outcome(old, new, admitted_by(PLAIN + crm(selection)), lagging="b") == expected


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        (crm(QA + 'timeout = "1 s"'), True),
        (crm(HR), False),
        (crm(QA, name="other"), False),
        (crm(QA + 'default_charset = "latin1"'), False),
        (crm(QA + 'transform.x = "json:/org"'), False),
        (crm(QA + 'routes = ["/other"]'), False),
    ],
)
def test_mark_is_for_one_selection_of_a_subscriber(table, expected):
    message = decode_message(admitted_by(PLAIN + OTHER + table))
    assert is_stored_for(message, parse(PLAIN + crm(QA)).consumers[0]) == expected


def test_size_is_limited():
    assert selection_marks(parse(PLAIN + crm())) == {"/in": b""}
    many = "".join(crm(QA, f"c{n}", f"c{n}") for n in range(MARKED_CONSUMERS_MAX + 1))
    assert len(selection_marks(parse(PLAIN + many))["/in"]) == 8 * MARKED_CONSUMERS_MAX


def test_retry_may_have_another_mark():
    assert hash_user([(SELECTION_HEADER, b"a")]) == hash_user([])

"""A stored message does not pass an `exclude` that is written for another layout of its route."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.cli import main
from crowd.ledger import route_layouts
from crowd.ledger.message_status import message_status_of
from crowd.model.command import PauseOrResumeConsumer, PurgeDeadLetters, ReplayDeadLetters
from tests.unit.delivery.rig import stored
from tests.unit.delivery.test_old_messages import Edited, crm
from tests.unit.node.test_diverted_routes import replay_all
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_route_edits import keys

PLAIN = '[[route]]\npath = "/in"\n'
BULK = PLAIN + 'bulk = "json:/e"\n'
CLAIM = PLAIN + (
    'jwt.jwks_url = "https://id.example/keys"\njwt.issuer = "i"\njwt.audience = "a"\n'
    'jwt.claim_to_headers.org = "Crowd-Claim-Org"\n'
)
WHOLE, SPLIT = 'exclude."json:/e/*/org" = "hr"', 'exclude."json:/org" = "hr"'
ORG = 'exclude."header:Crowd-Claim-Org" = "hr"'
each_edit = pytest.mark.parametrize(
    ("old", "new"),
    [
        (PLAIN + crm(WHOLE), BULK + crm(SPLIT)),
        (CLAIM + crm(ORG), (CLAIM + crm(ORG)).replace("-Org", "-Tenant")),
        (PLAIN + crm(WHOLE), BULK.replace("/in", "/v2") + crm(SPLIT)),
        (PLAIN.replace("in", "<x>") + crm(WHOLE), PLAIN.replace("in", "<x>") + BULK + crm(SPLIT)),
    ],
    ids=["bulk", "claim", "renamed route", "more specific route"],
)


class Stored(Edited):
    def post(self, *names):
        for each in map(str.encode, names):
            message = stored(
                b'{"e": [{"org": "%b"}]}' % each, b"/in", ((b"Crowd-Claim-Org", each),)
            )
            self.accept(message, route=self._route)


@each_edit
def test_replay_repeats_only_what_the_consumer_has_received(old, new):
    Stored(old, "delivered").load(new).assert_hr_needs_force()


def test_purged_dead_letter_does_not_count_as_received():
    stage = Stored(PLAIN + crm(), "dead")
    stage.cluster.append(PurgeDeadLetters("operator", (1, 2)))
    stage.state = "delivered"  # so that `send` replays the log
    assert stage.load(BULK + crm(SPLIT)).send() == []
    assert (replay_all(stage, force=True), stage.received()) == ("", [1, 2])


@pytest.mark.parametrize(
    ("host", "options", "repeated"),
    [
        ("audit", "", []),
        ("crm", 'transform.n = "json:/e/0/org"', []),
        ("crm", "on_status.success = [409]", []),
        ("crm", "", [1, 2]),
    ],
)
def test_dead_letter_that_went_elsewhere_does_not_count_as_received(host, options, repeated):
    other = crm(f'routes = ["/o"]\n{options}', host, "audit") + '[[route]]\npath = "/o"\n'
    stage = Stored(PLAIN + crm() + other, "dead")
    stage.cluster.append(ReplayDeadLetters(2, (1, 2)))
    stage.node.pass_s(5)
    assert sorted(stage.positions("audit")) == [1, 2]
    assert message_status_of(stage.ledger, 1).state == ("delivered" if repeated else "settled")
    stage.state = "delivered"  # so that `send` replays the log
    assert stage.load(BULK + crm(SPLIT) + other).send() == repeated


@each_edit
def test_backlog_that_passed_its_own_exclusion_is_delivered(old, new):
    assert Stored(old, "pending").load(new).send() == [2]


@each_edit
def test_new_consumer_gets_no_old_message_unasked(old, new):
    table = new[new.index("[[consumer]]") :].replace("crm", "new") + 'from = "earliest"\n'
    stage = Stored(old, "pending").load(new, new + table)
    stage.send()
    assert stage.positions("new") == []
    assert stage.ledger.dead_letters.counts_by_state(2)["dead"] == 2


@pytest.mark.parametrize("state", ["pending", "dead"])
def test_first_exclusion_cannot_judge_earlier_messages(state):
    stage = Stored(PLAIN + crm(), state).load(BULK + crm(), BULK + crm(SPLIT))
    assert stage.send() == []
    assert (replay_all(stage, force=True), stage.received()) == ("", [1, 2])


@pytest.mark.parametrize("state", ["pending", "dead", "delivered"])
@pytest.mark.parametrize(
    "text",
    [
        BULK + crm('exclude."header:X-Other" = "hr"'),
        BULK + crm(SPLIT + '\nexclude."query:a" = "b"'),
        PLAIN + BULK.replace("/in", "/other") + crm(SPLIT),
        CLAIM + crm(SPLIT),
    ],
    ids=["another value", "another condition fails", "another route", "another setting"],
)
def test_other_edits_keep_nothing(text, state):
    assert Stored(PLAIN + crm(), state).load(text).send() == [1, 2]


def test_later_messages_are_delivered():
    stage = Stored(PLAIN + crm(), "pending").load(BULK + crm(SPLIT))
    stage.cluster.append(PauseOrResumeConsumer(1, "resume"))
    stage.post("shop")
    assert stage.send() == [3]


def test_forgotten_layout_may_differ_in_any_value(monkeypatch):
    monkeypatch.setattr(route_layouts, "FORMER_LAYOUTS_MAX", 1)
    stage = Stored(PLAIN + crm(), "pending").load(BULK + crm(), CLAIM + crm())
    layouts = restored(stage.ledger).route_layouts
    assert (len(layouts.uses), layouts.forgotten_through) == (2, 2)
    assert stage.load(CLAIM + crm('exclude."header:X-Other" = "hr"')).send() == []


def test_check_notes_the_restriction(tmp_path, capsys):
    check(tmp_path, PLAIN + crm(WHOLE), BULK + crm(SPLIT))
    main(["check", str(tmp_path / "node.toml")])
    assert "stored messages need `crowd dlq replay --force`" in capsys.readouterr().err


def test_anonymous_message_may_be_an_excluded_producers():
    stage = Stored(PLAIN + crm(ORG), "delivered")
    stage.load(
        keys(hr=1).replace("/k", "/in") + crm('exclude.producer = "hr"')
    ).assert_hr_needs_force()


def test_route_counts_as_replaced_while_another_member_has_it():
    stage = Stored(PLAIN + crm(), "pending")
    layouts = stage.ledger.route_layouts
    stage.load(BULK.replace("/in", "/v2") + crm(SPLIT))
    layouts.uses = (replace(layouts.uses[0], members=("b",)), *layouts.uses[1:])
    assert stage.send() == []


ADAPTED = 'transform = { org = "json:/org", rest = "json:/e" }'


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ('transform.org = "json:/e/*/org"', ADAPTED, []),
        ("", ADAPTED, []),
        (ADAPTED, ADAPTED, [1, 2]),
        ('transform.rest = "json:/e"', "", []),
    ],
    ids=["adapted", "added", "unchanged", "removed"],
)
def test_transform_for_items_omits_nothing_of_a_batch(old, new, expected):
    stage = Stored(PLAIN + crm(old), "pending").load(BULK + crm(new))
    assert stage.send() == expected
    assert (replay_all(stage, force=True), stage.received()) == ("", [1, 2])


@pytest.mark.parametrize(("new", "expected"), [(ADAPTED, []), ('transform.e = "json:/e"', [1, 2])])
def test_later_transform_needs_every_value(new, expected):
    stage = Stored(PLAIN + crm(), "pending").load(BULK + crm(), BULK + crm(new))
    assert restored(stage.ledger).route_layouts.transforms == stage.ledger.route_layouts.transforms
    assert stage.send() == expected


def test_later_destination_keeps_an_unchanged_transform():
    stage = Stored(PLAIN + crm(ADAPTED), "pending")
    assert stage.load(BULK + crm(ADAPTED), BULK + crm(ADAPTED, "other")).send() == [1, 2]


def test_transform_may_gain_a_claim_but_not_follow_its_header():
    old = CLAIM + crm('transform.org = "header:Crowd-Claim-Org"')
    more = old.replace(CLAIM, CLAIM + 'jwt.claim_to_headers.plan = "Crowd-Claim-Plan"\n')
    more += 'transform.plan = "header:Crowd-Claim-Plan"'
    assert Stored(old, "pending").load(more).send() == [1, 2]
    assert Stored(old, "pending").load(old.replace("-Org", "-Tenant")).send() == []


def test_adapted_transform_may_not_fit_a_forgotten_layout(monkeypatch):
    monkeypatch.setattr(route_layouts, "FORMER_LAYOUTS_MAX", 1)
    stage = Stored(PLAIN + crm(), "pending").load(BULK + crm(ADAPTED))
    assert stage.load(BULK + 'methods = ["PUT"]' + crm(ADAPTED)).send() == []

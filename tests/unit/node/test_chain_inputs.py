"""No edit of a chain's first route makes a later consumer misread the value that it is passed."""

from __future__ import annotations

from hashlib import sha256

import pytest

from crowd.cli import main
from crowd.model.errors import ChangeRefusedError
from tests.unit.node.test_chain_edits import chain
from tests.unit.node.test_chain_forms import EVENT
from tests.unit.node.test_chain_links import deliver, drain, tables_of
from tests.unit.node.test_combined_filters import admin_of
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import roll_out, start

WHO = 'transform.who = "producer"\n'
BULK = 'bulk = "json:/batch"\n'
ITEM, BOTH = (
    'exclude."json:/tier" = "x"\n',
    'exclude = [{"json:/tier" = "x"}, {"json:/batch/*/tier" = "x"}]\n',
)


def file(route, sender, reader, hops=1):
    text = chain("", reader, hops=hops).replace('path = "/in"\n', f'path = "/in"\n{route}')
    return text.replace('["/in"]\npath = "/0"\n', f'["/in"]\npath = "/0"\n{sender}')


def keys(**secrets):
    tables = (
        f'{{name = "{name}", sha256 = "{sha256(each.encode()).hexdigest()}"}}'
        for name, each in secrets.items()
    )
    return f"key = [{', '.join(tables)}]\n"


OLD_KEYS, RENAMED = keys(shop="1", staging="2"), keys(shop="1", preprod="2")


@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize(
    ("sender", "selector"),
    [(WHO, "json:/who"), ('format = "cloudevents-structured"\n', "json:/crowdproducer")],
)
def test_renamed_producer_needs_both_names(sender, selector, option, hops):
    def text(route, *names):
        return file(route, sender, f'{option}."{selector}" = {list(names)}\n', hops)

    cluster = start(text(OLD_KEYS, "staging"))
    for name in "staging", "preprod":
        assert "staging may become preprod on /in" in objection(cluster, text(RENAMED, name))
    assert not objection(cluster, text(RENAMED, "staging", "preprod"))


@pytest.mark.parametrize(
    "route",
    [
        keys(store="1", staging="2"),
        keys(shop="1", staging="3"),
        keys(shop="1"),
        keys(shop="1", staging="2", new="3"),
    ],
    ids=["another is renamed", "rotated", "revoked", "added"],
)
def test_other_changes_of_keys_are_accepted(route):
    reader = 'exclude."json:/who" = "staging"\n'
    assert not objection(start(file(OLD_KEYS, WHO, reader)), file(route, WHO, reader))


@pytest.mark.parametrize(
    "reader", ['exclude."json:/who" = "staging"\n', 'exclude.producer = "stag*"\n']
)
def test_name_that_is_not_passed_on_may_change(reader):
    assert not objection(start(file(OLD_KEYS, "", reader)), file(RENAMED, "", reader))


def test_route_is_not_opened_under_an_exclusion_by_name():
    reader = 'exclude."json:/who" = "staging"\n'
    cluster = start(file(OLD_KEYS, WHO, reader))
    assert "staging may become anonymous" in objection(cluster, file("", WHO, reader))


@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.parametrize(("old", "new"), [(BULK, ""), ("", BULK)])
def test_other_bulk_needs_an_edit_that_keeps_the_old_form(old, new, hops):
    cluster = start(file(old, "", ITEM, hops))
    for reader in ITEM, ITEM.replace("/tier", "/batch/*/tier"):
        assert "changes json:/tier on /in" in objection(cluster, file(new, "", reader, hops))
    edited = file(new, "", BOTH, hops)
    assert not objection(cluster, edited)
    roll_out(cluster, edited)


def test_edit_that_a_command_has_applied_still_confirms():
    edited = file("", "", BOTH)
    cluster = start(file(BULK, "", ITEM))
    assert not objection(cluster.apply(edited), edited)


def test_later_transform_keeps_its_fields():
    reader = 'transform.tier = "json:/tier"\n'
    assert "whose `transform`" in objection(start(file(BULK, "", reader)), file("", "", reader))


def test_header_is_not_affected_by_bulk():
    reader = 'exclude."header:X-Tier" = "x"\n'
    assert not objection(start(file(BULK, "", reader)), file("", "", reader))


def test_renamed_route_keeps_its_bulk():
    cluster = start(file(BULK, "", ITEM))
    assert "on /new" in objection(cluster, file("", "", ITEM).replace('"/in"', '"/new"'))
    assert not objection(cluster, file(BULK, "", ITEM).replace('"/in"', '"/new"'))


def test_more_specific_route_keeps_a_variable():
    old = file("", 'transform.shop = "path:shop"\n', 'exclude."json:/shop" = "a"\n')
    old = old.replace('"/in"', '"/in/<shop>"')
    new = '[[route]]\npath = "/in/a"\n' + old.replace('["/in/<shop>"]', '["/in/<shop>", "/in/a"]')
    assert "changes path:shop on /in/a" in objection(start(old), new)


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_another_table_does_not_hide_the_name(option):
    sender = WHO + 'transform.tier = "json:/tier"\n'
    reader = f'{option} = [{{"json:/who" = "staging"}}, {{"json:/tier" = "x"}}]\n'
    assert "may become" in objection(
        start(file(OLD_KEYS, sender, reader)), file(RENAMED, sender, reader)
    )


@pytest.mark.parametrize("is_hidden", [False, True])
@pytest.mark.parametrize(("route", "sender"), [("", ""), (BULK, 'transform.id = "json:/id"\n')])
def test_renamed_second_route_does_not_hide_the_reader(route, sender, is_hidden):
    def text(*parts):
        found = file(*parts, ITEM)
        return found.replace('["/in"]\npath = "/0"', '["/in"]\npath = "/x"') if is_hidden else found

    cluster = start(text(BULK, ""))
    deliver(cluster, "first", "/0")
    drain(cluster, "first")
    assert not objection(cluster, text(BULK, "").replace('"/0"', '"/9"'))
    assert "json:/tier" in objection(cluster, text(route, sender).replace('"/0"', '"/9"'))


def claim(name, header):
    claims = f'claim_to_headers = {{{name} = "Crowd-Claim-{header}"}}'
    return f'jwt = {{issuer = "https://idp.example", audience = "x", {claims}}}\n'


@pytest.mark.parametrize(
    ("sender", "field"),
    [('transform.a = "header:Crowd-Claim-Org-Id"\n', "a"), (EVENT, "crowdclaimorgid")],
)
def test_header_does_not_get_another_claim(sender, field):
    old, new = (
        file(claim(x, "Org-Id"), sender, f'exclude."json:/{field}" = "x"\n')
        for x in ("org", "team")
    )
    assert "changes header:crowd-claim-org-id" in objection(start(old), new)


def test_sender_may_adapt_in_place_of_the_reader():
    old, new = (
        file(claim("tier", x), f'transform.tier = "header:Crowd-Claim-{x}"\n', ITEM) for x in "AB"
    )
    assert not objection(start(old), new)


@pytest.mark.parametrize(
    ("old", "new", "sender", "key"), [(BULK, "", "", "id"), (OLD_KEYS, RENAMED, WHO, "who")]
)
def test_ordering_key_changes_only_under_a_total_order(old, new, sender, key):
    reader = f'order = "json:/{key}"\n'
    cluster = start(file(old, sender, reader))
    assert 'order = "all"' in objection(cluster, file(new, sender, reader))
    assert not objection(cluster, file(new, sender, 'order = "all"\n'))


def test_name_is_followed_through_a_second_transform():
    def text(route):
        found = file(route, WHO, 'exclude."json:/p" = "staging"\n', hops=2)
        return found.replace('"/1"\n[[consumer]]', '"/1"\ntransform.p = "json:/who"\n[[consumer]]')

    assert "staging may become preprod" in objection(start(text(OLD_KEYS)), text(RENAMED))


def test_edit_of_the_reader_does_not_confirm_a_claim_that_it_no_longer_gets():
    sender = 'transform.tier = "header:Crowd-Claim-A"\n'
    cluster = start(file(claim("tier", "A"), sender, ITEM))
    reader = 'exclude = [{"json:/tier" = "x"}, {"json:/b" = "x"}]\n'
    assert "route /in does not supply" in objection(
        cluster, file(claim("tier", "B"), sender, reader)
    )
    sender += 'transform.b = "header:Crowd-Claim-B"\n'
    assert not objection(cluster, file(claim("tier", "B"), sender, reader))


def test_sender_does_not_switch_to_a_claim_before_its_route():
    old, new = (
        file(claim("tier", "A"), f'transform.tier = "header:Crowd-Claim-{x}"\n', ITEM) for x in "AB"
    )
    cluster = start(old)
    assert "route /in does not supply header:crowd-claim-b" in objection(cluster, new)
    with pytest.raises(ChangeRefusedError, match="does not supply"):
        admin_of(cluster).propose_definitions(tables_of(new, "first"))
    assert not objection(cluster.apply(new), new.replace('"Crowd-Claim-A"', '"Crowd-Claim-B"'))


def test_claim_header_is_renamed_as_the_refusal_says():
    def text(header, fields, reader):
        return file(
            claim("tier", header),
            "".join(f'transform.{x} = "header:Crowd-Claim-{x}"\n' for x in fields),
            reader,
        )

    first, both = 'exclude."json:/A" = "x"\n', 'exclude = [{"json:/A" = "x"}, {"json:/B" = "x"}]\n'
    cluster = start(text("A", "A", first))
    assert "to separate fields" in objection(cluster, text("B", "A", first))
    confirmed = both.replace('"x"}]', '["x", "unused"]}]')
    for step in ("A", "AB", both), ("B", "AB", confirmed), ("B", "B", first.replace("A", "B")):
        assert not objection(cluster, text(*step))
        roll_out(cluster, text(*step))


@pytest.mark.parametrize(
    ("value", "route", "path", "other", "reason"),
    [
        ("header:Crowd-Claim-A", claim("tier", "A"), "/eu/<shop>", claim("tier", "A"), ""),
        (
            "header:Crowd-Claim-A",
            claim("tier", "A"),
            "/eu/<shop>",
            claim("tier", "B"),
            "does not supply",
        ),
        ("path:shop", "", "/eu/<shop>", "", ""),
        ("path:shop", "", "/eu/<store>", "", "does not supply"),
        ("producer", keys(x="1"), "/eu", keys(other="2"), ""),
        ("producer", keys(x="1"), "/eu", keys(other="1"), "x is other on /eu"),
    ],
)
def test_added_route_supplies_what_a_later_filter_reads(value, route, path, other, reason):
    old = file(route, f'transform.tier = "{value}"\n', ITEM).replace('"/in"', '"/in/<shop>"')
    new = f'[[route]]\npath = "{path}"\n{other}' + old.replace(
        '["/in/<shop>"]', f'["/in/<shop>", "{path}"]'
    )
    found = objection(start(old), new)
    assert (reason in found, bool(found)) == (True, bool(reason))


def test_route_and_variable_are_renamed_together_with_the_transform():
    old = file("", 'transform.tier = "path:shop"\n', ITEM).replace('"/in"', '"/in/<shop>"')
    assert not objection(start(old), old.replace("shop", "store"))


def excluding(*names):
    return f'exclude."json:/who" = {list(names)}\n'


STEPS = {
    "rename": [
        (OLD_KEYS, WHO, excluding("staging")),
        (RENAMED, WHO, excluding("staging", "preprod")),
        (RENAMED, WHO, excluding("preprod")),
    ],
    "revocation": [
        (OLD_KEYS, WHO, excluding("staging")),
        (keys(shop="1"), WHO, excluding("staging")),
        (keys(shop="1"), WHO, ""),
    ],
    "bulk": [(BULK, "", ITEM), ("", "", BOTH), ("", "", ITEM.replace("/tier", "/batch/*/tier"))],
}


@pytest.mark.parametrize("hops", [1, 2])
@pytest.mark.parametrize("edit", STEPS)
def test_old_form_is_read_until_every_member_and_sender_has_passed_the_edit(edit, hops):
    old, both, new = (file(*each, hops) for each in STEPS[edit])
    cluster = start(old)
    assert objection(cluster, new)
    cluster.post(cluster.leader, route=cluster.ledger.route_id("/in"))
    cluster.run(0.3).reload("a", both).sync()
    assert "the last accepted file of member b has" in objection(cluster, new)
    assert "first has a backlog from before" in objection(roll_out(cluster, both), new)
    deliver(cluster, "first", "/0")
    drain(cluster, "first")
    if hops > 1:
        assert "hop1 has a backlog from before" in objection(cluster, new)
        drain(cluster, "hop1")
    assert not objection(cluster, new)


def test_command_does_not_drop_a_name_that_a_member_still_has():
    old, both, new = (file(*each) for each in STEPS["rename"])
    cluster = start(old)
    admin = admin_of(cluster.reload(cluster.leader, both).sync())
    with pytest.raises(ChangeRefusedError, match="has producer staging on /in"):
        admin.propose_definitions(tables_of(new, "last"))


def test_check_warns_of_a_sender_that_a_copy_does_not_name(tmp_path):
    [warning] = check(tmp_path, file("", "", 'exclude."header:Crowd-Subject" = "x"\n'))
    assert "a chain's copy does not name the first route's sender" in warning


def test_restarted_node_refuses_the_route():
    cluster = start(file(BULK, "", ITEM))
    cluster.restart("a", file("", "", ITEM)).run(3)
    assert not cluster.is_applied("a")
    assert "/in" in cluster.proposers["a"].route_gate.refused_paths()


@pytest.mark.parametrize(
    ("new", "is_named"), [(RENAMED, True), (keys(shop="1", staging="3"), False)]
)
def test_check_names_the_way_back(tmp_path, capsys, new, is_named):
    reader = 'exclude."json:/who" = "staging"\n'
    check(tmp_path, file(new, WHO, reader), file(OLD_KEYS, WHO, reader))
    main(["check", str(tmp_path / "node.toml")])
    assert ("which consumer first passes on to last" in capsys.readouterr().err) == is_named


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize(
    ("sender", "selector"),
    [
        (EVENT, "json:/subject"),
        (EVENT, "json:/source"),
        ('format = "cloudevents-binary"\n', "header:ce-subject"),
    ],
)
def test_renamed_route_needs_both_paths_where_an_event_has_them(sender, selector, option):
    def text(route, *patterns):
        found = file("", sender, f'{option}."{selector}" = {list(patterns)}\n')
        return found.replace('"/in"', f'"{route}"')

    cluster = start(text("/in/<shop>", "*/in/a"))
    for pattern in "*/in/a", "*/v2/a":
        assert "changes the path on /v2/<shop>" in objection(cluster, text("/v2/<shop>", pattern))
    assert not objection(cluster, text("/v2/<shop>", "*/in/a", "*/v2/a"))
    assert not objection(cluster, text("/in/<store>", "*/in/a"))


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_route_is_not_renamed_in_two_steps_under_a_selected_subject(option):
    def text(routes, *patterns):
        found = file("", EVENT, f'{option}."json:/subject" = {list(patterns)}\n')
        found = found.replace('["/in"]', str(["/in", *routes]))
        return "".join(f'[[route]]\npath = "{each}"\n' for each in routes) + found

    cluster = start(text([], "/in?test"))
    assert "would pass the new path /v2" in objection(cluster, text(["/v2"], "/in?test"))
    assert not objection(cluster, text(["/v2"], "/in?test", "/v2?test"))


def test_other_claim_under_one_header_needs_the_old_values_too():
    def text(name, *values):
        sender = 'transform.a = "header:Crowd-Claim-A"\n'
        return file(claim(name, "A"), sender, f'exclude."json:/a" = {list(values)}\n')

    cluster = start(text("org", "x"))
    assert "changes header:crowd-claim-a" in objection(cluster, text("team", "y"))
    assert not objection(cluster, text("team", "x", "y"))


@pytest.mark.parametrize(("header", "has_record"), [("Org", False), ("Org-Id", True)])
def test_removed_claim_of_an_event_is_read_until_every_member_has_the_edit(header, has_record):
    old = {f"json:/crowdclaim{header.lower().replace('-', '')}": "x"}
    tables = [f'{{"{x}" = "x"}}' for x in (*old, "json:/crowdclaimteam")]

    def text(name, *kept):
        return file(claim("org", name), EVENT, f"exclude = [{', '.join(kept)}]\n")

    both, new = text("Team", *tables), text("Team", tables[1])
    cluster = start(text(header, tables[0]))
    cluster.reload(cluster.leader, both).sync()
    if has_record:
        assert "has another header:crowd-claim-org" in objection(cluster, new, cluster.leader)
    else:
        with pytest.raises(ChangeRefusedError, match="has another header:crowd-claim-org"):
            admin_of(cluster).propose_definitions(tables_of(new, "last"))


def test_node_with_a_withheld_file_still_checks_a_commands_route():
    def text(header, routes):
        found = file(claim("org", header), 'transform.tier = "header:Crowd-Claim-A"\n', ITEM)
        return found.replace('["/in"]', routes) + f'[[route]]\npath = "/eu"\n{claim("org", "B")}'

    cluster = start(text("A", '["/in"]'))
    cluster.restart("a", text("B", '["/in"]')).run(3)
    with pytest.raises(ChangeRefusedError, match="does not supply"):
        admin_of(cluster, "a").propose_definitions(tables_of(text("A", '["/in", "/eu"]'), "first"))


def test_route_without_tokens_does_not_excuse_one_that_lacks_the_claim():
    def text(routes):
        found = file(claim("org", "Org"), EVENT, 'exclude."json:/crowdclaimorg" = "x"\n')
        found = found.replace('["/in"]', str(["/in", *routes]))
        return "".join(f'[[route]]\npath = "{x}"\n{each}' for x, each in routes.items()) + found

    old = {"/keys": OLD_KEYS}
    cluster = start(text(old))
    assert "/eu lacks header:crowd-claim-org" in objection(
        cluster, text(old | {"/eu": claim("org", "Tenant")})
    )
    assert not objection(cluster, text(old | {"/eu": claim("org", "Org"), "/more": OLD_KEYS}))

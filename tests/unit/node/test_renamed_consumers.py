"""A consumer's new name in a file neither reorders the messages at its destination nor loses them."""

from __future__ import annotations

import random
import tomllib

import pytest

from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.delivery.replaced_consumers import reason_to_delay_start, would_deadlock_replay
from crowd.model.command import (
    CreateDeadLetters,
    MarkMessagesDelivered,
    MarkMessagesFilteredOut,
    PauseOrResumeConsumer,
)
from crowd.model.errors import RouteNotReplicatedError
from crowd.node.config_edits import digest_tables
from crowd.node.consumer_warnings import ConsumerWarningTracker
from crowd.node.renamed_consumers import renamed_consumer_notes
from crowd.node.route_edits import route_shapes
from tests.unit.delivery.test_old_messages import crm
from tests.unit.ledger.history import dead_letter_payload
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_discarded_backlogs import deliver, with_backlog
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_restored_routes import rebuild
from tests.unit.node.test_revisions import post, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys, route

ROUTE, ORDERED = '[[route]]\npath = "/a"\n', 'order = "json:/k"'
OLD, RENAMED = (ROUTE + crm(ORDERED, name=each) for each in ("shop", "store"))


FILTER = 'exclude."header:X-Test" = "1"'
TWO_ROUTES = ROUTE + '[[route]]\npath = "/b"\n'


def delay(cluster):
    return reason_to_delay_start(cluster.ledger.consumers[2], cluster.ledger)


def ordered(name, *lines):
    return crm("\n".join((ORDERED, *lines)), name=name)


@each_format
def test_new_name_waits_for_the_backlog(log_format):
    cluster = with_backlog(start(OLD, first_format=log_format)).reload("a", RENAMED).sync()
    assert "waiting to replace shop" in delay(cluster)
    assert delay(roll_out(cluster, RENAMED))
    assert not delay(deliver(cluster))


@pytest.mark.parametrize(
    ("old", "new", "waits"),
    [
        (OLD, ROUTE + ordered("store", FILTER), True),
        (ROUTE + ordered("shop", 'routes = ["/a"]'), RENAMED.replace('"/a"', '"/b"'), True),
        (
            TWO_ROUTES + ordered("shop", 'routes = ["/a"]'),
            TWO_ROUTES + ordered("store", 'routes = ["/b"]'),
            False,
        ),
        (OLD, OLD + ordered("store"), False),
    ],
    ids=["other filter", "renamed route", "other route", "both tables"],
)
def test_files_show_whether_a_consumer_replaces_another(old, new, waits):
    assert bool(delay(roll_out(with_backlog(start(old)), new))) == waits


AT_CRM = 'url = "http://crm"'


def at(name, lines):
    return f'[[consumer]]\nname = "{name}"\n{ORDERED}\n{lines}\n'


@pytest.mark.parametrize(
    ("lines", "may_be_same"),
    [
        ('url = "http://CRM:80/"', True),
        ('url = "https://crm"', True),
        ('url = ["http://crm", "http://crm-2"]', True),
        (f'{AT_CRM}\nheaders = {{ X-Version = "2" }}', True),
        (f'{AT_CRM}\nauth.bearer = "env:CRM_TOKEN"', True),
        ('url = "http://crm:81"', False),
        ('url = "http://crm/other"', False),
        (f'{AT_CRM}\npath = "/other"', False),
    ],
)
def test_rename_keeps_the_order_if_the_destination_may_be_the_same(lines, may_be_same, tmp_path):
    old, new = at("shop", AT_CRM), at("store", lines)
    cluster = roll_out(with_backlog(start(ROUTE + old)), ROUTE + new)
    assert bool(delay(cluster)) == may_be_same
    assert "--backlog drop" not in advice(cluster, tmp_path, ROUTE + old, ROUTE + new)
    with_routes = ROUTE + old + 'routes = ["/a"]', ON_B + new + 'routes = ["/b"]'
    assert bool(objection(start(with_routes[0]), with_routes[1])) == may_be_same


def test_another_tenant_does_not_wait_for_the_consumer_of_a_command():
    first, second = (at(x, f'{AT_CRM}\nheaders = {{ X-Tenant = "{x}" }}') for x in "ab")
    cluster = start(ROUTE).apply(ROUTE + first)._command(PauseOrResumeConsumer(1, "pause"))
    assert not delay(roll_out(cluster, ROUTE + second))


def tenant(name, header, key):
    return at(name, f'{AT_CRM}\nheaders = {{ X-Tenant = "{header}" }}\nfilter."json:/t" = "{key}"')


def test_another_tenant_does_not_wait_for_one_that_the_file_has_dropped():
    cluster = start(ROUTE + tenant("a", "a", "a"))._command(PauseOrResumeConsumer(1, "pause"))
    assert not delay(roll_out(cluster, ROUTE + tenant("b", "b", "b")))


@pytest.mark.parametrize("change", ['auth.bearer = "env:CRM_TOKEN"', FILTER])
@pytest.mark.parametrize("last_name", ["shop", "third"])
def test_new_name_keeps_waiting_after_the_files_have_dropped_it(change, last_name):
    cluster = with_backlog(start(ROUTE + at("shop", AT_CRM)))
    roll_out(cluster, ROUTE + at("store", f"{AT_CRM}\n{change}"))
    assert delay(roll_out(cluster, ROUTE + at(last_name, AT_CRM)))


def test_check_announces_the_delay():
    def notes(text):
        return list(renamed_consumer_notes(digest_tables(parse(OLD)), parse(text)))

    assert "does not start while" in notes(RENAMED)[0]
    assert not notes(OLD + ordered("store"))


ON_A, ON_B = ROUTE + ordered("shop", 'routes = ["/a"]'), '[[route]]\npath = "/b"\n'
BOTH_RENAMED = ON_B + ordered("store", 'routes = ["/b"]')


@each_format
def test_ordered_consumer_is_not_renamed_together_with_its_route(log_format):
    cluster = start(ON_A, first_format=log_format)
    assert "store has the destination of shop, but not its route /a" in objection(
        cluster, BOTH_RENAMED
    )
    assert (
        "refuses" in [*renamed_consumer_notes(digest_tables(parse(ON_A)), parse(BOTH_RENAMED))][-1]
    )
    assert not objection(cluster.apply(BOTH_RENAMED), BOTH_RENAMED)


def test_route_and_consumer_can_be_renamed_in_turn_or_on_a_single_node():
    assert not objection(roll_out(start(ON_A), BOTH_RENAMED.replace("store", "shop")), BOTH_RENAMED)
    assert not objection(start(ON_A, size=1), BOTH_RENAMED)
    assert not objection(start(ON_A), BOTH_RENAMED.replace(ORDERED, ""))


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "old_table", "new_table"),
    [
        (keys(a=1), keys(b=1), 'exclude.producer = "a"', 'exclude.producer = ["a", "b"]'),
        (keys(a=1, b=2), keys(a=2, b=1), 'filter.producer = "a"', 'filter.producer = ["a", "b"]'),
        (route("/k"), route("/k", 'bulk = "json:/all"'), 'exclude."json:/all/0/a" = 1', 'filter."json:/a" = 2'),
    ],
    ids=["renamed producer", "swapped keys", "bulk"],
)  # fmt: skip
def test_old_names_filter_is_not_bypassed(old, new, old_table, new_table, is_restored):
    cluster, renamed = start(old + crm(old_table, name="shop")), new + crm(new_table, name="store")
    if is_restored:
        found = str(rebuild(cluster, renamed, has_record=False).proposers["a"].objections())
    else:
        found = objection(cluster, renamed)
    assert "consumer shop may miss or gain" in found


MISSED = {
    "exclude": FILTER,
    "transform": 'transform = { id = "json:/id" }',
    "forward_headers": 'forward_headers = ["A"]',
    "url": None,
}


@each_format
@pytest.mark.parametrize("is_command", [False, True])
@pytest.mark.parametrize("option", MISSED)
def test_renaming_an_outdated_table_undoes_no_change(option, is_command, log_format):
    old = ROUTE + at("shop", AT_CRM)
    current = old + MISSED[option] if MISSED[option] else old.replace("//crm", "//crm-2")
    cluster = start(old, first_format=log_format)
    cluster = cluster.apply(current) if is_command else roll_out(cluster, current, "ab")
    renamed = old.replace("shop", "store")
    found = objection(cluster, renamed, "c")
    assert "store may replace shop" in found
    assert f"outside this file: {option}" in found
    assert not objection(cluster, current.replace("shop", "store"), "c")
    assert not objection(cluster.apply(renamed), renamed, "c")


UNFILTERED, UNFILTERED_COPY = ROUTE + at("shop", AT_CRM), at("store", AT_CRM)


@pytest.mark.parametrize("is_command", [False, True])
@pytest.mark.parametrize("option", ["exclude", "transform"])
def test_new_disk_does_not_rename_an_outdated_table(option, is_command):
    cluster, current = start(UNFILTERED), UNFILTERED + MISSED[option]
    cluster = cluster.apply(current) if is_command else roll_out(cluster, current, "ab")
    replace_disk(cluster, "c", ROUTE + UNFILTERED_COPY).run(5)
    assert f"outside this file: {option}" in str(cluster.proposers["c"].objections())
    assert [*cluster.in_force()] == ["shop"]


@pytest.mark.parametrize(
    "first",
    [ROUTE, UNFILTERED],
    ids=["deleted first", "added first"],
)
def test_outdated_table_is_not_renamed_in_two_edits(first):
    cluster = roll_out(roll_out(start(UNFILTERED), UNFILTERED + FILTER, "ab"), first, "c")
    assert "outside this file: exclude" in objection(cluster, first + UNFILTERED_COPY, "c")


def test_outdated_table_is_not_renamed_after_the_others_have_renamed_it():
    cluster = roll_out(start(UNFILTERED), ROUTE + at("second", AT_CRM) + FILTER, "ab")
    assert "may replace second" in objection(cluster, ROUTE + UNFILTERED_COPY, "c")
    assert "may replace second" in objection(cluster.remove("shop"), ROUTE + UNFILTERED_COPY, "c")


def test_consumer_that_every_file_has_dropped_can_get_a_wider_successor():
    cluster = roll_out(start(UNFILTERED + FILTER), ROUTE)
    assert not objection(cluster, ROUTE + UNFILTERED_COPY)


def test_file_can_take_the_messages_that_the_consumer_of_a_command_excludes():
    cluster = start(ROUTE).apply(UNFILTERED + FILTER)
    assert not objection(cluster, ROUTE + UNFILTERED_COPY + FILTER.replace("exclude", "filter"))


def test_each_renamed_tenant_is_compared_with_its_own_table():
    cluster = start(ROUTE + tenant("a", "a", "a") + tenant("b", "b", "b"))
    cluster.apply(ROUTE + tenant("a", "new", "a"))
    other = ROUTE + tenant("b2", "b", "b")
    assert not objection(cluster, other + tenant("a2", "new", "a"))
    found = objection(cluster, other + tenant("a2", "a", "a"))
    assert ("a2 may replace a," in found, "b2" in found) == (True, False)


MOVED = at("store", 'url = "http://new-host:81"')


@each_format
@pytest.mark.parametrize("is_command", [False, True])
@pytest.mark.parametrize("option", ["exclude", "transform", "forward_headers"])
def test_rename_with_another_host_undoes_no_restriction(option, is_command, log_format):
    cluster, current = start(UNFILTERED, first_format=log_format), UNFILTERED + MISSED[option]
    cluster = cluster.apply(current) if is_command else roll_out(cluster, current, "ab")
    assert f"outside this file: {option};" in objection(cluster, ROUTE + MOVED, "c")
    assert not objection(cluster, ROUTE + MOVED + MISSED[option], "c")
    assert not objection(cluster.apply(ROUTE + MOVED), ROUTE + MOVED, "c")


@pytest.mark.parametrize(
    "change", ['auth.bearer = "env:CRM_TOKEN"', 'dead_letter.max_age = "300 d"']
)
def test_another_host_need_not_copy_the_other_terms(change):
    assert not objection(roll_out(start(UNFILTERED), UNFILTERED + change, "ab"), ROUTE + MOVED, "c")


def test_rename_can_add_an_unrelated_consumer_too():
    cluster = roll_out(start(UNFILTERED), UNFILTERED + FILTER, "ab")
    assert not objection(cluster, ROUTE + MOVED + at("shop-2", AT_CRM) + FILTER, "c")


def test_moved_tenant_is_checked_although_another_one_keeps_the_address():
    cluster = start(ROUTE + tenant("a", "a", "a") + tenant("b", "b", "b"))
    cluster.apply(ROUTE + tenant("a", "a", "a") + FILTER)
    moved = tenant("a2", "a", "a").replace("//crm", "//new-host")
    assert "a2 may replace a," in objection(cluster, ROUTE + moved + tenant("b2", "b", "b"))


OTHER_TERMS = {
    "url": 'url = "http://crm-2"',
    "routes": f'{AT_CRM}\nroutes = ["/a"]',
    "headers": f'{AT_CRM}\nheaders = {{ X-Tenant = "new" }}',
}


@pytest.mark.parametrize("is_command", [False, True])
@pytest.mark.parametrize("option", OTHER_TERMS)
def test_new_disk_does_not_revive_an_earlier_table_under_a_new_name(option, is_command):
    cluster, current = (
        start(TWO_ROUTES + at("shop", AT_CRM)),
        TWO_ROUTES + at("shop", OTHER_TERMS[option]),
    )
    cluster = cluster.apply(current) if is_command else roll_out(cluster, current, "ab")
    replace_disk(cluster, "c", TWO_ROUTES + UNFILTERED_COPY).run(5)
    assert f"outside this file: {option}" in str(cluster.proposers["c"].objections())
    assert [*cluster.in_force()] == ["shop"]


def test_earlier_table_can_return_under_a_new_name_beside_the_current_one():
    current = ROUTE + at("shop", OTHER_TERMS["url"])
    cluster = roll_out(start(UNFILTERED), current)
    assert not objection(cluster, current + UNFILTERED_COPY)
    replace_disk(cluster, "c", current + UNFILTERED_COPY).run(5)
    assert [*cluster.in_force()] == ["shop", "store"]


ON = {each: f'{AT_CRM}\nroutes = ["/{each}"]\n' for each in "ab"}


def missing(old, current, is_command):
    """Return a cluster in which member c has the file `old`, and `current` is in force."""
    cluster = start(old)
    return cluster.apply(current) if is_command else roll_out(cluster, current, "ab")


@pytest.mark.parametrize("is_command", [False, True])
@pytest.mark.parametrize("url", ["//crm", "//new-host"])
def test_rename_together_with_the_route_undoes_no_restriction(url, is_command):
    old = (ROUTE + at("shop", ON["a"])).replace(ORDERED, "")
    renamed = old.replace("shop", "store").replace('"/a"', '"/b"').replace("//crm", url)
    cluster = missing(old, old + MISSED["transform"], is_command)
    assert "store may replace shop" in objection(cluster, renamed, "c")
    assert "may replace" not in objection(cluster, renamed + MISSED["transform"], "c")


def test_rename_does_not_undo_a_move_to_another_route():
    cluster = start(TWO_ROUTES + at("shop", ON["a"])).apply(TWO_ROUTES + at("shop", ON["b"]))
    roll_out(cluster, TWO_ROUTES + at("shop", ON["a"]) + "\n")
    assert "outside this file: routes" in objection(cluster, TWO_ROUTES + at("store", ON["a"]))


KIND = 'filter."header:Kind" = '


@pytest.mark.parametrize("is_command", [False, True])
@pytest.mark.parametrize("name", ["all", "orders"])
@pytest.mark.parametrize(
    ("leads", "orders", "both"),
    [
        (ON["a"], ON["b"], AT_CRM),
        (f'{AT_CRM}\n{KIND}"lead"', f'{AT_CRM}\n{KIND}"order"', f'{AT_CRM}\n{KIND}["lead", "order"]'),
    ],
    ids=["routes", "filters"],
)  # fmt: skip
def test_merging_two_consumers_undoes_no_restriction(leads, orders, both, name, is_command):
    old = TWO_ROUTES + at("orders", orders) + at("leads", leads)
    cluster, merged = missing(old, old + FILTER, is_command), TWO_ROUTES + at(name, both)
    assert f"{name} may replace leads" in objection(cluster, merged, "c")
    assert not objection(cluster, merged + FILTER, "c")
    assert not objection(start(old), merged, "c")


def test_other_tenant_of_the_address_can_be_renamed_or_edited():
    first, second = (at(x, f'{AT_CRM}\nheaders = {{ X-Tenant = "{x}" }}') for x in ("one", "two"))
    cluster = start(ROUTE + first + second).apply(ROUTE + first + FILTER)
    assert not objection(cluster, ROUTE + first + second.replace('name = "two"', 'name = "2"'))
    assert not objection(cluster, ROUTE + first + second + "concurrency = 2")


@pytest.mark.parametrize("first", [ROUTE, UNFILTERED], ids=["deleted first", "added first"])
@pytest.mark.parametrize("lines", ['url = "http://CRM:80"', f'{AT_CRM}\nheaders = {{ X-V = "2" }}'])
def test_rename_in_two_edits_cannot_hide_behind_a_spelling_or_header(first, lines):
    cluster = roll_out(roll_out(start(UNFILTERED), UNFILTERED + FILTER, "ab"), first, "c")
    assert "outside this file: exclude" in objection(cluster, first + at("store", lines), "c")


@each_format
@pytest.mark.parametrize("members", ["c", "abc"])
@pytest.mark.parametrize("between", ["", UNFILTERED_COPY + FILTER], ids=["deleted", "renamed"])
def test_table_that_returns_to_a_file_undoes_no_command(between, members, log_format):
    cluster = start(UNFILTERED, first_format=log_format).apply(UNFILTERED + FILTER)
    roll_out(cluster, ROUTE + between, members)
    if not objection(cluster, UNFILTERED, "c"):
        roll_out(cluster, UNFILTERED, "c")
    assert cluster.ledger.consumers[1].settings.exclude
    assert not objection(cluster, UNFILTERED + FILTER, "c")


def test_member_can_catch_up_with_a_table_that_a_command_has_overridden():
    cluster = roll_out(start(ROUTE), UNFILTERED, "ab").apply(UNFILTERED + FILTER)
    assert roll_out(cluster, UNFILTERED, "c").ledger.consumers[1].settings.exclude


AT_VENDOR = 'url = "http://vendor"'
TENANTS = [f'{AT_CRM}\nheaders = {{ X-Tenant = "{each}" }}' for each in "ab"]


@each_format
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (at("shop", AT_CRM), at("shop", AT_VENDOR) + at("other", AT_CRM)),
        (at("shop", AT_CRM), at("shop", AT_VENDOR) + at("other", AT_CRM) + FILTER),
        (at("shop", AT_CRM) + at("other", AT_VENDOR), at("shop", AT_VENDOR) + at("other", AT_CRM)),
        (at("shop", TENANTS[0]) + at("other", TENANTS[1]), at("shop", TENANTS[1]) + at("other", TENANTS[0])),
    ],
    ids=["reused", "reused with a filter", "swapped", "swapped tenants"],
)  # fmt: skip
def test_backlog_does_not_follow_a_reused_name(old, new, log_format):
    cluster = start(ROUTE + old, first_format=log_format)
    assert "other takes the destination of shop" in objection(cluster, ROUTE + new)
    assert not objection(cluster.apply(ROUTE + new), ROUTE + new)
    assert not cluster.restart("b").proposers["b"].objections()


def test_check_announces_the_refusal_of_a_reused_name():
    reused = parse(ROUTE + at("shop", AT_VENDOR) + UNFILTERED_COPY)
    assert "store takes the former destination of shop" in next(
        renamed_consumer_notes(digest_tables(parse(UNFILTERED)), reused)
    )


def test_consumer_of_another_route_can_take_a_former_address():
    moved = at("shop", ON["a"]).replace("//crm", "//vendor") + at("other", ON["b"])
    assert not objection(start(TWO_ROUTES + at("shop", ON["a"])), TWO_ROUTES + moved)


def test_new_disk_with_the_file_from_before_a_split_merges_nothing():
    old = TWO_ROUTES + at("orders", AT_CRM)
    split = TWO_ROUTES + at("orders", ON["b"]) + at("leads", ON["a"]) + FILTER
    cluster = roll_out(roll_out(start(old), TWO_ROUTES + at("orders", ON["b"])), split)
    replace_disk(cluster, "c", old).run(5)
    assert "may replace" not in str(cluster.proposers["c"].objections())


def test_tenants_of_one_address_can_rotate_their_credentials_together():
    old = ROUTE + at("shop", TENANTS[0]) + at("other", TENANTS[1])
    assert not objection(start(old), old.replace("X-Tenant", "X-Account"))


@pytest.mark.parametrize(("policy", "is_refused"), [("block", True), ("continue", False)])
def test_new_name_cannot_take_a_dead_letter_that_it_waits_for(policy, is_refused):
    line = f'on_dead_letter = "{policy}"'
    cluster = with_backlog(start(ROUTE + ordered("shop", line)))
    old, new = roll_out(cluster, ROUTE + ordered("store", line)).ledger.consumers.values()
    assert would_deadlock_replay(old, new, cluster.ledger) == is_refused
    assert not would_deadlock_replay(new, old, cluster.ledger)


def test_rename_can_change_an_option_of_a_current_table():
    assert not objection(start(ROUTE + ordered("shop", FILTER)), RENAMED)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (f"{AT_CRM}\n{FILTER}", RouteNotReplicatedError),
        (f'{AT_CRM}\nroutes = ["/b"]', RouteNotReplicatedError),
        (AT_CRM, True),
        (f'url = "http://audit"\n{FILTER}', True),
    ],
    ids=["narrower filter", "fewer routes", "same filter", "other consumer"],
)
def test_outdated_member_refuses_what_the_new_name_excludes(lines, expected):
    cluster = roll_out(
        start(TWO_ROUTES + at("former", AT_CRM)), TWO_ROUTES + at("shop", lines), "ab"
    )
    assert post(cluster.remove("former"), "c", "/a") is expected
    assert post(roll_out(cluster, cluster.files["a"], "c"), "c", "/b") is True


def test_error_does_not_advise_removing_a_consumer_that_the_file_replaces():
    cluster = start(keys(a=1) + at("shop", f'{AT_CRM}\nexclude.producer = "a"'))
    renamed = keys(b=1) + at("store", f'{AT_CRM}\nexclude.producer = "b"')
    assert "consumer remove" not in objection(cluster, renamed)
    assert "consumer remove shop" in objection(cluster, renamed.replace("//crm", "//audit"))


def advice(cluster, directory, *files):
    tracker = ConsumerWarningTracker(str(directory), cluster.ledger)
    return [tracker.current_warnings(parse(each)) for each in files][-1][0].do


@pytest.mark.parametrize(
    "lines", ['url = "http://CRM:80/"', f'{AT_CRM}\nauth.bearer = "env:CRM_TOKEN"']
)
def test_status_warns_of_a_similar_destination_but_advises_no_drop(lines, tmp_path):
    renamed = ROUTE + at("store", lines)
    cluster = with_backlog(roll_out(start(UNFILTERED), renamed))
    cluster._command(PauseOrResumeConsumer(2, "pause"))
    text = advice(cluster, tmp_path, UNFILTERED, renamed)
    assert text.startswith(
        "if that is the same destination, remove one with `crowd consumer remove shop`"
    )
    assert "--backlog drop" not in text


SHOP = ROUTE + crm(name="shop")


@pytest.mark.parametrize(
    ("more", "is_delivered", "expected"),
    [
        ("", True, "also gets those messages"),
        ("concurrency = 2", True, "also gets those messages"),
        (FILTER, True, "also gets those of them that its filter selects"),
        ("", False, "may lack"),
        ('when_full = "skip"', True, "may lack"),
        ('transform = { id = "json:/id" }', True, "may lack"),
        ('forward_headers = ["A"]', True, "may lack"),
    ],
)
def test_status_says_whether_the_old_names_backlog_can_be_dropped(
    more, is_delivered, expected, tmp_path
):
    cluster = with_backlog(start(SHOP))
    if is_delivered:
        deliver(cluster)
    renamed = ROUTE + crm(more, name="store")
    with_backlog(roll_out(cluster, renamed))._command(PauseOrResumeConsumer(2, "pause"))
    text = advice(cluster, tmp_path, SHOP, renamed)
    assert expected in text
    assert ("--backlog drop" in text) == (expected != "may lack")


@pytest.mark.parametrize(("kept", "surplus", "last_name"), [(2, 1, "store"), (1, 2, "shop")])
def test_backlog_is_dropped_only_while_it_is_pending_for_the_other_name(
    kept, surplus, last_name, tmp_path
):
    last = ROUTE + crm(name=last_name)
    cluster = roll_out(roll_out(start(SHOP), ROUTE + crm(name="store")), last)
    with_backlog(with_backlog(cluster))
    for command, is_safe in (
        (MarkMessagesDelivered(kept, ((1, 1),)), False),
        (PauseOrResumeConsumer(kept, "pause"), False),
        (MarkMessagesDelivered(surplus, ((1, 1),)), True),
        (PauseOrResumeConsumer(kept, "resume"), False),
    ):
        text = advice(cluster._command(command), tmp_path, last)
        would_wait = surplus > kept and not cluster.ledger.consumers[surplus].has_started
        assert ("--backlog drop" in text) == is_safe
        is_paused = cluster.ledger.consumers[kept].paused
        pause = f"keep {last_name} paused" if is_paused else f"pause {last_name}"
        assert (pause in text) == (not is_safe and not would_wait)


def test_messages_that_a_paused_new_name_filters_out_do_not_prolong_the_wait(tmp_path):
    renamed = ROUTE + crm(FILTER, name="store")
    cluster = with_backlog(with_backlog(with_backlog(roll_out(start(SHOP), renamed))))
    cluster._command(PauseOrResumeConsumer(2, "pause"))
    for command, is_safe in (
        (MarkMessagesFilteredOut(2, ((1, 1),)), True),
        (MarkMessagesFilteredOut(2, ((3, 3),)), True),
        (MarkMessagesDelivered(2, ((2, 2),)), False),
        (MarkMessagesDelivered(1, ((1, 1),)), False),
        (MarkMessagesDelivered(1, ((2, 2),)), True),
    ):
        text = advice(cluster._command(command), tmp_path, SHOP, renamed)
        assert ("--backlog drop" in text) == is_safe


def test_backlog_from_while_the_files_had_the_wider_consumer_is_not_dropped(tmp_path):
    narrower = crm(FILTER, name="store")
    cluster = with_backlog(roll_out(start(SHOP), SHOP + narrower))
    with_backlog(roll_out(cluster, ROUTE + narrower))._command(PauseOrResumeConsumer(2, "pause"))
    assert "may lack" in advice(cluster, tmp_path, SHOP, ROUTE + narrower)
    cluster._command(MarkMessagesDelivered(1, ((1, 1),)))
    assert "--backlog drop" in advice(cluster, tmp_path, SHOP, ROUTE + narrower)


@pytest.mark.parametrize(("routes", "is_safe"), [('["/a", "/b"]', True), ('["/a"]', False)])
def test_new_name_that_lists_every_route_has_the_backlog(routes, is_safe, tmp_path):
    old = TWO_ROUTES + crm(name="shop")
    new = TWO_ROUTES + crm(f"routes = {routes}", name="store")
    cluster = with_backlog(roll_out(start(old), new))._command(PauseOrResumeConsumer(2, "pause"))
    assert ("--backlog drop" in advice(cluster, tmp_path, old, new)) == is_safe


def test_orphan_drops_only_what_arrived_after_the_last_file_lost_its_table(tmp_path):
    old, moved = ROUTE + at("shop", AT_CRM), ROUTE + at("store", 'url = "http://new"')
    cluster = with_backlog(roll_out(start(old), moved, "ac"))
    with_backlog(roll_out(cluster, moved, "b"))
    text = advice(cluster, tmp_path, old, moved)
    assert "through position 1" in text
    assert "--backlog drop" not in text
    cluster._command(MarkMessagesDelivered(1, ((1, 1),)))
    assert "--backlog drop" in advice(cluster, tmp_path, moved)


@pytest.mark.parametrize("state", ["dead", "parked"])
def test_orphan_first_delivers_its_pending_dead_letters(state, tmp_path):
    old, moved = ROUTE + at("shop", AT_CRM), ROUTE + at("store", 'url = "http://new"')
    cluster = with_backlog(start(old))
    cluster._command(CreateDeadLetters(1, (dead_letter_payload(1, state),)))
    text = advice(with_backlog(roll_out(cluster, moved)), tmp_path, old, moved)
    assert ("--backlog drop" in text, "--state pending" in text) == (
        state == "dead",
        state != "dead",
    )


def test_last_consumer_of_a_route_is_not_advised_to_drop(tmp_path):
    kept = TWO_ROUTES + at("other", 'url = "http://new"\nroutes = ["/b"]')
    old = kept + at("shop", ON["a"])
    cluster = with_backlog(roll_out(start(old), kept))
    assert "--backlog drop" not in advice(cluster, tmp_path, old, kept)


def test_rollback_does_not_advise_a_pause_for_which_the_new_name_would_wait(tmp_path):
    cluster = roll_out(with_backlog(roll_out(with_backlog(start(OLD)), RENAMED)), OLD)
    text = advice(cluster, tmp_path, OLD)
    assert "pause shop" not in text
    assert "store has not started" in text


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ((at("shop", ON["a"]) + at("all", AT_CRM),), "run `crowd consumer remove shop`"),
        ((at("all", AT_CRM) + at("shop", ON["a"]),), "run `crowd consumer remove shop`"),
        ((at("all", AT_CRM), at("shop", ON["a"])), "; only all gets /b"),
    ],
    ids=["wider is newer", "wider is older", "narrowed by a rename"],
)
def test_status_does_not_hide_a_route_that_only_one_duplicate_gets(files, expected, tmp_path):
    cluster = start(TWO_ROUTES + files[0])
    tracker = ConsumerWarningTracker(str(tmp_path), cluster.ledger)
    for each in (TWO_ROUTES + x for x in files):
        roll_out(cluster, each)
        warnings = tracker.current_warnings(parse(each))
    assert expected in warnings[0].one_line_text
    assert "every message" not in warnings[0].title


@pytest.mark.parametrize(("second", "is_covered"), [(ON["b"], True), (ON["b"] + FILTER, False)])
def test_status_does_not_advise_adding_a_route_that_a_split_has_moved(second, is_covered, tmp_path):
    old, new = (TWO_ROUTES + x for x in (at("all", AT_CRM), at("one", ON["a"]) + at("two", second)))
    assert (
        "add them to one" not in advice(roll_out(start(old), new), tmp_path, old, new)
    ) == is_covered


def test_status_does_not_advise_adding_a_route_that_no_member_stores(tmp_path):
    old, new = TWO_ROUTES + at("shop", AT_CRM), ROUTE + at("store", ON["a"])
    cluster = roll_out(start(old), old.replace(TWO_ROUTES, ROUTE))
    assert "add them" not in advice(roll_out(cluster, new), tmp_path, old, new)


@pytest.mark.parametrize(("old", "new", "warns"), [("", FILTER, True), (FILTER, "", False)])
def test_status_says_if_the_new_name_drops_more(old, new, warns, tmp_path):
    files = UNFILTERED + old, ROUTE + UNFILTERED_COPY + new
    text = advice(roll_out(start(files[0]), files[1]), tmp_path, *files)
    assert text.startswith("keep shop if the destination needs") == warns


@pytest.mark.parametrize(("names", "expected"), [('"b"', ("b",)), ('["a", "b"]', ())])
def test_command_does_not_exclude_only_the_name_in_a_withheld_file(names, expected):
    cluster, own = start(keys(a=1) + at("shop", AT_CRM)), parse(keys(b=1))
    commands = OperatorCommandProposer(cluster.engines["a"], lambda: 0.0, random.Random(1))
    admin = ConsumerAdmin(commands, "a", list, list, lambda: route_shapes(own))
    table = tomllib.loads(at("shop", f"{AT_CRM}\nexclude.producer = {names}"))["consumer"][0]
    assert admin.check_definition(table).undefined_producers == expected


def test_warnings_about_a_split_consumer_agree_on_dropping_its_backlog(tmp_path):
    parts = (crm(f'filter."header:X" = "{x}"', name=x) for x in ("east", "west"))
    split = ROUTE + "".join(parts)
    cluster = with_backlog(roll_out(start(SHOP), split))
    tracker = ConsumerWarningTracker(str(tmp_path), cluster.ledger)
    tracker.current_warnings(parse(SHOP))
    for paused, expected in ((2, "pause west"), (3, "--backlog drop")):
        cluster._command(PauseOrResumeConsumer(paused, "pause"))
        found = tracker.current_warnings(parse(split))
        assert [expected in each.do for each in found if "twice" in each.title] == [True, True]


@pytest.mark.parametrize(
    ("old", "other", "is_reported"),
    [
        ('exclude.producer = "a"', 'filter.producer = "a"', False),
        ('filter.producer = "b"', 'filter.producer = "a"', False),
        ('filter.producer = "a"', 'exclude.producer = ["a", "b"]', False),
        ('exclude = {producer = "a", "json:/x" = 1}', 'filter.producer = "a"', True),
        ('exclude.producer = "a"', 'filter.producer = ["a", "b"]', True),
        ('exclude.producer = "a"', 'filter.producer = ["a", "b*"]', True),
        ('exclude.producer = "a"', 'filter = [{producer = "a"}, {"json:/x" = 1}]', True),
    ],
)
def test_consumers_of_different_producers_are_no_duplicates(old, other, is_reported, tmp_path):
    routes = keys(a=1, b=2)
    before = routes + crm(old, name="shop") + crm(other, name="tenant")
    after = routes + crm(other, name="tenant")
    cluster = roll_out(start(before), after)
    tracker = ConsumerWarningTracker(str(tmp_path), cluster.ledger)
    tracker.current_warnings(parse(before))
    assert any("twice" in x.title for x in tracker.current_warnings(parse(after))) == is_reported


def test_backlog_of_a_consumer_that_was_split_by_route_can_be_dropped(tmp_path):
    old = TWO_ROUTES + crm(name="shop")
    split = TWO_ROUTES + "".join(crm(f'routes = ["/{x}"]', name=x) for x in "ab")
    cluster = with_backlog(roll_out(with_backlog(start(old)), split))
    tracker = ConsumerWarningTracker(str(tmp_path), cluster.ledger)
    tracker.current_warnings(parse(old))
    for command, expected in (
        (PauseOrResumeConsumer(2, "pause"), "may lack"),
        (MarkMessagesDelivered(1, ((1, 1),)), "pause b"),
        (PauseOrResumeConsumer(3, "pause"), "--backlog drop"),
    ):
        cluster._command(command)
        found = tracker.current_warnings(parse(split))
        assert [expected in each.do for each in found if "twice" in each.title] == [True, True]

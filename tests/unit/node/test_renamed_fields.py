"""A schema does not rename a field that a selector still reads."""

from __future__ import annotations

import json
import random

import pytest

from crowd.config.schema_fields import SUBSCHEMAS_MAX, declared_fields
from crowd.node.config_edits import digest_tables
from crowd.node.value_warnings import changed_value_warnings
from tests.unit.delivery.test_old_layouts import PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection, parse
from tests.unit.node.test_partial_rollbacks import renamed
from tests.unit.node.test_revisions import RESTART, replace_disk, roll_out, start

CAUSE = "and not its new /email"
FILTER = 'filter."json:/mail" = "*"'
BOTH = '[{"json:/mail" = "x"}, {"json:/email" = "x"}]'


@pytest.fixture
def route(tmp_path):
    def with_fields(*names):
        path = tmp_path / "-".join(names)
        path.write_text(json.dumps({"properties": {each: {} for each in ("id", *names)}}))
        return f'{PLAIN}content.schema = "{path}"\n'

    return with_fields


@pytest.mark.parametrize(
    ("stale", "adapted"),
    [
        ('filter."json:/mail" = "x"', f"filter = {BOTH}"),
        ('exclude."json:/mail" = "x"', f"exclude = {BOTH}"),
        ('transform.a = "json:/mail"', 'transform = {a = "json:/mail", b = "json:/email"}'),
        ('order = "json:/mail"', 'order = "all"'),
    ],
)
def test_rename_is_refused_until_the_option_is_adapted(route, stale, adapted):
    cluster = start(route("mail") + crm(stale))
    assert CAUSE in objection(cluster, route("email") + crm(stale))
    assert CAUSE in objection(cluster, renamed(route("email")) + crm(stale))
    assert not objection(cluster, route("email") + crm(adapted))


@pytest.mark.parametrize(
    ("fields", "option"),
    [
        ("email", FILTER + '\nfilter."json:/email" = "*"'),
        ("mail", 'filter."json:/email" = "*"'),
        ("id", FILTER),
    ],
    ids=["both names in one table", "only the table", "no successor"],
)
def test_filter_that_can_no_longer_match_is_refused(route, fields, option):
    old, new = route("mail") + crm(FILTER), route(fields) + crm(option)
    assert "which requests may lack" in objection(start(old), new)
    assert any(changed_value_warnings(digest_tables(parse(old)), parse(new)))


def test_new_disk_does_not_serve_a_rename(route):
    cluster = start(route("mail") + crm(FILTER))
    assert refused(replace_disk(cluster, "a", route("email") + crm(FILTER)).run(5), "a")


def test_member_without_the_schema_stops_when_the_old_name_goes(route):
    both, last = crm(f"exclude = {BOTH}"), crm('exclude."json:/email" = "x"')
    cluster = roll_out(start(route("mail") + both), route("email") + both, "ab")
    assert not refused(cluster, "c")
    assert refused(roll_out(cluster, route("email") + last, "ab"), "c")
    assert objection(cluster, route("mail") + last, "c")
    assert not refused(roll_out(cluster, route("email") + last, "c"), "c")


def test_rename_in_one_alternative_is_refused(tmp_path):
    def file(name):
        schema = {"anyOf": [{"required": ["id", name]}, {"required": ["mail"]}]}
        (tmp_path / name).write_text(json.dumps(schema))
        return f'{PLAIN}content.schema = "{tmp_path / name}"\n' + crm(FILTER)

    assert CAUSE in objection(start(file("mail")), file("email"))


def test_provider_id_is_a_reader_too(route):
    old, new = (route(x) + 'idempotency = "json:/mail"\n' + crm() for x in ("mail", "email"))
    assert CAUSE in objection(start(old), new)


def test_restarted_node_does_not_accept_what_the_filter_would_drop(route):
    cluster = RESTART(start(route("mail") + crm(FILTER)), "a", route("email") + crm(FILTER)).run(5)
    assert [bool(refused(cluster, each)) for each in "abc"] == [True, False, False]


def test_rename_in_two_steps_is_refused_at_the_second(route):
    cluster = roll_out(start(route("mail") + crm(FILTER)), route("mail", "email") + crm(FILTER))
    assert CAUSE in objection(cluster, route("email") + crm(FILTER))


def test_table_of_a_command_counts_even_if_it_is_copied(route):
    table = crm(FILTER, "new", "new")
    cluster = roll_out(start(route("email") + crm()), route("mail") + crm()).apply(PLAIN + table)
    assert CAUSE in objection(cluster, route("email", "phone") + crm())
    assert CAUSE in objection(cluster, route("email") + crm() + table)


def test_removal_without_a_successor_only_warns(route):
    table = crm('transform = {a = "json:/mail", b = "json:/phone"}')
    old, new = (each + table for each in (route("mail", "phone"), route("phone")))
    assert not objection(start(old), new)
    assert any(changed_value_warnings(digest_tables(parse(old)), parse(new)))


def test_rename_of_an_unread_field_is_silent(route):
    old, new = (route("mail", each) + crm(FILTER) for each in ("tel", "phone"))
    assert not objection(start(old), new)
    assert not any(changed_value_warnings(digest_tables(parse(old)), parse(new)))


def test_new_bulk_selector_warns_of_the_envelope():
    old, new = parse(PLAIN + crm()), parse(PLAIN + 'bulk = "json:/events"\n' + crm())
    assert "only the items" in next(changed_value_warnings(digest_tables(old), new))
    assert not any(changed_value_warnings(digest_tables(new), old))


def test_fields_follow_references_arrays_and_alternatives():
    schema = {
        "$defs": {"line": {"required": ["a/b"], "properties": {"old": False}}},
        "anyOf": [{"properties": {"lines": {"items": {"$ref": "#/$defs/line"}}}}],
        "description": "mail",
    }
    assert declared_fields(schema)[:2] == (("/lines", "/lines/*"), ("/lines/*/a~1b",))


def test_fields_of_any_document_are_bounded():
    rng = random.Random(61)

    def value(depth):
        if not depth or rng.random() < 0.2:
            return rng.choice([None, False, 1, "#", "#/properties", "#/items/x", [[], "a"]])
        keys = rng.sample(
            ["properties", "required", "$ref", "items", "allOf", "a", "enum", "type"], 4
        )
        return {each: value(depth - 1) for each in keys}

    wide = {"properties": {f"f{x}": {"$ref": "#"} for x in range(200)}}
    for each in (wide, *(value(4) for _ in range(200))):
        assert sum(map(len, declared_fields(each)[:2])) <= SUBSCHEMAS_MAX


@pytest.mark.parametrize(("required", "replaced"), [([], set()), (["b"], {"/a"})])
def test_field_that_becomes_optional_is_only_replaced_by_a_required_one(required, replaced):
    old = declared_fields({"properties": {"a": {}}, "required": ["a"]})
    new = declared_fields({"properties": {"a": {}, "b": {}}, "required": required})
    assert old.replaced_in(new) == replaced


@pytest.mark.parametrize("required", [[], ["mail"]])
@pytest.mark.parametrize(
    "retired", [{"type": "null"}, {"not": {}}, {"const": None}, {"enum": [None]}]
)
def test_field_without_a_possible_value_counts_as_removed(route, tmp_path, retired, required):
    schema = {"properties": {"id": {}, "mail": retired, "email": {}}, "required": required}
    (path := tmp_path / "retired").write_text(json.dumps(schema))
    edited = f'{PLAIN}content.schema = "{path}"\n{crm(FILTER)}'
    assert CAUSE in objection(start(route("mail") + crm(FILTER)), edited)

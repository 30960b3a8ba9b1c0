"""A schema does not rename a value that a filter still names."""

from __future__ import annotations

import json
import random

import jsonschema_rs
import msgspec
import pytest

from crowd.config.schema_fields import SchemaFields, declared_fields, schema_digest
from crowd.model.message_filter import FilterCondition
from crowd.node.config_edits import digest_tables
from crowd.node.value_warnings import changed_value_warnings
from tests.unit.delivery.test_old_layouts import PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection, parse
from tests.unit.node.test_revisions import replace_disk, roll_out, start

CAUSE = "list both values"


@pytest.fixture(params=["filter", "exclude"])
def file(tmp_path, request):
    def build(field, values):
        text = json.dumps(
            {"properties": {"v": {"enum": list(field)} if isinstance(field, str) else field}}
        )
        (path := tmp_path / schema_digest(text)).write_text(text)
        return f'{PLAIN}content.schema = "{path}"\n' + crm(
            f'{request.param}."json:/v" = {json.dumps(list(values))}'
        )

    return build


def branches(names):
    return {"type": "string", "oneOf": [{"const": each} for each in names]}


@pytest.mark.parametrize(
    ("old", "new", "stale", "added"),
    [
        ({"type": "boolean"}, "yn", [True], "y"),
        ({"type": "boolean"}, {"type": "integer"}, [True], 1),
        ({"type": "integer"}, "yn", [1], "y"),
        ("abc", "aBc", "ab", "B"),
        (*({"type": "array", "items": branches(x)} for x in ("ab", "aB")), "b", "B"),
        (*({"anyOf": [branches("ab"), branches(x)]} for x in ("ab", "aB")), "b", "B"),
        (branches("ab"), branches("aB"), "b", "B"),
        ({"enum": ["o.a", "o.b"]}, {"enum": ["o.a", "p.b"]}, ["o.*"], "p.b"),
    ],
)
def test_rename_is_refused_until_both_values_are_listed(file, old, new, stale, added):
    cluster = start(file(old, stale))
    assert CAUSE in objection(cluster, file(new, stale))
    assert CAUSE in objection(cluster, file(new, [*stale, "typo"]))
    assert not objection(cluster, file(new, [*stale, added]))


@pytest.mark.parametrize("new", ["abcd", "aBc", "bc", {"type": "string"}])
def test_edit_that_renames_no_filtered_value_applies(file, new):
    assert not objection(start(file("abc", "a")), file(new, "a"))


def test_rename_in_two_steps_is_refused_at_the_second(file):
    assert CAUSE in objection(roll_out(start(file("ab", "a")), file("abA", "a")), file("bA", "a"))


def test_table_cannot_precede_its_schema(file):
    cluster = start(file("abc", "ab"))
    assert CAUSE in objection(cluster, file("abc", "aB"))
    assert not any(objection(cluster, file("abc", each)) for each in ("a", "ac", "abB"))


def test_member_without_the_schema_stops_when_the_old_value_goes(file):
    cluster = roll_out(start(file("abc", "abB")), file("aBc", "abB"), "ab")
    assert not refused(cluster, "c")
    assert refused(roll_out(cluster, file("aBc", "aB"), "ab"), "c")


def test_new_disk_does_not_serve_a_rename(file):
    assert refused(replace_disk(start(file("ab", "a")), "a", file("Ab", "a")).run(5), "a")


def test_new_disk_does_not_serve_a_rename_of_one_of_two_values(file):
    assert refused(replace_disk(start(file("abc", "ab")), "a", file("aBc", "ab")).run(5), "a")


def test_new_disk_serves_a_rename_that_a_member_has_checked(file):
    cluster = replace_disk(start(file("abc", "abB")), "a", file("aBc", "abB")).run(5)
    assert not refused(roll_out(cluster, file("aBc", "abB"), "b"), "a")


def test_new_pattern_warns(file):
    old, new = (parse(file({"pattern": each}, "a")) for each in ("[a-z]", "[A-Z]"))
    assert "fits both forms" in next(changed_value_warnings(digest_tables(old), new))


def test_no_value_that_the_validator_admits_is_impossible():
    rng, values = random.Random(61), ["a", "b", "1", 1, 2, True, False]

    def schema(depth):
        choices = {
            "type": rng.sample(["string", "integer", "boolean", "null"], 2),
            "enum": rng.sample(values, 3),
            "const": rng.choice(values),
        }
        if depth:
            choices |= {x: [schema(depth - 1), schema(depth - 1)] for x in ("anyOf", "allOf")}
        return dict(rng.sample(sorted(choices.items()), rng.randint(1, 2)))

    for each in (schema(2) for _ in range(500)):
        fields = declared_fields({"properties": {"v": each}})
        assert msgspec.json.decode(msgspec.json.encode(fields), type=SchemaFields) == fields
        for value in filter(jsonschema_rs.validator_for(each).is_valid, values):
            assert fields.values_of("/v").may_match(FilterCondition.parse("json:/v", value)), each

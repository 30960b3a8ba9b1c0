"""The checker of the `edits` fault demands what the files promise, and no more."""

import random

import pytest

from crowd.cli.toml_text import format_toml
from crowd.config.loader import from_text
from tests.faults.deployments import EDITS, FIRST, Deployment, Subscription, random_edit
from tests.faults.promises import UPSTREAM, Promises


def file(path, *types, forwarded=()):
    crm = Subscription(frozenset({path}), frozenset(types))
    return Deployment(frozenset({path}), frozenset(forwarded), {"crm": crm})


def rolled_out_to_a(old, new):
    """Node a loads `new` between 10 s and 11 s, and the rollout ends at 20 s. Node b keeps `old`."""
    promises = Promises()
    promises.begin_rollout(old, 0)
    for node in "ab":
        promises.files[node].begin_change(old, 0)
    promises.begin_rollout(new, 10)
    promises.files["a"].begin_change(new, 10)
    promises.files["a"].end_change(11)
    promises.end_rollout(20)
    return promises


def response(node, path, time, message_type="paid", *, is_stored=True):
    return {
        "node": node, "path": path, "time": time, "latency": 0.1, "type": message_type,
        "is_stored": is_stored,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("node", "path", "time", "recipients"),
    [
        ("a", "/old", 10.5, {"crm"}), ("a", "/new", 10.5, {"crm"}), ("b", "/old", 30, {"crm"}),
        ("a", "/old", 12, None), ("b", "/new", 30, None),
    ],
)  # fmt: skip
def test_the_responding_nodes_file_decides_the_routes(node, path, time, recipients):
    promises = rolled_out_to_a(file("/old"), file("/new"))
    assert promises.recipients(response(node, path, time)) == recipients


@pytest.mark.parametrize(
    ("time", "recipients"), [(5, set()), (10.5, set()), (11.2, {"crm", "new"})]
)
def test_new_consumer_is_promised_once_the_node_has_loaded_it(time, recipients):
    old = file("/x")
    promises = rolled_out_to_a(old, old.with_consumer("new", Subscription()))
    assert promises.recipients(response("a", "/x", time)) == {"crm"} | recipients


@pytest.mark.parametrize(
    ("time", "promised"), [(5, {"created", "paid"}), (15, {"paid"}), (30, {"paid", "deleted"})]
)
def test_the_rolled_out_filter_applies_on_an_outdated_node_too(time, promised):
    promises = rolled_out_to_a(file("/x", "created", "paid"), file("/x", "paid", "deleted"))
    types = ("created", "paid", "deleted")
    assert {t for t in types if promises.recipients(response("b", "/x", time, t))} == promised


@pytest.mark.parametrize(
    ("own", "last", "promised"),
    [
        (["paid"], ["paid"], {"paid"}),
        (["paid"], ["created"], {"paid", "created"}),
        ([], ["paid"], {"created", "paid", "deleted"}),
        (["paid"], [], {"created", "paid", "deleted"}),
    ],
)
def test_filter_that_is_widened_after_a_rename_promises_nothing_on_the_old_route(
    own, last, promised
):
    promises = rolled_out_to_a(file("/old", *own), file("/old", *last))
    promises.begin_rollout(file("/new", *last), 21)
    promises.end_rollout(22)
    promises.begin_rollout(file("/new"), 23)
    promises.end_rollout(24)
    types = ("created", "paid", "deleted")
    assert {t for t in types if promises.recipients(response("b", "/old", 30, t))} == promised


def test_response_without_an_id_is_a_promise_only_on_a_forwarded_route():
    promises = rolled_out_to_a(file("/x"), file("/y", forwarded={"/x"}))
    assert promises.recipients(response("a", "/x", 30, is_stored=False)) == {UPSTREAM}
    assert promises.recipients(response("b", "/x", 30, is_stored=False)) is None


def test_random_edits_are_of_every_kind_and_give_valid_files():
    rng, history, kinds = random.Random(1), [FIRST], set()
    for _ in range(100):
        kind, edited = random_edit(rng, history)
        loaded = from_text(format_toml(edited.tables("http://api", "http://api")), "crowd.toml")
        assert {route.path for route in loaded.routes} == edited.stored
        history.append(edited)
        kinds.add(kind)
    assert kinds == EDITS.keys()

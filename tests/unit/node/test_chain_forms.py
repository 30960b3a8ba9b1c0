"""No edit of one end makes a chain's later consumer read a value that its copies lack."""

from __future__ import annotations

import pytest

from tests.unit.node.test_chain_edits import MISREAD, READERS, chain, consumer
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import start

EXCLUDE = READERS["exclude"]
EVENT = 'format = "cloudevents-structured"\n'


def file(sender, *selectors):
    exclusions = ", ".join(f'{{"{each}" = "1"}}' for each in selectors)
    text = chain("", f"exclude = [{exclusions}]\n")
    return text.replace('path = "/0"\n[[consumer]]', f'path = "/0"\n{sender}\n[[consumer]]')


@pytest.mark.parametrize(
    ("old", "new", "selector", "is_dropped"),
    [
        ("", EVENT, "json:/type", True),
        (EVENT, "", "json:/data/a", True),
        (EVENT, "", "json:/subject", True),
        (EVENT, "", "json:/a", False),
        (
            EVENT + 'transform.a = "json:/x"',
            EVENT + 'transform.b = "json:/x"',
            "json:/data/a",
            True,
        ),
        ("", 'format = "cloudevents-binary"', "json:/a", False),
        ('transform.u.a = "json:/x"', 'transform.u.b = "json:/x"', "json:/u/a", True),
        ('transform.u.a = "json:/x"', 'transform.u = "json:/y"', "json:/u/a", False),
        ('transform.a = "json:/x"', "", "json:/a", True),
        ('transform.a = "json:/a"', "", "json:/a", False),
        ("", 'transform.data = "json:/data"', "json:/data/a", False),
        ("", 'forward_headers = ["Accept"]', "header:X-Private", True),
        ("", 'forward_headers = ["X-PRIVATE"]', "header:X-Private", False),
        ("", 'forward_headers = ["Accept"]', "header:Content-Type", False),
        ('headers.X-Private = "1"', "", "header:X-Private", True),
        ("", 'headers.X-Private = "2"', "header:X-Private", True),
        ('headers.X-Private = "1"', 'headers.X-Private = "2"', "header:X-Private", False),
        ("", 'batch.format = "json"', "header:X-Private", True),
        ("", 'batch.format = "json"', "query:tier", True),
        ("", 'batch.format = "json"', "json:/a", False),
        ('batch.format = "json"', 'batch.format = "cloudevents"', "json:/a", True),
        ('format = "cloudevents-binary"', EVENT, "header:ce-type", True),
        ('format = "cloudevents-binary"', "", "header:ce-type", True),
        ("keep_host = true", "", "header:Host", True),
        ("", 'transform = "json"', "form:tier", True),
        ('transform.u.a = "json:/x"', 'transform.u = "header:X"', "json:/u/a", True),
    ],
)
def test_sender_keeps_a_value_that_is_read(old, new, selector, is_dropped):
    found = objection(start(file(old, selector)), file(new, selector))
    assert ("which first would no longer send it" in found, bool(found)) == (is_dropped, is_dropped)


@pytest.mark.parametrize("query", ["src=a", "tier=1"])
def test_query_in_the_path_replaces_the_producers(query):
    old = file("", "query:tier")
    new = old.replace('["/in"]\npath = "/0"', f'["/in"]\npath = "/0?{query}"')
    assert "reads query:tier" in objection(start(old), new)


def test_constant_header_is_added_together_with_its_reader():
    old = file("", "json:/a")
    assert not objection(start(old), file('headers.X-Env = "1"', "json:/a", "header:X-Env"))


@pytest.mark.parametrize(
    ("old", "new", "before", "after"),
    [
        ('batch.format = "json"', 'batch.format = "cloudevents"', "json:/a", "json:/data/a"),
        ("keep_host = true", 'headers.X-Site = "1"', "header:Host", "header:X-Site"),
    ],
)
def test_any_change_of_form_waits_for_the_copies_behind_a_relay(old, new, before, after):
    def through_relay(sender, selector):
        text = chain("", f'exclude."{selector}" = "1"\n', hops=2)
        return text.replace('path = "/0"\n[[consumer]]', f'path = "/0"\n{sender}\n[[consumer]]')

    assert MISREAD in objection(start(through_relay(old, before)), through_relay(new, after))


def test_renamed_query_waits_for_the_copies_behind_a_relay():
    old, new = (
        chain("", f'exclude."query:{x}" = "1"\n', hops=2).replace(
            '["/in"]\npath = "/0"', f'["/in"]\npath = "/0?{x}=1"'
        )
        for x in "ab"
    )
    assert MISREAD in objection(start(old), new)


@pytest.mark.parametrize(
    ("relay", "selector"), [(EVENT, "json:/data/u/a"), ('transform.v = "json:/u"\n', "json:/v/a")]
)
def test_value_is_followed_through_a_relay_that_moves_it(relay, selector):
    def through_relay(*written):
        text = chain([f"u.{x}" for x in written], f'exclude."{selector}" = "1"\n', hops=2)
        return text.replace('"/1"\n[[consumer]]', f'"/1"\n{relay}[[consumer]]')

    cluster = start(through_relay("a"))
    assert "last reads json:/u/a, which first" in objection(cluster, through_relay("b"))
    assert not objection(cluster, through_relay("a", "b"))


def test_body_is_wrapped_together_with_the_exclusion():
    assert not objection(start(file("", "json:/a")), file(EVENT, "json:/data/a"))


@pytest.mark.parametrize("hops", [1, 2])
def test_reader_does_not_switch_before_its_sender(hops):
    cluster = start(chain("a", EXCLUDE("a"), hops=hops))
    assert "would read json:/b, which first" in objection(
        cluster, chain("a", EXCLUDE("b"), hops=hops)
    )
    assert not objection(cluster, chain("a", EXCLUDE("a", "b"), hops=hops))


def test_rename_does_not_omit_a_second_sender():
    other = '[[route]]\npath = "/more"\n' + consumer(
        "other", "/more", 'path = "/0"\ntransform.a = "json:/x"\n'
    )
    cluster, new = start(chain("a", EXCLUDE("a")) + other), chain("b", EXCLUDE("b"))
    assert "which other does not send it" in objection(cluster, new + other)
    assert not objection(cluster, new + other.replace("transform.a", "transform.b"))


def test_reader_is_compared_with_the_sender_in_force():
    cluster = start(chain("a", EXCLUDE("a"))).apply(chain("ab", EXCLUDE("a")))
    assert "does not send it" not in objection(cluster, chain("a", EXCLUDE("b")))

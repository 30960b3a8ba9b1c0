"""A table without ``routes`` subscribes to every route, and one class decides that."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from crowd.config.loader import from_text
from crowd.model import subscriber

FILE = """
[[route]]
path = "/a"
[[route]]
path = "/b"
[[route]]
path = "/c"
[[consumer]]
name = "all"
url = "http://all.test"
[[consumer]]
name = "some"
url = "http://some.test"
routes = ["/a", "/b"]
"""
OWN_DECISION = re.compile(
    r"\b(in|intersection|difference) ?\(?[\w.]+\.routes or (?!not )|not ([\w.]+\.routes) or \S+ in \2"
)


@pytest.mark.parametrize("form", ["consumers", "consumer_settings"])
def test_settings_and_definition_subscribe_alike(form):
    every, some = getattr(from_text(FILE, "crowd.toml"), form)
    assert [x.subscribes_to("/c") for x in (every, some)] == [True, False]
    assert some.subscribes_to("/b")
    assert [x.subscribed_among({"/b", "/c"}) for x in (every, some)] == [{"/b", "/c"}, {"/b"}]
    assert [x.subscribed_paths(("/c",)) for x in (every, some)] == [("/c",), ("/a", "/b")]


def test_no_other_module_decides_what_no_routes_mean():
    owner = Path(subscriber.__file__)
    sources = {*owner.parents[1].rglob("*.py")}
    deciding = {each for each in sources if OWN_DECISION.search(each.read_text("utf-8"))}
    assert deciding == {owner}, "ask crowd.model.subscriber instead"

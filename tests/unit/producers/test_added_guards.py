"""A reload closes a stream only if its request would have to pass a further guard."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.node.dry_run import build_matcher
from tests.unit.node.test_grants import API, KEY, MOUNT, networks, route


@pytest.mark.parametrize(
    ("old", "new", "target", "expected"),
    [
        ("", route("/a", KEY), b"/a?x=1", True),
        ("", route("/a", KEY), b"/a.json", True),
        (route("/a", networks("12")), route("/a", networks("1")), b"/A", True),
        (MOUNT, MOUNT + route("/a", networks("1")), b"/app/a", True),
        ("", route("/a", KEY), b"/b", False),
        ("", route("/a"), b"/a", False),
        (KEY, KEY + route("/a", KEY), b"/a", False),
        (route("/a", networks("1")), "", b"/A", False),
    ],
)
def test_other_route_adds_a_guard(old, new, target, expected):
    before, after = (build_matcher(from_text(API + each, "test")) for each in (old, new))
    assert after.adds_guard_to(before, b"POST", target) == expected

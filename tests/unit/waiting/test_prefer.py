"""Parsing of ``Prefer: wait``, and forwarding of the other preferences."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.waiting.client import extract_wait_preference


@pytest.mark.parametrize(
    ("value", "wait_s", "rest"),
    [
        (b"wait=10", 10, None),
        (b"Wait = 10", 10, None),
        (b'wait="10"; why=patience', 10, None),
        (b"respond-async, wait=10", 10, b"respond-async"),
        (b"wait=10, respond-async;a=b,return=minimal", 10, b"respond-async;a=b, return=minimal"),
        (b"wait=3, wait=4", 3, None),
        (b"wait=0", 0, None),
        (b"handling=strict", None, b"handling=strict"),
        (b'a="x, wait=3"', None, b'a="x, wait=3"'),
        (b'a="\\", wait=3"', None, b'a="\\", wait=3"'),
        (b"wait", None, b"wait"),
        (b"wait=ten", None, b"wait=ten"),
        (b"wait=-1", None, b"wait=-1"),
        (b"wait=1.5", None, b"wait=1.5"),
        (b"wait=9999999999", 999_999_999, None),
        (b'wait="%b"' % (b"9" * 5_000), 999_999_999, None),
        (b"wait=%b7" % (b"0" * 5_000), 7, None),
        (b"wait=00", 0, None),
        (b"awaits=3", None, b"awaits=3"),
        (b"", None, b""),
    ],
)
def test_wait_is_consumed_and_other_preferences_are_forwarded(value, wait_s, rest):
    other = (b"X-A", b"wait=9")
    kept = [] if rest is None else [(b"Prefer", rest)]
    assert extract_wait_preference([other, (b"Prefer", value), other]) == (
        wait_s,
        [other, *kept, other],
    )


def test_first_valid_wait_is_used():
    """RFC 7240, section 2."""
    fields = [(b"Prefer", b"wait=ten"), (b"prefer", b"wait=5"), (b"Prefer", b"wait=6, a")]
    assert extract_wait_preference(fields) == (5, [(b"Prefer", b"wait=ten"), (b"Prefer", b"a")])


@given(st.lists(st.sampled_from([b"wait", b"=", b"7", b'"', b",", b";", b"\\", b" ", b"a"])))
def test_remaining_preferences_contain_no_wait(pieces):
    _, rest = extract_wait_preference([(b"Prefer", b"".join(pieces))])
    assert extract_wait_preference(rest) == (None, rest)

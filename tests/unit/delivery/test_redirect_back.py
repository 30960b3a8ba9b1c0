"""A redirect back to the form's page does not confirm a write, even if its location is listed."""

from __future__ import annotations

import pytest

from tests.unit.delivery.rig import stored
from tests.unit.delivery.wire import WireNode


@pytest.mark.parametrize(
    ("success", "referer", "location", "copies"),
    [
        ('["/bills"]', b"https://app.example/bills", b"/bills", 1),
        ('["/*"]', b"https://app.example/bills?page=2", b"/bills", 1),
        ('["/bills?*"]', b"https://app.example/bills?page=2", b"/bills?page=2", 1),
        ('["/bills?saved"]', b"https://app.example/bills", b"/bills?saved", 0),
        ('["/bills#bill-*"]', b"https://app.example/bills", b"/bills#bill-7", 0),
        ('["/bills"]', b"https://app.example/add", b"/bills", 0),
        ('["/bills"]', b"https://[", b"/bills", 0),
        ('["/bills", "none"]', b"https://app.example/bills", b"/bills", 0),
    ],
)
def test_redirect_to_the_forms_page_keeps_a_copy(success, referer, location, copies):
    response = b"HTTP/1.1 302 Found\r\nLocation: %s\r\nContent-Length: 0\r\n\r\n" % location
    node = WireNode(f"on_redirect.success = {success}", reply=lambda _: response)
    form = ((b"Content-Type", b"application/x-www-form-urlencoded"), (b"Referer", referer))
    node.cluster.accept(stored(b"x", headers=form))
    node.pass_s(1)
    letters = node.cluster.ledger.dead_letters.values()
    assert [each.state for each in letters] == ["unconfirmed"] * copies

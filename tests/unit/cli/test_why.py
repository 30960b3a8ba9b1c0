"""Text output of `crowd why`."""

from crowd.cli.commands.why import format_explanation

ATTEMPT = {"at_us": 1_000_000, "status": 422, "answer": "HTTP 422", "said": "no\x1b[2J e-mail"}
CONSUMER = {
    "name": "crm", "state": "retrying", "reason": "refused", "why": "crm rejected it: HTTP 422",
    "do": "Check the logs of crm", "attempts": 1, "next_us": 61_000_000, "letter": None, "last": [ATTEMPT],
}  # fmt: skip
FOUND = {
    "id": "0123abcd-0000000000000001", "state": "retrying", "route": "/leads", "consumers": [CONSUMER],
    "consumers_left_out": 0, "attempts_kept": "the last few",
    "accepted": {
        "at_us": 0, "by": "b", "method": "POST", "target": "/leads", "client": "", "body_bytes": 3,
    },
}  # fmt: skip


def test_explanation_includes_reason_and_advice():
    assert format_explanation(FOUND) == [
        "message 0123abcd-0000000000000001: retrying",
        "  accepted 1970-01-01T00:00:00Z by b, on route /leads: POST /leads from a UNIX socket, 3 bytes",
        "",
        "crm: retrying",
        "  cause:  crm rejected it: HTTP 422",
        "  action: Check the logs of crm",
        "  next attempt: 1970-01-01T00:01:01Z",
        "  attempts: 1",
        "    1970-01-01T00:00:01Z HTTP 422: no [2J e-mail",
        "",
        "attempt history: the last few",
    ]


def test_unavailable_details_are_marked_as_such():
    lines = format_explanation(FOUND | {"accepted": None, "route": None, "consumers_left_out": 3})
    assert lines[1] == "  accepted on an unknown route at an unknown time"
    assert "and 3 more consumers" in lines
    lines = format_explanation(FOUND | {"accepted": {"at_us": 0, "by": None}})
    assert lines[1] == "  accepted 1970-01-01T00:00:00Z, on route /leads"

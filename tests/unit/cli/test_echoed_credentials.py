"""`crowd dlq show` and `crowd why` mask a request's credentials also where an error quotes them."""

from __future__ import annotations

import pytest

from crowd.cli.admin_client import AdminResponseError
from crowd.cli.commands.why import fetch_explanation, format_explanation
from crowd.cli.formatting import MASK, without_credentials_of
from tests.unit.cli.test_why import ATTEMPT, CONSUMER, FOUND


def test_echoed_credentials_are_masked_and_other_text_is_kept():
    message = {
        "target": "/customers?access_token=t0ken-12345&campaign=spring-sale",
        "headers": [["Cookie", "a=1; sid=s3ssion-6789"], ["Accept", "application/json"]],
    }
    echo = "/customers spring-sale application/json {} {}"
    text = echo.format("t0ken-12345", "s3ssion-6789")
    assert without_credentials_of(message, text) == echo.format(MASK, MASK)


class Endpoint:
    """A node whose message has a cookie, and failed with `error`."""

    def __init__(self, status, error, *, has_message=True):
        attempt = ATTEMPT | {"status": status, "said" if status else "answer": error}
        self.consumer = CONSUMER | {"why": f"failed: {attempt['answer']}", "last": [attempt]}
        self.has_message = has_message

    def read_token_if_available(self):
        return "token"

    def request(self, _method, path, **_):
        if path.startswith("/api/why/"):
            return FOUND | {"consumers": [self.consumer]}
        if not self.has_message:
            raise AdminResponseError("not stored on this node", status=404)
        return {"message": {"target": "/", "headers": [["Cookie", 'sid="s3ss%2Fion-6789"']]}}


def why(endpoint, *, reveal=False):
    return "\n".join(format_explanation(fetch_explanation(endpoint, "1", reveal=reveal)))


@pytest.mark.parametrize("status", [422, None])
@pytest.mark.parametrize("echo", ["s3ss%2Fion-6789", r"s3ss\/ion-6789", "." * 189 + "s3ss%2F"])
def test_why_masks_an_echoed_cookie(status, echo):
    error = f"bad {echo}"
    assert "bad " in why(Endpoint(status, error))
    assert "s3ss" not in why(Endpoint(status, error))
    assert "s3ss" not in why(Endpoint(status, error, has_message=False))
    assert error in why(Endpoint(status, error), reveal=True)

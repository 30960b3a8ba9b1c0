"""Commands and nodes mask a request's credentials also where an error quotes them."""

from __future__ import annotations

import pytest

from crowd.cli.admin_client import AdminResponseError
from crowd.cli.commands.why import fetch_explanation, format_explanation
from crowd.cli.formatting import MASK, mask_last_error, without_credentials_of
from crowd.model.echoed_credentials import WITHHELD, EchoMask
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

    read_token = read_token_if_available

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


@pytest.mark.parametrize(
    ("error", "has_message", "shown"),
    [
        ("refused: bad s3ss/ion-6789", True, "refused: bad REDACTED"),
        ("refused: bad s3ss/ion-6789", False, WITHHELD),
        ("answered 500", False, "answered 500"),
    ],
)
def test_last_error_is_masked_unless_it_is_public(error, has_message, shown):
    delivery = {"last_error": error, "last_error_id": "1", "answers": [["answered 500", 1.0]]}
    mask_last_error({"delivery": delivery}, [Endpoint(None, "", has_message=has_message)])
    assert delivery["last_error"] == shown


@pytest.mark.parametrize("fields", [{}, {"last_error_id": ""}], ids=["node", "leader"])
def test_last_error_of_an_older_member_is_withheld(fields):
    delivery = {"last_error": "refused: bad s3ss/ion-6789", "answers": []} | fields
    mask_last_error({"delivery": delivery}, [Endpoint(None, "", has_message=True)])
    assert delivery["last_error"] == WITHHELD


@pytest.mark.parametrize(
    "echo",
    [
        "s3ss/ion-6789", r"s3ss\\\/ion-6789", r"s3ss\u002fion-6789", "s3ss&amp;#47;ion-6789",
        "s3ss%252Fion-6789", "czNzcy9pb24tNjc4OQ", "." * 200 + "s3ss%2", "." * 200 + "s3ss/io",
    ],
)  # fmt: skip
def test_node_masks_an_escaped_or_cut_credential(echo):
    mask = EchoMask({"target": "/", "headers": [["Authorization", "Bearer s3ss/ion-6789"]]})
    assert mask.mask_error(f"bad {echo}") == "bad REDACTED"


@pytest.mark.parametrize("echo", ["ada:s3cret-word", "s3cret-word"])
def test_decoded_basic_password_is_masked(echo):
    headers = [["Authorization", "Basic YWRhOnMzY3JldC13b3Jk"], ["X-Auth", "Basic ?"]]
    assert "s3cret" not in EchoMask({"target": "/", "headers": headers}).mask_error(f"bad {echo}")

"""An edit that makes a retry a new request is reported by `crowd check` and by the reload."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs

from tests.unit.node.test_kept_keys import API, Node, check
from tests.unit.producers.test_key_scope import api_keys

STORED = API + '[[route]]\npath = "/pay/<id>"\n'
PASSED = STORED + 'store = false\nupstream = "http://api.test"\n'
JWT = 'jwt.issuer = "https://login.test"\njwt.audience = "pay"\n'
ORG, ROLE = (f'jwt.claim_to_headers.{name} = "Crowd-Claim-{name}"\n' for name in ("Org", "Role"))
SHOP = '[[route]]\npath = "/pay/shop"\n'
KEY = api_keys("a")
WAIT = 'wait = "5 s"\n'


@pytest.mark.parametrize(
    ("last", "text", "cause"),
    [
        (STORED + JWT, STORED + JWT + ORG, "jwt.claim_to_headers"),
        (STORED + JWT + ORG, STORED + JWT, "jwt.claim_to_headers"),
        (PASSED + JWT + ORG, PASSED + JWT + ROLE, "jwt.claim_to_headers"),
        (STORED + JWT + ORG + ROLE, STORED + JWT + ROLE + ORG, None),
        (STORED + JWT, STORED + JWT.replace("login", "id"), "jwt.issuer"),
        (STORED + JWT, STORED + JWT + 'jwt.scopes = ["pay"]', None),
        (STORED, STORED + KEY, "authentication"),
        (PASSED, PASSED + KEY, None),
        (PASSED, PASSED + KEY + "keep_idempotency_keys = []", "authentication"),
        (PASSED, PASSED + JWT + ORG, "authentication"),
        (STORED + KEY, STORED + JWT, "authentication"),
        (STORED + KEY, STORED + KEY + JWT + 'require = "any"\nkey_from = "query:key"', None),
        (STORED, STORED.replace("<id>", "<shop>"), "path"),
        (PASSED, PASSED.replace("<id>", "<shop>"), None),
        (STORED, STORED + SHOP, "from route /pay/<id> to /pay/shop"),
        (STORED + SHOP, STORED, "from route /pay/shop to /pay/<id>"),
        (STORED, STORED.replace("pay/<id>", "<path:rest>"), "to /<path:rest>"),
        (STORED, STORED + SHOP.replace("pay/", ""), None),
        (PASSED, PASSED + SHOP, None),
        (STORED, STORED + 'response_from = "upstream"', "response_from"),
        (STORED + KEY + WAIT, STORED + KEY, "wait"),
        (STORED + WAIT, STORED + WAIT.replace("5", "9"), None),
        (STORED + JWT, STORED + JWT + WAIT, None),
    ],
)
def test_change_of_scope_is_reported(tmp_path, last, text, cause):
    node = Node(tmp_path, last)
    with capturedLogs() as events:
        node.reload(f"{text}\n# end")
    for warnings in (check(tmp_path, text, last), [each.get("warning", "") for each in events]):
        found = [each for each in warnings if "twice" in each]
        assert len(found) == bool(cause)
        assert all(cause in each for each in found)


@pytest.mark.parametrize("claims", ["", ORG])
def test_claims_that_come_with_the_upgrade_from_0_4_0_are_reported(tmp_path, claims):
    warnings = check(tmp_path, STORED + JWT + claims, STORED + JWT, kept_keys=None, key_scopes={})
    assert ["jwt.claim_to_headers" in each for each in warnings] == [True] * bool(claims)

"""The tokens of each provider in docs/reference/jwt.md, with the settings given there.

The claims follow each provider's documented default token, and are signed by a fake issuer.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.unit.producers.access_control import ISSUER, Node, bearer, problem_of

PAGE = (Path(__file__).parents[3] / "docs/reference/jwt.md").read_text("utf-8")
ROWS = {
    provider: (issuer, re.findall(r"`(\w+ = .*?)`", settings))
    for provider, issuer, settings in re.findall(
        r"^\| ([A-Z].*?) \| `(.*?)` \| (.*) \|$", PAGE, re.MULTILINE
    )
}
ID_TOKEN = {"aud": "CLIENT", "nonce": "n", "email": "alice@shop.example"}
ENTRA = {"sub": "AAAAIkzq_FV-zaSa", "scp": "orders.write", "tid": "TENANT", "oid": "690222be"}
ENTRA_APPLICATION = {"scp": None, "sub": "4f1c", "idtyp": "app"}

# For each provider: the access token, and the changes that make it a token to reject.
TOKENS = {
    "Amazon Cognito": (
        {"client_id": "CLIENT", "token_use": "access", "scope": "aws.cognito.signin.user.admin",
         "cognito:groups": ["admin"], "username": "alice", "auth_time": 1},
        [ID_TOKEN | {"client_id": None, "token_use": "id", "scope": None}, {"client_id": "other"},
         {"aud": "https://other.example"}],
    ),
    "Auth0": (
        {"sub": "auth0|123456", "aud": ["API", "https://TENANT.auth0.com/userinfo"], "azp": "CLIENT",
         "scope": "openid profile"},
        [ID_TOKEN | {"scope": None}, {"azp": "other"}, {"aud": "other"}],
    ),
    "Clerk": (
        {"sub": "user_123", "azp": "https://shop.example", "sid": "sess_123", "v": 2, "fva": [7, -1],
         "nbf": 1},
        [ID_TOKEN, {"azp": "https://other.example"}, {"azp": None}, {"azp": None, "client_id": "other"}],
    ),
    "Firebase": (
        {"aud": "PROJECT", "user_id": "alice", "auth_time": 1, "firebase": {"sign_in_provider": "password"}},
        [{"aud": "other"}],
    ),
    "Keycloak": (
        {"aud": "account", "typ": "Bearer", "azp": "CLIENT", "scope": "openid profile email",
         "realm_access": {"roles": ["offline_access"]}},
        [ID_TOKEN | {"typ": "ID", "scope": None}, {"azp": "other"}],
    ),
    "Microsoft Entra ID, v1.0 tokens": (
        ENTRA | {"aud": "api://API", "appid": "CLIENT", "ver": "1.0"},
        [ID_TOKEN | {"appid": None, "scp": None}, {"aud": "API", "appid": None, "scp": None},
         {"appid": "other"}, ENTRA_APPLICATION | {"appid": "4f1c"}],
    ),
    "Microsoft Entra ID, v2.0 tokens": (
        ENTRA | {"aud": "API", "azp": "CLIENT", "ver": "2.0"},
        # The second is the ID token of a client that shares the API's registration.
        [ID_TOKEN | {"azp": None, "scp": None}, {"azp": None, "scp": None}, {"azp": "other"},
         ENTRA_APPLICATION | {"azp": "4f1c"}],
    ),
    "Okta": (
        {"sub": "alice@shop.example", "aud": "api://default", "cid": "CLIENT", "uid": "00u1", "ver": 1,
         "scp": ["openid"]},
        [ID_TOKEN | {"cid": None, "scp": None}, {"cid": "other"}],
    ),
    "Supabase": (
        {"aud": "authenticated", "role": "authenticated", "aal": "aal1", "phone": "", "is_anonymous": False},
        [{"is_anonymous": True}, {"iss": "supabase", "aud": None, "sub": None, "role": "anon"}],
    ),
}  # fmt: skip


def test_manual_lists_the_tested_providers():
    assert list(ROWS) == list(TOKENS)


@pytest.mark.parametrize("provider", TOKENS)
def test_only_the_clients_access_token_is_accepted(tmp_path, provider):
    (issuer, settings), (access, foreign) = ROWS[provider], TOKENS[provider]
    settings = [each for each in settings if not each.startswith("jwks_url")]
    settings += f'issuer = "{issuer}"', f'jwks_url = "{ISSUER}/keys?v=1"'
    node = Node(tmp_path, "\n".join(["[route.jwt]", *settings]))
    claims = {"iss": issuer, "aud": None} | access
    assert node.request(bearer(**claims)).status == 200
    for changes in foreign:
        _, problem = problem_of(node.request(bearer(**claims | changes)))
        assert problem in {"invalid-token", "insufficient-scope"}
    assert len(node.log.submitted) == 1

"""Delivery to a partner's API behind Authlib: OAuth 2.0, body conversion, context and signing."""

from __future__ import annotations

import gzip
import threading
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from http.client import HTTPConnection

import flask
import pytest
from authlib.integrations.flask_oauth2 import AuthorizationServer, ResourceProtector
from authlib.oauth2.rfc6749 import ClientMixin, TokenMixin
from authlib.oauth2.rfc6749.grants import ClientCredentialsGrant
from authlib.oauth2.rfc6750 import BearerTokenValidator
from standardwebhooks import Webhook
from werkzeug.serving import make_server

from crowd.cli import main
from tests.integration.cluster import eventually
from tests.integration.single_node import Single

CLIENT_SECRET = "right: +/%41secret"
SIGNING_SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
TABLES = """
[[route]]
path = "/shops/<shop>"
[[route.key]]
name = "website"
sha256 = ["{key}"]

[[consumer]]
name = "crm"
url = "{url}"
routes = ["/shops/<shop>"]
path = "/leads"
retry.attempts = 1
breaker = {{ first = "100 ms", most = "200 ms" }}
pass_headers = ["X-Campaign"]
body = {{ Email = "form:email", Shop = "path:shop" }}
secrets = ["file:{directory}/signing"]
[consumer.auth.oauth2]
token_url = "{url}/token"
client_id = "crowd"
client_secret = "file:{directory}/secret"
client_auth = "{client_auth}"
scopes = ["leads.write"]
"""


class Client(ClientMixin):
    def __init__(self, auth_method):
        self._auth_method = auth_method

    def check_client_secret(self, client_secret):
        return client_secret == CLIENT_SECRET

    def check_endpoint_auth_method(self, method, endpoint):
        return method == self._auth_method

    def check_grant_type(self, grant_type):
        return True

    def get_allowed_scope(self, scope):
        return scope


class Token(TokenMixin):
    def __init__(self, scope):
        self.scope, self.revoked = scope, False

    def get_scope(self):
        return self.scope

    def is_expired(self):
        return False

    def is_revoked(self):
        return self.revoked


class Grant(ClientCredentialsGrant):
    TOKEN_ENDPOINT_AUTH_METHODS = ("client_secret_basic", "client_secret_post")


class Partner(BearerTokenValidator):
    """Authlib's authorization server, and an API that its resource protector guards."""

    def __init__(self, auth_method):
        super().__init__()
        self.tokens, self.leads = {}, []
        app, protect = flask.Flask("partner"), ResourceProtector()
        server = AuthorizationServer(app, {"crowd": Client(auth_method)}.get, self._save_token)
        server.register_grant(Grant)
        protect.register_token_validator(self)
        app.post("/token", endpoint="token")(server.create_token_response)

        @app.post("/leads")
        @protect("leads.write")
        def leads():
            headers = dict(flask.request.headers)
            Webhook(SIGNING_SECRET).verify(flask.request.get_data(), headers)
            self.leads.append((flask.request.get_json(), headers))
            return ""

        self.server = make_server("127.0.0.1", 0, app, threaded=True)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def _save_token(self, token, _):
        self.tokens[token["access_token"]] = Token(token["scope"])

    def authenticate_token(self, token_string):
        return self.tokens.get(token_string)


@pytest.fixture(params=[("basic", "client_secret_basic"), ("body", "client_secret_post")])
def deployment(request, tmp_path, monkeypatch):
    monkeypatch.setenv("AUTHLIB_INSECURE_TRANSPORT", "1")
    (tmp_path / "secret").write_text("outdated-secret")
    (tmp_path / "signing").write_text(SIGNING_SECRET)
    client_auth, auth_method = request.param
    partner = Partner(auth_method)
    tables = TABLES.format(
        key=sha256(b"key").hexdigest(), url=f"http://127.0.0.1:{partner.server.port}",
        directory=tmp_path, client_auth=client_auth,
    )  # fmt: skip
    node = Single(tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]', tables)
    yield node, partner
    node.close()
    partner.server.shutdown()
    partner.server.server_close()


def post_form(node, body):
    headers = {
        "Authorization": "Bearer key", "Content-Type": "application/x-www-form-urlencoded",
        "Content-Encoding": "gzip", "Cookie": "visitor=1", "X-Campaign": "spring",
        "Crowd-Producer": "admin", "Crowd-Accepted-At": "1999-01-01T00:00:00Z",
    }  # fmt: skip
    connection = HTTPConnection("127.0.0.1", node.port, timeout=60)
    connection.request("POST", "/shops/007", body, headers)
    response = connection.getresponse()
    connection.close()
    assert response.status == 200
    return response.headers["Crowd-Message-Id"]


def test_form_reaches_an_oauth2_api_as_json(deployment, capsys):
    node, partner = deployment
    outputs = []

    def crowd(*arguments):
        capsys.readouterr()
        main([*arguments, "--admin", f"http://127.0.0.1:{node.port + 2}"])
        outputs.append(" ".join(capsys.readouterr().out.split()))
        return outputs[-1]

    first = post_form(node, gzip.compress(b"email=zo%C3%AB%40example.com&private=1"))
    eventually("the token error", lambda: "(invalid_client)" in crowd("why", first))
    assert "`auth.oauth2` settings of crm" in outputs[-1]
    assert "cannot get an access token" in crowd("consumer", "list")

    (node.directory / "secret").write_text(CLIENT_SECRET)
    eventually("the first lead", lambda: partner.leads)
    ((lead, headers),) = partner.leads
    assert lead == {"Email": "zoë@example.com", "Shop": "007"}
    assert (headers["Crowd-Producer"], headers["X-Campaign"]) == ("website", "spring")
    assert not headers.keys() & {"Cookie", "Content-Encoding"}
    age = datetime.now(UTC) - datetime.fromisoformat(headers["Crowd-Accepted-At"])
    assert abs(age) < timedelta(hours=1)

    (token,) = partner.tokens.values()
    token.revoked = True
    corrupt = post_form(node, b"not gzip")
    post_form(node, gzip.compress(b"email=ann"))
    eventually("the second lead", lambda: len(partner.leads) == 2)
    assert (partner.leads[1][1]["Crowd-Attempt"], len(partner.tokens)) == ("1", 2)
    why = "why", corrupt, "--token-file", str(node.directory / "data" / "token")
    eventually("the dead letter", lambda: "cannot be decompressed" in crowd(*why))

    visible = " ".join([node.log(), node.page("/api/status")[1], *outputs])
    for secret in ("outdated-secret", CLIENT_SECRET, *partner.tokens):
        assert secret not in visible

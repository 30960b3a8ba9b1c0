"""A duplicate gets the API's response only if it comes from the original's client."""

from __future__ import annotations

import pytest

from crowd.model.message import SUBJECT_HEADER
from crowd.waiting.duplicates import client_fingerprint, is_same_client
from tests.unit.waiting.test_results_table import API_BODY, Site, response

KEEP_HOST = "keep_host = true"
ONLY_WAITING = "compare_users = false"


def second_response(first, second, consumer="", wait="upstream", route=""):
    site = Site(wait, response(201), route=route, consumer=consumer).post(headers=first)
    assert site.client.statuses == [201]
    (answer,) = site.post(node=site.cluster.leader, headers=second).client.responses
    assert site.leader.ledger.last_position == 1
    return answer


@pytest.mark.parametrize("wait", ["upstream", "prefer", "conditional"])
@pytest.mark.parametrize("headers", [b"Host: %b.test", b"Host: a.test\r\nPrivate-Token: %b"])
@pytest.mark.parametrize("route", ["", ONLY_WAITING])
def test_another_user_gets_neither_the_response_nor_the_id(wait, headers, route):
    answer = second_response(headers % b"alice", headers % b"bob", KEEP_HOST, wait, route)
    assert answer.status == 422
    assert b"idempotency-key-reused" in answer.body
    assert answer.fields.keys().isdisjoint({b"crowd-message-id", b"idempotent-replayed"})


@pytest.mark.parametrize(
    ("first", "second", "consumer"),
    [
        (b"Host: a.test\r\nX-Token: 1", b"x-token: 1\r\nHost: A.test", KEEP_HOST),
        (b"Host: 10.0.0.1:2104", b"Host: [::1]:2105", KEEP_HOST),
    ],
)
def test_retry_at_another_node_gets_the_response(first, second, consumer):
    assert second_response(first, second, consumer).body == API_BODY


@pytest.mark.parametrize("headers", [b"Host: %b.test", b"Host: a.test\r\nX-Mandant: %b"])
def test_unknown_host_or_header_is_another_user_unless_the_route_says_otherwise(headers):
    first, second = headers % b"node1", headers % b"node2"
    assert second_response(first, second).status == 422
    assert second_response(first, second, route=ONLY_WAITING).body == API_BODY


def differs_by(name, *common, values=(b"a", b"b")):
    fingerprint = client_fingerprint([(name, values[0]), *common])
    return not is_same_client(fingerprint, [(name, values[1]), *common], keeps_host=False)


@pytest.mark.parametrize(
    "name",
    [b"Private-Token", b"Ocp-Apim-Subscription-Key", b"X-Token", b"Token", b"X-Session-Id",
     b"X-User-Id", b"X-Tenant-Id", b"X-Forwarded-User", b"X-Forwarded-Host", b"X_Auth", b"X-Org-Id",
     b"X-SSL-Client-DN", b"SSL_CLIENT_S_DN", b"ssl-client-subject-dn", b"X-SSL-Client-CN",
     b"X-Consumer-ID", b"X-MS-CLIENT-PRINCIPAL-ID", b"X-Amzn-Oidc-Identity", b"X-Company-Id",
     b"Authentication", b"X-AuthKey", b"X-AppKey", b"AccessKey", b"X-OrgId", b"X-Scope-OrgID",
     b"X-Credential", b"X-Agent-Token"],
)  # fmt: skip
def test_header_identifies_a_user(name):
    assert differs_by(name)


@pytest.mark.parametrize(
    "name",
    [b"User-Agent", b"Idempotency-Key", b"X-CSRF-Token", b"X-Request-Id", b"Traceparent",
     b"X-Forwarded-For", b"Sec-Fetch-User", b"X-Auth-Nonce", b"Prefer"],
)  # fmt: skip
def test_header_may_change_in_a_retry(name):
    assert not differs_by(name)


def test_retry_may_pass_the_proxy_of_another_node():
    assert not differs_by(b"X-Forwarded-Host", values=(b"10.0.0.1", b"10.0.0.2:443"))


@pytest.mark.parametrize("name", [b"X-Tenant-Id", b"X_Org", b"Stripe-Account", b"X-Forwarded-Host"])
def test_verified_user_may_act_for_several_tenants(name):
    assert differs_by(name, (SUBJECT_HEADER, b"alice"))


@pytest.mark.parametrize("name", [b"X-Token", b"X-Account-Token", b"X-Shop-Session", b"X-Userinfo"])
def test_verified_user_may_refresh_a_token(name):
    assert not differs_by(name, (SUBJECT_HEADER, b"alice"))

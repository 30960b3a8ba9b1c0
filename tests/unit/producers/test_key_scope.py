"""Two clients that use the same idempotency key never look like one client to the API."""

from __future__ import annotations

import re
from hashlib import sha256

import pytest

from crowd.config.loader import from_text
from crowd.http.client.request import DeliveryMetadata
from crowd.model.key_scope import key_scope_header, scoped_key
from crowd.model.message import Position
from crowd.producers.shared_keys import kept_keys
from tests.unit.delivery.formats.test_encoder import form, message
from tests.unit.producers.access_control import JWT, Node, bearer
from tests.unit.producers.test_jwt import PASS_THROUGH

ORDER = "Idempotency-Key: order-1"
OWN_TOKEN = ((b"Authorization", b"Bearer crowd"),)


def api_keys(*names):
    keys = [f'{{ name = "{n}", sha256 = "{sha256(n.encode()).hexdigest()}" }}' for n in names]
    return f"key = [{', '.join(keys)}]\n"


def key_in(head):
    assert b"Crowd-Key-Scope" not in head
    (key,) = re.findall(rb"Idempotency-Key: ([^\r]*)", head)
    return key


def delivered_key(stored, position=1, attempt=1, credentials=(), encoder=None):
    metadata = DeliveryMetadata(f"0123abcd-{position:016x}", Position(position), attempt)
    encoded = (encoder or form()).encode_message(stored, metadata, credential_headers=credentials)
    return key_in(encoded.head)


def key_at_api(node, *headers):
    node.send(*headers, body=b"")
    if node.upstream.connecting_to:
        return key_in(node.proxied_request())
    return delivered_key(node.log.messages[-1], len(node.log.messages), credentials=OWN_TOKEN)


@pytest.mark.parametrize("settings", ["", PASS_THROUGH, "jwt.forward_token = true\n"])
@pytest.mark.parametrize("header", [ORDER, f"X-{ORDER}"])
def test_users_keys_differ_at_the_api(tmp_path, settings, header):
    node = Node(tmp_path, JWT + settings)
    alice = key_at_api(node, bearer(), header)
    assert key_at_api(node, bearer(jti="refreshed"), header) == alice
    assert key_at_api(node, bearer(sub="bob"), header) != alice
    assert key_at_api(node, bearer(), header + "0") != alice


@pytest.mark.parametrize("settings", ["", PASS_THROUGH, 'rate = "99/s"\n'])
def test_producers_keys_differ_at_the_api(tmp_path, settings):
    node = Node(tmp_path, api_keys("a", "b") + settings)
    first, retry, other = (key_at_api(node, f"Authorization: Bearer {n}", ORDER) for n in "aab")
    assert first == retry != other


@pytest.mark.parametrize("settings", ["", api_keys("a")])
def test_only_producer_keeps_its_key_and_cannot_choose_a_scope(tmp_path, settings):
    node = Node(tmp_path, settings)
    node.request("Authorization: Bearer a", ORDER, "Crowd-Key-Scope: 1")
    assert delivered_key(node.log.messages[0]) == b"order-1"


@pytest.mark.parametrize(("second_url", "is_kept"), [("a", False), ("b", True)])
def test_routes_share_keys_if_they_lead_to_one_api(second_url, is_kept):
    text = "".join(
        f'[[route]]\npath = "/{name}"\n{api_keys(name)}'
        f'[[consumer]]\nname = "{name}"\nroutes = ["/{name}"]\nurl = "http://{url}.test"\n'
        for name, url in (("a", "a"), ("b", second_url))
    )
    assert kept_keys(from_text(text, "test")) == {"/a": {"a": is_kept}, "/b": {"b": is_kept}}


@pytest.mark.parametrize("settings", ["", PASS_THROUGH, 'rate = "99/s"\n'])
@pytest.mark.parametrize("kept", ["[]", '["a"]'])
def test_declared_key_does_not_depend_on_other_producers(tmp_path, settings, kept):
    settings += f"keep_idempotency_keys = {kept}\n"
    alone, shared = (Node(tmp_path, api_keys(*names) + settings) for names in ("a", "ab"))
    first, retry = (key_at_api(node, "Authorization: Bearer a", ORDER) for node in (alone, shared))
    assert first == retry != key_at_api(shared, "Authorization: Bearer b", ORDER)
    assert (first == b"order-1") == (kept != "[]")


def test_users_cannot_be_declared_to_keep_their_keys(tmp_path):
    settings = api_keys("a") + 'key_from = "header:X-Key"\nkeep_idempotency_keys = ["a", "jwt"]\n'
    node = Node(tmp_path, JWT + settings)
    alice, bob = (
        key_at_api(node, bearer(sub=name), "X-Key: a", ORDER) for name in ("alice", "bob")
    )
    assert alice != bob


def test_message_stored_without_a_scope_keeps_its_key_under_the_consumers_own_credential():
    """An earlier version may have attempted it with that key."""
    text = '[[consumer]]\nname = "c"\nurl = "http://api.test"'
    encoder = form(options=from_text(text, "test").consumers[0].options)
    stored = message(b"{}", (b"Idempotency-Key", b"order-1"), (b"Authorization", b"alice"))
    assert delivered_key(stored, 1, 1, OWN_TOKEN, encoder) == b"order-1"


def test_derived_key_is_the_same_in_every_version():
    _, scope = key_scope_header("shop")
    assert scoped_key(scope, b"order-1") == b"c0dd0682-34eb-492f-a8a0-8dcc1989ba44"
    assert scoped_key(scope, b'"order-1"') == b'"c0dd0682-34eb-492f-a8a0-8dcc1989ba44"'
    assert [scoped_key(scope, each) for each in (b"", b'""')] == [b"", b'""']


@pytest.mark.parametrize("settings", ["", PASS_THROUGH])
def test_one_users_keys_differ_between_tenants(tmp_path, settings):
    node = Node(tmp_path, JWT + 'jwt.claim_to_headers.org = "Crowd-Claim-Org"\n' + settings)
    first, other, retry = (
        key_at_api(node, bearer(org=org, jti=str(number)), ORDER)
        for number, org in enumerate("aba")
    )
    assert first == retry != other
    if not settings:
        first, other, retry = node.log.digests
        assert first == retry != other

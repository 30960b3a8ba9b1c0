"""Each class of header, against every feature that treats it specially."""

from __future__ import annotations

import ast
import json
import re
from pathlib import Path

import pytest

from crowd.admin.api.dead_letters import stored_message_to_json
from crowd.cli import main
from crowd.cli.commands.find import format_result
from crowd.cli.formatting import format_message
from crowd.config.loader import from_text
from crowd.http.client.proxy_headers import build_proxied_response_head
from crowd.http.client.request import DeliveryMetadata, build_request_head, parse_destination
from crowd.model import header_classes
from crowd.model.client_identity import hash_client_credentials
from crowd.model.credential_mask import CredentialMask
from crowd.model.errors import ConfigurationError
from crowd.model.key_scope import has_idempotency_key, key_scope_header
from crowd.model.message import Message, encode_message
from crowd.waiting.duplicates import client_fingerprint
from crowd.waiting.results import client_result_from_response
from tests.unit.producers.test_pass_through import head
from tests.unit.producers.traffic.rig import Node

SOURCE = Path(header_classes.__file__).parents[1]
VALUE = "from-the-client"
SENTINEL = "X-Plain"

FILE = """
[[route]]
path = "/one"
[[route]]
path = "/bulk"
bulk = true
[[route]]
path = "/keyed"
key = [{ name = "shop", sha256 = ["%s"] }]
key_from = ["header:X-Door", "query:k"]
""" % ("ab" * 32)
CONSUMERS = {
    "request": 'url = "http://api.test"',
    "gzip": 'url = "http://api.test"\ngzip = true',
    "transform": 'url = "http://api.test"\ntransform = { text = "json:/text" }',
    "binary": 'url = "http://api.test"\nformat = "cloudevents-binary"',
    "structured": 'url = "http://api.test"\nformat = "cloudevents-structured"',
}

HOP_BY_HOP = ["Connection", "Keep-Alive", "Proxy-Connection", "TE", "Trailer", "Upgrade"]
RESERVED = [
    "Crowd-Subject", "Crowd_Subject", "crowd.producer", "ce-crowdsubject", "ce_crowdsubject",
    "CE_CrowdIssuer", "ce.crowdposition", "cloudEvents_crowdproducer",
]  # fmt: skip
KEYS = ["Idempotency-Key", "X-Idempotency-Key", "Idempotency_Key"]
CHECKSUMS = ["Content-MD5", "Content-Digest", "Repr-Digest", "Digest", "Content-Range", "Content_MD5"]  # fmt: skip
SIGNATURES = [
    "Signature", "Signature-Input", "X-Hub-Signature-256", "Stripe-Signature", "Webhook-Signature",
    "X-Shopify-Hmac-Sha256", "X-HubSpot-Signature-V3", "X-Own-Signature", "X_Own_Sig",
]  # fmt: skip
CREDENTIALS = [
    "Authorization", "Cookie", "X-Api-Key", "X_Api_Key", "apikey", "X-Auth-Token", "X-Session-Id",
    "X-Shopify-Access-Token", "X-Gitlab-Token", "Cf-Access-Jwt-Assertion", "X-Client-Secret",
    "X-Amzn-Oidc-Data", "X-Door", "x_door",
]  # fmt: skip


@pytest.fixture
def deliver(tmp_path, capsys):
    """Return a function that passes a request through admission and a consumer's encoder."""

    def deliver(target, consumer, *names):
        file = tmp_path / "node.toml"
        file.write_text(f'{FILE}[[consumer]]\nname = "api"\n{CONSUMERS[consumer]}')
        element = {"text": "compressible " * 50}
        body = json.dumps([element, element] if target == "/bulk" else element)
        headers = ["Content-Type: application/json", *(f"{name}: {VALUE}" for name in names)]
        flags = [word for header in headers for word in ("-H", header)]
        assert main(["test", str(file), target, "-d", body, "--json", *flags]) == 0
        return json.loads(capsys.readouterr().out)["messages"][-1]["consumers"][0]

    return deliver


@pytest.fixture
def delivered(deliver):
    """Return a function that returns those of the client's headers that reach the consumer."""

    def delivered(target, consumer, names):
        headers = deliver(target, consumer, SENTINEL, *names)["headers"]
        kept = [name for name, value in headers if value in {VALUE, "[redacted]"}]
        kept.remove(SENTINEL)
        return kept

    return delivered


def as_headers(names):
    return [(name.encode(), VALUE.encode()) for name in names]


def message_with(headers, target=b"/one"):
    return Message(b"POST", target, tuple(headers), b"{}", 1, b"192.0.2.1", b"http")


@pytest.mark.parametrize("consumer", CONSUMERS)
@pytest.mark.parametrize("target", ["/one", "/bulk"])
def test_reserved_and_hop_by_hop_headers_reach_no_consumer(delivered, target, consumer):
    assert delivered(target, consumer, [*RESERVED, *HOP_BY_HOP, "Proxy-Authorization"]) == []


def test_reserved_and_hop_by_hop_headers_reach_no_upstream():
    lines = [b"%b: %b" % each for each in as_headers([SENTINEL, *RESERVED, *HOP_BY_HOP])]
    _, upstream = Node().open(head(b"GET", b"/app/x", *lines))
    assert upstream.written.count(VALUE.encode()) == 1


def test_names_that_only_resemble_reserved_ones_are_delivered(delivered):
    names = ["Crowdin-Project", "ce-crowdfunding", "X-Crowd-Size"]
    assert delivered("/one", "request", names) == names


@pytest.mark.parametrize("consumer", ["binary", "structured"])
def test_client_cannot_set_attributes_of_the_event_that_wraps_its_request(delivered, consumer):
    assert delivered("/one", consumer, ["ce-type", "ce_type", "CE.Id", "cloudEvents_source"]) == []


def test_hop_by_hop_headers_of_a_response_reach_no_client():
    headers = as_headers([SENTINEL, *HOP_BY_HOP, "Proxy-Authenticate"])
    proxied = build_proxied_response_head(200, b"OK", "1.1", headers, is_head_request=False)
    waited = client_result_from_response("delivered", 200, headers + as_headers(RESERVED), b"")
    for relayed in (proxied.headers, waited.headers):
        assert [name for name, _ in relayed] == [SENTINEL.encode(), b"Via"]


@pytest.mark.parametrize("name", [*HOP_BY_HOP, "Crowd_Subject", "Content-MD5", "X-Api-Key"])
def test_consumer_cannot_have_a_constant_of_a_special_class(name):
    text = '[[consumer]]\nname = "a"\nurl = "http://a.test"\nheaders = { %s = "1" }'
    from_text(text % "X-Session-Id", "test")  # masked when shown, but always accepted
    with pytest.raises(ConfigurationError):
        from_text(text % name, "test")


@pytest.mark.parametrize("name", KEYS)
def test_idempotency_key_is_delivered_unless_the_request_is_split(deliver, delivered, name):
    assert [name, VALUE] in deliver("/one", "transform", name)["headers"]
    assert delivered("/bulk", "request", [name]) == []


@pytest.mark.parametrize("name", KEYS)
def test_two_users_never_send_the_same_idempotency_key(name):
    def sent_by(user):
        message = message_with([*as_headers([name]), key_scope_header(user)])
        address = parse_destination("http://api.test", None)
        return build_request_head(message, address, DeliveryMetadata("id", 1, attempt=1))

    assert has_idempotency_key(as_headers([name]))
    assert sent_by("alice") != sent_by("bob")


@pytest.mark.parametrize(
    ("target", "consumer", "kept"),
    [
        ("/one", "request", [*CHECKSUMS, *SIGNATURES]),
        ("/one", "binary", [*CHECKSUMS, *SIGNATURES]),
        ("/one", "structured", SIGNATURES),
        ("/one", "transform", []),
        ("/bulk", "request", []),
    ],
)
def test_body_header_is_delivered_only_while_it_can_be_true(delivered, target, consumer, kept):
    assert delivered(target, consumer, [*CHECKSUMS, *SIGNATURES]) == kept


def test_element_keeps_a_header_that_only_resembles_a_signature(delivered):
    names = ["X-Hmac-Username", "X-Client-Cert-SHA256", "X-Signature-Request-Id", "X-Email-Digest"]
    assert delivered("/bulk", "request", names) == names


@pytest.mark.parametrize("name", [*CHECKSUMS, "Stripe-Signature"])
def test_checksum_prevents_compression_and_a_signature_does_not(deliver, name):
    is_compressed = ["Content-Encoding", "gzip"] in deliver("/one", "gzip", name)["headers"]
    assert is_compressed == (name not in CHECKSUMS)


@pytest.mark.parametrize("consumer", CONSUMERS)
def test_dry_run_shows_no_credential(deliver, consumer):
    target = "/one?k=query-secret-1&token=query-secret-2&page=7"
    shown = json.dumps(deliver(target, consumer, *CREDENTIALS))
    assert (VALUE in shown, "query-secret" in shown, "page=7" in shown) == (False, False, True)


def stored_request(names, mask):
    headers = [*as_headers(names), (b"Referer", b"https://shop.test/?token=" + VALUE.encode())]
    target = b"/one?page=7&k=%b&api_key=%b" % (VALUE.encode(), VALUE.encode())
    described = stored_message_to_json(encode_message(message_with(headers, target)), mask)
    return json.loads(json.dumps(described))


def test_stored_request_is_shown_without_credentials_unless_revealed():
    """`crowd find --id` and `crowd dlq show` print these fields, and so does the dashboard."""
    mask = CredentialMask(["bearer", "header:x-door", "query:k"])
    request = stored_request([*CREDENTIALS, *KEYS, "X-Designer"], mask)
    showing = [line.partition(":")[0] for line in format_message(request) if VALUE in line]
    assert showing == [*KEYS, "X-Designer"]
    assert "REDACTED" not in "".join(format_message(request, reveal=True))
    assert all(f"{name}: {VALUE}" in format_message(request, reveal=True) for name in CREDENTIALS)


def test_usual_credentials_are_masked_if_an_older_node_responds():
    request = stored_request(["X-Api-Key"], CredentialMask())
    del request["masked_target"], request["masked_headers"]
    assert "".join(format_message(request)).count(VALUE) == 1  # only the node knows `k`


def test_search_result_is_shown_without_credentials_unless_revealed():
    result = stored_request([], CredentialMask(["query:k"]))
    result |= {"accepted_us": 1, "id": "id", "excerpt": "", "consumers": []}
    assert VALUE not in format_result(result, reveal=False)[0]
    assert result["target"] in format_result(result, reveal=True)[0]


def test_node_masks_the_key_sources_of_its_routes():
    assert Node().monitor.mask.mask_url("/other?k=1&n=2") == "/other?k=REDACTED&n=2"


def test_digests_that_members_compare_equal_those_of_0_4_0():
    headers = as_headers([*CREDENTIALS, *KEYS, *SIGNATURES, "X-Tenant", "X_User_Id", "User-Agent"])
    assert [
        hash_client_credentials(headers, with_cookies=False).hex()[:16],
        hash_client_credentials(headers, with_cookies=True).hex()[:16],
        client_fingerprint(headers).hex()[:16],
    ] == ["8fde94e1bd5b2bed", "b6122fc0ba2b1f40", "ad5445e52885c739"]


WORDS_BY_CLASS = {
    "credential": r"(proxy-)?auth(orization)?|cookie|(x-)?api-?key|passw(ord)?|secret|token|hmac|sig",
    "hop-by-hop": r"connection|keep-alive|proxy-(connection|authenticate)|te|trailer|transfer-encoding|upgrade",
    "body": r"content-(md5|range|digest)|(repr-)?digest|[a-z-]+-signature(-256)?",
    "reserved": r"crowd(position|method|producer|issuer|subject)|(crowd)?acceptedat|claim\.\*",
}
HANDLED_ONE_BY_ONE = {
    ("http/server/headers.py", "hop-by-hop"),  # the parser acts on each of them differently
}


def word_lists(path):
    """Yield the strings of each literal collection in a file, and the choices of each pattern."""
    text = path.read_text("utf-8")
    if path.suffix == ".js":
        yield from (re.findall(r'"([^"]*)"', each) for each in re.findall(r"\[[^\]]*\]", text))
        return
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Set | ast.Tuple | ast.List | ast.Dict):
            items = node.keys if isinstance(node, ast.Dict) else node.elts
            yield [each.value for each in items if isinstance(each, ast.Constant)]
        elif isinstance(node, ast.Constant) and "|" in str(node.value):
            yield re.split(r"[|():']", str(node.value))


def classes_listed_in(path):
    for words in word_lists(path):
        names = {(each.decode("latin-1") if isinstance(each, bytes) else str(each)).lower() for each in words}  # fmt: skip
        for name, pattern in WORDS_BY_CLASS.items():
            if sum(bool(re.fullmatch(pattern, each)) for each in names) > 1:
                yield name
    if re.search(rb"""b["']idempotency-key["']""", path.read_bytes(), re.IGNORECASE):
        yield "idempotency key"


def test_only_one_module_lists_the_names_of_a_class():
    owner = Path(header_classes.__file__)
    assert set(classes_listed_in(owner)) == {*WORDS_BY_CLASS, "idempotency key"}
    found = {
        (str(path.relative_to(SOURCE)), name)
        for path in {*SOURCE.rglob("*.py"), *SOURCE.rglob("*.js")} - {owner}
        for name in classes_listed_in(path)
    }
    assert found == HANDLED_ONE_BY_ONE, "ask crowd.model.header_classes instead"

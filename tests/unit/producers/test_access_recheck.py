"""A reload ends the unbounded requests of revoked clients, and no others."""

from __future__ import annotations

import time
from hashlib import sha256

import pytest

from crowd.config.loader import from_text
from tests.unit.producers.access_control import JWT, Node, bearer
from tests.unit.producers.test_buffering import BufferingProxy
from tests.unit.producers.test_pass_through import (
    AUTHORIZED,
    CHUNKED,
    CORS,
    EVENTS,
    LARGE,
    OK,
    ORIGIN,
    Proxy,
    chunk,
    head,
)

FEED = b"HTTP/1.1 200 OK\r\n%b\r\n\r\n%b" % (CHUNKED, chunk(b"{}\n"))
SIZED_EVENTS = EVENTS.replace(CHUNKED, b"Content-Length: 999999999")
PROXIED = 'store = false\nupstream = "http://api.test"\n'
OWN, ALL = (f'[[route]]\npath = "{each}"\n{PROXIED}' for each in ("/feed", "/<path:rest>"))
READS = OWN.replace("store = false", 'reads = "proxy"')
MOVED, PUBLIC = (each.replace("api.test", "public.test") for each in (OWN, ALL))
OTHER = '[[route]]\npath = "/other"\n'
NEAR, FAR = (f'allow_from = ["{each}"]\n' for each in ("192.0.2.0/24", "10.0.0.0/8"))
GET = head(b"GET", b"/feed", AUTHORIZED, ORIGIN).replace(b"Host: shop", b"Host: api")


def keys(letters):
    digests = [sha256(each.encode() * 40).hexdigest() for each in letters]
    return f'key = [{{ name = "shop", sha256 = {digests} }}]\n'


def load(proxy, text, closed=()):
    router = proxy.routes.build_router(config := from_text(text, "test"))
    proxy.server.set_router(router)
    proxy.upstreams.access_recheck.on_access_changed(router, config, lambda: closed)
    return proxy


@pytest.mark.parametrize(
    "response", [FEED, EVENTS, SIZED_EVENTS], ids=["chunked", "events", "sized"]
)
@pytest.mark.parametrize(
    ("old", "new", "ends"),
    [
        (OWN + keys("jk"), OWN + keys("j"), True),
        (OWN + keys("jk"), OWN + keys("k"), False),
        (OWN + keys("k"), OWN, False),
        (OWN + keys("k"), OTHER, True),
        (OWN + keys("k"), ALL, False),
        (OWN + keys("k"), PUBLIC, True),
        (OWN + keys("k"), PUBLIC + keys("k"), True),
        (OWN + keys("k"), MOVED, True),
        (OWN + keys("k"), MOVED + keys("k"), False),
        (READS + NEAR, PUBLIC, True),
        (OWN + keys("k") + 'upstream_headers.X-Role = "admin"', ALL, True),
        (OWN + keys("k") + 'upstream_auth.bearer = "env:API_TOKEN"', ALL, True),
        (ALL + keys("k"), PUBLIC.replace("rest", "p") + keys("k"), False),
        (OWN, PUBLIC, False),
        (OWN, OTHER, False),
        (OWN, OWN + CORS, False),
        (OWN, OWN + CORS.replace("shop", "other"), True),
        (ALL, ALL + OWN + keys("j"), True),
        (ALL, ALL + OWN + keys("k"), False),
        (ALL, ALL + OTHER.replace("other", "feed") + FAR, True),
        (READS, READS + FAR, True),
        (READS, READS + NEAR, False),
        (READS + NEAR, OTHER, True),
        (READS, READS + keys("j"), False),
        (READS, OWN + keys("j"), True),
    ],
)
def test_endless_response_ends_only_for_a_revoked_client(old, new, ends, response, monkeypatch):
    monkeypatch.setenv("API_TOKEN", "t" * 40)
    proxy = load(Proxy(), old)
    client, api = proxy.open(GET)
    api.respond(response)
    load(proxy, new).wait(9)
    assert not client.is_ending
    load(proxy, new).wait(1)
    assert (client.transport.aborted, api.aborted) == (ends, ends)


def test_endless_response_ends_when_the_cluster_closes_its_route():
    proxy = load(Proxy(), READS)
    client, api = proxy.open(GET)
    api.respond(FEED)
    load(proxy, READS, closed={"/feed"}).wait(10)
    assert client.transport.aborted


def test_response_that_begins_after_the_check_ends_too():
    proxy = load(Proxy(), OWN)
    client, api = proxy.open(GET)
    load(proxy, OWN + FAR).wait(15)
    assert not client.is_ending
    api.respond(FEED)
    proxy.wait(5)
    assert client.transport.aborted


def test_download_with_a_length_finishes():
    proxy = load(Proxy(), OWN)
    client, api = proxy.open(GET)
    api.respond(OK[:-1])
    load(proxy, OWN + FAR).wait(30)
    api.respond(OK[-1:])
    assert client.responses[0].body == b"ok"


@pytest.mark.parametrize(("sent", "statuses"), [(LARGE - 1, [503]), (LARGE, [])])
def test_upload_ends_unless_it_is_complete(sent, statuses):
    proxy = load(Proxy(), OWN)
    client, api = proxy.open(head(b"PUT", b"/feed", length=LARGE))
    client.send(b"x" * sent)
    load(proxy, OWN + FAR).wait(10)
    assert (client.statuses, api.aborted) == (statuses, bool(statuses))


def test_buffered_upload_is_not_forwarded_after_a_revocation(tmp_path):
    proxy = load(BufferingProxy(tmp_path), OWN)
    client = proxy.send(head(b"PUT", b"/feed", length=LARGE))
    load(proxy, OWN + FAR).upload(client, [b"x" * LARGE])
    proxy.wait(1)
    assert (client.statuses, proxy.endpoint.connecting_to, proxy.is_idle) == ([503], [], True)


def test_pipelined_write_is_not_forwarded_after_a_revocation():
    proxy = load(Proxy(), OWN)
    client, api = proxy.open(GET + head(b"DELETE", b"/feed", length=0) * 2)
    api.pop_written()
    load(proxy, OWN + FAR)
    api.respond(OK)
    proxy.wait(20)
    assert client.statuses == [200, 503, 503]
    assert (api.pop_written(), proxy.endpoint.connecting_to, proxy.is_idle) == (b"", [], True)


@pytest.mark.parametrize(("edit", "statuses"), [(CORS, []), ('jwt.scopes = ["admin"]', [503])])
def test_token_is_judged_as_of_the_start_of_its_request(tmp_path, monkeypatch, edit, statuses):
    node = Node(tmp_path, PROXIED + JWT)
    client = node.send(bearer(), length=LARGE)
    node.proxied_request()
    tomorrow_s = int(time.time()) + 86_400
    monkeypatch.setattr(time, "time", lambda: tomorrow_s)
    monkeypatch.setattr(time, "time_ns", lambda: tomorrow_s * 10**9)
    node.reload(f"{PROXIED}{JWT}\n{edit}")
    node.serve_issuer(10)
    assert client.statuses == statuses
    assert node.request(bearer(exp=tomorrow_s - 3_600)).status == 401

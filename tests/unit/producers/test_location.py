"""A pass-through route turns a Location that names its upstream into a path."""

from __future__ import annotations

import pytest

from crowd.config.loader import from_text
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory
from crowd.producers.ingress import RequestHandlerDependencies, RouterBuilder
from tests.unit.producers.test_pass_through import Proxy, head


def relayed(location, upstream="http://a:81", path="/<path:rest>", lines=""):
    """Return the Location that the client gets."""
    proxy = Proxy()
    text = f'[[route]]\npath = "{path}"\nstore = false\nupstream = {upstream!r}\n{lines}'
    dependencies = RequestHandlerDependencies(proxy.log, None, lambda *_: None)
    builder = RouterBuilder(dependencies, proxy.upstreams, proxy.slots)
    router = builder.build_router(from_text(text, "test"))
    proxy.server = HTTPChannelFactory(proxy.clock, router, HTTPServerLimits(), lambda: 0.0)
    client, api = proxy.open(head(b"POST", b"/app/x", length=0))
    api.respond(b"HTTP/1.1 302 X\r\nlocation: %b\r\nContent-Length: 0\r\n\r\n" % location.encode())
    return client.responses[0].fields[b"location"].decode()


@pytest.mark.parametrize(
    ("location", "settings", "expected"),
    [
        ("http://a:81/done?x=1#y", {}, "/done?x=1#y"),
        ("HTTPS://A:81/", {}, "/"),
        ("http://b/done", {"upstream": ["http://a", "http://b"]}, "/done"),
        ("http://a/v1/app/done", {"upstream": "http://a/v1", "path": "/app/<path:p>"}, "/app/done"),
    ],
)
def test_url_of_the_upstream_becomes_a_path(location, settings, expected):
    assert relayed(location, **settings) == expected


@pytest.mark.parametrize(
    ("location", "settings"),
    [
        ("http://a:810/done", {}),
        ("http://a:81@other/", {}),
        ("http://other/?next=http://a:81/", {}),
        ("http://a:81//other", {}),
        ("http://a:81/\\other", {}),
        ("http://a:81/\t/other", {}),
        ("https://a/app/x", {"upstream": "http://a"}),
        ("http://a/v10/done", {"upstream": "http://a/v1"}),
        ("http://a:81/done", {"path": "/app/<path:rest>"}),
        ("http://a:81/done", {"path": "/app/x"}),
        ("http://a:81/done", {"lines": 'methods = ["POST"]\nreads = "refuse"'}),
        ("http://a:81/done", {"lines": "keep_host = true"}),
    ],
)
def test_url_that_the_route_does_not_serve_is_unchanged(location, settings):
    assert relayed(location, **settings) == location

"""Three real nodes keep their leader while small requests that are expensive to read arrive."""

from __future__ import annotations

import gzip
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask, request

from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually

SECONDS = 20
SKU = "json:/orders/*/items/*/sku"
BODIES = (
    b'{"orders":[%b]}' % b",".join([b'{"items":[]}'] * 500_000),
    b'{"orders":[%b]}' % b",".join([b'{"items":[{"sku":"cup"}]}'] * 200_000),
    b'{"orders":[%b]}' % b",".join([b"[" * 400 + b"]" * 400] * 20_000),
    b'{"orders":{%b}}' % b",".join([b'"a":0'] * 500_000),
    b'{"orders":%b[]}' % (b" " * 16_000_000),
)


@pytest.mark.alone
def test_leader_and_other_requests_are_not_disturbed(tmp_path):
    api, received = Flask("api"), set()

    @api.post("/<route>")
    def receive(route):
        received.add((route, request.get_data()))
        return ""

    def terms():
        return {node["term"] for node in nodes.status()["nodes"]}

    def unsettled():
        consumers = nodes.status()["nodes"][0]["consumers"]
        return sum(each["backlog"] for each in consumers)

    compressed = [gzip.compress(body) for body in BODIES]
    with serving(api) as url:
        uses = {"filter": {SKU: "tea-*"}, "order": SKU, "transform": {"skus": SKU}}
        consumers = [
            {"name": key, "url": url, "routes": ["/orders"], key: uses[key]} for key in uses
        ]
        nodes = Nodes(tmp_path, extra={
            "route": [{"path": "/orders"}, {"path": "/leads"}],
            "consumer": [*consumers, {"name": "leads", "url": url, "routes": ["/leads"]}],
        })  # fmt: skip
        try:
            leader, names = nodes.leader(), list(nodes.nodes)
            eventually(
                "the * step is usable", lambda: nodes.post(leader, b"{}", "/orders")[0] == 200
            )
            terms_before, posts = terms(), []
            leads = [b"lead %d" % number for number in range(5 * SECONDS)]
            with ThreadPoolExecutor(32) as pool:
                for number, lead in enumerate(leads):
                    name = names[number % 3]
                    posts.append(pool.submit(nodes.post, name, lead))
                    if number % 5 == 0:
                        body, headers = compressed[number // 5 % 5], {"Content-Encoding": "gzip"}
                        posts.append(pool.submit(nodes.post, name, body, "/orders", headers))
                    time.sleep(0.2)
            assert {each.result()[0] for each in posts} == {200}
            eventually("the leads arrive", lambda: {("leads", each) for each in leads} <= received)
            eventually("every message is settled", lambda: not unsettled())
            assert (nodes.leader(), terms()) == (leader, terms_before)
        finally:
            nodes.close()

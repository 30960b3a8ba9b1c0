"""Custom responses, tracking pixels and handshakes on real nodes, with a real browser."""

from __future__ import annotations

import json
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
import requests

from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.pages import CHROMIUM, Pages

ACK = (
    '<e:Envelope xmlns:e="http://schemas.xmlsoap.org/soap/envelope/"><e:Body>'
    '<notificationsResponse xmlns="http://soap.sforce.com/2005/09/outbound"><Ack>true</Ack>'
    "</notificationsResponse></e:Body></e:Envelope>"
)

SCRIPT = """
const url = "%s/track";
async function load() {
    const frame = document.documentElement.appendChild(document.createElement("iframe"));
    await new Promise(loaded => {
        frame.onload = loaded;
        frame.srcdoc = `<img crossorigin src="${url}?page=home">`;
    });
    const image = frame.contentDocument.querySelector("img");
    const canvas = new OffscreenCanvas(1, 1).getContext("2d");
    canvas.drawImage(image, 0, 0);
    return [image.naturalWidth, image.naturalHeight, canvas.getImageData(0, 0, 1, 1).data[3]];
}
async function found() {
    const images = [await load(), await load()];
    const queued = navigator.sendBeacon(url, JSON.stringify({page: "left"}));
    // Closing the browser would cancel the beacon.
    await new Promise(sent => new PerformanceObserver(entries => {
        if (entries.getEntries().some(entry => entry.initiatorType === "beacon")) sent();
    }).observe({type: "resource", buffered: true}));
    return {images, queued};
}
"""


def delivered(nodes):
    return [json.loads(line) for line in Path(nodes.sinks[0]).read_text("utf-8").splitlines()]


@pytest.fixture
def start(tmp_path):
    """Return a function that starts nodes with the given configuration, and a consumer."""
    started = []

    def start_nodes(size, **extra):
        port = free_ports(1) + 5
        started.append(Nodes(tmp_path, size=size, upstream=f"http://127.0.0.1:{port}", extra=extra))
        started[0].sink(port)
        return started[0]

    yield start_nodes
    for nodes in started:
        nodes.close()


@pytest.mark.alone
@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
def test_browser_loads_a_transparent_pixel_each_time_and_sends_a_beacon(start, tmp_path):
    route = {"path": "/track", "methods": ["GET", "POST"], "cors": {"origins": ["*"]}}
    nodes, pages = start(1, route=[route]), Pages(tmp_path / "browser")
    try:
        result = pages.run(SCRIPT % nodes.nodes["a"].http)
    finally:
        pages.close()
    assert result == {"images": [[1, 1, 0]] * 2, "queued": True}
    eventually("three deliveries", lambda: len(delivered(nodes)) == 3)
    assert sorted((each["method"], each["target"]) for each in delivered(nodes)) == [
        ("GET", "/track?page=home"), ("GET", "/track?page=home"), ("POST", "/track"),
    ]  # fmt: skip


def test_workers_need_a_quorum_to_acknowledge_but_not_for_a_handshake(start, tmp_path):
    (tmp_path / "ack.xml").write_text(ACK)
    (tmp_path / "token").write_text("sesame\n")
    route = {
        "path": "/leads",
        "reply": {"file": str(tmp_path / "ack.xml")},
        "handshake": {"form": "meta", "secret": f"file:{tmp_path}/token"},
    }
    nodes = start(2, route=[route], node={"workers": 1})
    url = nodes.nodes["a"].http + "/leads"
    for _ in range(2):
        response = requests.post(url, "<lead/>", headers={"Idempotency-Key": "1"}, timeout=60)
        assert response.headers["Content-Type"].startswith("text/xml")
        assert ET.fromstring(response.content).findtext(".//{*}Ack") == "true"
    assert response.headers["Idempotent-Replayed"] == "true"
    eventually("the delivery", lambda: delivered(nodes))

    nodes.kill("b")
    assert requests.post(url, "<lead/>", timeout=60).status_code == 503
    query = {"hub.mode": "subscribe", "hub.verify_token": "sesame", "hub.challenge": "42"}
    assert requests.get(url, query, timeout=60).text == "42"

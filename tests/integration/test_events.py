"""CloudEvents through a real node to a Flask application that uses the CloudEvents SDK."""

from __future__ import annotations

from http.client import HTTPConnection

from cloudevents.core.bindings.http import (
    HTTPMessage,
    from_http_event,
    to_binary_event,
    to_structured_event,
)
from cloudevents.core.v1.event import CloudEvent
from flask import Flask, request

from tests.integration.applications import serving
from tests.integration.cluster import eventually
from tests.integration.single_node import Single

FORMS = ("request", "cloudevents-binary", "cloudevents-structured")


def test_cloudevent_attributes_are_preserved_in_every_format(tmp_path):
    """Posts in binary and structured mode, to a consumer of each format and a batch consumer."""
    seen = set()
    app = Flask("events")

    @app.route("/batch/in", methods=["POST"])
    def batch():
        for event in request.get_json():
            seen.add(("batch", event["id"], event["source"], event["type"], event["tier"]))
        return "", 204

    @app.route("/<form>/leads", methods=["POST"])
    def single(form):
        event = from_http_event(HTTPMessage(dict(request.headers), request.get_data()))
        assert event.get_data() == {"n": 1}
        name = event.get_id(), event.get_source(), event.get_type()
        seen.add((form, *name, event.get_extension("tier")))
        return "", 204

    with serving(app) as address:
        consumers = [
            f'[[consumer]]\nname = "{form}"\nurl = "{address}/{form}"\nform = "{form}"'
            for form in FORMS
        ]
        batches = f'[[consumer]]\nname = "batch"\nurl = "{address}/batch/in"\nbatch.form = "json"'
        batches += '\nform = "cloudevents-structured"'
        node = Single(
            tmp_path, 'http = ["tcp:PORT:interface=127.0.0.1"]', "\n".join([*consumers, batches])
        )
        try:
            for name, post in (("A-1", to_binary_event), ("A-2", to_structured_event)):
                attributes = {"id": name, "source": "/shop", "type": "paid", "tier": "gold"}
                posted = post(CloudEvent(attributes | {"specversion": "1.0"}, {"n": 1}))
                connection = HTTPConnection("127.0.0.1", node.port, timeout=60)
                connection.request("POST", "/leads", posted.body, posted.headers)
                assert connection.getresponse().status == 200
                connection.close()
            expected = {
                (form, name, "/shop", "paid", "gold")
                for form in (*FORMS, "batch")
                for name in ("A-1", "A-2")
            }
            eventually("all events", lambda: len(seen) >= len(expected))
            assert seen == expected
        finally:
            node.close()

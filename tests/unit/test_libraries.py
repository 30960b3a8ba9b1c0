# ruff: noqa: F401, F811 - fixtures are imported from the TLS tests
"""The main path runs through pysyncobj, Klein, treq, cbor2 and service-identity.

Importing a library is not enough: these tests record which of its functions run while requests are
served. docs/internals/architecture.md says what each library is responsible for.
"""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import contextmanager

import cbor2
import pytest
from klein import Klein
from pysyncobj import SyncObj
from service_identity.hazmat import verify_service_identity
from treq.client import HTTPClient

from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.definition import TlsFiles
from tests.bench.cost import SCENARIOS, Workload
from tests.unit.delivery.conftest import reactor
from tests.unit.http.client.test_endpoint import HERE, attempt, consumer, files, listen
from tests.unit.peers.conftest import make_hello, make_recorder
from tests.unit.peers.test_tls import authority, hellos, run_reactor_until, start

REQUESTS = 6
ENTRY_POINTS = {
    function.__code__: (library, function.__globals__)
    for library, function in {
        "pysyncobj": SyncObj.doTick,
        "klein": Klein.execute_endpoint,
        "treq": HTTPClient.request,
        "service-identity": verify_service_identity,
    }.items()
}


@contextmanager
def library_calls():
    """Count calls of each library's entry point. A copy with other globals does not count."""
    calls = Counter()

    def on_event(frame, event, function):
        if event == "call" and frame.f_code in ENTRY_POINTS:
            library, namespace = ENTRY_POINTS[frame.f_code]
            calls[library] += frame.f_globals is namespace
        elif event == "c_call":
            calls["cbor2 encoder"] += function is cbor2.dumps
            calls["cbor2 decoder"] += isinstance(function.__self__, cbor2.CBORDecoder)

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield calls
    finally:
        sys.setprofile(previous)


def serve(scenario):
    """Send requests to a three-node cluster; return the library calls that they caused."""
    workload = Workload(SCENARIOS[scenario]._replace(connections=1))
    with library_calls() as calls:
        workload.run(REQUESTS)
    return calls


def test_stored_request_uses_klein_cbor2_pysyncobj_and_treq():
    calls = serve("deliver")
    assert calls["klein"] == calls["treq"] == REQUESTS
    assert calls["pysyncobj"] >= REQUESTS
    assert calls["cbor2 encoder"] >= REQUESTS
    assert calls["cbor2 decoder"] >= REQUESTS


@pytest.mark.parametrize("scenario", ["read", "pass"])
def test_proxied_request_uses_klein_but_not_treq(scenario):
    calls = serve(scenario)
    assert (calls["klein"], calls["treq"]) == (REQUESTS, 0)


def test_https_consumer_is_verified_by_service_identity(reactor, files, consumer):
    url = f"https://{HERE}:{listen(reactor, consumer, files.server_options())}"
    with library_calls() as calls:
        assert attempt(reactor, url, proof=TlsFiles(files.authority)) == ConsumerResponse(200)
    assert calls["service-identity"] == 1


def test_both_peers_are_verified_by_service_identity(start, run_reactor_until):
    listener, _ = start("b")
    dialer, _ = start("a", {"b": listener.listen_address.port})
    with library_calls() as calls:
        run_reactor_until(lambda: dialer.connected_peers and listener.connected_peers)
    assert calls["service-identity"] >= 2

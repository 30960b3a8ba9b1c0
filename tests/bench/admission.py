"""Measure the cost of each admission check: ``python -m tests.bench.admission``.

Prints microseconds for an ordinary request, and milliseconds for a few KB of gzip that expand to
the `content.decoded` limit of JSON.
"""

from __future__ import annotations

import gzip
import statistics
import time
import timeit
from functools import partial
from hashlib import sha256

from crowd.config.loader import from_text
from crowd.node import gc_tuning
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.verdict import AdmittedRequest, RequestToCheck
from tests.bench.traffic import Traffic

KEY = b"crowd_SrDJXrxrlSLTAdLuZCExgdIiyX-4eA8d4hvBvkTbLRg"
TRAFFIC = Traffic()
AUTHORIZATION = (b"Authorization", b"Bearer " + KEY)
SCHEMA = """{"type": "object", "required": ["message", "shop"], "properties":
    {"message": {"type": "string", "maxLength": 10000}, "shop": {"pattern": "^[a-z0-9]{9}$"}}}"""
ROUTE = '[[route]]\npath = "/leads"\n'
KEYED = f'[[route.key]]\nname = "shop"\nsha256 = ["{sha256(KEY).hexdigest()}"]\n'
POLICIES = {
    "API key": KEYED,
    "CORS": '[route.cors]\norigins = ["https://shop.example"]\n',
    "content type": '[route.content]\ntypes = ["application/json"]\n',
    "JSON, duplicate keys allowed": "[route.content]\njson = true\nunique = false\n",
    "JSON": "[route.content]\njson = true\n",
    "JSON schema": '[route.content]\nschema = "{schema}"\nunique = false\n',
}
TIMES = 20_000
DECODED_BYTES = 1 << 20
DOCUMENTS = {
    "one text": (b'{"message":"%s"}', b"a"),
    "leads": (b"[%s{}]", b'{"message":"this is a lead","shop":"a23m07b23"},'),
    "numbers": (b"[%s1]", b"2.2250738585072012e-308,"),
    "empty objects": (b"[%s{}]", b"{},"),
    "objects 60 deep": (b"[%s{}]", b'{"":' * 60 + b"0" + b"}" * 60 + b","),
    "arrays 60 deep": (b"[%s[]]", b"[" * 60 + b"]" * 60 + b","),
}
"""Each document as (template, repeated filler)."""


def admit_all(admission, requests):
    for request in requests:
        admission.check_request(request)


def main() -> None:
    import tempfile
    from pathlib import Path

    bodies = [TRAFFIC.body() for _ in range(TIMES)]
    requests = [
        RequestToCheck(
            b"POST", [*TRAFFIC.headers(body), AUTHORIZATION], body, b"192.0.2.7", 0.0, 0.0
        )
        for body in bodies
    ]
    print(f"best of 5 runs of {TIMES} varied requests")
    with tempfile.TemporaryDirectory() as directory:
        schema = Path(directory) / "schema.json"
        schema.write_text(SCHEMA)
        for name, policy in POLICIES.items():
            text = ROUTE + policy.replace("{schema}", str(schema))
            (read,) = from_text(text, "bench").policies
            admission = RouteAdmissionChecker(read)
            assert isinstance(admission.check_request(requests[0]), AdmittedRequest)
            took_s = min(timeit.repeat(partial(admit_all, admission, requests), number=1, repeat=5))
            print(f"{took_s / TIMES * 1e6:8.2f} us  {name}")
    decoded()


def decoded() -> None:
    """Print the worst cases: hostile JSON with the default limits."""
    gc_tuning.tune_gc_after_startup()  # as in a node
    print(f"{DECODED_BYTES} bytes of JSON, decoded; processor time, the median of 9")
    (read,) = from_text(ROUTE + POLICIES["JSON"], "bench").policies
    admission = RouteAdmissionChecker(read)
    for name, (frame, part) in DOCUMENTS.items():
        document = frame % (part * ((DECODED_BYTES - len(frame)) // len(part)))
        headers = [(b"Content-Type", b"application/json"), (b"Content-Encoding", b"gzip")]
        request = RequestToCheck(b"POST", headers, gzip.compress(document), b"192.0.2.7", 0.0, 0.0)
        assert isinstance(admission.check_request(request), AdmittedRequest)
        admit = partial(admission.check_request, request)
        took_s = statistics.median(
            timeit.repeat(admit, timer=time.process_time, number=1, repeat=9)
        )
        print(f"{took_s * 1e3:8.1f} ms  {name}, {len(request.body)} bytes of gzip")


if __name__ == "__main__":
    main()

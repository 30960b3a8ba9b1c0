"""A Flask or FastAPI test API whose response is chosen by each order.

    python -m tests.bench.answers.api flask|fastapi PORT LOG

An order is JSON with a `number` and an `answer`, which is a key of `ANSWERS`. Each request adds a
line to LOG: the order number, message id, Unix start and end times, status, and whether the order
was processed.
"""

import asyncio
import json
import sys
import threading
import time
from dataclasses import dataclass
from math import inf
from pathlib import Path

FRAMEWORKS = ("flask", "fastapi")


@dataclass(frozen=True)
class Answer:
    """A response that applies for `attempts` attempts and `seconds` seconds; then 201.

    ``share`` is a percentage of the bad orders. ``location`` is a redirect's target.
    """

    status: int
    share: int = 0
    location: str | None = None
    retry_after: str | None = None
    takes_s: float = 0.0
    attempts: float = inf
    seconds: float = inf

    @property
    def done(self):
        """Whether the order was processed, as a 2xx or a redirect to a result page implies."""
        return self.status < 300 or self.location in {"/thanks", "/orders/mine"}

    @property
    def headers(self):
        """The response headers."""
        named = {"Location": self.location, "Retry-After": self.retry_after}
        return {name: value for name, value in named.items() if value is not None}


GOOD = "good"
ANSWERS = {
    GOOD: Answer(201),
    "302 to the customer's orders": Answer(302, 10, location="/orders/mine"),
    "302 to a login": Answer(302, 8, location="/login?next=/orders"),
    "303 to a thank-you page": Answer(303, 14, location="/thanks"),
    "401 for ten minutes": Answer(401, 8, seconds=600.0),
    "403": Answer(403, 8),
    "404": Answer(404, 16),
    "409": Answer(409, 8),
    "422": Answer(422, 14),
    "429 once": Answer(429, 6, retry_after="5", attempts=1),
    "500 twice": Answer(500, 7, attempts=2),
    # Processed, but after the consumer's default timeout of 15 s. Kept rare, because each occupies
    # one of the 16 concurrent attempts for that long.
    "a timeout once": Answer(201, 1, takes_s=20.0, attempts=1),
}


class Orders:
    """Framework-independent order handling and logging."""

    def __init__(self, log):
        # Line-buffered, and open for as long as the API runs.
        self._log = Path(log).open("a", buffering=1)  # noqa: SIM115
        self._lock = threading.Lock()
        self._seen: dict[int, tuple[int, float]] = {}

    def answer(self, order, now_s):
        """Return the response for this attempt."""
        with self._lock:
            attempts, first_s = self._seen.get(order["number"], (0, now_s))
            self._seen[order["number"]] = attempts + 1, first_s
        wanted = ANSWERS[order["answer"]]
        past = attempts >= wanted.attempts or now_s - first_s >= wanted.seconds
        return ANSWERS[GOOD] if past else wanted

    def record(self, order, message_id, answer, began_s):
        """Log a finished request."""
        line = {
            "number": order["number"], "id": message_id, "began": began_s, "ended": time.time(),
            "status": answer.status, "done": answer.done,
        }  # fmt: skip
        with self._lock:
            self._log.write(json.dumps(line) + "\n")


def flask_app(orders):
    """Return the API in Flask."""
    from flask import Flask, request

    app = Flask("orders")

    @app.post("/orders")
    def order():
        began_s, wanted = time.time(), request.get_json()
        answer = orders.answer(wanted, began_s)
        time.sleep(answer.takes_s)
        orders.record(wanted, request.headers.get("Crowd-Message-Id"), answer, began_s)
        return {"order": wanted["number"]}, answer.status, answer.headers

    return app


def fastapi_app(orders):
    """Return the API in FastAPI."""
    from fastapi import FastAPI, Request
    from fastapi.responses import JSONResponse

    app = FastAPI()

    @app.post("/orders")
    async def order(request: Request):
        began_s, wanted = time.time(), await request.json()
        answer = orders.answer(wanted, began_s)
        await asyncio.sleep(answer.takes_s)
        orders.record(wanted, request.headers.get("Crowd-Message-Id"), answer, began_s)
        return JSONResponse({"order": wanted["number"]}, answer.status, answer.headers)

    return app


def main():
    """Serve until SIGTERM."""
    framework, port, log = sys.argv[1:]
    orders = Orders(log)
    if framework == "flask":
        import logging

        from werkzeug.serving import make_server

        logging.getLogger("werkzeug").setLevel(logging.ERROR)  # no line for each request
        make_server("127.0.0.1", int(port), flask_app(orders), threaded=True).serve_forever()
    else:
        import uvicorn

        uvicorn.run(
            fastapi_app(orders), host="127.0.0.1", port=int(port), log_level="critical",
            timeout_graceful_shutdown=1,  # do not wait for a sleeping request
        )  # fmt: skip


if __name__ == "__main__":
    main()

"""Measure how an API's error responses affect the latency of successful writes.

    .venv/bin/python -m tests.bench.answers [--api flask|fastapi] [--answer crowd|upstream] [--kill]
                                            [--seconds 600] [--rate 100] [--bad 0.1] [--beside 60]

Starts three nodes with one `answer = "upstream"` route, and an API whose response is chosen by each
order. Most get 201; the fraction `--bad` gets the redirects, rejections, errors and timeout in
`api.ANSWERS`. A baseline with only good orders runs first, for `--beside` seconds. `--kill` kills
the leader halfway and restarts it after 3 s. With `--answer crowd` clients do not see the API's
responses, so crowd retries rejected orders.

Prints the delay until a good order is processed, with and without bad orders, and the ratios;
processed orders by response type; dead letters by last status; and duplicates explained by the kill
or a timeout. Exits with 1 if a `must_be_0` count is not zero: good orders missing after a minute,
unexplained duplicates, failures on live nodes, or orders that no node accepted.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from crowd.cli.admin_client import endpoints_from_config_directory
from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.cli.commands import dlq
from crowd.config.loader import load_file
from tests.bench.answers.api import ANSWERS, FRAMEWORKS, GOOD
from tests.bench.answers.figures import delays, done_again, processed_by_order
from tests.bench.answers.producer import Producer
from tests.bench.steady import WARM_S, kill_the_leader
from tests.checker import lines
from tests.integration.cluster import Nodes, eventually, free_ports

ARRIVED_WITHIN_S = 60.0
"""Deadline for the remaining good orders after the load ends."""


def storing_everything(api):
    """Return a configuration that stores writes for the `api` URL and returns its responses."""
    route = {"path": "/<path:rest>", "reads": "proxy", "upstream": api, "answer": "upstream"}
    return {"route": [route], "consumer": [{"name": "api", "url": api}]}


class Stage:
    """A producer, three nodes, and the API behind them."""

    def __init__(self, directory, framework, answer=None):
        port = free_ports(4) + 30  # above the three nodes' ports
        content = storing_everything(f"http://127.0.0.1:{port}")
        if answer is not None:
            content["route"][0]["answer"] = answer
        self.log = str(Path(directory) / "api.jsonl")
        self.nodes = Nodes(directory, extra=content)
        self.producer = Producer([node.http for node in self.nodes.nodes.values()])
        self.orders: list[dict] = []
        self._rng = random.Random(0)
        command = [sys.executable, "-m", "tests.bench.answers.api", framework, str(port), self.log]
        self.nodes.children.append(subprocess.Popen(command))

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        eventually("the API", listens)

    def play(self, rate, seconds, bad=0.0, *, kill=False):
        """Run a load and wait for its good orders; return the orders and the leader's outage.

        The fraction `bad` of the orders does not get an immediate 201.
        """
        others = [name for name in ANSWERS if name != GOOD]
        shares = [ANSWERS[name].share for name in others]
        orders = [
            {"number": number, "answer": answer if self._rng.random() < bad else GOOD}
            for number, answer in enumerate(
                self._rng.choices(others, shares, k=int(rate * seconds)), len(self.orders)
            )
        ]
        self.orders += orders
        outage = asyncio.run(self._post(orders, rate, seconds / 2 if kill else None))
        until_s = time.monotonic() + ARRIVED_WITHIN_S
        while self.missing(self.done()) and time.monotonic() < until_s:
            time.sleep(1)
        return orders, outage

    def done(self):
        """Return the API's records of processed requests, by order number."""
        return processed_by_order(lines([self.log]))

    def missing(self, done):
        """Return the number of good orders that were accepted but not processed."""
        good = {order["number"] for order in self.orders if order["answer"] == GOOD}
        return len((good & self.producer.accepted.keys()) - done.keys())

    async def _post(self, orders, rate, kill_after_s):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.producer.post(orders, rate))
            if kill_after_s is None:
                return None
            await asyncio.sleep(kill_after_s)
            return await asyncio.to_thread(kill_the_leader, self.nodes)

    def letters(self):
        """Count the dead letters by their last response status."""
        endpoint = select_leader_or_freshest_node(
            endpoints_from_config_directory(self.nodes.directory / "nodes")
        )
        found, _ = dlq.fetch_dead_letters(
            endpoint, dlq.DeadLetterFilters(state="dead"), after=0, limit=len(self.orders)
        )
        return dict(sorted(Counter(letter["status"] for letter in found).items()))

    def timeout_s(self):
        """Return the consumer's timeout."""
        (consumer,) = load_file(next(iter(self.nodes.nodes.values())).config).consumers
        return consumer.timeout_us / 1e6


def play(stage, options):
    """Run without and then with bad orders; return the statistics."""
    accepted = stage.producer.accepted
    stage.play(options.rate, WARM_S)
    alone_orders, _ = stage.play(options.rate, options.beside)
    orders, outage = stage.play(options.rate, options.seconds, options.bad, kill=options.kill)
    done = stage.done()
    alone, beside = delays(alone_orders, accepted, done), delays(orders, accepted, done, outage)
    posted = Counter(order["answer"] for order in orders)
    worked = Counter(order["answer"] for order in orders if order["number"] in done)
    again = done_again(done, outage, stage.timeout_s())
    failures = stage.producer.failures
    return {
        "api": options.api,
        "without_bad_ones": alone,
        "with_bad_ones": beside,
        "ratios": {
            name: round(beside[name] / alone[name], 2)
            for name in beside
            if beside[name] and alone[name]
        },
        "done_of_posted": {name: f"{worked[name]} of {posted[name]}" for name in posted},
        "dead_letters": stage.letters(),
        "done_again": again,
        "must_be_0": {
            "missing": stage.missing(done),
            "done_again_unexplained": again.pop("other"),
            "failed_on_live_nodes": sum(not (outage and outage.excuses(one)) for one in failures),
            "never_accepted": len(stage.orders) - len(accepted),
        },
    }


def between(least, most):
    """Return an argparse type that accepts a number in the given range."""

    def number(text):
        if not least <= float(text) <= most:
            raise argparse.ArgumentTypeError(f"found {text}; expected {least} to {most}")
        return float(text)

    return number


def main():
    """Run the command and return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.answers", description=__doc__.partition("\n")[0]
    )
    add, day_s = parser.add_argument, 86_400
    add("--api", choices=FRAMEWORKS, default="flask")
    add(
        "--answer",
        choices=("crowd", "upstream"),
        help="whose response clients get (default upstream)",
    )
    add("--kill", action="store_true", help="kill the leader half way")
    add("--seconds", type=between(1, day_s), default=600.0, help="(default 600)")
    add("--rate", type=between(1, 1_000), default=100.0, help="orders per second (default 100)")
    add("--bad", type=between(0, 1), default=0.1, help="fraction of bad orders (default 0.1)")
    add("--beside", type=between(0, day_s), default=60.0, help="seconds of baseline load")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="crowd-answers-") as directory:
        stage = Stage(directory, options.api, options.answer)
        try:
            found = play(stage, options)
        finally:
            stage.nodes.close()
    print(json.dumps(found, indent=1))
    return 1 if any(found["must_be_0"].values()) else 0


if __name__ == "__main__":
    sys.exit(main())

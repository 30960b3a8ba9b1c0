"""`crowd sink`: run a test consumer."""

from __future__ import annotations

import argparse

from crowd.tools.arguments import explain, port_number, seconds


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd sink`."""
    explain(
        command,
        "Run a consumer that answers every request, and records it.",
        "crowd sink --port 8080 --fail 0.1 --log sink.jsonl",
    )
    add = command.add_argument
    add("--port", type=port_number, required=True, help="0 takes a free one")
    add("--host", default="127.0.0.1", help="where to listen (default 127.0.0.1)")
    add(
        "--status",
        metavar="CODE",
        type=_status_code,
        default=200,
        help="what it answers (default 200)",
    )
    add(
        "--fail",
        metavar="SHARE",
        type=_fraction,
        default=0.0,
        help="this share of requests gets 500, such as 0.1",
    )
    add(
        "--fail-status",
        metavar="CODE",
        type=_status_code,
        default=500,
        help="that share gets this one (default 500)",
    )
    add(
        "--delay",
        metavar="DURATION",
        type=seconds,
        default=0.0,
        help="before each answer, such as 50ms",
    )
    add("--log", metavar="FILE", help="append one JSON object for each request")
    command.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    from crowd.tools.sink import SinkPlan, run_sink
    from crowd.tools.terminal import say

    plan = SinkPlan(options.status, options.fail, options.delay, options.fail_status)
    return run_sink(plan, host=options.host, port=options.port, log=options.log, say=say)


def _fraction(text: str) -> float:
    share = float(text)
    if not 0 <= share <= 1:
        raise argparse.ArgumentTypeError(f"found {text}; expected a share from 0 to 1")
    return share


def _status_code(text: str) -> int:
    if not text.isdecimal() or not 200 <= int(text) <= 599:
        raise argparse.ArgumentTypeError(f"found {text!r}; expected a status from 200 to 599")
    return int(text)

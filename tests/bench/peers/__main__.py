"""Compare crowd with other systems in alternating rounds. See tests/bench/README.md.

accept    store messages, beside etcd
keys      the same with an API key, an idempotency key, and both
deliver   store and deliver messages, beside NATS JetStream
drain     deliver a backlog, beside NATS JetStream
read      proxy GETs, beside nginx
pass      pass POSTs through, beside nginx
wait      store POSTs and wait for the API's response, beside nginx
"""

from __future__ import annotations

from tests.bench.peers.comparisons import COMPARISONS, run_comparisons
from tests.bench.peers.options import create_parser, run_command

if __name__ == "__main__":
    parser = create_parser(__doc__, consumers="1,5")
    parser.prog = "tests/bench/beside"
    parser.add_argument("names", nargs="+", choices=COMPARISONS, metavar="COMPARISON")
    parser.add_argument("--no-peers", dest="peers", action="store_false", help="runs only crowd")
    run_command(run_comparisons, parser.parse_args())

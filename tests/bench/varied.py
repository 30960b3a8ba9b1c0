"""`crowd load` and `crowd sink` with varied requests and responses.

    python -m tests.bench.varied load|load-etcd|sink ARGUMENTS

The arguments are those of the commands. `load` appends a random segment to each URL's path, and
uses the size of `--body` as the mean size of the bodies. `load-etcd` wraps each body in a put.
"""

from __future__ import annotations

import argparse
import base64
import os
import subprocess
import sys

from crowd.cli.dev import load, sink
from tests.bench.traffic import MEAN_BODY_BYTES, Traffic, response
from tests.integration import cluster


class VariedLoad(load.LoadGenerator):
    def __init__(self, loop, plan, **options):
        super().__init__(loop, plan, **options)
        self.paths = [target.path.encode() for target in plan.targets]
        self.traffic = Traffic(os.getpid(), max(MEAN_BODY_BYTES, len(plan.body)))

    def build_request(self, url_index, _number):
        return self.traffic.request(target=self.traffic.path(self.paths[url_index]))


class EtcdLoad(VariedLoad):
    def build_request(self, url_index, _number):
        key, value = map(base64.b64encode, (self.traffic.path(), self.traffic.body()))
        put = b'{"key":"%b","value":"%b"}' % (key, value)
        return self.traffic.request(target=self.paths[url_index], body=put)


class VariedSink(sink.HTTPSinkServer):
    def record_and_build_response(self, status, keep_alive, record):
        plain = super().record_and_build_response(status, keep_alive, record)
        status_text = plain[len("HTTP/1.1 ") : plain.index(b"\r\n")]
        return response(self.statuses[status], status_text) if keep_alive else plain


COMMANDS = {
    "load": (load.add_arguments, load.run_load, VariedLoad),
    "load-etcd": (load.add_arguments, load.run_load, EtcdLoad),
    "sink": (sink.add_arguments, sink.run_sink, VariedSink),
}


class Nodes(cluster.Nodes):
    """A local cluster whose load generators and consumers use varied traffic."""

    def spawn(self, *arguments, **options):
        if arguments[0] not in COMMANDS:
            return super().spawn(*arguments, **options)
        self.children.append(subprocess.Popen([*command(), *arguments], **options))
        return self.children[-1]


def command():
    return [sys.executable, "-m", "tests.bench.varied"]


def main():
    add_arguments, run, implementation = COMMANDS[sys.argv[1]]
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return run(parser.parse_args(sys.argv[2:]), implementation)


if __name__ == "__main__":
    sys.exit(main())

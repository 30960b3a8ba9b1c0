"""`crowd run`: run a node in the foreground, through the plugin of ``twistd -n crowd``."""

from __future__ import annotations

import argparse
import signal
from typing import TYPE_CHECKING

from twisted.python import usage
lazy from twisted.scripts import twistd

from crowd.model.errors import UsageError
from crowd.node.flags import FLAGS, REPEATABLE

if TYPE_CHECKING:
    from crowd.cli.arguments import CommandParser
    from crowd.cli.terminal import ExitStatus


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Run a node in the foreground.",
        "crowd run --upstream http://127.0.0.1:8080 --store /leads",
        "crowd run --config cluster.toml --node b",
    )
    for flag in FLAGS:
        names = [f"-{flag.letter}"] if flag.letter else []
        command.add_argument(
            *names, f"--{flag.name}", dest=flag.name, metavar=flag.metavar, help=flag.help,
            action="append" if flag.name in REPEATABLE else "store",
        )  # fmt: skip
    # A flag of twistd, accepted for compatibility because containers may pass it.
    command.add_argument("-d", "--directory", help=argparse.SUPPRESS)
    command.set_defaults(run=run_node)


def run_node(options: argparse.Namespace) -> ExitStatus:
    # These would kill the process during the slow imports, before the node installs its handlers.
    for number in (signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)

    # No PID file: several nodes may run in one directory, and each locks its data directory.
    arguments = ["--nodaemon", "--pidfile=", "crowd"]
    for flag in FLAGS:
        given = getattr(options, flag.name)
        values = given if isinstance(given, list) else [given]
        arguments += [f"--{flag.name}={value}" for value in values if value is not None]
    if options.directory is not None:
        arguments.append(f"--directory={options.directory}")
    server = twistd.ServerOptions()  # type: ignore[attr-defined, no-untyped-call]  # Twisted's
    try:
        server.parseOptions(arguments)  # type: ignore[no-untyped-call]  # Twisted's
    except usage.UsageError as error:
        raise UsageError(str(error)) from None
    twistd.runApp(server)  # type: ignore[no-untyped-call]  # Twisted's
    return 0

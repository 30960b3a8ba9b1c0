"""`crowd init`: generate a CA, and a configuration and certificate for each node.

This module interprets the arguments; `crowd.cli.cluster_files` writes the files.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from crowd.cli.arguments import CommandParser, parse_port
from crowd.cli.cluster_files.certificates import renew_node_certificates
from crowd.cli.cluster_files.configs import (
    DEFAULT_PORT,
    LOOPBACK,
    TOKEN_FILE,
    NewClusterSettings,
)
from crowd.cli.cluster_files.directory import (
    SHARED_FILE,
)
from crowd.cli.cluster_files.new_cluster import free_disk_bytes, write_cluster_files
from crowd.cli.cluster_files.new_node import write_new_node_files
from crowd.cli.commands.check import check_file
from crowd.cli.output import CommandOutput, print_output
from crowd.cli.terminal import ExitStatus, print_error
from crowd.config.files import read_toml_file
from crowd.config.loader import (
    upstream_tables,
)
from crowd.config.shared_file import node_names
from crowd.model.errors import ConfigurationError, UsageError

if TYPE_CHECKING:
    import argparse


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Generate configuration files and certificates for a new cluster, or for an additional node.",
        "crowd init cluster --single-file --upstream http://127.0.0.1:8080 --store /leads",
        "crowd init cluster --add node4",
    )
    add = command.add_argument
    add("directory", metavar="DIR", help="output directory")
    add(
        "--nodes", type=int, help="number of nodes, at most 9, named a, b, c and so on (default: 3)"
    )
    add("--cluster", help="cluster name (default: crowd)")
    add(
        "--host",
        action="append",
        help="node address; give it once for all nodes or once per node (default: 127.0.0.1)",
    )
    add(
        "--port",
        type=parse_port,
        help="port for producers; the next two port numbers are used for peers and the admin API (default: 2104, or the next unused port with --add)",
    )
    add(
        "--admin",
        metavar="ADDRESS",
        help="address of each node's admin API, such as :2106; needs one --host per node (default: loopback only)",
    )
    add(
        "--data-dir",
        metavar="DIR",
        help="each node's data directory, such as /var/lib/crowd; needs one --host per node (default: the node's name, beside the file)",
    )
    add("--upstream", metavar="URL", help="deliver messages and proxy other requests to this API")
    add(
        "--store",
        metavar="PATH",
        action="append",
        help="with --upstream, store writes to this path and pass everything else through; repeatable (default: store every write, including logins)",
    )
    add(
        "--trusted-proxy",
        metavar="NETWORK",
        action="append",
        help="address or network of a load balancer that sends X-Forwarded-For; repeatable",
    )
    add(
        "--single-file",
        action="store_true",
        help=f"write one {SHARED_FILE} and one {TOKEN_FILE} for all nodes, instead of a file for each",
    )
    add(
        "--add",
        metavar="NAME",
        help="generate the files of an additional node of the cluster in DIR",
    )
    add("--renew", action="store_true", help="renew the certificates and keys of the nodes in DIR")
    command.add_json_option("a JSON object that lists the files")
    command.set_defaults(run=run_init)


def run_init(options: argparse.Namespace) -> ExitStatus:
    paths = [str(path) for path in _generate_cluster_or_node_files(options)]
    return print_output(options, lambda: CommandOutput({"files": paths}, paths))


def _generate_cluster_or_node_files(options: argparse.Namespace) -> list[Path]:
    directory = Path(options.directory)
    cluster_options = ("nodes", "cluster", "upstream", "store", "single_file", "trusted_proxy")
    describes_cluster = any(getattr(options, name) for name in cluster_options)
    if options.renew:
        if options.add or options.host or options.admin or options.data_dir or describes_cluster:
            raise UsageError("--renew cannot be combined with other options")
        return renew_node_certificates(directory)
    hosts = tuple(options.host or ["127.0.0.1"])
    if options.add is not None:
        if len(hosts) > 1:
            raise UsageError(f"--host: found {len(hosts)} values; expected 1")
        if describes_cluster:
            raise UsageError(
                "--add can be combined only with --host, --port, --admin and --data-dir"
            )
        path = write_new_node_files(
            directory, options.add, hosts[0], options.port, options.admin, data_dir=options.data_dir
        )
        content = read_toml_file(path)
        names = ", ".join(consumer["name"] for consumer in content.get("consumer", ()))
        if names and not node_names(content):
            print_error(
                f"note: {path} defines these consumers, copied from the first node's file: {names}. Delete any that were removed from the cluster, or they will be recreated"
            )
        return [path]
    if options.store and options.upstream is None:
        raise UsageError("--store requires --upstream")
    settings = NewClusterSettings(
        cluster=options.cluster or "crowd",
        nodes=3 if options.nodes is None else options.nodes,
        hosts=hosts,
        port=DEFAULT_PORT if options.port is None else options.port,
        upstream=options.upstream,
        extra=_extra_tables(options),
        stored_paths=tuple(options.store or ()),
        is_single_file=options.single_file,
        admin=options.admin,
        data_dir=options.data_dir,
    )
    # This machine's disk says nothing about nodes that run elsewhere.
    free_bytes = free_disk_bytes(directory) if LOOPBACK.issuperset(hosts) else 0
    try:
        paths = write_cluster_files(directory, settings, free_bytes=free_bytes)
    except ConfigurationError as error:  # the configuration comes only from the arguments
        raise UsageError("\n".join(error.problems)) from None
    for warning in check_file(str(paths[0])).warnings:
        print_error(f"WARNING: {warning}")
    return paths


def _extra_tables(options: argparse.Namespace) -> dict[str, Any]:
    extra: dict[str, Any] = {}
    if options.trusted_proxy:
        extra["node"] = {"trusted_proxies": options.trusted_proxy}
    if options.upstream is not None:
        # Without `routes`, the API would also receive every route that the operator adds later.
        tables = upstream_tables(options.upstream, options.store or ())
        stored = [route["path"] for route in tables["route"] if route.get("store", True)]
        extra["consumer"] = [each | {"routes": stored} for each in tables["consumer"]]
    return extra

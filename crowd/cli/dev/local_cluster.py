"""Starts and stops a cluster of local background processes: ``cluster/up``, ``cluster/down``.

The cluster's files are in one directory, as ``crowd init`` writes them, with each node's PID file
and log next to its configuration. A process counts as a node only if its command line names that
configuration and no other node, so a PID that another program has reused is never signalled.
"""

from __future__ import annotations

import argparse
import fcntl
import itertools
import os
import signal
import socket
import subprocess
import sys
import time
import tomllib
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec

from crowd.cli.arguments import parse_port
from crowd.cli.cluster_files.configs import (
    DEFAULT_PORT,
    NewClusterSettings,
    assign_node_names_and_ports,
)
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.cli.cluster_status import fetch_statuses_concurrently
from crowd.config.encoding import decode_text_file
from crowd.config.loader import load_file, node_selections
from crowd.config.value_types import admin_url
from crowd.model.errors import ConfigurationError, CrowdError
from crowd.sockets.child_process import child_environment

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.shared_file import NodeSelection

READY_TIMEOUT_S: Final = 60.0
"""Start-up timeout. A node reads its whole journal, at a few seconds per gigabyte."""

STOP_TIMEOUT_S: Final = 20.0
"""Time for a node to drain and exit after SIGTERM, before it gets SIGKILL."""

PORT_RELEASE_TIMEOUT_S: Final = 1.0

_POLL_INTERVAL_S: Final = 0.05
_POLLS_PER_MEMBER_CHECK: Final = 20
_EMPTY_READS_MAX: Final = 1_000
_TAIL_LINES: Final = 20


class LocalNode(msgspec.Struct, frozen=True):
    """A node's addresses, PID, configuration file and log, as ``cluster/up`` prints them."""

    name: str
    http: str
    admin: str
    peer: str
    pid: int
    config: str
    log: str = ""

    @property
    def pid_file(self) -> Path:
        return Path(self.log).with_suffix(".pid")


class NodeNotReadyError(CrowdError):
    """A node could not start, exited, or was not ready in time. May quote the end of its log."""


def start_cluster(directory: Path, settings: NewClusterSettings) -> list[LocalNode]:
    """Start the stopped nodes of the cluster in `directory`, and wait until all are ready.

    If the directory has no configurations, they are generated from `settings`. Raises
    NodeNotReadyError, and the errors of `write_cluster_files`.
    """
    nodes = start_stopped_nodes(directory, settings)
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    for node in nodes:
        _wait_until_node_ready(node, nodes, deadline_s)
    return nodes


def start_stopped_nodes(directory: Path, settings: NewClusterSettings) -> list[LocalNode]:
    """Start the stopped nodes of the cluster in `directory`, without waiting for readiness."""
    directory = directory.absolute()
    directory.mkdir(parents=True, exist_ok=True)
    with _lock_directory(directory):
        if not list_config_files(directory):
            # Check before writing, so that a retry can use other ports.
            for each in assign_node_names_and_ports(settings):
                _require_free_ports(each.name, (each.port, each.port + 2))
            write_cluster_files(directory, settings)
        nodes = _load_nodes(directory)
        for node in nodes:
            if not node.pid:
                _require_free_ports(
                    node.name, [urlsplit(url).port for url in (node.http, node.admin)]
                )
        return [node if node.pid else _spawn_node(node) for node in nodes]


def stop_cluster(directory: Path) -> list[str]:
    """Stop the cluster in `directory`; return the names of the nodes that were running."""
    directory = directory.absolute()
    with _lock_directory(directory):
        nodes = _load_nodes(directory)
        running = [node for node in nodes if node.pid]
        for signal_number in (signal.SIGTERM, signal.SIGKILL):
            for node in filter(is_running, running):
                os.kill(node.pid, signal_number)
            deadline_s = time.monotonic() + STOP_TIMEOUT_S
            while any(map(is_running, running)) and time.monotonic() < deadline_s:
                time.sleep(_POLL_INTERVAL_S)
        for node in nodes:
            node.pid_file.unlink(missing_ok=True)
    return [node.name for node in running]


def list_config_files(directory: Path) -> list[Path]:
    return sorted(directory.glob("*.toml"))


def is_running(node: LocalNode) -> bool:
    """Return whether the node's PID is alive and still belongs to that node."""
    return _is_node_process(node.pid, node.config, node.name)


def _load_nodes(directory: Path) -> list[LocalNode]:
    files = list_config_files(directory)
    return [_load_node(file, selection) for file in files for selection in node_selections(file)]


def _load_node(config: Path, selection: NodeSelection) -> LocalNode:
    configuration = load_file(config, selection)
    log = config.with_name(f"{selection.name or config.stem}.log")
    node, cluster = configuration.node, configuration.cluster
    pid = _read_pid_file(log.with_suffix(".pid"))
    return LocalNode(
        name=node.name,
        http=admin_url(node.http[0]),
        admin=admin_url(node.admin),
        peer=cluster.peers[node.name] if cluster is not None else "",
        pid=pid if _is_node_process(pid, str(config), node.name) else 0,
        config=str(config),
        log=str(log),
    )


def _spawn_node(node: LocalNode) -> LocalNode:
    """Start a node in its own session, so that it outlives this process."""
    config = Path(node.config)
    twistd = Path(sys.executable).with_name("twistd")
    flags = ["--config", str(config), f"--node={node.name}"]
    with Path(node.log).open("ab") as log:
        process = subprocess.Popen(  # noqa: S603 - runs crowd itself, with a generated path
            [sys.executable, str(twistd), "-n", "--pidfile=", "crowd", *flags],
            stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=child_environment(),
            cwd=config.parent, start_new_session=True,
        )  # fmt: skip
    node.pid_file.write_text(f"{process.pid}\n")
    return msgspec.structs.replace(node, pid=process.pid)


def _require_free_ports(name: str, ports: Iterable[int | None]) -> None:
    """Raise NodeNotReadyError if a port is in use: that program would respond in the node's place.

    Waits briefly, because a killed node's workers release its ports a moment after it exits.
    """
    deadline_s = time.monotonic() + PORT_RELEASE_TIMEOUT_S
    for port in ports:
        while port is not None and not is_port_free(port):
            if time.monotonic() > deadline_s:
                raise NodeNotReadyError(f"node {name}: port {port} is already in use")
            time.sleep(_POLL_INTERVAL_S)


def is_port_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _wait_until_node_ready(node: LocalNode, nodes: Sequence[LocalNode], deadline_s: float) -> None:
    for attempt in itertools.count(1):
        if _is_ready(node):
            return
        # Check /proc instead of waiting: a node started by an earlier `up` is not our child.
        if not is_running(node):
            raise NodeNotReadyError(f"node {node.name} exited:\n{_read_log_tail(node)}")
        if time.monotonic() > deadline_s:
            raise NodeNotReadyError(
                f"node {node.name} did not become ready in time:\n{_read_log_tail(node)}"
            )
        if attempt % _POLLS_PER_MEMBER_CHECK == 0 and _is_missing_from_membership(node, nodes):
            raise NodeNotReadyError(
                f"node {node.name} is not a cluster member: add it with `crowd member add {node.name} "
                f"{node.peer}`. If the node was removed on purpose, delete its configuration ({node.config})"
            )
        time.sleep(_POLL_INTERVAL_S)


def _is_missing_from_membership(node: LocalNode, nodes: Sequence[LocalNode]) -> bool:
    """Return whether any ready node's list of cluster members lacks `node`."""
    statuses = fetch_statuses_concurrently([other.admin for other in nodes])["nodes"]
    return any(each.get("ready") and node.name not in each["members"] for each in statuses)


def _is_ready(node: LocalNode) -> bool:
    parts = urlsplit(node.admin)
    connection = HTTPConnection(parts.hostname or "", parts.port, timeout=3)
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    except OSError, HTTPException:
        return False  # not listening yet; the caller decides when to give up
    finally:
        connection.close()


def _read_log_tail(node: LocalNode) -> str:
    lines = Path(node.log).read_text("utf-8", "replace").splitlines()
    return "\n".join(lines[-_TAIL_LINES:])


def _read_pid_file(file: Path) -> int:
    try:
        return int(file.read_text())
    except FileNotFoundError, ValueError:
        return 0  # never started, or the PID file was left incomplete


def _is_node_process(pid: int, config: str, name: str) -> bool:
    if not pid:
        return False
    try:
        command = _read_command_line(pid)
    except FileNotFoundError, ProcessLookupError:
        return False
    words = os.fsdecode(command).split("\0")
    selected = {word.removeprefix("--node=") for word in words if word.startswith("--node=")}
    return config in words and selected <= {name}


def _read_command_line(pid: int) -> bytes:
    """Return a process's NUL-separated command line, which is empty for a zombie.

    It is also briefly empty while a process starts or exits, so this retries. The main thread
    becomes a zombie before the last one has closed the sockets and released the locks.
    """
    process = Path(f"/proc/{pid}")
    for _ in range(_EMPTY_READS_MAX):
        command = (process / "cmdline").read_bytes()
        state = (process / "stat").read_text().rpartition(")")[2].split()[0]
        if command or (state in "ZX" and len([*(process / "task").iterdir()]) <= 1):
            return command
        time.sleep(_POLL_INTERVAL_S / 10)
    return b""


@contextmanager
def _lock_directory(directory: Path) -> Iterator[None]:
    """Hold the directory's lock, so that concurrent commands do not start a node twice."""
    if not directory.is_dir():
        raise ConfigurationError(
            (f"{directory}: directory does not exist; is there a local cluster?",)
        )
    with (directory / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``up`` or ``down``; return the exit status."""
    parser = argparse.ArgumentParser(prog="cluster")
    commands = parser.add_subparsers(required=True)
    add = commands.add_parser("up").add_argument
    add("--nodes", type=int, default=3)
    add("--port", type=parse_port)
    add("--upstream", metavar="URL")
    add("--config", metavar="FILE", help="TOML file to merge into each node's configuration")
    add("--directory", default=".crowd", metavar="DIR")
    commands.add_parser("down").add_argument("--directory", default=".crowd", metavar="DIR")
    options = parser.parse_args(arguments)
    try:
        if not hasattr(options, "nodes"):
            names = ", ".join(stop_cluster(Path(options.directory)))
            print(f"stopped {names}" if names else "no nodes were running", file=sys.stderr)
            return 0
        directory = Path(options.directory)
        if options.port is not None and list_config_files(directory):
            print(f"{directory} already has a cluster; ignoring --port", file=sys.stderr)
        nodes = start_cluster(directory, _cluster_settings_from_options(options))
    except (CrowdError, ValueError, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    print(msgspec.json.encode({"nodes": nodes}).decode())
    return 0


def _cluster_settings_from_options(options: argparse.Namespace) -> NewClusterSettings:
    extra: dict[str, Any] = {}
    if options.config is not None:
        try:
            extra = tomllib.loads(decode_text_file(Path(options.config).read_bytes()))
        except ValueError as error:
            raise ValueError(f"{options.config}: {error}") from None
    port = DEFAULT_PORT if options.port is None else options.port
    return NewClusterSettings(
        nodes=options.nodes, port=port, upstream=options.upstream, extra=extra
    )


if __name__ == "__main__":
    sys.exit(main())

"""`crowd reload`: send SIGHUP to a node on this machine, and wait for the result."""

from __future__ import annotations

import os
import signal
import socket
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from crowd.cli.admin_client import config_directory, discover_endpoints
from crowd.cli.terminal import ExitStatus, print_error, print_line
from crowd.model.errors import ConfigurationError, CrowdError, UsageError
from crowd.node.reload_result import (
    BYPASSING_CONSUMER,
    CHANGING_KEYS,
    CHANGING_SELECTOR,
    DELIVERING_TWICE,
    DISCARDING,
    DIVERTING_ROUTE,
    DROPPING_PRODUCER,
    KEEPING_CREDENTIAL,
    KEEPING_REVOKED_ACCESS,
    LACKING_CREDENTIAL,
    NEEDING_RESTART,
    NEEDS_EVERY_MEMBER,
    NOT_COMMITTED,
    NOT_IN_FORCE,
    OTHERS_REFUSING,
    RAISING_FORMAT,
    RECREATING_CONSUMER,
    REFUSING_MESSAGES,
    RELOADED,
    REMOVING_AUTH,
    REPLACING_API,
    ROLLING_BACK,
    STILL_REFUSED,
    STILL_WITHHELD,
    USING_SHORT_SECRET,
    WITH_DETAILS,
    WITH_REASONS,
    WITHOUT_CONSUMER,
    result_address,
)
lazy from crowd.config.loader import from_text
lazy from crowd.node.config_record import read_config_path, read_reload_problems
lazy from crowd.storage.journal import DiskFileSystem
lazy from crowd.storage.journal.opening import LOCK_NAME

if TYPE_CHECKING:
    import argparse

    from crowd.cli.arguments import CommandParser

TIMEOUT_S: Final = 60.0
"""Parsing a thousand routes takes seconds, and the node may then wait for its peers."""

_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred: PID, UID and GID

_WARNINGS: Final = {
    KEEPING_CREDENTIAL: (
        "a token, certificate or secret could not be loaded, so the previous one stays "
        "in use; the node's log names it"
    ),
    LACKING_CREDENTIAL: "a secret or certificate for outgoing requests is unusable, so they fail on this node; "
    "the node's log names it",
    USING_SHORT_SECRET: "a signature secret is so short that it may be cut off; the node's log names it",
    REFUSING_MESSAGES: "the node now responds 503 on some routes; `crowd status` names them",
    OTHERS_REFUSING: "other members respond 503 on some routes; if this file is the current one, reload them with it now",
    STILL_WITHHELD: "the node still withholds this file, and is not ready; `crowd status` has the reason and the steps",
    NOT_IN_FORCE: (
        "the cluster keeps definitions that differ from the file; the node's log "
        "names them. If the file is outdated, reload the current one. To use all its consumers "
        "instead, run `crowd consumer apply FILE`"
    ),
    NOT_COMMITTED: "the cluster has not committed the file yet; run `crowd status`",
    WITHOUT_CONSUMER: (
        "a route has no consumer, so its messages are not delivered; the node's log "
        "names it. Check that the file is complete"
    ),
    BYPASSING_CONSUMER: (
        "the edit may change which messages a consumer gets, or bypass its `exclude`; the "
        "node's log has the details. Check its routes and filter"
    ),
    DISCARDING: (
        "a consumer's new table can discard messages or fields; "
        "once that table applies, the node's log names the option and the remedy"
    ),
    ROLLING_BACK: "a consumer returns to an earlier table, which undoes later edits and commands; the node's log names the options",
    NEEDING_RESTART: "some changes apply only after a restart; the node's log names them",
    RAISING_FORMAT: "this change raises the log format, which rules out a downgrade",
    CHANGING_KEYS: (
        "this file changes how an Idempotency-Key is matched, so a retry can run twice; "
        "the node's log names the routes and the remedy"
    ),
    CHANGING_SELECTOR: "this edit may change what a consumer gets or a selector reads, so events can be "
    "discarded, be reordered, or lose fields; the node's log names the routes and the remedy",
    KEEPING_REVOKED_ACCESS: "this file admits clients whose access other members have revoked; the node's log names the routes",
    REMOVING_AUTH: "this change removes authentication; the node's log names the routes",
    REPLACING_API: "a route's clients now get another consumer's response; the node's log names both",
    DIVERTING_ROUTE: "a consumer lost a route and changed its destination or fields, so that route's last messages "
    "become dead letters; the node's log names both",
    RECREATING_CONSUMER: "a recreated consumer does not get the messages since its removal; `crowd status` says how to deliver them",
    DROPPING_PRODUCER: "no consumer selects one of this file's producers; the node's log names it",
    DELIVERING_TWICE: "two consumers send the same messages to one destination; `crowd status` names them",
}


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Reload the configuration of a node on this machine, and wait for the result.",
        "crowd reload",
        "crowd reload --directory /etc/crowd",
    )
    node = command.add_mutually_exclusive_group()
    node.add_argument(
        "pid",
        type=int,
        nargs="?",
        metavar="PID",
        help="the node's process ID (default: every running node of the configuration files here)",
    )
    node.add_argument(
        "--directory",
        metavar="DIR",
        help="directory with the nodes' configuration files (*.toml), or one node's data directory",
    )
    command.set_defaults(run=run_reload)


def run_reload(options: argparse.Namespace) -> ExitStatus:
    pid = options.pid
    if pid is not None and pid <= 0:  # would signal a whole group of processes
        raise UsageError(f"found the PID {pid}; expected a positive number")
    if not sys.platform.startswith("linux"):
        raise CrowdError("this command needs Linux; send SIGHUP, and read the node's log")
    pids, skipped = _find_running_nodes(options.directory) if pid is None else ([pid], [])
    results = []
    for number, each in enumerate(pids, 1):
        try:
            results.append(_reload(each, f" (PID {each})" if len(pids) > 1 else ""))
        except CrowdError:
            if len(pids) > 1:
                rest = ", ".join(map(str, pids[number - 1 :]))
                print_error(
                    f"stopped at node {number} of {len(pids)}; PIDs that are not reloaded: {rest}"
                )
            raise
    for each in skipped:
        print_error(
            f"the node with PID {each} is not reloaded, because no valid file here names its "
            f"data directory; check its file, and run `crowd reload {each}`"
        )
    return 1 if skipped or any(STILL_REFUSED in each for each in results) else 0


def _find_running_nodes(directory: str | None) -> tuple[list[int], list[int]]:
    """Return the PIDs of the nodes that other commands would select, and of others that have their file here."""
    if directory is None and os.environ.get("CROWD_ADMIN"):
        raise UsageError("a reload cannot use $CROWD_ADMIN; pass --directory or a PID")
    if directory is not None and Path(directory, LOCK_NAME).is_file():
        data_dirs = [Path(directory)]
    else:
        default = Path(from_text("", "defaults").node.directory)
        # A node's own token is in its data directory.
        try:
            tokens = [each.token_file for each in discover_endpoints(None, directory, None)]
        except ConfigurationError as error:
            advice = (
                "no node was reloaded; to reload a node's secrets and certificates before its "
                "file is fixed, pass its PID, or its data directory as --directory"
            )
            raise ConfigurationError((*error.problems, advice)) from None
        data_dirs = list(dict.fromkeys(token.parent if token else default for token in tokens))
    pids = [pid for each in data_dirs if (pid := _node_holding(each / LOCK_NAME))]
    if not pids:
        raise CrowdError(
            f"found no running node with its data in {', '.join(map(str, data_dirs))}; run this "
            "command on the node's machine, as its user or as root, and pass --directory or a PID. "
            "A node keeps the data directory that it started with, even if its file now has another"
        )
    folder = config_directory(directory)
    locks = filter(os.path.isfile, folder.glob(f"*/{LOCK_NAME}"))
    others = (_node_holding(each) for each in locks if _has_file_in(folder, each.parent))
    return list(dict.fromkeys(pids)), sorted({*filter(None, others)}.difference(pids))


def _has_file_in(folder: Path, data_dir: Path) -> bool:
    """Return whether the node's file would select it, if that file still existed and were valid."""
    if not (recorded := read_config_path(DiskFileSystem(), str(data_dir))):
        return Path(f"{data_dir}.toml").exists()  # the layout that `crowd init` creates
    file, real = Path(recorded), os.path.realpath
    is_here = file.suffix == ".toml" and real(file.parent) == real(folder)
    return is_here or real(file) in map(real, folder.glob("*.toml"))


def _node_holding(lock: Path) -> int | None:
    """Return the PID in a lock file, if that process has the file open and handles SIGHUP.

    SIGHUP would kill a process that reuses a stopped node's PID, or a command such as `crowd repair`.
    """
    with suppress(OSError, ValueError):
        process = Path("/proc", str(int(lock.read_bytes())))
        if _handles_sighup(int(process.name)):
            for descriptor in (process / "fd").iterdir():
                with suppress(FileNotFoundError):  # closed since the listing
                    if descriptor.samefile(lock):
                        return int(process.name)
    return None


def _handles_sighup(pid: int) -> bool:
    status = Path("/proc", str(pid), "status").read_bytes()
    caught = status.partition(b"SigCgt:")[2].partition(b"\n")[0]
    return bool(int(caught, 16) >> (signal.SIGHUP - 1) & 1)


def _wait_for_sighup_handler(pid: int, deadline_s: float) -> None:
    """Wait until the signal would neither kill a starting node, nor be ignored."""
    os.kill(pid, 0)  # raises the usual errors
    while not _handles_sighup(pid):
        if time.monotonic() > deadline_s:
            raise CrowdError(f"process {pid} does not handle SIGHUP; check that it is a node")
        time.sleep(0.05)


def _reload(pid: int, label: str) -> bytes:
    try:
        result = _signal_and_wait(pid)
    except TimeoutError:
        raise CrowdError(
            f"process {pid} reported no result within {TIMEOUT_S:g} s; see its log"
        ) from None
    except OSError as error:
        raise CrowdError(f"cannot reload process {pid}: {error.strerror}") from None
    if result == NEEDS_EVERY_MEMBER:
        raise CrowdError(
            "the node rejected the file, and keeps its previous configuration: the change needs a "
            "member that is unreachable or too old. The node's log names it"
        )
    if result == WITH_REASONS:
        for each in _problems_of(pid):
            print_error(each)
    if not result.startswith(RELOADED):
        raise CrowdError(
            "the node rejected the file, and keeps its previous configuration; its log says why"
        )
    print_line("not applied" if STILL_REFUSED in result else "reloaded")
    for part, text in _WARNINGS.items():
        if part in result:
            print_error(f"WARNING: {text}{label}")
    for each in _problems_of(pid) if WITH_DETAILS in result else ():
        print_error(f"from the node's log: {each}{label}")
    return result


def _problems_of(pid: int) -> tuple[str, ...]:
    """Read them from the node's data directory, because any user can receive its datagram."""
    with suppress(OSError):
        for descriptor in Path("/proc", str(pid), "fd").iterdir():
            with suppress(FileNotFoundError):  # closed since the listing
                if (path := descriptor.readlink()).name == LOCK_NAME:
                    return read_reload_problems(DiskFileSystem(), str(path.parent))
    return ()


def _signal_and_wait(pid: int) -> bytes:
    deadline_s = time.monotonic() + TIMEOUT_S
    _wait_for_sighup_handler(pid, deadline_s)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        listener.bind(result_address(pid))
        os.kill(pid, signal.SIGHUP)
        while (left_s := deadline_s - time.monotonic()) > 0:
            listener.settimeout(left_s)
            result, senders, _, _ = listener.recvmsg(1024, socket.CMSG_SPACE(_CREDENTIALS.size))
            # Any local process can send to the socket.
            if senders and _CREDENTIALS.unpack(senders[0][2])[0] == pid:
                return result
    raise TimeoutError

"""What a command line makes of the files of nodes: where each is asked from here, and what is to be said of one.

The files may be those of several machines, of which this is one.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from crowd.admin.token import FILE_NAME
from crowd.config.destinations import destination_of
from crowd.config.file import load_file
from crowd.config.kinds import admin_url, split_address
from crowd.ledger.unclaimed import sentence_of, unclaimed
from crowd.model.errors import ConfigurationError
from crowd.tools.terminal import complain

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.file import Configuration

_FOREIGN: Final = re.compile(r"\*|(?<=/):\w+|\{.*?\}")
"""What stands for a part of a path in other frameworks' routes."""

LOOPBACK: Final = "http://127.0.0.1:"


def asked_of(files: Iterable[Path], *, among_others: bool = False) -> dict[str, Path]:
    """Return what `asked_from_here` does for nodes' files. One with a mistake is told, and the others are asked.

    Raises ConfigurationError if none is good, and ValueError if none can be asked. Those that stand `among_others`, as
    another project's, may be no node's: they are left out.
    """
    nodes: list[Configuration] = []
    problems: list[Exception] = []
    for file in files:
        try:
            node = load_file(file)
            _url_of(node)
        except (ConfigurationError, ValueError) as error:
            problems.append(error)
        else:
            nodes.append(node)
    if problems and not among_others:
        if not nodes:
            raise problems[0]
        for problem in problems:
            complain(f"WARNING: not asked: {problem}")
    return asked_from_here(nodes)


def asked_from_here(nodes: Iterable[Configuration]) -> dict[str, Path]:
    """Return the admin URLs of the `nodes` that can be asked, each with the file of its token.

    An admin port is on loopback by default: of the nodes that would be asked at the same place,
    the one whose token is here answers there.
    """
    found: dict[str, Path] = {}
    for configuration in nodes:
        url, token = _url_of(configuration), Path(configuration.node.directory) / FILE_NAME
        if url not in found or token.is_file():
            found[url] = token
    return found


def _url_of(configuration: Configuration) -> str:
    """Return a node's admin URL. One that listens everywhere is asked where its peers find it."""
    node, cluster = configuration.node, configuration.cluster
    url = admin_url(node.admin)
    if cluster is None or "interface=" in node.admin:
        return url
    host, _ = split_address(cluster.peers[node.name])
    return url.replace(LOOPBACK, f"http://{f'[{host}]' if ':' in host else host}:")


def warn_of(configuration: Configuration, place: str = "") -> None:
    """Say it if nobody gets some messages, as far as a node's file tells, or this machine cannot deliver to somebody."""
    for consumer in configuration.consumers:
        destination = destination_of(consumer.url)
        if destination is not None and destination.lack:
            complain(f"{place}WARNING: consumer {consumer.name}: {destination.lack}")
    for route in (*configuration.routes, *configuration.pass_through):
        if found := _FOREIGN.search(route.path):
            complain(
                f"{place}WARNING: route {route.path}: {found[0]} stands for itself there; expected <name> for one "
                "part of a path, or <path:rest> for all that follows"
            )
    if words := sentence_of(unclaimed(configuration.routes, configuration.consumers)):
        complain(f"{place}WARNING: {words}")

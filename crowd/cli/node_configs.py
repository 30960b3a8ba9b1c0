"""Reads node configurations for the command line: admin URLs, token paths and warnings.

The files may describe nodes on several machines, including this one.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from crowd.admin.token import FILE_NAME
from crowd.cli.terminal import print_error
from crowd.config.destinations import error_text_if_library_missing, sqs_over_http_warning
from crowd.config.loader import load_file
from crowd.config.value_types import admin_url, split_address
from crowd.ledger.route_warnings import no_consumer_warning_text, routes_without_consumer
from crowd.model.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.loader import Configuration

_FOREIGN_SYNTAX: Final = re.compile(r"\*|(?<=/):\w+|\{.*?\}")
"""Wildcard and parameter syntax of other frameworks' routes, which crowd matches literally."""

LOOPBACK: Final = "http://127.0.0.1:"


def load_token_files_by_admin_url(
    files: Iterable[Path], *, ignore_invalid: bool = False
) -> dict[str, Path]:
    """Load configuration files; return the token file of each valid one by admin URL.

    An invalid file is skipped with a warning. If no file is usable, raises the first error:
    ConfigurationError, or ValueError for an unusable admin endpoint. With `ignore_invalid`, the files
    may belong to another project, and invalid ones are skipped silently.
    """
    token_files: dict[str, Path] = {}
    problems: list[Exception] = []
    for file in files:
        try:
            configuration = load_file(file)
            url = _node_admin_url(configuration)
        except (ConfigurationError, ValueError) as error:
            problems.append(error)
            continue
        # Admin ports are on loopback by default, so nodes on different machines can have the same
        # URL. The node whose token file exists on this machine wins.
        token = Path(configuration.node.directory) / FILE_NAME
        if url not in token_files or token.is_file():
            token_files[url] = token
    if problems and not ignore_invalid:
        if not token_files:
            raise problems[0]
        for problem in problems:
            print_error(f"WARNING: skipping a node: {problem}")
    return token_files


def _node_admin_url(configuration: Configuration) -> str:
    """Return a node's admin URL, using its peer host if it listens on all interfaces."""
    node, cluster = configuration.node, configuration.cluster
    url = admin_url(node.admin)
    if cluster is None or "interface=" in node.admin:
        return url
    host, _ = split_address(cluster.peers[node.name])
    return url.replace(LOOPBACK, f"http://{f'[{host}]' if ':' in host else host}:")


def print_config_warnings(configuration: Configuration, prefix: str = "") -> None:
    """Warn about missing client libraries, unsupported path syntax and routes without a consumer."""
    for consumer in configuration.consumers:
        if error := error_text_if_library_missing(consumer):
            print_error(f"{prefix}WARNING: consumer {consumer.name}: {error}")
        if sqs_warning := sqs_over_http_warning(consumer):
            print_error(f"{prefix}WARNING: {': '.join(sqs_warning)}")
    for route in (*configuration.routes, *configuration.pass_through):
        if match := _FOREIGN_SYNTAX.search(route.path):
            print_error(
                f"{prefix}WARNING: route {route.path}: {match[0]} is matched literally; use <name> for one path "
                "segment, or <path:rest> for the rest of the path"
            )
    unconsumed = routes_without_consumer(configuration.routes, configuration.consumers)
    if warning := no_consumer_warning_text(unconsumed):
        print_error(f"{prefix}WARNING: {warning}")

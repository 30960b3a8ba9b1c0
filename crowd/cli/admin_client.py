"""Admin API client for the command line: endpoint discovery, authentication and requests."""

from __future__ import annotations

import getpass
import ipaddress
import itertools
import os
import socket
import ssl
import sys
from contextlib import contextmanager
from functools import lru_cache
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection, InvalidURL
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlsplit

import msgspec

from crowd.admin.token import FILE_NAME as TOKEN_FILE
from crowd.admin.token import read_token
from crowd.cli.terminal import print_error
from crowd.model.errors import ConfigurationError, CrowdError, UsageError
from crowd.model.url_scheme import scheme_of
lazy from crowd.admin.shared_token import read_shared_token
lazy from crowd.cli.node_configs import load_token_sources_by_admin_url, recorded_admin_url

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Sequence

DEFAULT_ADMIN_URL: Final = "http://127.0.0.1:2106"

CLUSTER_DIRECTORY: Final = ".crowd"
"""Where ``cluster/up`` creates a local cluster, and where commands look for one by default."""

POLL_INTERVAL_S: Final = 0.25
"""Polling interval while waiting for a change, which takes at most about one election."""

REQUEST_TIMEOUT_S: Final = 6.0

READ_TIMEOUT_S: Final = 30.0
"""Read timeout for streamed responses. A node normally sends something every second."""

CHUNK_BYTES: Final = 1 << 20

RESPONSE_BYTES_MAX: Final = 1 << 22

_VERSIONS_WITHOUT_SHARED_TOKEN: Final = ("0.1.", "0.2.", "0.3.")

_UNENCRYPTED_REQUESTS: Final = itertools.count()
"""A command warns only of the first. Threads query the nodes, and `next` is atomic."""

_PRIVATE_NETWORKS: Final = tuple(
    map(
        ipaddress.ip_network,
        ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"),
    )
)
"""RFC 1918, RFC 6598 (which VPNs use) and RFC 4193."""

JsonObject = dict[str, Any]


class AdminEndpoint(msgspec.Struct, frozen=True):
    """Client for one node's admin API: its URL, its token file if known, and an optional CA file.

    ``shared_token`` is the node's ``node.admin_token``, which is preferred to ``token_file``.

    Requests raise AdminResponseError for an error response, and AdminClientError if the node is
    unreachable or its response is invalid.
    """

    admin: str
    token_file: Path | None
    cacert: str | None = None
    shared_token: str | None = None

    def read_token(self) -> str:
        """Read the admin token. Raises CrowdError if no token is known and readable."""
        if self.shared_token is not None:
            try:
                return read_shared_token(self.shared_token)
            except ConfigurationError:
                if self.token_file is None or not os.access(self.token_file, os.R_OK):
                    raise
        if self.token_file is None:
            raise CrowdError(
                f"this command requires the admin token; pass --token-file DIR/{TOKEN_FILE}, where DIR is the "
                "node's data directory, or set $CROWD_TOKEN_FILE to that file"
            )
        return read_token(self.token_file)

    def read_token_if_available(self) -> str | None:
        try:
            return self.read_token()
        except CrowdError:  # for example, the file belongs to another user
            return None

    def _own_token_other_than(self, rejected: str | None) -> str | None:
        if rejected is None or self.shared_token is None:
            return None
        own = AdminEndpoint(self.admin, self.token_file).read_token_if_available()
        return None if own == rejected else own

    def _describe_outdated_node(self) -> str:
        """Return why the node rejects the shared token if its version lacks one, or else ""."""
        try:
            # Without the shared token, so that another 401 cannot lead back here.
            node = AdminEndpoint(self.admin, None, self.cacert).request("GET", "/api/status")
        except AdminClientError:
            return ""
        if not node.get("version", "0.1.").startswith(_VERSIONS_WITHOUT_SHARED_TOKEN):
            return ""
        return (
            f"{self.admin}: {node.get('name')} runs an older version of crowd, which does not accept "
            "node.admin_token; upgrade it first, or use --admin with an upgraded node"
        )

    def request(
        self, method: str, path: str, value: Any = None, *, token: str | None = None
    ) -> JsonObject:
        """Send a request with `value` as its JSON body; return the decoded response."""
        with self._open_response(method, path, token, REQUEST_TIMEOUT_S, value) as response:
            return msgspec.json.decode(response.read(RESPONSE_BYTES_MAX), type=JsonObject)

    def stream_bytes(self, path: str, *, token: str) -> Iterator[bytes]:
        """GET a response of any length and yield its chunks."""
        with self._open_response("GET", path, token, READ_TIMEOUT_S) as response:
            while chunk := response.read1(CHUNK_BYTES):
                yield chunk

    def stream_json_lines(self, path: str, *, token: str) -> Iterator[JsonObject]:
        """GET a newline-delimited JSON stream and yield each object."""
        with self._open_response("GET", path, token, READ_TIMEOUT_S) as response:
            while line := response.readline(RESPONSE_BYTES_MAX):
                yield msgspec.json.decode(line, type=JsonObject)

    @contextmanager
    def _open_response(
        self, method: str, path: str, token: str | None, timeout_s: float, value: Any = None
    ) -> Iterator[HTTPResponse]:
        """Yield a successful response. Errors in reading or decoding it become AdminClientError."""
        url = self.admin
        connection = create_connection(url, timeout_s, self.cacert)
        headers, body = {}, None
        if value is not None:
            headers["Content-Type"] = "application/json"
            body = msgspec.json.encode(value)
        try:
            connection.request(method, path, body, auth_headers(url, token) | headers)
            response = connection.getresponse()
            # A node of an older release, or one that has not loaded the shared token yet, accepts
            # only its own. A rejected request has no effect, so it is safe to repeat.
            if response.status == 401 and (own := self._own_token_other_than(token)):
                connection.close()
                connection.request(method, path, body, auth_headers(url, own) | headers)
                response = connection.getresponse()
            if (status := response.status) not in {200, 202}:
                detail = _format_error_response(url, status, response.read(RESPONSE_BYTES_MAX))
                if status == 401 and self.shared_token is not None:
                    detail = self._describe_outdated_node() or detail
                raise AdminResponseError(detail, status=status)
            yield response
        except msgspec.MsgspecError as error:
            raise AdminClientError(f"{url}: {describe_connection_error(error, url)}") from error
        except (OSError, HTTPException) as error:
            caveat = "" if method == "GET" else "; the request may still have been applied"
            detail = describe_connection_error(error, url)
            raise AdminClientError(f"{url}: {detail}{caveat}") from error
        finally:
            connection.close()


class AdminClientError(CrowdError):
    """An admin API request failed or was rejected, or its change did not take effect in time."""


class AdminResponseError(AdminClientError):
    """Raised when a node's admin API returns an HTTP error; ``status`` is the code."""

    def __init__(self, message: str, *, status: int) -> None:
        super().__init__(message)
        self.status = status


def endpoints_from_options(options: argparse.Namespace) -> list[AdminEndpoint]:
    return discover_endpoints(options.admin, options.directory, options.token_file, options.cacert)


def discover_endpoints(
    admin: str | Sequence[str] | None,
    directory: str | None,
    token_file: str | None,
    cacert: str | None = None,
) -> list[AdminEndpoint]:
    """Return the admin endpoints that a command's options select.

    Without options, tries the environment, then a local cluster in `CLUSTER_DIRECTORY`, then the
    configuration files in the working directory, and finally the default URL.
    """
    token_is_implicit = token_file is None
    token_file = token_file or os.environ.get("CROWD_TOKEN_FILE")
    token_path = Path(token_file) if token_file else None
    cacert = cacert or os.environ.get("CROWD_CACERT") or None
    if admin is None and directory is None:
        admin = os.environ.get("CROWD_ADMIN") or None
    if admin is not None:
        addresses = [admin] if isinstance(admin, str) else admin
        return [AdminEndpoint(address, token_path, cacert) for address in addresses]
    folder = config_directory(directory)
    if directory is None and folder == Path():
        endpoints = _endpoints_from_config_files(sorted(Path().glob("*.toml")), ignore_foreign=True)
        endpoints = endpoints or [AdminEndpoint(DEFAULT_ADMIN_URL, None)]
    else:
        endpoints = endpoints_from_config_directory(folder)
    if len(endpoints) > 1 and token_is_implicit:
        # The environment's token is of use to several nodes only if they share one.
        return [
            msgspec.structs.replace(each, token_file=token_path)
            if token_path and each.shared_token and not os.access(each.token_file or "", os.R_OK)
            else each
            for each in endpoints
        ]
    return [AdminEndpoint(each.admin, token_path) if token_path else each for each in endpoints]


def config_directory(option: str | None) -> Path:
    """Return the directory whose files a command uses, given its ``--directory``."""
    folder = Path(option or CLUSTER_DIRECTORY)
    return folder if option is not None or folder.is_dir() else Path()


def endpoints_from_config_directory(directory: Path) -> list[AdminEndpoint]:
    """Return the admin endpoints of the ``*.toml`` files in a directory. Raises ConfigurationError.

    A directory with a token and no such files is treated as one node's data directory.
    """
    files = sorted(directory.glob("*.toml"))
    if not files and (directory / TOKEN_FILE).is_file():
        return _endpoints_from_data_directory(directory)
    if not files:
        raise ConfigurationError(
            (f"{directory}: found no *.toml file; expected a configuration file for each node",)
        )
    return _endpoints_from_config_files(files)


def _endpoints_from_data_directory(directory: Path) -> list[AdminEndpoint]:
    """Assumes the default URL only for a node of 0.4.0 or earlier, which records no address."""
    token = directory / TOKEN_FILE
    sibling = Path(f"{directory}.toml")  # the layout that `crowd init` creates
    if sibling.is_file():
        configured = _endpoints_from_config_files([sibling])
    else:
        shared = _endpoints_from_config_files(
            [directory.parent / "cluster.toml"], ignore_foreign=True
        )
        configured = [each for each in shared if each.token_file == token.absolute()]
    urls = {each.admin for each in configured}
    # A file also gives the default URL if the node's address comes from `crowd run --admin`.
    recorded = recorded_admin_url(directory) if urls <= {DEFAULT_ADMIN_URL} else None
    if recorded and recorded not in urls:
        return [AdminEndpoint(recorded, token)]
    return configured or [AdminEndpoint(DEFAULT_ADMIN_URL, token)]


def _endpoints_from_config_files(
    files: Sequence[Path], *, ignore_foreign: bool = False
) -> list[AdminEndpoint]:

    sources = load_token_sources_by_admin_url(files, ignore_foreign=ignore_foreign)
    return [AdminEndpoint(url, each.own, shared_token=each.shared) for url, each in sources.items()]


def _format_error_response(admin: str, status: int, payload: bytes) -> str:
    try:
        problem = msgspec.json.decode(payload, type=JsonObject)
    except msgspec.MsgspecError:
        return f"{admin}: responded with HTTP {status}"
    if problem.get("type") == "/problems/unknown-route":
        return f"{admin} runs an older version that does not support this command; upgrade it, or use --admin with an upgraded node"
    text = f"{admin}: {problem.get('title', status)}: {problem.get('detail', '')}"
    if "contains unknown field" in text or "unknown query parameter" in text:
        text += ". If that node runs an older version, use --admin with an upgraded one"
    return text.removesuffix(": ")


def create_connection(address: str, timeout_s: float, cacert: str | None = None) -> HTTPConnection:
    """Return an unopened connection to an admin URL; raise ValueError if the URL is invalid.

    For https, the certificate is verified against the CA file `cacert`, or else the system's CAs.
    """
    try:
        parts = urlsplit(address)
        if parts.scheme == "http" and parts.hostname:
            return HTTPConnection(parts.hostname, parts.port or 80, timeout=timeout_s)
        if parts.scheme == "https" and parts.hostname:
            context = _tls_context(cacert)
            return HTTPSConnection(
                parts.hostname, parts.port or 443, timeout=timeout_s, context=context
            )
    except InvalidURL, ValueError:  # invalid host or port
        pass
    raise ValueError(f"found {address!r}; expected a URL such as 'http://127.0.0.1:2106'")


@lru_cache(maxsize=8)
def _tls_context(cacert: str | None) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=cacert)
    except OSError as error:  # includes ssl.SSLError
        reason = error.strerror or error
        raise UsageError(f"{cacert}: cannot load the CA certificate (PEM): {reason}") from None


def auth_headers(address: str, token: str | None) -> dict[str, str]:
    """Return the headers that identify and authenticate the operator.

    Prints a warning if the token would be sent unencrypted to a non-loopback host. For an
    address of a private network it does so only on a terminal, so that cron does not mail it.
    """
    headers = {"Crowd-Operator": operator_identity()}
    if token is not None:
        headers["Authorization"] = f"Bearer {token}"
        if scheme_of(address) == "http":
            _warn_if_unencrypted(address)
    return headers


def _warn_if_unencrypted(address: str) -> None:
    host = urlsplit(address).hostname or ""
    try:
        ip = ipaddress.ip_address(host)
        is_private = any(ip in network for network in _PRIVATE_NETWORKS)
        is_exempt = ip.is_loopback or (is_private and not (sys.stderr and sys.stderr.isatty()))
    except ValueError:
        is_exempt = host == "localhost"
    if not is_exempt and next(_UNENCRYPTED_REQUESTS) == 0:
        print_error(f"warning: sending the admin token to {address} unencrypted; use https")


@lru_cache(maxsize=1)
def operator_identity() -> str:
    """Return ``user@host`` for the node's audit log."""
    try:
        user = os.environ.get("SUDO_USER") or getpass.getuser()
    except KeyError, OSError:  # the uid has no name, as in a container
        user = str(os.getuid())
    return quote(f"{user}@{socket.gethostname()}", safe="@.-_+ ")


def describe_connection_error(error: Exception, address: str) -> str:
    if isinstance(error, msgspec.MsgspecError):
        return f"invalid response; is this a crowd admin port? Details: {error}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"certificate verification failed: {error.verify_message}; "
            "for a private CA, pass --cacert FILE"
        )
    if isinstance(error, ConnectionRefusedError) and address == DEFAULT_ADMIN_URL:
        return "Connection refused. If the nodes use other addresses, pass --admin URL, or --directory DIR with their configuration files"
    return getattr(error, "strerror", None) or str(error) or type(error).__name__

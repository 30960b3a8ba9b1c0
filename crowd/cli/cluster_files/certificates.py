"""Issues and renews node certificates with the CA of a configuration directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.cli.cluster_files.directory import (
    CA_KEY_FILE,
    create_file,
    read_cluster_settings_and_peers,
)
from crowd.config.value_types import split_address
from crowd.model.errors import DataDirectoryError
from crowd.peers.certificates import create_node_certificate

if TYPE_CHECKING:
    from pathlib import Path


def renew_node_certificates(directory: Path) -> list[Path]:
    """Replace the certificates and keys of all nodes configured in `directory`.

    Returns the certificates' paths. They are signed by the first certificate in ``authority.pem``.
    Raises ConfigurationError, or DataDirectoryError if the directory lacks a cluster or its CA.
    """
    settings, peers = read_cluster_settings_and_peers(directory)
    files: dict[str, bytes] = {}
    for name, address in peers.items():
        host, _ = split_address(address)
        files |= issue_node_certificate(directory, settings.cluster, name, host)
    for file, content in files.items():
        part = directory / f"{file}.new"
        part.unlink(missing_ok=True)
        create_file(part, content)
        part.replace(directory / file)
    return [directory / file for file in files if file.endswith(".pem")]


def issue_node_certificate(directory: Path, cluster: str, name: str, host: str) -> dict[str, bytes]:
    """Return a new key and certificate, signed by the directory's CA, keyed by file name."""
    authority, authority_key = (
        _read_ca_file(directory / file) for file in ("authority.pem", CA_KEY_FILE)
    )
    try:
        certificate, key = create_node_certificate(authority, authority_key, cluster, name, [host])
    except (ValueError, TypeError) as error:
        detail = f"cannot sign a certificate for {name} with {directory / CA_KEY_FILE}"
        raise DataDirectoryError(f"{detail}: {error}") from error
    return {f"{name}.key": key, f"{name}.pem": certificate}


def _read_ca_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise DataDirectoryError(
            f"{path}: cannot read the cluster CA: {error.strerror}; restore the file that `crowd init` generated"
        ) from None

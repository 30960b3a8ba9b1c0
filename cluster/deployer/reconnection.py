"""Refusal of files with which a restarted node could not reconnect to the running members.

Each node's check passes for such files, because they are consistent in themselves.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import TYPE_CHECKING

from cryptography import x509

from cluster.deployer.directory import local_name
from cluster.deployer.machine import DeployError
from cluster.systemd.installer import CONFIG_DIR
from crowd.sockets.tls import is_issued_by

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from cluster.deployer.machine import Machine


def path_on_node(machine: Machine, path: str) -> str:
    """Undo the resolution of a relative path against the operator's directory."""
    return str(CONFIG_DIR / path.removeprefix(f"{machine.source.parent}/"))


def fetch_authorities(machine: Machine) -> bytes:
    """Return the CA file that is installed on a machine; empty if it cannot be read."""
    path = path_on_node(machine, (machine.installed_cluster or machine.cluster).authority)
    return machine.ssh(shlex.join(["cat", path])).stdout


def refuse_new_address(machine: Machine, members: Mapping[str, Any]) -> None:
    """Raise DeployError if a running member would move to an address that the cluster lacks."""
    name, installed = machine.name, machine.installed_cluster
    if installed is None or name not in members:
        return
    new, known = machine.cluster.peers[name], members[name]["address"]
    # The files override the cluster's record, so an address that is already in use works.
    if new not in {known, installed.peers.get(name)}:
        raise DeployError(
            f"found the peer address {new} for node {name}; the cluster has {known}. "
            'Follow "Change a node\'s address" in docs/operate/membership.md'
        )


def refuse_untrusted_certificate(machine: Machine, authorities: Mapping[str, bytes]) -> None:
    """Raise DeployError if a node, given with its CA file, would reject `machine`'s certificate."""
    file = local_name(path_on_node(machine, machine.cluster.certificate))
    chain = parse_certificates(machine.files[file]) if file else []  # otherwise it is not copied
    for name, content in authorities.items():
        issuers = parse_certificates(content)
        if chain and issuers and not any(is_issued_by(c, i) for c in chain for i in issuers):
            raise DeployError(
                f"the peer certificate of node {machine.name} is not signed by a CA that the "
                f"running node {name} trusts. Deploy the cluster's original directory, or follow "
                '"Rotate the cluster CA" in docs/operate/certificates.md'
            )


def parse_certificates(content: bytes) -> list[x509.Certificate]:
    with suppress(ValueError):
        return x509.load_pem_x509_certificates(content)
    return []

"""The operator's directory: its nodes, and the files that each of them gets."""

from __future__ import annotations

import os
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from cluster.deployer.machine import DeployError, Machine
from cluster.systemd.installer import ASSIGNMENT, CONFIG_DIR, ENVIRONMENT
from crowd.cli.cluster_files.configs import LOOPBACK
from crowd.cli.cluster_files.directory import CA_KEY_FILE
from crowd.cli.commands.check import check_file
from crowd.config.value_types import admin_url, split_address
from crowd.model.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import CheckedConfiguration


@contextmanager
def node_environment(text: str) -> Iterator[None]:
    """Replace this process's variables with those of an environment file, as a node has them."""
    own = dict(os.environ)
    os.environ.clear()
    os.environ.update({name: value for name, _, value in ASSIGNMENT.findall(text)})
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(own)


def load_machines(directory: Path) -> list[Machine]:
    """Return the machines of the nodes in `directory`, each with the files that its node needs."""
    environment = directory / ENVIRONMENT.name
    machines = []
    with node_environment(environment.read_text("utf-8") if environment.exists() else ""):
        for source in sorted(directory.glob("*.toml")):
            verdict = check_file(str(source))
            if verdict.problems:
                raise ConfigurationError(tuple(verdict.problems))
            machines += [new_machine(source, each) for each in verdict.nodes]
    if not machines:
        raise DeployError(f"{directory}: found no *.toml file; run `crowd init` first")
    for values in ([each.name for each in machines], [each.host for each in machines]):
        if repeated := next((each for each in values if values.count(each) > 1), None):
            raise DeployError(f"{directory}: found {repeated} twice; expected one node per machine")
    for machine in machines:
        machine.files = collect_files(machine, directory)
        refuse_foreign_keys(machine, machines, directory)
    return machines


def new_machine(source: Path, checked: CheckedConfiguration) -> Machine:
    node, cluster = checked.configuration.node, checked.configuration.cluster
    host = split_address(cluster.peers[node.name])[0] if cluster else None
    if host is None or host in LOOPBACK:
        raise DeployError(
            f"{source}: found no address of another machine for node {node.name}; generate the "
            "file with `crowd init --host`, or run cluster/systemd/install on the node's machine"
        )
    try:
        return Machine(node.name, host, source, checked, admin_urls=[admin_url(node.admin)])
    except ValueError as error:
        raise DeployError(f"{source}: {error}") from None


def local_name(path: str) -> str | None:
    """Return a named file's path in the operator's directory; None if it is outside `CONFIG_DIR`."""
    on_node = Path(os.path.normpath(CONFIG_DIR / path))
    return str(on_node.relative_to(CONFIG_DIR)) if on_node.is_relative_to(CONFIG_DIR) else None


def collect_files(machine: Machine, directory: Path) -> dict[str, bytes]:
    files = {Path(machine.flags[0]).name: machine.source.read_bytes()}
    if (directory / ENVIRONMENT.name).exists():
        files[ENVIRONMENT.name] = (directory / ENVIRONMENT.name).read_bytes()
    for name in filter(None, map(local_name, machine.checked.files)):
        try:
            files[name] = (directory / name).read_bytes()
        except OSError as error:
            raise DeployError(
                f"{directory / name}: {error.strerror}; node {machine.name} needs it as {CONFIG_DIR / name}"
            ) from None
    return files


def refuse_foreign_keys(machine: Machine, machines: list[Machine], directory: Path) -> None:
    """Raise DeployError if a file contains another's private key, under whatever name."""
    keys = {"the CA": directory / CA_KEY_FILE}
    for other in machines:
        if other is not machine:
            keys[f"node {other.name}"] = Path(other.cluster.private_key)
    for owner, path in keys.items():
        path = directory / path.relative_to(CONFIG_DIR) if path.is_relative_to(CONFIG_DIR) else path  # noqa: PLW2901
        key = path.read_bytes().strip() if path.is_file() else b""
        for name, content in machine.files.items():
            if key and key in content:
                raise DeployError(
                    f"node {machine.name} would get the private key of {owner} in {name}; give it a key of its own"
                )

"""Upload of the package and the files, and their check on every machine."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from cluster.deployer.machine import Machine, in_parallel, say
from cluster.deployer.package import INSTALLER, archive, build_wheel, read_tree
from cluster.systemd.installer import RELEASES

if TYPE_CHECKING:
    from contextlib import ExitStack

RECEIVE = 'upload=$(mktemp -dt crowd-deploy.XXXXXXXX) && tar -xm -C "$upload" && echo "$upload"'


def prepare(machines: list[Machine], package_id: str, cleanup: ExitStack) -> None:
    """Upload to every machine, and check there. Changes nothing that a node uses."""
    for machine in machines:  # in turn, because ssh may ask to confirm a host key
        say(f"checking {machine.name} ({machine.host})")
        files = {f"config/{name}": content for name, content in machine.files.items()}
        machine.upload = machine.run(RECEIVE, archive(read_tree(INSTALLER) | files)).split()[-1]
        # Under the installer's lock, because a step runs to its end after Ctrl-C.
        remove = f"mkdir -p {RELEASES} && flock {RELEASES} rm -r {shlex.quote(machine.upload)}"
        cleanup.callback(machine.ssh, remove)
        machine.found = machine.call("inspect", package_id)
    if lacking := [each for each in machines if not each.found["has_package"]]:
        say(f"building crowd {package_id}, and installing it beside any running version")
        wheel = archive(build_wheel())
        for machine in lacking:
            machine.run(shlex.join(["tar", "-xm", "-C", machine.upload]), wheel)
    results = in_parallel(lambda each: each.call("check", package_id), machines)
    for machine, result in zip(machines, results, strict=True):
        machine.found |= result
    for warning in dict.fromkeys(each for result in results for each in result["warnings"]):
        say(f"WARNING: {warning}")

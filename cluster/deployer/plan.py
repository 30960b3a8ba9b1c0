"""The steps that bring each node up to date, and their order."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, NamedTuple

from cluster.deployer.directory import node_environment
from cluster.systemd.installer import CONFIG_DIR, ENVIRONMENT
from crowd.config.encoding import decode_text_file
from crowd.config.loader import check_restart_only_tables
from crowd.config.shared_file import NodeSelection
from crowd.config.value_types import admin_url
from crowd.model.errors import ConfigurationError
from crowd.node.reload import require_essential_parts
from crowd.node.restart_settings import changed_keys_needing_restart

if TYPE_CHECKING:
    from cluster.deployer.machine import Machine, Status
    from crowd.config.loader import CheckedConfiguration


class Action(enum.StrEnum):
    START = "start"
    """Install the package and the files on a machine whose node is not running."""
    UPGRADE = "upgrade"
    """Restart the node with the package, and keep its files."""
    RESTART = "restart"
    """Restart the node with the package and the files."""
    RELOAD = "reload"


class Step(NamedTuple):
    machine: Machine
    action: Action
    reason: str

    def __str__(self) -> str:
        return f"{self.action} {self.machine.name} ({self.machine.host}): {self.reason}"


def restart_reasons(machine: Machine) -> list[str]:
    """Return what a reload would not apply. Raises ConfigurationError if the file seems truncated."""
    found = machine.found

    def load(content: bytes, environment: bytes) -> CheckedConfiguration:
        with node_environment(environment.decode()):
            text, selection = decode_text_file(content), NodeSelection(machine.name)
            return check_restart_only_tables(text, str(machine.source), CONFIG_DIR, selection)

    environment = bytes.fromhex(found["environment"])
    try:
        old = load(bytes.fromhex(found["file"]), environment)
        machine.admin_urls.append(admin_url(old.configuration.node.admin))
    except ConfigurationError, ValueError:
        return ["the installed file is invalid"]
    machine.installed_cluster = old.configuration.cluster
    new = load(machine.source.read_bytes(), machine.files.get(ENVIRONMENT.name, environment))
    require_essential_parts(machine.source, old, new)
    reasons = list(changed_keys_needing_restart(old.configuration, new.configuration))
    if ENVIRONMENT.name in found["changed"]:
        reasons.append("the environment")
    if found["flags"] != machine.flags:
        reasons.append("the file's name")
    return reasons


def plan_node(machine: Machine, reasons: list[str], status: Status, package_id: str) -> list[Step]:
    found = machine.found
    copied = f"copy {', '.join(found['changed'])}" if found["changed"] else "no file differs"
    if not found["is_running"]:
        return [Step(machine, Action.START, f"crowd {package_id}; {copied}")]
    if reasons:
        last = Step(machine, Action.RESTART, f"{copied}; to apply {', '.join(reasons)}")
    elif pending := status.get("file_warnings"):
        last = Step(machine, Action.RESTART, f"{copied}; the node reports: {pending[0]}")
    else:
        # Even if no file differs: one may have been copied by hand, or be outside CONFIG_DIR.
        last = Step(machine, Action.RELOAD, copied)
    if found["is_current"]:
        return [last]
    versions = f"crowd {found['package'] or status.get('version', 'unknown')} to {package_id}"
    if not found["accepts_installed_files"]:
        return [Step(machine, Action.RESTART, f"{versions}; {copied}")]
    # New options are usable only once every node is upgraded, so the files follow in a second pass.
    upgrade = Step(machine, Action.UPGRADE, versions)
    return [upgrade, last] if found["changed"] or reasons else [upgrade]


def order_steps(steps: list[Step], statuses: dict[str, Status]) -> list[Step]:
    """Start stopped nodes first, which adds redundancy. Change the leader last, for one election."""

    def rank(step: Step) -> tuple[bool, ...]:
        status = statuses[step.machine.name]
        is_ready, is_leader = bool(status.get("ready")), status.get("role") == "leader"
        return step.action is not Action.START, step.action is not Action.UPGRADE, is_ready, is_leader  # fmt: skip

    return sorted(steps, key=rank)

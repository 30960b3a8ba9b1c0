"""Compares the settings that a reload cannot change with those that the node started with. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.errors import ConfigurationError
from crowd.node.auth_warnings import lost_auth_warnings, required_auth

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration

RESTART_ONLY_SECTIONS: Final = ("node", "cluster", "limits", "notify")

_KEYS: Final = {
    "directory": "data_dir",
    "http": "listen",
    "hosts": "allowed_hosts",
    "proxy_field": "client_ip_header",
    "authority": "ca_file",
    "reach": "egress",
    "secrets": "signing_secrets",
    "reads": "max_reads",
    "idle_s": "idle_timeout",
    "body_bytes": "max_body_size",
    "in_flight_bytes": "in_flight",
    "backlog_bytes": "backlog",
    "retention_us": "retention",
    "acknowledge_within_s": "ack_timeout",
}
"""Configuration keys of the fields whose names differ from their keys."""

_LISTENER_GUARDS: Final = frozenset({"node.listen", "node.tls"})
"""A private address or a client certificate can take the place of a route's checks."""


def changed_keys_needing_restart(old: Configuration, new: Configuration) -> Iterator[str]:
    for section in RESTART_ONLY_SECTIONS:
        before, after = getattr(old, section), getattr(new, section)
        if before is None or after is None:
            if before is not after:
                yield section
            continue
        for field in msgspec.structs.fields(before):
            if field.name == "options":
                pairs = set(before.options) ^ set(after.options)
                yield from (f"{section}.{name}" for name in sorted({name for name, _ in pairs}))
            elif getattr(before, field.name) != getattr(after, field.name):
                yield f"{section}.{_KEYS.get(field.name, field.name)}"


def data_dir_warnings(running: Configuration, file: Configuration) -> Iterator[str]:
    old, new = running.node.directory, file.node.directory
    if old != new:
        yield (
            f"a restart does not move the data: stop this node, and move {old} to {new} before you start it. "
            "Nodes that start together without their data form a new cluster, which lacks the backlog and the dead letters"
        )


def require_no_unguarded_interval(running: Configuration, file: Configuration) -> None:
    """Raise ConfigurationError if a route would lose a check now, and its replacement may need a restart."""
    pending = sorted(_LISTENER_GUARDS.intersection(changed_keys_needing_restart(running, file)))
    if pending and (lost := next(lost_auth_warnings(required_auth(running), file), "")):
        problem = (
            f"{lost} in this file, and the change of {' and '.join(pending)} applies only after a restart, "
            "so the route would be open until then. Nothing was changed; restart the node instead"
        )
        raise ConfigurationError((problem,))

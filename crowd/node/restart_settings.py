"""Compares the settings that a reload cannot change with those that the node started with. No I/O."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.options import INITIAL_STATE
from crowd.config.route_methods import MethodTable
from crowd.model.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.node_tables import NodeSettings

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
                names = {name for name, _ in pairs} - {INITIAL_STATE.name}  # a reload applies it
                yield from (f"{section}.{name}" for name in sorted(names))
            elif getattr(before, field.name) != getattr(after, field.name):
                yield f"{section}.{_KEYS.get(field.name, field.name)}"


def data_dir_warnings(running: Configuration, file: Configuration) -> Iterator[str]:
    old, new = running.node.directory, file.node.directory
    if old != new:
        yield (
            f"a restart does not move the data: stop this node, and move {old} to {new} before you start it. "
            'Unless node.initial_state is "existing", nodes that start together without their data form a new cluster, '
            "which lacks the backlog and the dead letters"
        )


def require_no_unguarded_interval(
    running: Configuration, file: Configuration, lost_checks: Iterable[str]
) -> None:
    """Raise ConfigurationError if requests would be admitted now, whose intended check may need a restart."""
    pending = list(_stricter_listeners(running.node, file.node))
    requests = _new_requests(running, file, is_ca_pending="node.tls" in pending)
    admitted = chain(lost_checks, _new_networks(running, file), requests)
    if pending and (lost := next(admitted, "")):
        problem = (
            f"{lost}, but the change of {' and '.join(pending)} applies only after a restart, "
            "so the current listener would admit those requests until then. Nothing was changed; restart the node instead"
        )
        raise ConfigurationError((problem,))


def _stricter_listeners(old: NodeSettings, new: NodeSettings) -> Iterator[str]:
    """Yield the changes that can take the place of a route's checks: another address, client certificates, or other rules for addresses and hosts."""
    if {*old.http} - {*new.http}:
        yield "node.listen"
    before, after = (x and (x.client_authority, x.client_certificate) for x in (old.tls, new.tls))
    is_relaxed = new.tls and before == (new.tls.client_authority, "require")
    if new.tls and new.tls.client_authority and before != after and not is_relaxed:
        yield "node.tls"
    for field in ("trusted_proxies", "proxy_field", "balancers", "hosts"):
        if getattr(old, field) != getattr(new, field):
            yield f"node.{_KEYS.get(field, field)}"


def _new_networks(running: Configuration, file: Configuration) -> Iterator[str]:
    before = {each.path: each.allow_from for each in running.policies}
    for each in file.policies:
        if (old := before.get(each.path)) and (added := {*(each.allow_from or ())} - {*old}):
            yield f"route {each.path} now allows {min(added)}"


def _new_requests(
    running: Configuration, file: Configuration, *, is_ca_pending: bool
) -> Iterator[str]:
    """Describe the new routes, methods and names that only the listener's settings restrict."""
    for path, _ in sorted(open_requests(file) - open_requests(running)):
        yield f"route {path} is new, or has a new method, and needs no authentication"
    if is_ca_pending:
        for path, _, name in sorted(_certificate_grants(file) - _certificate_grants(running)):
            yield f"route {path} admits new requests by the client certificate {name}"


def open_requests(config: Configuration) -> set[tuple[str, str]]:
    """Return the paths and methods without a credential. ``allow_from`` itself depends on the listener."""
    table, paths = MethodTable(config), (x.path for x in (*config.routes, *config.pass_through))
    return {
        (path, x) for path in paths for x in table.first_serving([path]) if table.is_open(path, x)
    }


def _certificate_grants(config: Configuration) -> set[tuple[str, str, str]]:
    table = MethodTable(config)
    names = (
        (x.path, name) for x in config.policies for each in x.certificates for name in each.names
    )
    return {(path, method, name) for path, name in names for method in table.first_serving([path])}

"""Imports run one way, and only listed modules import each third-party library (docs/internals/architecture.md)."""

from __future__ import annotations

import ast
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

LAYERS = (
    "crowd.cli",
    "crowd.plugin", "crowd.service",
    "crowd.admin",
    "crowd.workers",
    "crowd.node",
    "crowd.waiting",
    "crowd.producers", "crowd.producers.admission",
    "crowd.delivery", "crowd.delivery.formats", "crowd.delivery.scheduling",
    "crowd.replica",
    "crowd.storage",
    "crowd.raft",
    "crowd.peers",
    "crowd.http", "crowd.http.client",
    "crowd.sockets",
    "crowd.credentials",
    "crowd.ledger",
    "crowd.config",
    "crowd.logs",
    "crowd.model",
    "crowd",
)  # fmt: skip
"""Packages from the top down: each may import itself and those below it."""

PURE = (
    "crowd.config", "crowd.waiting.table", "crowd.waiting.states", "crowd.waiting.window", "crowd.waiting.breaker_bypass",
    "crowd.delivery.formats", "crowd.delivery.scheduling",
    "crowd.http.client.failure", "crowd.http.client.proxy_headers", "crowd.http.client.lenient_head",
    "crowd.http.client.egress_filter", "crowd.http.client.request",
    "crowd.http.server.trusted_proxies", "crowd.ledger", "crowd.model", "crowd.producers.admission",
    "crowd.storage.checkpoints.retention", "crowd.storage.checkpoints.format", "crowd.raft.follower",
    "crowd.sockets.frames", "crowd.raft.membership", "crowd.raft.replication", "crowd.peers.wire",
    "crowd.workers.wire", "crowd.credentials.signing",
)  # fmt: skip

IMPURE_MODULES = {
    "asyncio", "datetime", "logging", "os", "random", "secrets", "select", "signal", "socket",
    "subprocess", "threading", "time", "twisted",
}  # fmt: skip

LIBRARY_USERS = {
    "pysyncobj": {"crowd.raft.consensus"},
    "cbor2": {"crowd.model.codec"},
    "treq": {"crowd.http.client.client"},
    "hyperlink": {"crowd.http.client.client"},
    "OpenSSL": {"crowd.sockets.tls", "crowd.peers.tls", "crowd.http.client.tls", "crowd.http.server.tls"},
    "service_identity": {"crowd.peers.tls", "crowd.http.client.tls"},
    "cryptography": {
        "crowd.sockets.tls", "crowd.peers.tls", "crowd.peers.certificates", "crowd.credentials.signing", "crowd.producers.admission.signatures", "crowd.http.server.client_certificate",
    },
    "google_crc32c": {"crowd.storage.journal", "crowd.storage.checkpoints"},
    "fcntl": {"crowd.storage.journal.filesystem", "crowd.cli.dev.local_cluster"},
    "threading": {"crowd.node.log_writer", "crowd.storage.journal.io_thread", "crowd.delivery.destinations.kafka_client", "crowd.delivery.destinations.aws_credentials", "crowd.sockets.dns"},
    "botocore": {"crowd.delivery.destinations.aws_credentials"},
    "confluent_kafka": {"crowd.delivery.destinations.kafka_client"},
    "sqlite3": {"crowd.storage.dead_letters.sqlite"},
    "httptools": {
        "crowd.http.server.request_parser", "crowd.http.client.connection", "crowd.cli.dev.sink", "crowd.cli.dev.load_connection"
    },
    "joserfc": {"crowd.producers.admission.jwt"},
    "argcomplete": {"crowd.cli.commands.completion"},
    "jsonschema_rs": {"crowd.config.json_schema"},
    "klein": {"crowd.admin.site", "crowd.producers.api", "crowd.producers.status_api", "crowd.producers.route_table", "crowd.producers.router"},
    "werkzeug": {"crowd.config.value_types", "crowd.model.route_pattern", "crowd.http.server.problems", "crowd.producers.guard_gaps", "crowd.producers.route_matcher", "crowd.producers.route_table", "crowd.producers.router"},
    "prometheus_client": {"crowd.admin.prometheus"},
    "tomllib": {"crowd.config.files", "crowd.cli.dev.local_cluster"},
    "asyncio": {"crowd.delivery.destinations"},
    "pika": {"crowd.delivery.destinations.amqp", "crowd.delivery.destinations.amqp_connection"},
    "asyncpg": {f"crowd.delivery.destinations.postgresql_{name}" for name in ("connection", "errors", "insert")},
    "pickle": set(),
    "marshal": set(),
}  # fmt: skip
"""The only modules that may import each library."""


def imports(path: Path) -> set[str]:
    """Every module that a file names in an import, wherever in the file."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: a relative import"
            names.add(node.module)
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
    return names


@cache
def modules() -> dict[str, set[str]]:
    """Every module of the package, with what it imports."""
    found = {}
    for path in sorted((ROOT / "crowd").rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
        found[name] = imports(path)
    return found


def within(name: str, places: set[str] | tuple[str, ...]) -> bool:
    """Whether a module is one of `places` or inside one; the root package holds nothing."""
    return any(
        name == place or name.startswith(f"{place}.") for place in places if place != "crowd"
    )


def rank(name: str) -> int:
    """Return the index of the layer that contains a module, by longest prefix."""
    fits = [
        (len(place), number)
        for number, place in enumerate(LAYERS)
        if name == place or (place != "crowd" and name.startswith(f"{place}."))
    ]
    assert fits, (
        f"{name} belongs to no layer: add it to LAYERS and to docs/internals/architecture.md"
    )
    return max(fits)[1]


def edges() -> set[tuple[str, str]]:
    """Return every pair of a module and a name that it imports."""
    return {(name, target) for name, targets in modules().items() for target in targets}


def test_package_imports_only_lower_layers():
    ranks = {name: rank(name) for name in modules()}
    assert not {(name, to) for name, to in edges() if to in ranks and ranks[to] < ranks[name]}


def test_imports_have_no_cycle_even_for_type_checking():
    graph = {name: targets & modules().keys() for name, targets in modules().items()}
    order = list(TopologicalSorter(graph).static_order())  # its CycleError names the modules
    assert len(order) == len(graph)


def test_producers_do_not_import_delivery():
    importers = {name for name, target in edges() if within(target, ("crowd.delivery",))}
    assert not {name for name in importers if within(name, ("crowd.producers",))}


def test_pure_module_imports_no_clock_randomness_or_io():
    allowed = {("crowd.config.loader", "os"), ("crowd.model.units", "datetime")}
    tops = {(name, target.split(".")[0]) for name, target in edges() if within(name, PURE)}
    assert not {(name, top) for name, top in tops if top in IMPURE_MODULES} - allowed


@pytest.mark.parametrize("library", LIBRARY_USERS)
def test_library_is_imported_only_by_its_listed_modules(library):
    importers = {
        name
        for name, targets in modules().items()
        if any(target == library or target.startswith(f"{library}.") for target in targets)
    }
    assert not {name for name in importers if not within(name, LIBRARY_USERS[library])}


def test_only_entry_points_import_the_reactor():
    importers = {
        name for name, targets in modules().items() if "twisted.internet.reactor" in targets
    }
    assert importers <= {"crowd.service", "crowd.workers.__main__"}


def test_modules_under_twisted_are_plugins_without_a_package():
    assert not list((ROOT / "twisted").rglob("__init__.py"))
    assert [path.name for path in (ROOT / "twisted").rglob("*.py")] == ["crowd_plugin.py"]

"""The frozen result of loading a node's file (`crowd.config.loader`). No I/O."""

# ruff: noqa: TC001  a worker needs the fields' types to decode a Configuration
from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config import codec, node_tables
from crowd.config.environment import VariableUse
from crowd.config.file_hash import digest_message_shape, hash_definitions
from crowd.config.outline import END_MARKER
from crowd.config.policy import AdmissionPolicy
from crowd.config.schema_fields import SchemaFields
from crowd.model.definition import ConsumerDefinition, IdempotencyKeyLimits, RouteDefinition

if TYPE_CHECKING:
    from crowd.config.settings import ConsumerSettings

CATCH_ALL_PATH: Final = "/<path:rest>"
"""The catch-all route, which is the default if the file defines no routes."""


class Configuration(msgspec.Struct, frozen=True):
    """A parsed configuration file.

    ``routes``, ``consumers`` and ``idempotency`` (the idempotency key limits from ``[limits]``) are
    cluster-wide and replicated through the log. ``policies`` has an entry for each route that checks
    its requests or customizes its response. ``notify`` is the webhook for alerts.

    ``pass_through`` are the routes with ``store = false``. They are not among ``routes``: no
    message refers to them, so they stay out of the log and need neither a quorum nor a log format.

    Nodes compare ``file_hash`` to detect differing files. It covers only the routes of both kinds,
    consumers, ``idempotency`` and policies. ``legacy_file_hash`` is the hash that crowd 0.2.0
    computes for the same file, or empty if that is the same (see `crowd.config.codec`).

    ``consumer_variables`` has the environment variables of each consumer whose table uses any,
    ``route_variables`` likewise by path, and ``limit_variables`` those of the idempotency limits.
    ``variables`` has those of all routes, consumers and idempotency limits. ``has_routes`` is false if the only route is
    the default one.
    ``inherited_kept_keys`` is set by a reload, never by a file (`crowd.producers.shared_keys`).
    ``schema_fields`` has the declared fields of each JSON Schema, by its digest.
    ``last_table`` is that of the file's `Outline`.
    """

    node: node_tables.NodeSettings
    cluster: node_tables.ClusterSettings | None
    limits: node_tables.NodeResourceLimits
    routes: tuple[RouteDefinition, ...]
    consumers: tuple[ConsumerDefinition, ...]
    idempotency: IdempotencyKeyLimits
    file_hash: bytes
    policies: tuple[AdmissionPolicy, ...] = ()
    notify: ConsumerDefinition | None = None
    pass_through: tuple[RouteDefinition, ...] = ()
    legacy_file_hash: bytes = b""
    consumer_variables: tuple[tuple[str, tuple[VariableUse, ...]], ...] = ()
    route_variables: tuple[tuple[str, tuple[VariableUse, ...]], ...] = ()
    limit_variables: tuple[VariableUse, ...] = ()
    variables: tuple[VariableUse, ...] = ()
    has_routes: bool = True
    inherited_kept_keys: dict[str, tuple[str, ...]] = {}
    schema_fields: dict[str, SchemaFields] = {}
    last_table: str = ""

    @property
    def has_end_marker(self) -> bool:
        return self.last_table == END_MARKER

    @property
    def set_variables(self) -> tuple[str, ...]:
        """The names of the ``variables`` that had a value, in ascending order."""
        return tuple(
            sorted({each.name for each in self.variables}.difference(self.unset_variables))
        )

    @property
    def unset_variables(self) -> tuple[str, ...]:
        """The names of those that were empty or gave their default, in ascending order."""
        return tuple(sorted({each.name for each in self.variables if not each.has_value}))

    @property
    def message_shape(self) -> bytes:
        stored = {each.path for each in self.routes}
        return digest_message_shape(tuple(each for each in self.policies if each.path in stored))

    @property
    def cluster_name(self) -> str:
        """The cluster's name, which for a single-node cluster is the node's name."""
        return self.cluster.name if self.cluster is not None else self.node.name

    @property
    def consumer_settings(self) -> list[ConsumerSettings]:
        """The decoded ``consumers``. Each access decodes them again."""
        return list(map(codec.decode_consumer, self.consumers))

    def hash_in_log(self, log_format: int) -> bytes:
        """Return the hash that nodes with this file have recorded in a log of that format."""
        is_legacy = log_format < codec.STORED_OPTIONS["key_format"].since_format
        return self.legacy_file_hash if is_legacy and self.legacy_file_hash else self.file_hash

    def hash_with(self, consumers: tuple[ConsumerDefinition, ...]) -> bytes:
        """Return the file hash that this configuration has if these are its consumers."""
        return hash_definitions(
            self.routes, consumers, self.idempotency, self.policies, self.pass_through
        )

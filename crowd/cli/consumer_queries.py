"""Reads consumers and their settings from ``/api/consumers``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.model.errors import CrowdError
lazy from crowd.config.codec import decode_consumer
lazy from crowd.config.definition_json import definition_from_json, with_valid_placeholders

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.cli.admin_client import (
        AdminEndpoint,
        JsonObject,
    )
    from crowd.config.settings import ConsumerSettings


def fetch_consumers(endpoints: Sequence[AdminEndpoint]) -> list[JsonObject]:
    """Fetch all consumers from the leader, or else from the most up-to-date node."""
    # Prefer even a leader of release 0.1: it does not report delivery state to its peers.
    endpoint = select_leader_or_freshest_node(endpoints, avoid_release_0_1=False)
    return fetch_consumers_from_node(endpoint)


def fetch_consumer(endpoints: Sequence[AdminEndpoint], name: str) -> JsonObject:
    """Fetch the consumer with this name; raise CrowdError if it does not exist."""
    consumers = {consumer["name"]: consumer for consumer in fetch_consumers(endpoints)}
    if name not in consumers:
        names = ", ".join(consumers) or "none"
        raise CrowdError(f"consumer {name!r} does not exist; existing consumers: {names}")
    return consumers[name]


def fetch_consumers_from_node(endpoint: AdminEndpoint) -> list[JsonObject]:
    # Without the token, the consumer's path and the path of its URL are redacted.
    token = endpoint.read_token_if_available()
    return list(endpoint.request("GET", "/api/consumers", token=token)["consumers"])


def settings_of(consumer: JsonObject) -> ConsumerSettings:

    fields = consumer["definition"]
    if consumer.get("redacted"):
        fields = with_valid_placeholders(fields)
    try:
        return decode_consumer(definition_from_json(fields))
    except ValueError as error:
        raise CrowdError(
            f"cannot read the definition of consumer {consumer['name']} ({error}); "
            "use the node's version of crowd, or pass --json"
        ) from None


def count_redeliveries(consumer: JsonObject) -> int:
    return int(consumer.get("replaying", 0) + consumer["letters"].get("parked", 0))

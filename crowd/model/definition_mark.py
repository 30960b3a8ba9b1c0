"""The header that names the consumer definition under which a delivery was made. No I/O.

Its value is the cluster's tag and a short digest of the definition, so it is equal on all members.
A route of the same cluster compares it with those in force (`crowd.producers.chained_deliveries`).
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

from crowd.model.codec import pack
from crowd.model.definition import definition_as_cbor_values

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition

DEFINITION_HEADER: Final = b"Crowd-Definition"


def definition_mark(cluster_tag: str, definition: ConsumerDefinition) -> bytes:
    digest = sha256(pack(definition_as_cbor_values(definition))).hexdigest()
    return f"{cluster_tag}-{digest[:8]}".encode()

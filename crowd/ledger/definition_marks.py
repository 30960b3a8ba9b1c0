"""The value of ``Crowd-Definition``, which names the definition under which a delivery was made. No I/O.

It is the cluster's tag and a short digest of the options that decide what a consumer is sent, so it is
equal on all members. A route of the same cluster compares it (`crowd.producers.chained_deliveries`).
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING

from crowd.ledger.table_changes import options_beyond_pace

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import ConsumerId, MessageIdCodec


def definition_mark(
    ids: MessageIdCodec, consumer: ConsumerId, definition: ConsumerDefinition
) -> bytes:
    """Return the mark of a consumer or replay. Its ID sets two equal replays apart."""
    options = sorted(options_beyond_pace(definition).items())
    return ids.with_tag(sha256(ascii((consumer, options)).encode()).hexdigest()[:8])

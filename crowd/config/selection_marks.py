"""The mark that records for which filters and transforms a message was stored (log format 6). No I/O.

A consumer has one definition, but each member stores requests as its own file says. So a message lists
a digest of each ``filter``, ``exclude`` and ``transform`` that this file has for its route. While those
are in force, their result is final, whatever other members have.

A missing digest proves nothing. Delivery then assumes that the message may be from any member's file
(`crowd.ledger.filter_rollouts`, `crowd.ledger.route_layouts`), and keeps it if that matters.
"""

from __future__ import annotations

from base64 import urlsafe_b64encode
from functools import lru_cache
from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, Final

from crowd.config.codec import stored_json
from crowd.model.codec import pack
from crowd.model.definition import CONSUMERS_MAX
from crowd.model.message import SELECTION_HEADER

if TYPE_CHECKING:
    from crowd.config.configuration import Configuration
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import Message

MARKED_CONSUMERS_MAX: Final = 32
"""Each adds eight bytes to every message of its routes."""

_OPTIONS: Final = ("filter", "exclude", "transform", "default_charset")


def selection_marks(config: Configuration) -> dict[str, bytes]:
    """Return the value of `SELECTION_HEADER` by route.

    A consumer without a filter or transform is listed only where the route's checks may have replaced
    those, so that a plain route stores no mark.
    """
    checked = {each.path for each in config.policies if not each.admits_every_request}
    tables = sorted(
        (
            not (x.message_filter or isinstance(x.transform, dict)),
            n,
            x,
            _digest(config.consumers[n]),
        )
        for n, x in enumerate(config.consumer_settings)
    )

    def mark(path: str) -> bytes:
        digests = (
            digest
            for is_plain, _, table, digest in tables
            if table.subscribes_to(path) and (path in checked or not is_plain)
        )
        return b"".join(islice(digests, MARKED_CONSUMERS_MAX))

    return {each.path: mark(each.path) for each in config.routes}


def is_stored_for(
    message: Message, consumer: ConsumerDefinition, filter_text: tuple[str, str] | None = None
) -> bool:
    """Return whether the file that admitted `message` is known to have had this filter and transform.

    `filter_text` replaces the consumer's stored ``filter`` and ``exclude``.
    """
    for name, value in reversed(message.headers):
        if name == SELECTION_HEADER:
            return _digest(consumer, filter_text) in value
    return False


@lru_cache(CONSUMERS_MAX)
def _digest(table: ConsumerDefinition, filter_text: tuple[str, str] | None = None) -> bytes:
    own = [stored_json(table, each) for each in _OPTIONS]
    values = table.name, *(filter_text or own[:2]), *own[2:]
    return urlsafe_b64encode(sha256(pack(values)).digest()[:6])

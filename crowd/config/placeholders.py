"""Placeholders, which keep the messages of a new consumer that waits for a log format upgrade.

A node that starts with such a consumer keeps serving, so it promises messages to a consumer that
the log cannot define yet. A placeholder is a consumer with the same name, routes and start, in an
older format, whose deliveries always fail. Every release keeps its backlog as in any other outage,
and the real definition inherits that backlog.

Invariant: any file's table replaces a placeholder, as if the consumer did not exist.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config.codec import decode_consumer, encode_consumer
from crowd.config.loader import read_consumer

if TYPE_CHECKING:
    from crowd.model.definition import ConsumerDefinition

PLACEHOLDER_URL: Final = "https://waiting-for-log-format-upgrade.invalid"
"""The name never resolves (RFC 6761, section 6.4). If a resolver redirects it anyway, no server has
a certificate for it."""


def is_placeholder(definition: ConsumerDefinition) -> bool:
    return definition.url == PLACEHOLDER_URL


def placeholders_for(table: ConsumerDefinition) -> tuple[ConsumerDefinition, ConsumerDefinition]:
    """Return a placeholder with the table's filter, and one for a format that cannot hold that.

    After the second, the messages that the real filter excludes become dead letters.
    """
    real = decode_consumer(table)
    defaults = read_consumer({"name": table.name, "url": PLACEHOLDER_URL}, "placeholder", ())
    plain = msgspec.structs.replace(
        decode_consumer(defaults), routes=real.routes, from_=real.from_, when_full=real.when_full,
        backlog_bytes=real.backlog_bytes, backlog_messages=real.backlog_messages,
    )  # fmt: skip
    filtered = msgspec.structs.replace(
        plain, filter=real.filter, exclude=real.exclude, spellings=real.spellings
    )
    return encode_consumer(filtered), encode_consumer(plain)

"""The value of ``Crowd-Definition``, which names the definition under which a delivery was made. No I/O.

It has a short digest of the options that decide what a consumer is sent, so it is
equal on all members. A route of the same cluster compares it (`crowd.producers.chained_deliveries`).
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from crowd.ledger.revisions import consumer_label, digest_consumer
from crowd.ledger.table_changes import options_beyond_pace
from crowd.model.copy_marks import format_mark, sender_of
from crowd.model.definition import CONSUMERS_MAX
from crowd.model.message import ConsumerId, sender_definition

if TYPE_CHECKING:
    from collections.abc import Mapping

    from crowd.ledger import Ledger
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import Message, MessageIdCodec, Position


def definition_mark(
    ids: MessageIdCodec, consumer: ConsumerId, definition: ConsumerDefinition
) -> bytes:
    return format_mark(ids, consumer, _digest(definition))


@lru_cache(2 * CONSUMERS_MAX)  # It takes 0.6 ms, and each edit needs that of every consumer.
def _digest(definition: ConsumerDefinition) -> str:
    options = sorted(options_beyond_pace(definition).items())
    return sha256(ascii(options).encode()).hexdigest()[:8]


def may_have_old_form(position: Position, message: Message, ledger: LedgerQueries) -> bool:
    """Return whether a message is a copy whose sender may now send another form.

    A sender that passes copies on does so without an edit of its own.
    """
    if not (mark := sender_definition(message)):
        return False
    sender = ledger.consumers.get(number) if (number := sender_of(mark)) else None
    if sender is None or mark != definition_mark(ledger.ids, sender.id, sender.definition):
        return True
    owner = ledger.consumer_id(sender.replay_of or sender.definition.name)
    return ledger.chain_links.is_old(owner or sender.id, position)


def accepted_marks(ledger: Ledger, node: str) -> Mapping[bytes, bool]:
    """Return the marks whose deliveries a member may accept, each with whether its table was deleted."""
    cache, key = ledger.marks_by_member, (node, ledger.ids.tag)
    if key not in cache:
        cache[key] = find_accepted_marks(ledger, node)
    return cache[key]


def find_accepted_marks(ledger: Ledger, node: str) -> dict[bytes, bool]:
    revisions, tables = ledger.revisions, _Tables(ledger)
    marks = {}
    for each in ledger.consumers.values():
        name = each.replay_of or each.definition.name
        if not (tables.is_half_applied(name) or tables.awaits_file(name, node)):
            is_deleted = tables.is_unlisted(name) and not revisions.is_from_command(each.definition)
            marks[definition_mark(ledger.ids, each.id, each.definition)] = is_deleted
    return marks


class _Holders(NamedTuple):
    """The members whose file has a table for a consumer, and those whose table is in force."""

    listing: frozenset[str] = frozenset()
    agreeing: frozenset[str] = frozenset()


class _Tables:
    def __init__(self, ledger: Ledger) -> None:
        self._files, self._holders = ledger.revisions.files, dict[str, _Holders]()
        for consumer in ledger.non_replay_consumers():
            name, digest = consumer.definition.name, digest_consumer(consumer.definition)
            label = consumer_label(name)
            digests = {x: ledger.revisions.digests_of(x).get(label) for x in self._files}
            self._holders[name] = _Holders(
                frozenset(x for x, each in digests.items() if each),
                frozenset(x for x, each in digests.items() if each == digest),
            )
        self._distinct = {each for each in self._holders.values() if each.agreeing}

    def is_unlisted(self, name: str) -> bool:
        return bool(self._files) and name in self._holders and not self._holders[name].listing

    def is_half_applied(self, name: str) -> bool:
        """Return whether two tables are in force that come from different members' versions of one file.

        A member that missed an edit applies only some of its tables, and those may be one end of a chain.
        """
        own = self._holders.get(name, _Holders())
        return bool(own.agreeing) and any(
            own.listing & each.listing and not own.agreeing & each.agreeing
            for each in self._distinct
        )

    def awaits_file(self, name: str, node: str) -> bool:
        """Return whether a member lacks the table in force, and stores requests unlike its authors, as by ``bulk``."""
        own = self._holders.get(name, _Holders())
        if not own.agreeing or node not in own.listing - own.agreeing:
            return False
        shape = self._files[node].message_shape
        return all(self._files[each].message_shape != shape for each in own.agreeing)

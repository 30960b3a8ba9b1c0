"""Decides whether one consumer may be another's new name. No I/O.

A new name is a new consumer, and no file states a rename. There are two kinds of evidence: a file has one
name in place of the other (`FilePromises.has_in_place_of`), and their tables have a `Resemblance`.
The more that a wrong guess costs, the more resemblance it needs:

    NONE                 a file is withheld if the new name would undo a restriction of the old one
    ADDRESS              a file is withheld for other reasons, or a route gets 503 (`possible_new_names`)
    ADDRESS_AND_FILTER   the new name waits for the old one, and `crowd status` warns (`replaces`)
    DESTINATION          `crowd status` may advise dropping the old name's backlog

Applying the log must not use `Resemblance`: a released format cannot change, and this rule can.
"""

from __future__ import annotations

from enum import IntEnum, auto
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from crowd.config.destinations import destination_of, with_default_schema_omitted
from crowd.config.destinations.kafka import KAFKA, parse_brokers
from crowd.model.url_spelling import normalized_url

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries


class Resemblance(IntEnum):
    """What two tables have in common, from the weakest evidence to the strongest."""

    NONE = auto()
    ADDRESS = auto()
    """One URL in any spelling, and the path, queue, topic or table there. Two tenants share that too."""
    ADDRESS_AND_FILTER = auto()
    DESTINATION = auto()
    """All URLs as they are written, and the credentials, headers and other options of the target."""
    DESTINATION_AND_FILTER = auto()


class Fingerprint(NamedTuple):
    """The parts of a table that `Resemblance` compares. Compute it once for a loop over pairs."""

    instances: frozenset[str]
    target: object
    destination: bytes
    message_filter: bytes

    @classmethod
    def of(cls, settings: ConsumerSettings) -> Fingerprint:
        urls, target = with_default_schema_omitted(settings).delivery_target
        address = sorted({each.rstrip("/") for each in urls}), settings.path
        options = settings.amqp, settings.kafka, settings.postgresql, settings.sqs
        account = settings.auth, settings.headers, settings.tls.certificate
        return cls(
            frozenset(x for each in urls for x in _instances(each)),
            target,
            msgspec.json.encode((address, options, account), order="deterministic"),
            msgspec.json.encode(settings.message_filter, order="deterministic"),
        )

    @property
    def duplicate_key(self) -> tuple[bytes, bytes]:
        """Equal for exactly the tables with `Resemblance.DESTINATION_AND_FILTER`."""
        return self.destination, self.message_filter

    def has_address_of(self, other: Fingerprint) -> bool:
        """Return whether the resemblance is at least `Resemblance.ADDRESS`."""
        return not self.instances.isdisjoint(other.instances) and self.target == other.target

    def resemblance(self, other: Fingerprint) -> Resemblance:
        has_filter = self.message_filter == other.message_filter
        if self.destination == other.destination:
            return Resemblance.DESTINATION_AND_FILTER if has_filter else Resemblance.DESTINATION
        if not self.has_address_of(other):
            return Resemblance.NONE
        return Resemblance.ADDRESS_AND_FILTER if has_filter else Resemblance.ADDRESS


def _instances(url: str) -> list[str]:
    if destination_of(url) is KAFKA:
        return [f"{host.lower()}:{port}" for host, port in parse_brokers(url)]
    return [normalized_url(url).partition("://")[2]]


def resemblance(old: ConsumerSettings, new: ConsumerSettings) -> Resemblance:
    return Fingerprint.of(old).resemblance(Fingerprint.of(new))


def possible_new_names(
    old: ConsumerSettings, tables: Iterable[ConsumerSettings]
) -> Iterator[ConsumerSettings]:
    """Yield those of `tables` that may be `old`. The caller knows that they have taken its place."""
    own = Fingerprint.of(old)
    return (x for x in tables if own.has_address_of(Fingerprint.of(x)))


def replaces(new: Consumer, old: Consumer, ledger: LedgerQueries) -> bool:
    """Return whether a member's file has, or had, `new` in place of `old`. A command's must be a duplicate."""
    level = resemblance(old.settings, new.settings)
    if level < Resemblance.ADDRESS_AND_FILTER:
        return False
    # Another login beside a command's consumer is probably another tenant's.
    if level < Resemblance.DESTINATION and ledger.revisions.is_from_command(old.definition):
        return False
    name, routes = new.settings.name, old.route_mask_with_backlog
    if files := [each for each in ledger.promises.files.values() if name in each.by_consumer]:
        # A route that the file no longer stores may have been renamed in the same edit.
        return any(
            file.has_in_place_of(name, old.settings.name)
            and routes & (new.route_mask | ~file.stored)
            for file in files
        )
    # A rollback or a second rename took its table from the files, which must not end its wait.
    was_in_file = not ledger.revisions.is_from_command(new.definition)
    is_duplicate = level is Resemblance.DESTINATION_AND_FILTER
    return bool(routes & new.route_mask) and (was_in_file or is_duplicate)

"""The producers of each member's file, and what became of the names that stored messages have.

    1. A message of the producer hr is stored.
    2. An edit renames hr to people.
    3. A later one excludes people from `partner`. The message still has the name hr.

From log format 6 on, the ledger records such renames, so that no lost disk hides one, and delivery keeps
the message in step 3 (`crowd.delivery.old_messages`). A new name with a new credential counts as a rename
only if the same edit removes the old name.

If hr is removed instead, its exclusion is soon deleted from the files. The ledger keeps it for `partner`,
and for every consumer that is added later.

These rules are part of the log format.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from crowd.ledger.abandoned_producers import AbandonedProducers
from crowd.ledger.snapshot_header import (
    FORMER_NAMES_MAX,
    SUCCESSORS_MAX,
    FormerName,
    SnapshotFields,
    require_consistent_snapshot,
)
from crowd.model.command import CREDENTIALS_MAX, PRODUCER_NAMES_SINCE
from crowd.model.message_filter import conditions_for_producer

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Mapping
    from collections.abc import Set as AbstractSet

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.filter_history import FilterText
    from crowd.ledger.snapshot_header import RevisionsSnapshot
    from crowd.model.command import Credentials
    from crowd.model.message import ConsumerId
    from crowd.model.message_filter import AnyOfConditionSets, FilterCondition

REVOKED: Final = " revoked"
"""Among a name's successors: its sender may have lost access. No producer's name has a space."""

ANY_NAME: Final = " any"
"""Stands for the successors of a name that exceeded a limit, or whose file was never logged."""

LAST_MEMBER: Final = ""
"""Has the credentials from a restore, which removes every member, until the next file is logged."""


def successors_by_name(
    old: Collection[tuple[str, str]], new: Collection[tuple[str, str]]
) -> dict[str, frozenset[str]]:
    """Return what may replace each name. The arguments have pairs of a credential and its name.

    A producer that goes with its credential is `REVOKED`, or else any that gains a credential.
    """
    names_of = _grouped(new)
    known, names = {credential for credential, _ in old}, {name for _, name in new}
    guesses = frozenset({REVOKED, *(name for credential, name in new if credential not in known)})
    found: dict[str, frozenset[str]] = {}
    for credential, name in sorted({*old}.difference(new)):
        if credential in names_of or name not in names:
            more = frozenset(names_of.get(credential, guesses))
            found[name] = found[name] | more if name in found else more
    return found


class ProducerNames:
    def __init__(self) -> None:
        self._by_member: dict[str, Credentials] = {}
        self._defined: set[str] = set()  # cache
        self._aliases: dict[str, set[str]] = {}  # cache: the names that other members use instead
        self.former: dict[str, FormerName] = {}
        """The names that a sender has lost, least recently changed first."""
        self.unrecorded_members: set[str] = set()
        """Those that have logged no file since the format was raised."""
        self._unrecorded_through = 0  # the last position that they may have accepted
        self.abandoned = AbandonedProducers()

    def of_member(self, node: str) -> Credentials:
        return self._by_member.get(node, ())

    @property
    def defined(self) -> AbstractSet[str]:
        """The names in the members' logged files."""
        return self._defined

    def aliases(self, name: str) -> set[str]:
        """Return the names that other members' files now have for the credentials of `name`."""
        return self._aliases.get(name, set())

    def successors(self, name: str, position: int, received_us: int) -> set[str]:
        """Return the other names that the sender of a stored message may have had since."""
        found, unvisited = {name}, [name] if name else []
        while unvisited:
            each = unvisited.pop()
            if (former := self.former.get(each)) is None:
                if each not in self._defined and self._is_record_complete_at(position):
                    found |= {ANY_NAME, REVOKED}
            else:
                later = self._next_names(each, former, position, received_us)
                unvisited += later - found - {ANY_NAME, REVOKED}
                found |= later
        return found - {name}

    def _next_names(
        self, name: str, former: FormerName, position: int, received_us: int
    ) -> set[str]:
        if former.end is None or position <= former.end[0] or received_us <= former.end[1]:
            return {*former.successors}
        # The name is in use again, but perhaps only in an outdated file.
        return self._aliases.get(name, set()).intersection(former.successors)

    def _update_caches(self) -> None:
        credentials = self._all_credentials()
        self._defined = _names(credentials)
        self.abandoned.keep_only(self._defined)
        pairs = []
        for own in {*self._by_member.values()}:
            names_of = _grouped(own)
            pairs += [
                (name, x)
                for each, name in {*credentials}.difference(own)
                for x in names_of.get(each, ())
            ]
        self._aliases = _grouped(pairs)

    def _is_record_complete_at(self, position: int) -> bool:
        is_cut = any(len(each) == CREDENTIALS_MAX for each in self._by_member.values())
        return position > self._unrecorded_through and not (self.unrecorded_members or is_cut)

    def record_filter(
        self, consumer: Consumer, old: ConsumerSettings, existing: Container[int]
    ) -> None:
        """Keep the exclusions of revoked producers that a consumer's new filter lacks."""
        names = self.former if producer_conditions(old) else ()
        new = consumer.settings
        changed = (x for x in names if _selection_of(old, x) != _selection_of(new, x))
        lifted = [x for x in changed if _may_exclude(old, x) and _may_pass(new, x)]
        self.exclude_revoked(lifted, consumer, existing)

    def record_outgoing_filter(
        self, consumer: Consumer, text: FilterText, removed: Iterable[str], existing: Container[int]
    ) -> None:
        """Keep the exclusions of `removed` producers in a filter whose replacement is being rolled out.

        A member that never had the key may have been the first to load the edit that removes both.
        """
        tables = _tables_that_read_producer(text.parse().unless)
        names = [each for each in sorted(removed) if conditions_for_producer(tables, each)]
        self.exclude_revoked(names, consumer, existing)

    def record_exclusions(self, consumer: Consumer, existing: Container[int]) -> None:
        """Keep the revoked producers that a consumer's ``exclude`` matches, for later consumers to inherit."""
        if tables := producer_exclusions(consumer.settings):
            unknown = (x for x, former in self.former.items() if not former.excluded_by)
            names = [x for x in unknown if conditions_for_producer(tables, x)]
            self.exclude_revoked(names, consumer, existing)

    def inherit_exclusions(
        self, added: Collection[Consumer], consumers: Mapping[ConsumerId, Consumer]
    ) -> None:
        """Give new consumers every kept exclusion, because any of them may be another's new name."""
        for each in consumers.values():
            if each.replay_of is None:
                self.record_exclusions(each, consumers)
        for name in [x for x, former in self.former.items() if former.excluded_by]:
            if ids := [each.id for each in added if _may_pass(each.settings, name)]:
                self._keep_exclusion(name, ids, consumers)  # even if the name is in use again

    def exclude_revoked(
        self, names: Iterable[str], consumer: Consumer, existing: Container[int]
    ) -> None:
        for name in names:
            former = self.former.get(name)
            if former and former.end is None and REVOKED in former.successors:
                self._keep_exclusion(name, [consumer.id], existing)

    def _keep_exclusion(
        self, name: str, new: Iterable[ConsumerId], existing: Container[int]
    ) -> None:
        former = self.former[name]
        ids = {*new, *(x for x in former.excluded_by if x in existing)}
        self.former[name] = replace(former, excluded_by=tuple(sorted(ids)))

    def has_kept_exclusion(self, consumer: Consumer, name: str) -> bool:
        """Return whether it excluded a revoked producer or inherited that, and its table does not decide for that name."""
        is_kept = name in self.former and consumer.id in self.former[name].excluded_by
        return is_kept and not _decides_for(consumer.settings, name)

    def _take_credentials(self, node: str, position: int) -> Credentials:
        if node in self.unrecorded_members:
            self.unrecorded_members.remove(node)
            self._unrecorded_through = position
        return self._by_member.pop(node, ())

    def record_file(self, node: str, new: Credentials, position: int, log_time_us: int) -> None:
        old, now = self._take_credentials(node, position), (position, log_time_us)
        old = old or self._by_member.pop(LAST_MEMBER, ())
        for name in _names(new) - _names(old):
            if name in self.former and self.former[name].end is None:
                self.former[name] = replace(self.former[name], end=now)
        if not old:  # a new member may have other producers, so only shared credentials count
            own = {credential for credential, _ in new}
            old = tuple(each for each in self._all_credentials() if each[0] in own)
        if new:
            self._by_member[node] = new
        self._record_change(old, new, now)

    def forget_member(self, node: str, position: int, log_time_us: int) -> None:
        old = self._take_credentials(node, position)
        if old and not self._by_member:
            self._by_member[LAST_MEMBER] = old
        self._record_change(old, self._all_credentials(), (position, log_time_us))

    def _all_credentials(self) -> Credentials:
        return tuple(sorted({x for each in self._by_member.values() for x in each}))

    def _record_change(self, old: Credentials, new: Credentials, now: tuple[int, int]) -> None:
        kept, names_of = _names(new), _grouped(new)
        # A credential that gains a second name may have lost the first on one route.
        added = _grouped({*new}.difference(old))
        unchanged = {each for each in {*old}.intersection(new) if each[0] not in added}
        lost = _grouped((name, credential) for credential, name in {*old} - unchanged)
        changes = successors_by_name(old, new)
        for credential, name in old:
            if credential in added:
                changes[name] = changes.get(name, frozenset()) | added[credential]
        for name, found in changes.items():
            former = self.former.pop(name, FormerName())
            former = replace(former, end=now if name in kept else None)
            self.former[name] = _extended(former, found, lost[name])
        for name, former in self.former.items():
            current = {x for each in former.fingerprints for x in names_of.get(each, ())}
            if returned := current - {name}:
                self.former[name] = _extended(former, returned, ())
        names_of = _grouped(self._all_credentials())
        remaining = [x for x in self.former.items() if not _is_rolled_back(*x, names_of)]
        self.former = dict(remaining[-FORMER_NAMES_MAX:])
        self._update_caches()

    def snapshot_state(self) -> SnapshotFields:
        state = [sorted(self._by_member.items()), [[x, astuple(y)] for x, y in self.former.items()]]
        return [*state, sorted(self.unrecorded_members), self._unrecorded_through]

    def restore(self, snapshot: RevisionsSnapshot, log_format: int) -> None:
        self._by_member, self.former = dict(snapshot.credentials), dict(snapshot.former_names)
        self.unrecorded_members = {*snapshot.unrecorded_members}
        self._unrecorded_through = snapshot.unrecorded_through
        self._update_caches()
        self.abandoned.restore(snapshot.abandoned_producers, self._defined)
        require_consistent_snapshot(
            log_format >= PRODUCER_NAMES_SINCE
            or not (
                any(self.snapshot_state())
                or snapshot.unstored
                or snapshot.layouts
                or snapshot.withheld
                or snapshot.retired
                or snapshot.end_markers
                or snapshot.access_changes
                or snapshot.access_rules
            ),
            self._by_member.keys() <= {LAST_MEMBER, *dict(snapshot.files)},
            part="producer names",
        )


def _names(credentials: Credentials) -> set[str]:
    return {name for _, name in credentials}


def _grouped(pairs: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    groups = defaultdict(set)
    for key, value in pairs:
        groups[key].add(value)
    return dict(groups)


def _extended(former: FormerName, names: Collection[str], lost: Iterable[str]) -> FormerName:
    if len(names) <= SUCCESSORS_MAX:
        names, lost = {*former.successors, *names}, {*former.fingerprints, *lost}
        if max(len(names), len(lost)) <= SUCCESSORS_MAX:
            return replace(
                former, successors=tuple(sorted(names)), fingerprints=tuple(sorted(lost))
            )
    return replace(former, successors=(ANY_NAME, REVOKED), fingerprints=())


def _is_rolled_back(name: str, former: FormerName, names_of: dict[str, set[str]]) -> bool:
    if former.end is None or former.excluded_by or ANY_NAME in former.successors:
        return False
    return all(names_of.get(each) == {name} for each in former.fingerprints)


def producer_conditions(consumer: ConsumerSettings) -> list[FilterCondition]:
    tables = *(consumer.filter or ()), *(consumer.exclude or ())
    return [each for table in tables for each in table if each.reads_producer]


def names_producer(consumer: ConsumerSettings, name: str) -> bool:
    return any(each.matches([name]) for each in producer_conditions(consumer))


def _decides_for(consumer: ConsumerSettings, name: str) -> bool:
    """Return whether ``exclude`` matches the name, or ``filter`` has it. A wildcard there shows no intent."""
    is_listed = any(name in each.exact for each in producer_conditions(consumer))
    return is_listed or bool(conditions_for_producer(producer_exclusions(consumer), name))


def _selection_of(consumer: ConsumerSettings, name: str) -> object:
    """Return a value that differs between two tables if they may select a producer's messages differently."""
    tables = consumer.filter or ((),), producer_exclusions(consumer)
    return [conditions_for_producer(each, name) for each in tables]


def _may_pass(consumer: ConsumerSettings, name: str) -> bool:
    return not consumer.filter or bool(conditions_for_producer(consumer.filter, name))


def _may_exclude(consumer: ConsumerSettings, name: str) -> bool:
    """Return whether the filter passes less of this producer than it may of another."""
    only = consumer.filter or ()
    own = conditions_for_producer(only, name)
    is_limited = () not in own and {*own} != {*conditions_for_producer(only, None)}
    return is_limited or bool(conditions_for_producer(producer_exclusions(consumer), name))


def producer_exclusions(consumer: ConsumerSettings) -> AnyOfConditionSets:
    return _tables_that_read_producer(consumer.exclude or ())


def _tables_that_read_producer(tables: AnyOfConditionSets) -> AnyOfConditionSets:
    return tuple(x for x in tables if any(each.reads_producer for each in x))

"""Operator actions on consumers: describe them, and validate and propose changes."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from crowd.admin.ops.proposals import require_cluster_bootstrapped
from crowd.config.codec import decode_consumer
from crowd.config.definition_json import definition_to_json
from crowd.config.loader import read_consumer
from crowd.config.replays import NAME_INFIX
from crowd.ledger.removal_gaps import RemovalGap, gap_of, last_gap_in_log
from crowd.ledger.route_coverage import count_messages_no_consumer_will_get
from crowd.model.command import (
    NO_FILE_HASH,
    ApplyConfig,
    PauseOrResumeConsumer,
    RemoveConsumer,
    SkipMessages,
)
from crowd.model.errors import BacklogNotEmptyError, ChangeRefusedError, UnknownConsumerError
from crowd.model.message import ConsumerId, Position
from crowd.model.units import format_count
from crowd.node.chain_edits import edits_chain
from crowd.node.combined_filters import selection_outdated_by_command
from crowd.node.config_edits import consumers_in_force
from crowd.node.misreadings import misreading_by_command
from crowd.node.omitted_routes import routes_gained_by_omission
from crowd.node.producer_filters import unlogged_new_names
from crowd.node.redirect_report import describe_redirects
from crowd.node.removed_tables import members_with_table
from crowd.node.unapplied_tables import selectors_adopted_by_command
from crowd.node.unconsumed_routes import left_without_consumer
from crowd.node.undefined_producers import (
    undefined_in_new_consumer,
    undefined_replacements,
    unmatched_patterns,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping, Sequence

    from crowd.admin.ops.proposals import OperatorCommandProposer
    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.status import DeliveryProgress
    from crowd.ledger import Consumer, Ledger
    from crowd.ledger.command_effects import CommandEffects
    from crowd.node.config_record import RouteShape
    from crowd.node.renamed_fields import Misfit

_REQUESTS_MAX: Final = 32


class _Request(NamedTuple):
    id: str
    proposal: str
    consumers: Sequence[str]


@dataclass(frozen=True)
class ConsumerAdmin:
    """Describes consumers and proposes changes to them. Reactor thread only.

    Methods return as soon as the change is proposed; `describe_consumers` shows whether it took effect.
    They raise ChangeRefusedError if the current state rules the change out, and
    UnknownConsumerError if the consumer does not exist.

    `own_routes` returns the routes in this node's configuration file, and `own_shapes` their producers.
    `find_misfits` compares an old and a new table with its schemas. `own_file` returns that file.
    `safe_to_drop` returns the consumers whose backlog a removal may leave out.
    """

    commands: OperatorCommandProposer
    node_name: str
    delivery_progress: Callable[[], Iterable[DeliveryProgress]]
    own_routes: Callable[[], Iterable[str]]
    own_shapes: Callable[[], Mapping[str, RouteShape]] = dict
    find_misfits: Callable[
        [ConsumerSettings, ConsumerSettings], tuple[list[Misfit], list[Misfit]]
    ] = lambda *_: ([], [])
    own_file: Callable[[], Configuration | None] = lambda: None
    safe_to_drop: Callable[[], Container[str]] = set
    _requests: deque[_Request] = field(
        default_factory=lambda: deque(maxlen=_REQUESTS_MAX), init=False
    )

    @property
    def last_position(self) -> int:
        return self.commands.ledger.last_position

    def describe_consumers(self) -> list[dict[str, Any]]:
        delivering = {progress.consumer: progress for progress in self.delivery_progress()}
        ledger, safe_to_drop = self.commands.ledger, self.safe_to_drop()
        return [
            describe_consumer(ledger, consumer, delivering.get(consumer.id))
            | {
                "definition": definition_to_json(consumer.definition),
                "ended_requests": self._ended_requests(consumer.settings.name),
                "in_files": members_with_table(consumer.settings.name, ledger),
                "removing": self.commands.is_proposing(_removal_of(consumer.settings.name)),
                "safe_to_drop": consumer.settings.name in safe_to_drop,
            }
            for consumer in ledger.consumers.values()
        ]

    def describe_removals(self) -> list[dict[str, Any]]:
        """Return a `RemovalGap` for each removed consumer other than a replay, oldest first."""
        removed = self.commands.ledger.removed_consumers.values()
        return [msgspec.to_builtins(RemovalGap.of(x)) for x in removed if NAME_INFIX not in x.name]

    def describe_definition(self, name: str) -> dict[str, Any]:
        return {"definition": definition_to_json(self._get_consumer_or_raise(name).definition)}

    def describe_dependents(self, name: str) -> list[str]:
        """Name the routes and producers in this node's file that have no other consumer."""
        file = self.own_file()
        return left_without_consumer(name, file, self.commands.ledger) if file else []

    def propose_definition(self, consumer_config: dict[str, Any]) -> dict[str, Any]:
        """Propose adding or changing a consumer, given as a ``[[consumer]]`` table.

        Returns its ``name``. For a new consumer, ``left_behind`` counts the earlier messages that
        no current consumer receives, and ``removal`` is a `RemovalGap`: its predecessor's, or else the
        last one that may explain them. ``unserved`` lists its routes that are missing from this
        node's configuration file. Raises ConfigurationError with every problem in the table.
        """
        return self.propose_definitions([consumer_config], force=True)[0]

    def propose_definitions(
        self, tables: Sequence[dict[str, Any]], *, force: bool = False
    ) -> list[dict[str, Any]]:
        """Like `propose_definition`, for tables that take effect in one log entry.

        Without `force`, they may leave no message to a table that is not in force, nor make a chain misread its copies. The proposal ends
        if another change makes them do so.
        """
        command, ledger = self._defining_command(*tables), self.commands.ledger
        changes = []
        for definition in command.consumers:
            settings = decode_consumer(definition)
            change: dict[str, Any] = {"name": settings.name}
            if ledger.consumer_id(settings.name) is None:
                change["left_behind"] = count_messages_no_consumer_will_get(ledger, definition)
                own = gap_of(settings.name, ledger) if settings.from_ == "latest" else None
                if gap := own or (change["left_behind"] and last_gap_in_log(ledger)):
                    change["removal"] = msgspec.to_builtins(gap)
            if unserved := sorted({*settings.routes}.difference(self.own_routes())):
                change["unserved"] = unserved
            changes.append(change)
        names = [each["name"] for each in changes]
        if not names or len(set(names)) < len(names):
            raise ValueError("request body: expected one or more tables with different names")
        find_obstacle = (lambda: None) if force else self._obstacle_finder(command)
        if found := find_obstacle():
            raise ChangeRefusedError(found)
        proposal = f"definition of {', '.join(names)}"
        request = self.commands.propose(
            proposal, command, lambda: find_obstacle() is not None, is_checked=not force
        )
        self._requests.append(_Request(request.hex(), proposal, names))
        return changes

    def last_request(self) -> str:
        """Return the ID of the last definitions that this node proposed."""
        return self._requests[-1].id

    def _ended_requests(self, name: str) -> list[str]:
        own = (each for each in self._requests if name in each.consumers)
        return [each.id for each in own if not self.commands.is_proposing(each.proposal)]

    def _obstacle_finder(self, command: ApplyConfig) -> Callable[[], str | None]:
        tables, ledger = list(map(decode_consumer, command.consumers)), self.commands.ledger

        def find() -> str | None:
            if (file := self.own_file()) is None:
                return None
            if found := selection_outdated_by_command(file, ledger, tables):
                return (
                    f"this command {found.cause(f'the file of node {found.node}')}. Compare it with "
                    f"`crowd consumer show {found.consumer}`, and reload that node or apply both tables in one file. "
                    "To drop those messages, pass --force (force=true in the API)"
                )
            if misread := misreading_by_command(command.consumers, file, ledger):
                return f"{misread.cause}; {misread.remedy}. Nothing was changed"
            return None

        return find

    def check_definition(self, consumer_config: dict[str, Any]) -> CommandEffects:
        """Return the effects of `propose_definition`, or raise its errors. Changes nothing."""
        command = self._defining_command(consumer_config)
        self.commands.require_proposable(command)
        ledger, new = self.commands.ledger, command.consumers[0]
        old, settings = consumers_in_force(ledger).get(new.name), decode_consumer(new)
        tables = decode_consumer(old or new), settings
        refused, warned = self.find_misfits(*tables)
        shapes, names, file = self.own_shapes(), ledger.producer_names, self.own_file()
        if old is None:
            others = (each.settings for each in ledger.non_replay_consumers())
            undefined = undefined_in_new_consumer(others, settings, shapes)
        else:
            undefined = undefined_replacements(
                tables[:1], settings, shapes, names.aliases
            ) or unlogged_new_names(*tables, shapes.values(), names.defined)
        is_chain = file is not None and edits_chain(new, file, ledger)
        return replace(
            ledger.effects_of_command(new),
            unmatched_producers=tuple(sorted(unmatched_patterns(settings, shapes))),
            undefined_producers=tuple(undefined),
            routes_by_omission=tuple(routes_gained_by_omission(new, ledger, self.own_routes())),
            adopted_selectors=tuple(selectors_adopted_by_command(new, ledger)),
            schema_misfits=tuple(map(str, refused)),
            schema_warnings=tuple(map(str, warned)),
            edits_chain=is_chain,
            is_misread=bool(file and not is_chain and misreading_by_command([new], file, ledger)),
            set_variables=tuple(sorted(ledger.revisions.set_variables)),
        )

    def _defining_command(self, *tables: dict[str, Any]) -> ApplyConfig:
        require_cluster_bootstrapped(self.commands.ledger)
        routes = {*self.commands.ledger.routes, *self.own_routes()}  # its file may be withheld
        definitions = tuple(read_consumer(each, "request body", routes) for each in tables)
        return ApplyConfig(self.node_name, NO_FILE_HASH, routes=(), consumers=definitions)

    def pause_or_resume(self, name: str, action: Literal["pause", "resume"]) -> None:
        consumer = self._get_consumer_or_raise(name).id
        self.commands.propose(f"control of {name}", PauseOrResumeConsumer(consumer, action))

    def skip_messages(self, name: str, through_position: int | None) -> int:
        """Propose skipping pending messages (None: all); return the last position to be skipped."""
        consumer = self._get_consumer_or_raise(name)
        last_position = self.commands.ledger.last_position
        last_skipped = last_position if through_position is None else through_position
        if last_skipped > last_position:
            raise ChangeRefusedError(
                f"cannot skip through position {last_skipped}: the newest message is at position {last_position}"
            )
        if last_skipped <= consumer.watermark:
            raise ChangeRefusedError(
                f"nothing to skip: {name} has no pending messages up to position {consumer.watermark}"
            )
        self.commands.propose(f"skip of {name}", SkipMessages(consumer.id, Position(last_skipped)))
        return last_skipped

    def remove(self, name: str, *, drop: bool) -> None:
        """Propose removing a consumer.

        Raises BacklogNotEmptyError if that would lose a pending message and `drop` is false.
        """
        consumer = self._get_consumer_or_raise(name)
        if not drop and consumer.backlog:
            raise BacklogNotEmptyError(
                f"removing {name} would drop {format_count(consumer.backlog, 'pending message')}; "
                'wait until they are delivered, or send "backlog": "drop" (--backlog drop)',
                backlog=consumer.backlog,
            )
        now_us = self.commands.log_time_us()
        if not drop or self.commands.ledger.is_replay_needed_by_others(consumer, now_us):
            require_no_expiring_redelivery(self.commands, consumer)
        # Messages may arrive before this commits, so "refuse" makes the ledger check again.
        command = RemoveConsumer(consumer=consumer.id, backlog="drop" if drop else "refuse")
        self.commands.propose(_removal_of(name), command)

    def remove_if_safe_to_drop(self, name: str) -> None:
        """Propose removing a consumer with its backlog, for as long as it is in `safe_to_drop`.

        The ledger does not check that. Instead, the leader drops the proposal if a member's file or a
        consumer may have changed since this node's last check. Raises BacklogNotEmptyError.
        """
        consumer = self._get_consumer_or_raise(name)

        def is_unsafe() -> bool:
            return name not in self.safe_to_drop()

        if is_unsafe():
            raise BacklogNotEmptyError(
                f"the backlog of {name} is not known to be safe to drop; see `crowd status`",
                backlog=consumer.backlog,
            )
        require_no_expiring_redelivery(self.commands, consumer)
        command = RemoveConsumer(consumer=consumer.id, backlog="drop")
        self.commands.propose(_removal_of(name), command, is_unsafe, is_checked=True)

    def _get_consumer_or_raise(self, name: str) -> Consumer:
        known = self.commands.consumers
        return known[get_consumer_id_or_raise(self.commands.ledger, name)]


def _removal_of(name: str) -> str:
    return f"removal of {name}"


def get_consumer_id_or_raise(ledger: Ledger, name: str) -> ConsumerId:
    found = ledger.consumer_id(name)
    if found is None:
        names = ", ".join(consumer.settings.name for consumer in ledger.consumers.values())
        raise UnknownConsumerError(
            f"consumer {name[:80]!a} does not exist; known consumers: {names or 'none'}"
        )
    return found


def require_no_expiring_redelivery(commands: OperatorCommandProposer, consumer: Consumer) -> None:
    """Check the parked and replayed messages, which a removal makes dead without resetting their age."""
    name, ledger = consumer.settings.name, commands.ledger
    if not (expiring := ledger.expiring_redeliveries(consumer, commands.log_time_us())):
        return
    letter, counts = expiring[0], ledger.dead_letters.count_pending_by_recipient()
    move = "" if letter.state == "parked" else ", or use `crowd dlq replay NUMBER --to NAME`"
    drop = (
        "run `crowd dlq purge NUMBER`"
        if consumer.replay_of
        else 'pass --backlog drop ("backlog": "drop" in the API)'
    )
    raise BacklogNotEmptyError(
        f"removing {name} would delete messages that it has yet to receive, such as number {letter.number} "
        "in `crowd dlq list --state pending`, because they are near or past dead_letter.max_age. Nothing was changed; "
        f"wait until they are delivered, or raise that option of the consumer in that list{move}. To drop them, {drop}",
        backlog=sum(counts[each.id] for each in (consumer, *ledger.replays_of(name))),
    )


def consumer_ids_by_name(ledger: Ledger, name: str) -> set[ConsumerId]:
    """Return the IDs of the current and removed consumers called `name`.

    Raises UnknownConsumerError if there is none.
    """
    ids = {each.id for each in ledger.removed_consumers.values() if each.name == name}
    if not ids or ledger.consumer_id(name) is not None:
        ids.add(get_consumer_id_or_raise(ledger, name))
    return ids


def describe_consumer(
    ledger: Ledger, consumer: Consumer, progress: DeliveryProgress | None
) -> dict[str, Any]:
    return {
        "name": consumer.settings.name,
        "url": consumer.settings.url,
        "urls": list(consumer.settings.urls),
        "watermark": consumer.watermark,
        "backlog": consumer.backlog,
        "paused": consumer.paused,
        "replay_of": consumer.replay_of,
        "filtered": consumer.filtered.count,
        "all_filtered": consumer.all_filtered(ledger.log_time_us),
        "replaying": ledger.dead_letters.count_replays_to(consumer.id),
        "letters": count_undelivered_messages(ledger, consumer),
        "redirects": describe_redirects(ledger, consumer, ledger.log_time_us),
        "delivery": None if progress is None else msgspec.to_builtins(progress),
    }


def count_undelivered_messages(ledger: Ledger, consumer: Consumer) -> dict[str, int]:
    """Return the counts of a consumer's undelivered messages, by category.

    ``dead``, ``parked`` and ``replay`` count dead, parked and replaying messages, and ``bytes`` is
    their size. ``purged``, ``expired`` and ``skipped`` are totals since the consumer was created.
    """
    counts = ledger.dead_letters.counts_by_state(consumer.id)
    totals = ledger.dead_letters.consumer_counters(consumer.id)
    return {
        "dead": counts["dead"],
        "parked": counts["parked"],
        "replay": counts["replay"],
        "bytes": ledger.dead_letters.stored_bytes(consumer.id),
        "purged": totals.purged,
        "expired": totals.expired,
        "skipped": consumer.skipped,
    }

"""Operator actions on replays, which redeliver a range of the log to one consumer.

Resolves a period to log positions, previews the replay, and reports its progress. A replay is a
temporary consumer, whose definition ``crowd.config.replays`` builds.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from twisted.internet.defer import Deferred, succeed

from crowd.admin.ops.consumers import get_consumer_id_or_raise, require_no_expiring_redelivery
from crowd.admin.ops.replay_counts import ReplayCounter
from crowd.admin.ops.replay_risks import (
    added_rate_warning,
    former_routes_warning,
    in_flight_warning,
    other_replays_warning,
    queued_letter_warnings,
)
from crowd.admin.ops.search_filter import SearchCriteria
from crowd.admin.ops.search_records import SearchProgress, SearchRecord
from crowd.config import options
from crowd.config.codec import decode_consumer, encode_consumer
from crowd.config.replays import NAME_INFIX, build_replay_consumer, without_end
from crowd.config.schema import TEXT_MAX
from crowd.delivery.status import AWAITS_BACKLOG, DeliveryProgress
from crowd.model.command import (
    NO_FILE_HASH,
    REPLAY_HANDOVER_SINCE,
    ApplyConfig,
    PauseOrResumeConsumer,
    RemoveConsumer,
    split_timestamp_and_command,
)
from crowd.model.errors import ChangeRefusedError, CorruptEntryError, UnknownConsumerError
from crowd.model.message import Position
from crowd.model.units import format_count, normalize_rate_unit, parse_iso_time_us, parse_rate_per_s
from crowd.raft.interfaces import REGULAR

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Iterable

    from crowd.admin.ops.proposals import OperatorCommandProposer
    from crowd.admin.ops.search_manager import SearchManager
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Consumer
    from crowd.replica.engine import RaftEngine

DEFAULT_RATE: Final = "100/s"
"""Default replay rate, unless the consumer's own limit is lower. Most services can absorb it."""

ENDED_LISTED_MAX: Final = 10

COUNT_TIMEOUT_S: Final = 3.0
"""Time limit for counting a text filter's matches. After it the count is reported as unknown."""

SCANNED_PER_S: Final = 10_000
"""Messages per second that a replay's filter scans on a busy leader. Used for time estimates."""

COUNTED_MAX: Final = 10_000
"""Maximum matches counted. Each costs the reactor about 30 microseconds."""


class ReplayRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Request body that selects the messages to redeliver to a consumer, and the rate.

    ``since`` (inclusive) and ``until`` (exclusive) are times or message ids. ``text`` is matched
    against the message body, as in `crowd find`. ``filtered`` selects only the messages that the
    consumer's filter excluded.
    """

    consumer: str
    since: str | None = None
    until: str | None = None
    routes: tuple[str, ...] = ()
    rate: str | None = None
    text: str | None = None
    filtered: bool = False


@dataclass(frozen=True)
class ReplayAdmin:
    """Previews, starts, controls and describes replays. Reactor thread only.

    Invalid requests raise ValueError or ChangeRefusedError. Methods return as soon as the change is
    proposed; `describe_replays` shows whether it took effect.

    `rng` generates the names of replays, and `searches` counts a text filter's matches.
    """

    engine: RaftEngine
    commands: OperatorCommandProposer
    delivery_progress: Callable[[], Iterable[DeliveryProgress]]
    rng: random.Random
    searches: SearchManager | None = None

    def dry_run(self, request: ReplayRequest) -> Deferred[dict[str, Any]]:
        """Fire with a replay's size and risks, counting the text filter's matches if time allows."""
        settings = self._build_replay_settings(request)
        found = self._build_replay_preview(request, settings)
        if request.text is None or not found["messages"]:
            return succeed(found)

        def add_text_match_count(result: tuple[list[int] | None, int]) -> dict[str, Any]:
            matches, undecodable = result
            if undecodable:
                found["undecodable"] = undecodable
                found["warnings"].append(
                    f"The replay leaves out up to {format_count(undecodable, 'message')} that may "
                    "contain the text, but cannot be decoded."
                )
            if matches is None or self.engine.ledger.consumer_id(request.consumer) is None:
                return found
            sending_s = len(matches) / parse_rate_per_s(found["rate"])
            return found | self._replay_warnings_json(request, settings, matches) | {
                "meant": len(matches),
                "takes_s": max(sending_s, found["messages"] / SCANNED_PER_S),
            }  # fmt: skip

        matches = self._find_positions_containing_text(settings, request.text)
        return matches.addCallback(add_text_match_count)

    def _find_positions_containing_text(
        self, settings: ConsumerSettings, text: str
    ) -> Deferred[tuple[list[int] | None, int]]:
        """Fire with the positions that contain `text` (None if unsure), and the undecodable count."""
        ledger, routes = self.engine.ledger, settings.routes
        replay = ledger.build_unregistered_consumer(encode_consumer(settings))
        after = replay.watermark
        last = settings.replay.through
        assert last is not None, "a replay has an end"
        done: Deferred[tuple[list[int] | None, int]] = Deferred()
        matches: list[int] = []

        def on_record(record: SearchRecord) -> None:
            if isinstance(record, SearchProgress):
                if record.end is not None:
                    is_complete = record.end == "all" and not record.unread
                    done.callback((matches if is_complete else None, record.undecodable))
            elif record.position <= last and record.route is not None:  # None: dead letter
                is_on_route = not routes or record.route in routes
                # It starts with the rejected, erased and unselected messages already settled.
                if is_on_route and not replay.is_own_settled(record.position):
                    matches.append(record.position)

        until_us = self._read_accepted_time_us(last) + 1
        criteria = SearchCriteria(text=text, until_us=until_us, after=after)
        search = self.searches and self.searches.try_start_search(
            criteria, COUNTED_MAX, COUNT_TIMEOUT_S, on_record
        )
        return done if search else succeed((None, 0))

    def start(self, request: ReplayRequest) -> dict[str, Any]:
        """Propose redelivering past messages; return the new replay's name, size and warnings."""
        settings = self._build_replay_settings(request)
        if self.engine.backpressure.is_disk_nearly_full:
            raise ChangeRefusedError(
                "cannot start a replay: the disk is nearly full, and a replay delays log compaction; free up disk space first"
            )
        preview = self._build_replay_preview(request, settings)
        if not preview["messages"]:
            verb = "filtered out" if request.filtered else "already processed"
            raise ChangeRefusedError(
                f"nothing to replay: the log has no messages from that period that {request.consumer} has {verb}"
            )
        definition = encode_consumer(settings)
        if _must_reach_present(request, settings) and self._can_reach_present:
            definition = without_end(definition)
        command = ApplyConfig(self.engine.member.node, NO_FILE_HASH, (), (definition,))
        self.commands.propose(f"definition of {settings.name}", command)
        return {"name": settings.name, **preview}

    @property
    def _can_reach_present(self) -> bool:
        """Whether a replay may include the backlog, which the leader then leaves to the consumer."""
        return self.engine.ledger.format >= REPLAY_HANDOVER_SINCE

    def pause_or_resume(self, name: str, action: Literal["pause", "resume"]) -> None:
        """Propose pausing or resuming a replay. Raises UnknownConsumerError."""
        replay = self._get_replay_or_raise(name)
        self.commands.propose(f"control of {name}", PauseOrResumeConsumer(replay.id, action))

    def cancel(self, name: str) -> dict[str, Any]:
        """Propose cancelling a replay; return the unsent count and a request to replay the rest."""
        replay = self._get_replay_or_raise(name)
        ledger = self.engine.ledger
        require_no_expiring_redelivery(self.commands, replay)
        dead = ledger.dead_letters.counts_by_state(replay.id)["dead"]
        dead += ledger.dead_letters.count_pending_by_recipient()[replay.id]
        command = RemoveConsumer(replay.id, backlog="drop" if replay.backlog else "refuse")
        self.commands.propose(f"removal of {name}", command)
        # The cancellation releases newer messages, which a continuation must send again.
        has_end = replay.settings.replay.through is not None
        return {
            "left": replay.backlog,
            "dead": dead,
            "again": {
                "consumer": replay.replay_of,
                "since": self._message_id(replay.watermark + 1),
                "until": self._message_id(replay.replay_end + 1) if has_end else None,
                "routes": replay.settings.routes,
                "rate": replay.settings.rate,
                "text": replay.settings.replay.text,
                **({"filtered": True} if replay.settings.replay.filtered else {}),
            },
        }

    def _get_replay_or_raise(self, name: str) -> Consumer:
        consumers = self.commands.consumers.values()
        found = {each.settings.name: each for each in consumers if each.replay_of is not None}
        if name not in found:
            names = ", ".join(found) or "none"
            raise UnknownConsumerError(
                f"replay {name[:80]!a} does not exist; current replays: {names}"
            )
        return found[name]

    def _build_replay_settings(self, request: ReplayRequest) -> ConsumerSettings:
        ledger = self.engine.ledger
        consumer = self.commands.consumers[get_consumer_id_or_raise(ledger, request.consumer)]
        if consumer.replay_of is not None:
            raise ChangeRefusedError(
                f"{request.consumer} is a replay, not a consumer; specify the consumer {consumer.replay_of}"
            )
        is_subscribed = set()
        for path in request.routes:
            number = ledger.route_id(path)
            if number is None:
                raise ChangeRefusedError(f"route {path[:80]!a} does not exist in this cluster")
            is_subscribed.add(consumer.route_mask >> number & 1)
        if len(is_subscribed) > 1:
            raise ChangeRefusedError(
                f"{request.consumer} subscribes to only some of these routes; replay subscribed and other routes separately"
            )
        first = ledger.last_position_too_old_to_replay + 1
        if request.since is not None:
            first = self._position_for_id_or_time(request.since)
        # Stop once only pending messages follow, which are delivered anyway. That never holds on a
        # route that the consumer lacks, nor before it got one.
        routes = tuple(request.routes) or consumer.settings.routes
        missed = consumer.last_unsubscribed_on(ledger.route_bitmask_for_paths(routes))
        last = max(consumer.highest_settled_position, missed)
        if is_subscribed == {0}:
            last = ledger.last_position
        if request.until is not None:
            last = min(last, self._position_for_id_or_time(request.until) - 1)
        if last < 1:
            first, last = 2, 1  # an empty range
        if request.rate:
            rate = normalize_rate_unit(request.rate)
        else:
            rate = min(consumer.settings.rate or DEFAULT_RATE, DEFAULT_RATE, key=parse_rate_per_s)
        definition = build_replay_consumer(
            consumer.definition, self._generate_replay_name(request.consumer), routes, rate, Position(max(1, first)),
            Position(last), _validate_filter_text(request.text), only_filtered=request.filtered,
        )  # fmt: skip
        return decode_consumer(definition)

    def _generate_replay_name(self, consumer: str) -> str:
        """Return an unused replay name. It is random because other nodes also generate names."""
        ledger = self.engine.ledger
        known = {each.name for each in ledger.removed_consumers.values()}
        while True:
            name = f"{consumer}{NAME_INFIX}{self.rng.randrange(16**4):04x}"
            if name not in known and ledger.consumer_id(name) is None:
                return name

    def _build_replay_preview(
        self, request: ReplayRequest, settings: ConsumerSettings
    ) -> dict[str, Any]:
        ledger = self.engine.ledger
        replay = ledger.build_unregistered_consumer(encode_consumer(settings))
        rate = settings.rate or DEFAULT_RATE
        has_messages = bool(replay.backlog)
        return {
            "consumer": replay.replay_of,
            "messages": replay.backlog,
            "bytes": replay.backlog_bytes,
            "text": settings.replay.text,
            "filtered": request.filtered,
            "meant": None,
            "rate": rate,
            "takes_s": replay.backlog / parse_rate_per_s(rate),
            "first": self._message_id(replay.watermark + 1) if has_messages else None,
            "first_us": self._read_accepted_time_us(replay.watermark + 1) if has_messages else None,
            "log_from_us": self._oldest_replayable_time_us,
            **self._replay_warnings_json(request, settings),
        }

    def _replay_warnings_json(
        self,
        request: ReplayRequest,
        settings: ConsumerSettings,
        text_match_positions: list[int] | None = None,
    ) -> dict[str, Any]:
        """Return JSON counts and warnings for the ways in which a replay can surprise an operator.

        It may send messages that the consumer never received before, and overwrite the effect of
        later messages that it leaves out.
        """
        ledger = self.engine.ledger
        consumer = ledger.consumers[get_consumer_id_or_raise(ledger, request.consumer)]
        counter = ReplayCounter(ledger, consumer, settings, text_match_positions)
        is_truncated = self._is_too_old_to_replay(request.since)
        risks = counter.side_effects(request.routes, is_truncated=is_truncated)
        has_effect = counter.total or risks.forgotten or risks.resent
        warnings = risks.format_warnings(request.consumer) if has_effect else []
        if not request.routes and (omitted := counter.omitted_routes()):
            warnings.append(former_routes_warning(request.consumer, omitted))
        if counter.total and _must_reach_present(request, settings) and not self._can_reach_present:
            warnings += [in_flight_warning(request.consumer)] if not consumer.paused else []
        if counter.total and settings.order != "none":
            others = [x.settings.name for x in ledger.replays_of(request.consumer) if x.backlog]
            warnings += [other_replays_warning(others)] if others else []
            warnings += queued_letter_warnings(consumer, ledger)
        if counter.total and (rate := consumer.settings.rate):
            warnings.append(added_rate_warning(request.consumer, rate, settings.rate or rate))
        return {
            "new": risks.new,
            "maybe_new": risks.maybe_new,
            "later": risks.later,
            "truncated": risks.is_truncated,
            "forgotten": risks.forgotten,
            "resent": risks.resent,
            "warnings": warnings,
        }

    def _is_too_old_to_replay(self, time_or_message_id: str | None) -> bool:
        """Return whether a time or message is older than every message that can be replayed."""
        ledger = self.engine.ledger
        if time_or_message_id is None or not ledger.last_position_too_old_to_replay:
            return False
        try:
            position = ledger.ids.position_for_id(time_or_message_id) or 0
        except ValueError:  # it is a time
            oldest_us = self._oldest_replayable_time_us or ledger.log_time_us
            return parse_iso_time_us(time_or_message_id) < oldest_us
        return position <= ledger.last_position_too_old_to_replay

    @property
    def _oldest_replayable_time_us(self) -> int | None:
        """The acceptance time of the oldest replayable message, or None if there is none."""
        ledger = self.engine.ledger
        first = ledger.last_position_too_old_to_replay + 1
        return self._read_accepted_time_us(first) if first <= ledger.last_position else None

    def _position_for_id_or_time(self, text: str) -> int:
        """Return the position of a message id, or the first position at or after a time."""
        ledger = self.engine.ledger
        try:
            position = ledger.ids.position_for_id(text)
        except ValueError:
            after_us = parse_iso_time_us(text)
            first = max(ledger.compactable_position, ledger.position_before_time(after_us)) + 1
            positions = range(first, ledger.last_position + 1)
            return first + bisect_left(positions, after_us, key=self._read_accepted_time_us)
        if position is None:
            raise ChangeRefusedError(ledger.ids.describe_foreign_id(text))
        return position

    def _read_accepted_time_us(self, position: int) -> int:
        """Read a message's acceptance time from the log, in microseconds since 1970."""
        journal = self.engine.journal
        index = self.engine.ledger.locate_message(Position(position)).index
        if index < journal.first_index:
            raise ChangeRefusedError(
                "that message is older than the first entry in this node's log; run the command against the leader"
            )
        try:
            command, _, _ = journal.entry(index)
        except CorruptEntryError as error:
            self.engine.repairs.on_corrupt_entry(error)
            raise ChangeRefusedError(
                "a log entry is corrupt and is being repaired from a peer; retry in a few seconds"
            ) from None
        return split_timestamp_and_command(command, len(REGULAR))[0]

    def _message_id(self, position: int) -> str:
        return self.engine.ledger.ids.id_for_position(Position(position))

    def describe_replays(self) -> dict[str, Any]:
        """Return JSON-ready descriptions of the current and the recently ended replays."""
        delivering = {progress.consumer: progress for progress in self.delivery_progress()}
        ledger = self.engine.ledger
        active = [each for each in ledger.consumers.values() if each.replay_of is not None]
        ended = [each for each in ledger.removed_consumers.values() if NAME_INFIX in each.name]
        return {
            "replays": [self._describe_replay(each, delivering.get(each.id)) for each in active],
            "ended": [
                {"name": each.name, "left": each.dropped, "ended_us": each.log_time_us}
                | ({"excluded": each.filtered} if each.filtered else {})
                for each in reversed(ended[-ENDED_LISTED_MAX:])
            ],
        }

    def _describe_replay(
        self, replay: Consumer, progress: DeliveryProgress | None
    ) -> dict[str, Any]:
        troubles = list(progress.troubles.values()) if progress is not None else []
        if progress is not None and (
            progress.breaker != "closed" or progress.held == AWAITS_BACKLOG
        ):
            troubles.append(progress.held)
        state = "done" if not replay.backlog else "paused" if replay.paused else "replaying"
        messages, per_s = replay.total_count - replay.skipped, progress.per_s if progress else 0.0
        # No time estimate with a filter: it may match few of the remaining messages.
        has_filter = replay.is_filtered or replay.filtered.count
        has_estimate = per_s and state == "replaying" and not has_filter
        return {
            "name": replay.settings.name,
            "consumer": replay.replay_of,
            "state": state,
            "messages": messages,
            "left": replay.backlog,
            "dead": self.engine.ledger.dead_letters.counts_by_state(replay.id)["dead"],
            "redelivering": self.engine.ledger.dead_letters.count_pending_by_recipient()[replay.id],
            "unconfirmed": self.engine.ledger.dead_letters.redirects(replay.id).unconfirmed_count,
            "rate": replay.settings.rate,
            "routes": replay.settings.routes,
            "text": replay.settings.replay.text,
            "filtered": bool(replay.settings.replay.filtered),
            "per_s": per_s,
            "ends_in_s": replay.backlog / per_s if has_estimate else None,
            "troubles": troubles,
        }


def _must_reach_present(request: ReplayRequest, replay: ConsumerSettings) -> bool:
    """Return whether the replay must also cover what the consumer gets until it has started."""
    is_partial = request.until is not None or request.text is not None or request.filtered
    return replay.order != "none" and not is_partial


def _validate_filter_text(text: str | None) -> str | None:
    """Return a filter's text; raise ValueError if it is not valid in a log command."""
    if text is not None:
        try:
            options.CONSUMER.option("replay.text").type.parse(text)
            is_short = len(msgspec.json.encode(text)) <= TEXT_MAX
        except ValueError:
            is_short = False
        if not is_short:
            # Without the text itself: the error is written to the node's log.
            raise ValueError(
                f"invalid text filter of {len(text):,} characters; expected one line of 1 to {TEXT_MAX - 2:,} printable characters"
            )
    return text

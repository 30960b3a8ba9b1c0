"""Handlers for ``/api/erase``: propose erasing messages, and report this node's progress.

``crowd.storage.erasure`` removes the content from the node's files once the entry is applied.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from msgspec import Meta

from crowd.admin.api.routing import AdminRequestError, json_response, route
from crowd.http.server.problems import BAD_CHANGE, NOT_FOUND
from crowd.ledger.erasures import ERASED_RANGES_MAX
from crowd.model.command import ERASE_BATCH_MAX, EraseMessages
from crowd.model.errors import ChangeRefusedError
from crowd.node.chain_routes import routes_with_copies_of

if TYPE_CHECKING:
    from crowd.admin.auth import AdminAuth
    from crowd.admin.ops.proposals import OperatorCommandProposer
    from crowd.http.server.response import Reply
    from crowd.model.message import Position
    from crowd.replica.engine import RaftEngine

_EXAMPLE: Final = '{"messages": ["5f0c21aa-00000000000004d2"]}'
_CONSUMERS_LISTED_MAX: Final = 20
"""Maximum consumers listed in the response as not having received an erased message."""


class EraseRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    messages: Annotated[list[str], Meta(min_length=1, max_length=ERASE_BATCH_MAX)]


def has_pending_erasure(engine: RaftEngine) -> bool:
    """Return whether erased content may still be in this node's log or dead-letter store."""
    letters = engine.letters
    # After a start or a snapshot, the dead-letter store is reconciled with the ledger in the background.
    is_reconciled = letters.has_all_payloads or letters.not_stored_locally_count > 0
    is_durable = letters.is_durable_through(engine.ledger.applied_index)
    is_deleting = engine.installer.in_progress is not None or engine.journal.has_segments_to_delete
    is_rewriting = bool(engine.eraser.entries_left_to_scan)
    return is_rewriting or is_deleting or not (is_reconciled and is_durable)


@dataclass(frozen=True)
class EraseApi:
    engine: RaftEngine
    commands: OperatorCommandProposer
    auth: AdminAuth

    @route("POST", "/api/erase", BAD_CHANGE)
    def erase_messages(self, request: Any) -> Reply:
        """Propose erasing messages. A 202 response means proposed, not yet committed."""
        ids = self.auth.read_json_body(request, EraseRequest, _EXAMPLE).messages
        positions = sorted({self._parse_message_id(each) for each in ids})
        ledger = self.engine.ledger
        if not ledger.erasures.can_record_more_erasures:
            raise ChangeRefusedError(
                f"the log holds {ERASED_RANGES_MAX:,} ranges of erased messages, which is the limit; "
                "retry once later traffic has let it be compacted"
            )
        messages = [
            {
                "id": ledger.ids.id_for_position(each),
                "waits_for": self._consumers_yet_to_receive(each),
            }
            for each in positions
        ]
        # A proposal replaces a pending one of the same name, so only identical ones may share it.
        request_id = self.commands.propose(
            f"erasure of {positions}", EraseMessages(tuple(positions))
        )
        return json_response(202, {
            "asked": "erase",
            "order": request_id.hex(),
            "messages": messages,
            "copied_to": sorted(routes_with_copies_of(positions, ledger)),
        })  # fmt: skip

    @route("GET", "/api/erase/<erasure>")
    def get_erasure_progress(self, _request: Any, erasure: str) -> Reply:
        """Report whether this node has applied an erase request, and how much is left to erase."""
        try:
            request_id = bytes.fromhex(erasure)
        except ValueError:
            detail = (
                "invalid erasure ID; expected the `order` field of the response to POST /api/erase"
            )
            raise AdminRequestError(NOT_FOUND, detail) from None
        is_applied = self.engine.ledger.has_applied_request(request_id)
        return json_response(200, {
            "heard": is_applied,
            "entries_left": self.engine.eraser.entries_left_to_scan,
            "done": is_applied and not has_pending_erasure(self.engine),
            "unreadable_entries": self.engine.eraser.skipped_corrupt_entry_count,
            "superseded_entries": self.engine.installer.has_superseded_entries,
            "full": not self.engine.ledger.erasures.can_record_more_erasures,
            "empty_members": self._members_that_never_received_data(),
        })  # fmt: skip

    def _members_that_never_received_data(self) -> list[str]:
        """Return the members that never received any data, and so have nothing to erase.

        Only a leader can know: they were added in its current term, and never connected to it.
        """
        engine = self.engine
        return [
            name
            for name, member in engine.ledger.members.items()
            if engine.raft.is_leader
            and not (
                member.is_voter
                or engine.membership.is_connected(name)
                or name in engine.peers.disconnected_at_s
            )
            and member.since >= engine.journal.first_index
            and engine.journal.term_at(member.since) == engine.raft.term
        ]

    def _parse_message_id(self, message_id: str) -> Position:
        ledger = self.engine.ledger
        try:
            position = ledger.ids.position_for_id(message_id)
        except ValueError:
            raise ChangeRefusedError(
                f"invalid message ID {message_id[:80]!a}; expected 8 hex digits, a hyphen and 16 hex digits"
            ) from None
        if position is None or not 0 < position <= ledger.last_position:
            raise ChangeRefusedError(f"message {message_id} does not exist in this cluster")
        return position

    def _consumers_yet_to_receive(self, position: Position) -> list[str]:
        """Return the first few names of consumers that will miss a message if it is erased now."""
        ledger = self.engine.ledger
        recipients = ledger.dead_letters.recipients_of(position)
        return [
            known.settings.name
            for known in ledger.consumers.values()
            if not ledger.is_settled(known.id, position)
            or ledger.dead_letters.has_undelivered(known.id, position)
            or known.id in recipients
        ][:_CONSUMERS_LISTED_MAX]

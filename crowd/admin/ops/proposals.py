"""Proposal of operators' commands, retried until applied or timed out.

Each command carries a random request id, and the ledger applies each id once, in log order.
Completion is detected by that id and not by the resulting state, because a concurrent command may
change the state again a moment later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.ledger.request_dedup import REQUEST_ID_BYTES
from crowd.model.command import IdempotentOperatorCommand, decode_command, encode_command
from crowd.model.errors import ChangeRefusedError, MalformedError

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Mapping

    from crowd.ledger import Consumer, Ledger
    from crowd.model.command import OperatorCommand
    from crowd.model.message import ConsumerId
    from crowd.replica.engine import RaftEngine

PROPOSAL_TIMEOUT_S: Final = 60.0
"""How long a command is retried. An election takes a few seconds. After a minute the operator has
retried or given up, and a change applied hours later would be a surprise.
"""

type RequestId = bytes


def require_cluster_bootstrapped(ledger: Ledger) -> None:
    if ledger.tag is None:
        raise ChangeRefusedError(
            "the cluster has not been bootstrapped yet; start its nodes and wait for a leader"
        )


class OperatorCommandProposer:
    """Proposes operators' commands to the log. Reactor thread only."""

    def __init__(self, engine: RaftEngine, now_s: Callable[[], float], rng: random.Random) -> None:
        self._engine = engine
        self.ledger = engine.ledger
        self._seconds = now_s
        self._rng = rng

    @property
    def consumers(self) -> Mapping[ConsumerId, Consumer]:
        """The consumers in the replicated state. Raises ChangeRefusedError before bootstrap."""
        require_cluster_bootstrapped(self.ledger)
        return self.ledger.consumers

    def log_time_us(self) -> int:
        """Return the present log time, which the last entry of an idle cluster does not show."""
        return self._engine.current_log_timestamp_us()

    def require_proposable(self, command: OperatorCommand) -> None:
        """Raise ChangeRefusedError if `command` is invalid, or a member would not understand it."""
        request = IdempotentOperatorCommand(bytes(REQUEST_ID_BYTES), command)
        try:
            decode_command(encode_command(request))
        except MalformedError as error:
            raise ChangeRefusedError(f"invalid command: {error}") from None
        if reason := self._engine.formats.rejection_reason(request):
            raise ChangeRefusedError(reason)

    def is_proposing(self, proposal_name: str) -> bool:
        """Return False once that proposal is applied, refused by the ledger or timed out."""
        return self._engine.housekeeper.is_proposing(proposal_name)

    def propose(
        self,
        proposal_name: str,
        command: OperatorCommand,
        is_redundant: Callable[[], bool] = lambda: False,
        *,
        is_checked: bool = False,
    ) -> RequestId:
        """Propose `command` until it is applied, `is_redundant` is true or it times out.

        Returns the request ID, for `Ledger.has_applied_request`. Replaces any pending proposal with
        the same `proposal_name`. Raises the errors of `require_proposable`. With `is_checked`, no consumer
        changes between the last call of `is_redundant` and the command.
        """
        request = IdempotentOperatorCommand(self._rng.randbytes(REQUEST_ID_BYTES), command)
        self.require_proposable(command)
        until_s = self._seconds() + PROPOSAL_TIMEOUT_S

        def done(ledger: Ledger) -> bool:
            return (
                ledger.has_applied_request(request.request_id)
                or self._seconds() >= until_s
                or is_redundant()
            )

        self._engine.housekeeper.propose_until(
            proposal_name, done, lambda: request, is_checked=is_checked
        )
        return request.request_id

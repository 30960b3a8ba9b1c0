"""Mutations of sender processes. See `tests.simulation.mutation` for the format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

REMOTE = "crowd/senders/remote.py"
TESTS = "tests/unit/senders/test_remote.py::"

SENDERS = (
    Mutation(
        "sender process ignores the lease", "a child writes nothing after the lease ends",
        "crowd/senders/child.py", "return self._clock.seconds() < self._lease_expires_s", "return True",
        profile="senders",
    ),
    Mutation(
        "sender process loses attempts", "the attempts of a child that exits are repeated", REMOTE,
        "self._fail(list(self._pending), _EXITED if was_ready else _NOT_STARTED)", "self._pending.clear()",
        profile="senders",
    ),
    Mutation(
        "sender process exit counts as not sent", "such attempts have an unknown outcome", REMOTE,
        "_EXITED if was_ready else _NOT_STARTED", "_NOT_STARTED",
        test=TESTS + "test_exit_gives_unknown_outcomes_and_later_attempts_wait_for_the_replacement",
    ),
    Mutation(
        "sender process lease is not renewed", "waiting attempts keep a lease", REMOTE,
        "if self.is_ready and self._pending:", "if False:",
        test=TESTS + "test_lease_is_renewed_while_an_attempt_waits",
    ),
    Mutation(
        "sender process overlaps a transfer", "a transfer waits for the children's lease",
        "crowd/replica/engine.py", "is_delegated = now_s < self.lease.delegated_until_s", "is_delegated = False",
        test="tests/unit/senders/test_lease.py::test_i4_transfer_waits_for_the_lease_of_sender_processes",
    ),
    Mutation(
        "sender process keeps an earlier term", "a new lease does not cover old attempts", REMOTE,
        "if is_leading else ():", "if False else ():",
        test=TESTS + "test_attempts_of_an_earlier_term_are_aborted_before_a_new_lease",
    ),
)  # fmt: skip

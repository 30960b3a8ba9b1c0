"""Calls from the Raft engine to the components that observe it, such as delivery and the admin API.

An exception inside the engine stops the node, because the log or the ledger may be inconsistent.
Observers change neither, except through proposals, so their exceptions are only logged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.logger import Logger

from crowd.model.errors import FatalError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_log = Logger()


def call_hooks(hooks: Iterable[Callable[..., None]], *args: object) -> None:
    """Call every hook, even if an earlier one raises. Only a FatalError propagates."""
    for hook in hooks:
        try:
            hook(*args)
        except FatalError:
            raise
        except Exception:  # noqa: BLE001  the engine's state is intact
            _log.failure("internal error in an observer of the Raft engine")

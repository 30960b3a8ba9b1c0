"""Starts and stops delivery as this node gains and loses leadership."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.delivery.dispatcher import Dispatcher
    from crowd.model.clock import Clock

CONFIG_SYNC_TIMEOUT_S: Final = 2.0
"""How long a new leader delays delivery until its configuration, proposed twice a second, commits."""

_AWAITS_OWN_FILE: Final = "the new leader is logging its configuration file"
_AWAITS_RESTORED_FILE: Final = "the restored cluster has not accepted its configuration file"


@dataclass(eq=False)
class DeliveryStarter:
    """Delays a new leader's deliveries until its configuration file is in the log.

    An address may have changed while the cluster was down. The delay is limited to
    `CONFIG_SYNC_TIMEOUT_S`, because the log may be full or a member too old for those settings.
    It is unlimited while a restored cluster waits for a file (`crowd.node.restored_node`).
    """

    _clock: Clock
    _dispatcher: Dispatcher
    _is_file_applied: Callable[[], bool]
    _is_held: Callable[[], bool]
    _is_leader: bool = False

    def on_leadership_changed(self, is_leader: bool) -> None:  # noqa: FBT001  the engine's hook
        self._is_leader = is_leader
        if is_leader:
            self._clock.callLater(CONFIG_SYNC_TIMEOUT_S, self._start_if_leader)
            self._dispatcher.delay_delivery(_AWAITS_OWN_FILE)
            self.on_entries_applied()
        else:
            self._dispatcher.stop_delivering()

    def on_entries_applied(self) -> None:
        if self._is_leader and self._is_file_applied() and not self._is_held():
            self._dispatcher.start_delivering()

    def _start_if_leader(self, *, was_held: bool = False) -> None:
        if not self._is_leader:
            return
        is_held = self._is_held()
        if is_held or was_held:  # the file that ends a hold also needs time to commit
            self._dispatcher.delay_delivery(_AWAITS_RESTORED_FILE if is_held else _AWAITS_OWN_FILE)
            self._clock.callLater(
                CONFIG_SYNC_TIMEOUT_S, partial(self._start_if_leader, was_held=is_held)
            )
        else:
            self._dispatcher.start_delivering()

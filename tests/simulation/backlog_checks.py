"""The invariant that no file discards a backlog, whatever its node has been through."""

from __future__ import annotations

from crowd.node.recent_positions import RECENT_S
from tests.simulation.check import Check
from tests.simulation.files import load


class FilesKeepBacklogs(Check):
    """A node objects to a first ``transform`` while a message stays pending. Each process is asked once."""

    def __init__(self, checks):
        super().__init__(checks)
        self._oldest, self._logged_by, self._asked = {}, {}, set()

    def polled(self, process):
        config, ledger = getattr(process, "config", None), process.engine.ledger
        if config is None or process in self._asked or not config.is_file_applied():
            return
        edition = process.editions[-1]
        name = list(edition.consumers)[-1]
        if (consumer := ledger.consumer_id(name)) is None:
            return
        now_s = process.engine.clock.seconds()
        for position in ledger.pending_positions(consumer, 0, 1):
            age_s = now_s - self._oldest.setdefault((process, position), now_s)
            # A lagging node sees it late, but its log shows the age.
            age_us = ledger.log_time_us - self._logged_by.setdefault(position, ledger.log_time_us)
            if max(age_s, age_us / 1e6) > RECENT_S:
                self._asked.add(process)
                edited = load(edition.text() + '\ntransform.no = "json:/no"', process.name)
                if not any("has a backlog" in x.cause for x in config.objections_to(edited)):
                    self.fail(
                        f"{process.name} would let a file omit fields of {position} for {name}"
                    )

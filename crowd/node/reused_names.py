"""Detects a new sender that would inherit another one's provider IDs. No I/O.

    1. The producer shop sends event 7, and is then renamed to legacy.
    2. Another sender gets the name shop. IDs are scoped to the name, so its event 7 would be dropped.

`crowd.node.withheld_file` refuses step 2 until those IDs have expired, also if that sender had another
name before. If the old credential is revoked instead, step 2 looks like replacing a leaked key, which
nothing may delay. A reload then only warns.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.credentials import credentials_of
from crowd.ledger.producer_names import grouped

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger


class ReusedName(NamedTuple):
    path: str
    name: str
    other: str
    """The other name of either credential; empty if an earlier edit revoked the former one."""

    def __str__(self) -> str:
        return (
            f"producer {self.name} has a new credential on {self.path}, and its events count as duplicates "
            f"if they repeat an ID of the former {self.name}"
        )


def find_reused_names(config: Configuration, ledger: Ledger) -> Iterator[ReusedName]:
    policies = [each for each in config.policies if each.idempotency != "header"]
    if not policies or config.file_hash in ledger.revisions.history:
        return
    logged, former = ledger.producer_names.credentials_by_name(), ledger.producer_names.former
    expired_us = ledger.log_time_us - ledger.idempotency.limits.window_us
    current = {*credentials_of(config.policies)}
    lost = {x: name for name, each in logged.items() for x in each if (x, name) not in current}
    for policy in policies:
        names = dict(credentials_of([policy]))
        for name, own in grouped((y, x) for x, y in names.items()).items():
            is_recent = name in former and former[name].since_us > expired_us
            earlier = {*logged.get(name, ()), *(former[name].fingerprints if is_recent else ())}
            renamed_to = min((names[each] for each in earlier if each in names), default="")
            if earlier and (moved := sorted(lost.keys() & own - earlier)):
                yield ReusedName(policy.path, name, lost[moved[0]])
            elif earlier and earlier.isdisjoint(own) and (renamed_to or name not in logged):
                yield ReusedName(policy.path, name, renamed_to)


def reused_name_warnings(config: Configuration, ledger: Ledger) -> list[str]:
    found = find_reused_names(config, ledger)
    return [f"{each}; if it is another sender, give it another name" for each in found]

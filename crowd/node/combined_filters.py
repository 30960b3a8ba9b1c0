"""Detects an edit that leaves a producer's messages to a table which is not in force. No I/O.

    1. `crm` and `billing` both select the producer `acme`.
    2. One operator takes it from `crm`.
    3. Another takes it from `billing`, in a file that missed the first edit.

Both files deliver its messages. But only edited tables apply, so together they would deliver none.
`crowd.node.withheld_file` refuses the second file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.destinations import is_void
from crowd.ledger.abandoned_producers import may_receive_from
from crowd.ledger.producer_names import producer_conditions
from crowd.ledger.revisions import consumer_label
from crowd.node.config_edits import edited_tables
from crowd.node.route_edits import route_shapes
from crowd.node.unreceived_producers import find_unreceived

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests
    from crowd.node.unreceived_producers import ProducerOnRoute


class OutdatedSelection(NamedTuple):
    consumer: str
    """The one that selects `producer` only in the file."""
    producer: ProducerOnRoute


def find_outdated_selections(
    config: Configuration, ledger: Ledger, since_logged: Sequence[FileDigests]
) -> Iterator[OutdatedSelection]:
    """Yield each producer that has a consumer in the cluster and in `config`, but none in their combination."""
    labels, own = edited_tables(since_logged), config.consumer_settings
    in_force = {each.settings.name: each.settings for each in ledger.non_replay_consumers()}
    edited = {x.name: x for x in own if consumer_label(x.name) in labels}
    outdated = [x for x in own if x.name not in edited and in_force.get(x.name) != x]
    if not (outdated and any(map(producer_conditions, edited.values()))):
        return
    shapes = route_shapes(config)
    before, after = (
        find_unreceived([x for x in each.values() if not is_void(x)], shapes)
        for each in (in_force, in_force | edited)
    )
    for name, path in sorted(after.keys() - before.keys()):
        subscribers = (x for x in outdated if path in (x.routes or [path]) and not is_void(x))
        if table := next((x for x in subscribers if may_receive_from(x, name)), None):
            yield OutdatedSelection(table.name, (name, path))

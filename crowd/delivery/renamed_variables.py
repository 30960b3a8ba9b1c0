"""Keeps a message whose route lacks a path variable that a ``transform`` reads, after a rename.

    1. An edit renames /shops/<shop> to /stores/<store>, and the selector to ``path:store``.
    2. The messages of the old route have no such value. Omitting it would silently lose a field.

They become dead letters. On a route for which the table was written, an absent value is still omitted.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING

from crowd.config.selector_uses import consumer_selectors
from crowd.model.errors import MalformedMessageError
from crowd.model.message_view import MessageView
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import Message


def _variables_of(settings: ConsumerSettings) -> list[str]:
    selectors = (each for key, each in consumer_selectors(settings) if key == "transform")
    return sorted({each.name for each in selectors if each.source == "path"})


def _may_be_renamed(variable: str, path: str, used: Collection[str]) -> bool:
    names = parse_route_pattern(path).names
    return variable not in names and bool(names.difference(used))


def renamed_variable_notes(old_paths: Collection[str], config: Configuration) -> Iterator[str]:
    shapes = {
        parse_route_pattern(each.path).shape for each in (*config.routes, *config.pass_through)
    }
    removed = [each for each in old_paths if parse_route_pattern(each).shape not in shapes]
    for settings in config.consumer_settings:
        used = _variables_of(settings)
        for path, name in product(removed, used):
            if _may_be_renamed(name, path, used):
                yield (
                    f"the transform of consumer {settings.name} reads path:{name}, so any messages that it "
                    f"still gets of {path} become dead letters; keep that route until they are delivered, "
                    "with the variable's new name if it has one"
                )
                break


class TransformVariables:
    def __init__(self, settings: ConsumerSettings, ledger: LedgerQueries) -> None:
        self._consumer, self._ledger = settings.replay.of or settings.name, ledger
        self._names = _variables_of(settings)

    def require_in(self, message: Message) -> None:
        """Raise MalformedMessageError if the message may have a variable under an earlier name."""
        for name in self._names:
            route = MessageView.from_message(message).route_for_variable(name)
            if route and _may_be_renamed(name, route, self._names) and self._is_former(route, name):
                raise MalformedMessageError(
                    f"the transform reads path:{name}, which the former route {route} lacks. Add that "
                    "route to the file and the consumer again, with the variable's new name if it has "
                    "one, and replay this"
                )

    def _is_former(self, path: str, variable: str) -> bool:
        ledger = self._ledger
        if (consumer := ledger.consumer_id(self._consumer)) is None:
            return False
        table, route = ledger.consumers[consumer].definition, ledger.route_bitmask_for_paths([path])
        if path in table.routes or not (table.routes or ledger.promises.files):
            return False
        storing = {node: x.stored for node, x in ledger.promises.files.items() if x.stored & route}
        if not (
            table.routes or all(ledger.revisions.differing_tables(x, [table]) for x in storing)
        ):
            return False
        # A file that has both routes shows that neither replaces the other.
        with_variable = (
            x.id for p, x in ledger.routes.items() if variable in parse_route_pattern(p).names
        )
        return not any(mask >> each & 1 for each in with_variable for mask in storing.values())

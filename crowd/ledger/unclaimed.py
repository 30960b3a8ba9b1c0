"""Routes and consumers that do not fit together: messages that nobody gets, and consumers that wait in vain.

Decides which they are, and the sentence that tells people, which is the same wherever it is said.

     1. three nodes have the route /old, whose messages `crm` takes
     2. a reads a file in which both say /new: from here on `crm` takes /new alone
     3. b and c still accept messages on /old, and nobody gets them: they say that no consumer takes /old
     4. b and c read the new file, too. For an hour all nodes say that messages came on /old, and how `crm` gets them
"""

from __future__ import annotations

from functools import reduce
from operator import attrgetter, or_
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence

    from crowd.ledger.questions import Questions
    from crowd.model.definition import ConsumerDefinition, RouteDefinition

NAMED_MOST: Final = 3
"""Routes or consumers that a sentence names: it stays one line."""

LATELY_US: Final = 3600 * 1_000_000
"""So long messages that nobody gets are told of once their route is in no file. On a quiet cluster it is longer."""


class LooseEnd(NamedTuple):
    """What does not fit together: ``title`` in a few words, ``why`` in a sentence, and what to ``do``.

    A warning about one ``consumer`` has a ``kind``, which is its label in the metrics.
    """

    title: str
    why: str
    do: str
    kind: str = ""
    consumer: str = ""

    @property
    def sentence(self) -> str:
        """All of it that a line needs."""
        return f"{self.why}: {self.do}"


def loose_ends(ledger: Questions, routes: Sequence[RouteDefinition]) -> Iterator[LooseEnd]:
    """Yield what does not fit together in a cluster, by a node whose file has these `routes`."""
    consumers = [each.definition for each in ledger.consumers.values() if each.replay_of is None]
    if paths := unclaimed(routes, consumers):
        yield _untaken(paths)
    served = {route.path for route in routes}
    if paths := passed_by(ledger, served):
        yield LooseEnd(
            "Messages came that no consumer takes",
            f"messages of {first_of(paths)} came lately, and no consumer takes them",
            f"`crowd replay CONSUMER --route {paths[0]}` gives a consumer those that are still there",
        )
    lacking = {each.name: sorted({*each.routes} - served) for each in consumers}
    if waiting := [name for name, paths in lacking.items() if paths]:
        yield in_vain(waiting, sorted(set().union(*lacking.values())))


def in_vain(consumers: Sequence[str], paths: Sequence[str]) -> LooseEnd:
    """Return what people are told of `consumers` that wait for the messages of `paths`, which a node's file lacks."""
    who = (
        f"consumer {first_of(consumers)} waits"
        if len(consumers) == 1
        else f"consumers {first_of(consumers)} wait"
    )
    return LooseEnd(
        "A consumer waits for a route that is not there",
        f"{who} for messages of {first_of(paths)}, which the node's file does not have",
        "add the route to the nodes' files, or take it out of the consumer's `routes`",
    )


def passed_by(ledger: Questions, served: Container[str]) -> list[str]:
    """Return the paths, none of those `served`, whose messages came lately and are no consumer's.

    As far as that is certain: what came before a consumer's routes were changed, or one was removed, may have been its.
    A replay that has ended is one that was removed, so what it brought is told of no more.
    """
    consumers = [each for each in ledger.consumers.values() if each.replay_of is None]
    taken = reduce(or_, (consumer.routes for consumer in consumers), 0)
    masks = {
        path: 1 << route.id
        for path, route in ledger.routes.items()
        if path not in served and not taken >> route.id & 1
    }
    if not masks:
        return []
    after = max(
        ledger.position_before(ledger.log_time_us - LATELY_US),
        *(consumer.routes_changed_after for consumer in consumers),
        *(Position(ledger.position_from(gone.index, 0) - 1) for gone in ledger.gone.values()),
    )
    count = ledger.count_through
    return [path for path, mask in masks.items() if count(ledger.tip, mask) > count(after, mask)]


def unclaimed(
    routes: Iterable[RouteDefinition], consumers: Iterable[ConsumerDefinition]
) -> list[str]:
    """Return the paths of those `routes` that take messages for none of the `consumers`."""
    taken: set[str] = set()
    for consumer in consumers:
        if not consumer.routes:  # it takes all
            return []
        taken.update(consumer.routes)
    return [route.path for route in routes if route.methods and route.path not in taken]


def sentence_of(paths: Sequence[str]) -> str:
    """Return what people are told of unclaimed routes; nothing where there is none."""
    return _untaken(paths).sentence if paths else ""


def _untaken(paths: Sequence[str]) -> LooseEnd:
    return LooseEnd(
        "Nobody gets the messages of some routes",
        f"no consumer takes the messages of {first_of(paths)}, so nobody gets them",
        'add a [[consumer]], with from = "beginning" for those that are there already',
    )


def first_of(names: Sequence[str]) -> str:
    """Return the first few names, and how many more there are."""
    more = len(names) - NAMED_MOST
    return ", ".join(names[:NAMED_MOST]) + (f" and {more} more" if more > 0 else "")


def left_behind(ledger: Questions, definition: ConsumerDefinition) -> int:
    """Return how many messages a consumer that is new would begin behind, and no other one has had.

    Those that left the log do not count. Costs some milliseconds at most.
    """
    start, rest, count = ledger.start_of(definition.from_), ledger.mask_of(definition.routes), 0
    for other in sorted(ledger.consumers.values(), key=attrgetter("from_position")):
        if other.from_position < start and (had := rest & other.routes):
            count += ledger.count_through(other.from_position, had)
            rest ^= had
    return count + ledger.count_through(start, rest)

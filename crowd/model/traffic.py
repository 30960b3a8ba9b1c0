"""Response counts and rejected requests, as a process that serves producers reports them. No I/O.

A route is named by its pattern, never by a request's path, so the number of counters is limited by
the configuration. `NO_ROUTE` stands for all requests that matched none.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from crowd.model.struct import Amount, CborStruct

NO_ROUTE: Final = ""

SAMPLES_PER_CAUSE: Final = 20
"""Rejected requests kept per route and problem type, so that a flood cannot evict other causes."""

type Outcome = Literal["accepted", "rejected", "proxied", "other"]
"""What became of a request.

- ``accepted``: it was stored, whatever status a waiting client then got.
- ``proxied``: it was sent to an upstream, which may have failed.
- ``rejected``: crowd responded with an error, and did neither.
- ``other``: a CORS preflight, a webhook handshake or a status query.
"""


class ResponseCount(CborStruct, frozen=True):
    """A number of alike responses. ``problem`` is empty unless they are crowd's own errors.

    ``is_noise`` marks rejections that scanners cause all the time. They raise no alert, unless
    `crowd.node.known_senders` attributes them to a sender.
    """

    route: str
    status: Amount
    outcome: Outcome
    problem: str
    is_noise: bool
    count: Amount


class RejectedRequest(msgspec.Struct, frozen=True, gc=False):
    """A rejected request, without its query, headers and body.

    ``title`` is crowd's constant wording. ``path`` and ``detail`` may quote the client, so showing
    them needs the admin token.
    """

    at_us: int
    route: str
    client: str
    method: str
    path: str
    status: int
    problem: str
    title: str
    detail: str
    is_noise: bool
    lacks_credential: bool = False


class BulkSelection(msgspec.Struct, frozen=True):
    """Whether a route's ``bulk`` split an admitted request. `selector` is "" for ``bulk = true``."""

    route: str
    selector: str
    is_found: bool


class TrafficReport(msgspec.Struct, frozen=True):
    """One process's responses since its previous report, and a sample of the rejections.

    ``senders`` is a sample of the other responses: route, outcome and client address.
    """

    counts: tuple[ResponseCount, ...]
    rejected: tuple[RejectedRequest, ...]
    senders: tuple[tuple[str, Outcome, str], ...] = ()
    bulk_selections: tuple[BulkSelection, ...] = ()

"""Generator of keyed requests: single messages, bulk requests, CloudEvents and webhooks.

A key is scoped to its route and credential. Some requests reuse another request's key, and some use
the same key text in another scope. `tests.simulation.producers` sends them through crowd's real
admission checks.

The attempt's token goes in a header, so that retries have the same method, target and body and
count as the same request.
"""

from __future__ import annotations

import hashlib

import msgspec

from crowd.config import options
from crowd.config.policy import AdmissionPolicy, ApiKeyPolicy
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.route_admission import AdmissionChecksByRoute
from tests.simulation.front import ROUTE
from tests.simulation.manners import KEYS

OPEN = ("/orders", "/leads")
SHOP, EVENTS = "/shop", "/events"
KEYED_ROUTES = (SHOP, EVENTS)
"""Routes added in runs with keys. The first requires a credential."""
BY_BODY, BY_HEADER = "/hooks/<shop>", "/feed"
PROVIDER_ROUTES = (BY_BODY, BY_HEADER)
"""Routes that deduplicate by a provider's id, added in the ``ids`` profile."""
CREDENTIALS = ("till", "crawler")
CLIENTS = ("", "ada", "bob", "session=cy", "session=di")
"""Clients of an API behind an open route. Cookies identify one only where the response is returned."""
GROUP_MAX = 9
"""Maximum messages in a bulk request, just below the batch limit in `tests.simulation.sizes`."""
REUSED = 0.12
"""Fraction of keys that are reused with a different request."""
ELSEWHERE = 0.12
"""Fraction of keys whose text is also used in another scope."""
EVENT_AGAIN = 0.3
TRY = b"X-Try"

API_KEYS = tuple(
    ApiKeyPolicy(name, (hashlib.sha256(name.encode()).hexdigest(),)) for name in CREDENTIALS
)
POLICIES = (
    AdmissionPolicy(SHOP, methods=("POST",), keys=API_KEYS, key_from=("bearer",), many=True),
    AdmissionPolicy(
        BY_BODY, keys=API_KEYS, key_from=("bearer",), many=True, idempotency=("json:/id",)
    ),
    AdmissionPolicy(BY_HEADER, many=True, idempotency=("header:x-event-id",)),
    AdmissionPolicy(EVENTS, methods=("POST",), many=True, idempotency="event"),
)


def routes(key_plan):
    """Return the routes that a run needs for its keyed requests."""
    if key_plan is None:
        return ()
    return (*KEYED_ROUTES, *PROVIDER_ROUTES) if key_plan.provider_ids else KEYED_ROUTES


def route_options(path):
    """Return the replicated options of a route, which raise the log format for provider ids."""
    return tuple(
        (options.PROVIDER_ID.name, msgspec.json.encode(policy.idempotency_selectors).decode())
        for policy in POLICIES
        if policy.path == path and policy.idempotency_selectors
    )


def admissions(wall_us, seconds):
    """Return the admission checks of the keyed routes."""
    return AdmissionChecksByRoute(
        {policy.path: RouteAdmissionChecker(policy) for policy in POLICIES}, wall_us, seconds
    )


class Named(msgspec.Struct, frozen=True):
    """A key that covers `count` messages from offset `place`. `request` None matches any."""

    place: int
    count: int
    name: tuple
    request: tuple | None


class Posting(msgspec.Struct, frozen=True):
    """A request that is identical on every retry. `bodies` has one item per message."""

    path: str
    target: bytes
    headers: tuple[tuple[bytes, bytes], ...]
    body: bytes
    bodies: tuple[bytes, ...]
    is_group: bool = False
    keys: tuple[Named, ...] = ()


class Postings:
    """Generates random requests."""

    def __init__(self, chance, groups, *, front=False, provider_ids=False):
        """`groups` is the fraction of bulk requests."""
        self._rng = chance
        self._groups = groups
        self._front = front
        self._provider_ids = provider_ids
        self._known = []
        """The keys generated so far, as (path, credential, text)."""
        self._keyed = []
        """The requests that have a key."""
        self._events = 0

    def draw(self, number, host, body_bytes):
        """Return the next request; `number` makes its content unique."""
        chance = self._rng
        many = chance.random() < self._groups
        count = chance.randrange(1, GROUP_MAX + 1) if many else 1
        if self._provider_ids and chance.random() < 0.8:
            return self._webhook(number, host, count, is_group=many)
        if chance.random() < 0.25:
            return self._event(number, host, count, is_group=many)
        if self._keyed and chance.random() < REUSED / 3:
            return _elsewhere(chance.choice(self._keyed[-12:]), number)
        path = SHOP if many else chance.choice((*OPEN, SHOP))
        credential = chance.choice(CREDENTIALS) if path == SHOP else ""
        if self._front and path != SHOP:
            credential = chance.choice(CLIENTS if path == ROUTE else CLIENTS[:-2])
        has_key = not many or chance.random() < 0.7
        text = ""
        if has_key:
            path, credential, text = self._key(number, path, credential, may_move=not many)
        headers = [host, (b"X-Key", b"%d" % (number % KEYS))]
        if credential.startswith("session="):
            headers.append((b"Cookie", credential.encode()))
        elif credential:
            headers.append((b"Authorization", b"Bearer " + credential.encode()))
        if has_key:
            quoted = b'"%b"' if number % 2 else b"%b"
            headers.append((b"Idempotency-Key", quoted % text.encode()))
        bodies = tuple(_body(number, place, body_bytes // count) for place in range(count))
        body = b"\n".join(bodies)
        if many:
            headers.append((b"Content-Type", b"application/x-ndjson"))
        target = f"{path}?{number % 3}".encode()
        keys = ()
        if has_key:
            name = path, credential, text
            keys = (Named(0, count, name, (target, body)),)
        posting = Posting(path, target, tuple(headers), body, bodies, many, keys)
        if has_key:
            self._keyed.append(posting)
        return posting

    def _key(self, number, path, credential, *, may_move):
        """Return (path, credential, text): a new key, a reused key, or a reused text."""
        chance, text = self._rng, f"key-{number}"
        drawn = chance.random()
        if self._known and drawn < REUSED + ELSEWHERE:
            known = chance.choice(self._known[-12:])
            if drawn >= REUSED:
                text = known[2]
            elif known[0] == SHOP or may_move:
                path, credential, text = known
        self._known.append((path, credential, text))
        return path, credential, text

    def _event(self, number, host, count, *, is_group):
        """Return a request of CloudEvents, which are their own keys; some are duplicates."""
        chance = self._rng
        names = []
        for _ in range(count):
            if not self._events or chance.random() >= EVENT_AGAIN:
                self._events += 1
                names.append(self._events)
            else:
                names.append(chance.randrange(max(1, self._events - 20), self._events + 1))
        bodies = tuple(
            b'{"source": "/till-%d", "id": "%d", "key": %d, "text": "%d"}'
            % (*divmod(name, 5), name % KEYS, number)
            for name in names
        )
        kind = b"application/cloudevents+json"
        body = bodies[0]
        if is_group:
            kind, body = b"application/cloudevents-batch+json", b"[%b]" % b", ".join(bodies)
        keys = tuple(Named(place, 1, (EVENTS, "", name), None) for place, name in enumerate(names))
        headers = (host, (b"Content-Type", kind))
        return Posting(EVENTS, EVENTS.encode(), headers, body, bodies, is_group, keys)

    def _webhook(self, number, host, count, *, is_group):
        """Return a provider's request. Ids recur across shops and producers, always with a new body.

        Some messages lack the id, and some requests also have a reused Idempotency-Key.
        """
        chance = self._rng
        ids = [
            None if chance.random() < 0.15 else number // 8 + chance.randrange(3)
            for _ in range(count)
        ]
        headers = [host, (b"X-Key", b"%d" % (number % KEYS))]
        if chance.random() < 0.3:
            route = path = BY_HEADER
            names = [
                None if ids[0] is None else (path, ids[0], place, count) for place in range(count)
            ]
            headers.append((b"X-Event-Id", b"" if ids[0] is None else b"%d" % ids[0]))
        else:
            route, path = BY_BODY, f"/hooks/{chance.choice('ab')}"
            credential = chance.choice(CREDENTIALS)
            names = [None if each is None else (path, credential, each) for each in ids]
            headers.append((b"Authorization", b"Bearer " + credential.encode()))
        if None not in names and chance.random() < 0.3:
            headers.append((b"Idempotency-Key", b"reused"))
        if is_group:
            headers.append((b"Content-Type", b"application/x-ndjson"))
        bodies = tuple(
            b'{"id": %b, "key": %d, "attempt": "%d.%d"}'
            % (msgspec.json.encode(each), number % KEYS, number, place)
            for place, each in enumerate(ids)
        )
        keys = tuple(Named(place, 1, name, None) for place, name in enumerate(names) if name)
        target = f"{path}?{number}".encode()
        return Posting(route, target, tuple(headers), b"\n".join(bodies), bodies, is_group, keys)


def _elsewhere(posting, number):
    """Return the same request with another target."""
    target = f"{posting.path}?else-{number}".encode()
    (named,) = posting.keys
    named = msgspec.structs.replace(named, request=(target, posting.body))
    return msgspec.structs.replace(posting, target=target, keys=(named,))


def _body(number, place, size):
    text = b"%d.%d " % (number, place) * (1 + size // 8)
    return b'{"key": %d, "text": "%b"}' % ((number + place) % KEYS, text)

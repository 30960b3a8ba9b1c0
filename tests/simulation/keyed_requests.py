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
from tests.simulation.consumer_settings import KEYS
from tests.simulation.waiting_clients import ROUTE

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
BULK_MAX = 9
"""Maximum messages in a bulk request, just below the batch limit in `tests.simulation.sizes`."""
REUSED = 0.12
"""Fraction of keys that are reused with a different request."""
ELSEWHERE = 0.12
"""Fraction of keys whose text is also used in another scope."""
EVENT_AGAIN = 0.3
ATTEMPT_HEADER = b"X-Try"

API_KEYS = tuple(
    ApiKeyPolicy(name, tuple(hashlib.sha256(x.encode()).hexdigest() for x in (name, f"{name}-2")))
    for name in CREDENTIALS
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


def admissions(wall_us, seconds, policies=POLICIES):
    """Return the admission checks of the keyed routes."""
    return AdmissionChecksByRoute(
        {policy.path: RouteAdmissionChecker(policy) for policy in policies}, wall_us, seconds
    )


class KeySpan(msgspec.Struct, frozen=True):
    """A key that covers `count` messages from offset `offset`. `request` None matches any."""

    offset: int
    count: int
    name: tuple
    request: tuple | None


class RequestSpec(msgspec.Struct, frozen=True):
    """A request that is identical on every retry. `bodies` has one item per message."""

    path: str
    target: bytes
    headers: tuple[tuple[bytes, bytes], ...]
    body: bytes
    bodies: tuple[bytes, ...]
    is_bulk: bool = False
    keys: tuple[KeySpan, ...] = ()


class RequestGenerator:
    """Generates random requests."""

    def __init__(self, rng, bulk_share, *, relays=False, provider_ids=False, users=False):
        """`bulk_share` is the fraction of bulk requests. With `users`, some repeat another's."""
        self._users = users
        self._rng = rng
        self._bulk_share = bulk_share
        self._relays = relays
        self._provider_ids = provider_ids
        self._known = []
        """The keys generated so far, as (path, credential, text)."""
        self._keyed = []
        """The requests that have a key."""
        self._events = 0

    def draw(self, number, host, body_bytes):
        """Return the next request; `number` makes its content unique."""
        rng = self._rng
        many = rng.random() < self._bulk_share
        count = rng.randrange(1, BULK_MAX + 1) if many else 1
        if self._provider_ids and rng.random() < 0.8:
            return self._webhook(number, host, count, is_bulk=many)
        if rng.random() < 0.25:
            return self._event(number, host, count, is_bulk=many)
        if self._keyed and rng.random() < REUSED / 3:
            return _elsewhere(rng.choice(self._keyed[-12:]), number)
        if self._users and self._keyed and rng.random() < REUSED:
            return _from_another_user(rng.choice(self._keyed[-12:]), number)
        path = SHOP if many else rng.choice((*OPEN, SHOP))
        credential = rng.choice(CREDENTIALS) if path == SHOP else ""
        if self._relays and path != SHOP:
            credential = rng.choice(CLIENTS if path == ROUTE else CLIENTS[:-2])
        has_key = not many or rng.random() < 0.7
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
        bodies = tuple(_body(number, offset, body_bytes // count) for offset in range(count))
        body = b"\n".join(bodies)
        if many:
            headers.append((b"Content-Type", b"application/x-ndjson"))
        target = f"{path}?{number % 3}".encode()
        keys = ()
        if has_key:
            name = path, credential, text
            keys = (KeySpan(0, count, name, (target, body)),)
        spec = RequestSpec(path, target, tuple(headers), body, bodies, many, keys)
        if has_key:
            self._keyed.append(spec)
        return spec

    def _key(self, number, path, credential, *, may_move):
        """Return (path, credential, text): a new key, a reused key, or a reused text."""
        rng, text = self._rng, f"key-{number}"
        drawn = rng.random()
        if self._known and drawn < REUSED + ELSEWHERE:
            known = rng.choice(self._known[-12:])
            if drawn >= REUSED:
                text = known[2]
            elif known[0] == SHOP or may_move:
                path, credential, text = known
        self._known.append((path, credential, text))
        return path, credential, text

    def _event(self, number, host, count, *, is_bulk):
        """Return a request of CloudEvents, which are their own keys; some are duplicates."""
        rng = self._rng
        names = []
        for _ in range(count):
            if not self._events or rng.random() >= EVENT_AGAIN:
                self._events += 1
                names.append(self._events)
            else:
                names.append(rng.randrange(max(1, self._events - 20), self._events + 1))
        bodies = tuple(
            b'{"source": "/till-%d", "id": "%d", "key": %d, "text": "%d"}'
            % (*divmod(name, 5), name % KEYS, number)
            for name in names
        )
        kind = b"application/cloudevents+json"
        body = bodies[0]
        if is_bulk:
            kind, body = b"application/cloudevents-batch+json", b"[%b]" % b", ".join(bodies)
        keys = tuple(
            KeySpan(offset, 1, (EVENTS, "", name), None) for offset, name in enumerate(names)
        )
        headers = (host, (b"Content-Type", kind))
        return RequestSpec(EVENTS, EVENTS.encode(), headers, body, bodies, is_bulk, keys)

    def _webhook(self, number, host, count, *, is_bulk):
        """Return a provider's request. Ids recur across shops and producers, always with a new body.

        Some messages lack the id, and some requests also have a reused Idempotency-Key.
        """
        rng = self._rng
        ids = [
            None if rng.random() < 0.15 else number // 8 + rng.randrange(3) for _ in range(count)
        ]
        headers = [host, (b"X-Key", b"%d" % (number % KEYS))]
        if rng.random() < 0.3:
            route = path = BY_HEADER
            names = [
                None if ids[0] is None else (path, ids[0], offset, count) for offset in range(count)
            ]
            headers.append((b"X-Event-Id", b"" if ids[0] is None else b"%d" % ids[0]))
        else:
            route, path = BY_BODY, f"/hooks/{rng.choice('ab')}"
            credential = rng.choice(CREDENTIALS)
            if self._users and number % 3 == 0:
                credential += "-2"  # another sender under the same name
            names = [None if each is None else (path, credential, each) for each in ids]
            headers.append((b"Authorization", b"Bearer " + credential.encode()))
        if None not in names and rng.random() < 0.3:
            headers.append((b"Idempotency-Key", b"reused"))
        if is_bulk:
            headers.append((b"Content-Type", b"application/x-ndjson"))
        bodies = tuple(
            b'{"id": %b, "key": %d, "attempt": "%d.%d"}'
            % (msgspec.json.encode(each), number % KEYS, number, offset)
            for offset, each in enumerate(ids)
        )
        keys = tuple(KeySpan(offset, 1, name, None) for offset, name in enumerate(names) if name)
        target = f"{path}?{number}".encode()
        return RequestSpec(route, target, tuple(headers), b"\n".join(bodies), bodies, is_bulk, keys)


def _elsewhere(spec, number):
    """Return the same request with another target."""
    target = f"{spec.path}?else-{number}".encode()
    (key_span,) = spec.keys
    key_span = msgspec.structs.replace(key_span, request=(target, spec.body))
    return msgspec.structs.replace(spec, target=target, keys=(key_span,))


def _from_another_user(spec, number):
    """Return the same request with a header that names another user."""
    user = (b"X-User-Id", b"X-Mandant", b"Host")[number % 3], b"user-%d" % number
    others = (header for header in spec.headers if header[0] != user[0])
    (key_span,) = spec.keys
    key_span = msgspec.structs.replace(key_span, request=(*key_span.request, user))
    return msgspec.structs.replace(spec, headers=(*others, user), keys=(key_span,))


def _body(number, offset, size):
    text = b"%d.%d " % (number, offset) * (1 + size // 8)
    return b'{"key": %d, "text": "%b"}' % ((number + offset) % KEYS, text)

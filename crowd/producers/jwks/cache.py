"""Cache of the signing keys of JWT issuers. Each process that serves producers has its own.

A key set is fetched at startup, on reload, every `REFRESH_S`, and for an unknown key. A fetch
replaces all keys, so a key that the issuer has withdrawn stops working. If a fetch fails, the
previous keys stay in use for `STALE_MAX_S`.

Invariant: one fetch is in flight at most, and the next starts at least `INTERVAL_MIN_S` after it
ends, however many unknown keys clients present.

For example, a forged token causes a fetch at 0 s, and the issuer starts to use a new key at 1 s. A
request with that key at 2 s waits for the next fetch, at 5 s, and is then accepted. Rejecting it
from the keys of 0 s would let anybody cause 401s during a rotation.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from crowd.model.disclosure import describe_exception
from crowd.producers.admission.jwt import parse_key_set
from crowd.producers.jwks.fetch import fetch_key_set
from crowd.producers.jwks.key_file import KeySetFile

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.policy import JwtPolicy
    from crowd.model.clock import Clock, Timer
    from crowd.producers.admission.jwt import PublicKey

REFRESH_S: Final = 300.0
"""Also the longest time for which a withdrawn key is accepted while the issuer is reachable."""

RETRY_S: Final = 30.0
INTERVAL_MIN_S: Final = 5.0

STALE_MAX_S: Final = 7 * 86_400.0
"""Longer than any outage of a provider. Older keys may have been withdrawn long ago."""

WAITERS_MAX: Final = 1_000
"""Requests that may wait for one fetch. Further ones get 503."""


class DiskThread(Protocol):
    def submit(self, job: Callable[[], None], on_result: Callable[[Any], None]) -> None:
        """Run `job` outside the reactor, and then `on_result` with its result or exception."""


class SigningKeyCache:
    """The keys of one issuer. Reactor thread only, except for the constructor, which reads `file`.

    Nothing is fetched or written before `start`.
    """

    _log = Logger()

    def __init__(
        self, issuer: str, clock: Clock, wall_s: Callable[[], float],
        fetch: Callable[[], Coroutine[Any, Any, bytes]], file: KeySetFile,
    ) -> None:  # fmt: skip
        self._issuer = issuer
        self._clock = clock
        self._wall_s = wall_s
        self._fetch = fetch
        self._file = file
        self._disk: DiskThread | None = None  # None unless running
        self._on_failure: Callable[[], None] = lambda: None
        self._timer: Timer | None = None  # None while a fetch is in flight
        self._waiters: list[Deferred[bool]] = []
        self._next_allowed_s = -inf
        self._error = ""
        self._is_saving = False
        self._is_outdated = False  # whether a reload followed the start of the last fetch
        self._keys: Sequence[PublicKey] = ()
        self._fetched_s = 0
        try:
            self._fetched_s, document = file.read()
            self._keys = parse_key_set(document)
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            self._log_file_error("read", error)

    @property
    def is_failing(self) -> bool:
        return bool(self._error)

    def current_keys(self) -> Sequence[PublicKey]:
        return self._keys if self._wall_s() < self._fetched_s + STALE_MAX_S else ()

    def start(self, disk: DiskThread, on_failure: Callable[[], None]) -> None:
        """Fetch as soon as possible, also if running. `on_failure` is called for each failed fetch."""
        if self._disk is None:
            self._disk, self._on_failure = disk, on_failure
            self._start_fetch()
        else:
            self._is_outdated = True
            self._fetch_early()

    def stop(self) -> None:
        self._disk = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._release_waiters(is_fresh=False)

    def refresh(self) -> Deferred[bool] | None:
        """Fetch as soon as the rate limit allows, and fire with whether usable keys arrived.

        Returns None if the caller should not wait.
        """
        if self._disk is None or len(self._waiters) >= WAITERS_MAX:
            return None
        delay_s = self._fetch_early()
        if delay_s and self._error:
            return None  # the issuer failed moments ago
        waiter: Deferred[bool] = Deferred()
        self._waiters.append(waiter)
        return waiter

    def _fetch_early(self) -> float:
        """Move the next fetch to the end of the rate limit, and return the seconds until then."""
        delay_s = max(0.0, self._next_allowed_s - self._clock.seconds())
        if self._timer is not None and not self._waiters:
            self._timer.cancel()
            self._timer = self._clock.callLater(delay_s, self._start_fetch)
        return delay_s

    def _start_fetch(self) -> None:
        self._timer, self._is_outdated = None, False
        Deferred.fromCoroutine(self._fetch_and_reschedule())

    async def _fetch_and_reschedule(self) -> None:
        error = ""
        try:
            self._replace_keys(await self._fetch())
        except ValueError as reason:
            error = str(reason)
        except Exception as bug:  # noqa: BLE001  the waiters and the next fetch must not be lost
            error = describe_exception(bug).public
        if self._disk is None:
            return
        self._report_result(error)
        self._next_allowed_s = self._clock.seconds() + INTERVAL_MIN_S
        self._timer = self._clock.callLater(RETRY_S if error else REFRESH_S, self._start_fetch)
        self._release_waiters(is_fresh=not error)
        if self._is_outdated:
            self._fetch_early()

    def _replace_keys(self, document: bytes) -> None:
        self._keys, self._fetched_s = parse_key_set(document), int(self._wall_s())
        # If the disk has stalled, skip this write instead of queueing it; the next fetch saves.
        if self._disk is not None and not self._is_saving:
            self._is_saving = True
            self._disk.submit(partial(self._file.write, self._fetched_s, document), self._on_saved)
        if not self._keys:
            raise ValueError("the key set has no RSA, EC or EdDSA signing key")

    def _on_saved(self, result: object) -> None:
        self._is_saving = False
        if isinstance(result, BaseException):
            self._log_file_error("write", result)

    def _report_result(self, error: str) -> None:
        if error:
            self._on_failure()
        if error and error != self._error:
            effect = "tokens are verified with the cached keys"
            self._log.warn(
                "cannot fetch the signing keys of {issuer}: {error}; {effect}, and the fetch is retried",
                issuer=self._issuer, error=error,
                effect=effect if self.current_keys() else "its tokens get 503",
            )  # fmt: skip
        elif self._error and not error:
            self._log.info("fetched the signing keys of {issuer} again", issuer=self._issuer)
        self._error = error

    def _log_file_error(self, operation: str, error: BaseException) -> None:
        self._log.warn(
            "cannot {operation} {path} ({error}), so a restart needs {issuer} to be reachable",
            operation=operation, path=str(self._file.path),
            error=describe_exception(error).public, issuer=self._issuer,
        )  # fmt: skip

    def _release_waiters(self, *, is_fresh: bool) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.callback(is_fresh)


class SigningKeyRegistry:
    """One process's caches. Routes with the same issuer share one, and it survives a reload."""

    def __init__(self, reactor: Any, wall_s: Callable[[], float]) -> None:
        self.fetch_failures = 0
        self._reactor = reactor
        self._wall_s = wall_s
        self._caches: dict[object, SigningKeyCache] = {}

    def count_failing(self) -> int:
        return sum(each.is_failing for each in list(self._caches.values()))

    def caches_by_route(self, configuration: Configuration) -> dict[str, SigningKeyCache]:
        """Return the cache of each route that has ``jwt``. May be called in any thread."""
        directory = configuration.node.directory
        return {
            each.path: self._get_or_create(each.jwt, directory)
            for each in configuration.policies
            if each.jwt is not None
        }

    def activate(self, configuration: Configuration, disk: DiskThread) -> None:
        """Start or refresh the caches that `configuration` uses, and discard the others."""
        in_use = set(self.caches_by_route(configuration).values())
        for source, cache in list(self._caches.items()):
            if cache in in_use:
                cache.start(disk, self._count_failure)
            else:
                self._caches.pop(source).stop()

    def stop(self) -> None:
        for cache in list(self._caches.values()):
            cache.stop()

    def _get_or_create(self, policy: JwtPolicy, directory: str) -> SigningKeyCache:
        source = policy.issuer, policy.jwks_url, policy.tls, policy.egress
        if source not in self._caches:
            self._caches[source] = SigningKeyCache(
                policy.issuer, self._reactor, self._wall_s,
                partial(fetch_key_set, self._reactor, policy), KeySetFile(directory, policy),
            )  # fmt: skip
        return self._caches[source]

    def _count_failure(self) -> None:
        self.fetch_failures += 1

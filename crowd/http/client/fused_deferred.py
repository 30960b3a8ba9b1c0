# ruff: noqa: N802, N803 - Twisted's names
"""A Deferred that runs its first callbacks in a plain loop.

A delivery has five callbacks, three of them treq's. Twisted allocates up to six objects for each and
runs it through its general chaining loop, which together is a tenth of the delivery's CPU time.

The *fused* callbacks run before the base class fires. Anything but a synchronous success is passed
to an ordinary Deferred, so nothing here depends on which callbacks treq adds. There are two
differences: `pause` does not delay fused callbacks, and they all precede a Deferred that waits for
this one.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, passthru, succeed
from twisted.python.failure import Failure

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

type _Step = tuple[Any, Any, Any, Any]
"""A callback, its arguments, an errback or None, and its arguments."""


class _IsValueByType(dict[type, bool]):
    """Whether results of a type are plain values. ``isinstance`` is slow for Deferred, an ABC."""

    def __missing__(self, kind: type) -> bool:
        return self.setdefault(kind, not issubclass(kind, Deferred | Failure))


_IS_VALUE: Final = _IsValueByType()


class FusedDeferred(Deferred[Any]):
    _rest: Deferred[Any] | None = None
    """Runs the remaining steps after a failure or an asynchronous result."""

    def __init__(self, canceller: Callable[[Deferred[Any]], None] | None = None) -> None:
        super().__init__(canceller)
        self._steps: list[_Step] | None = []  # None once it has been fired

    def addCallback(self, callback: Any, *args: Any, **kwargs: Any) -> Deferred[Any]:
        if self._steps is None or kwargs:
            return self.addCallbacks(callback, None, args, kwargs)
        self._steps.append((callback, args, None, ()))
        return self

    def addCallbacks(
        self, callback: Any, errback: Any = None, callbackArgs: Any = (),
        callbackKeywords: Any = None, errbackArgs: Any = (), errbackKeywords: Any = None,
    ) -> Deferred[Any]:  # fmt: skip
        if callbackKeywords:
            callback = partial(callback, **callbackKeywords)
        if errbackKeywords:
            errback = partial(errback, **errbackKeywords)
        if self._steps is None:
            return super().addCallbacks(callback, errback, callbackArgs, errbackArgs=errbackArgs)
        self._steps.append((callback, callbackArgs, errback, errbackArgs))
        return self

    def addErrback(self, errback: Any, *args: Any, **kwargs: Any) -> Deferred[Any]:
        return self.addCallbacks(passthru, errback, (), None, args, kwargs)

    def addBoth(self, callback: Any, *args: Any, **kwargs: Any) -> Deferred[Any]:
        return self.addCallbacks(callback, callback, args, kwargs, args, kwargs)

    def callback(self, result: Any) -> None:
        steps, self._steps = iter(self._steps or ()), None
        if not _IS_VALUE[type(result)]:
            self._continue_unfused(result, steps)
            return
        for callback, args, _, _ in steps:
            try:
                # Naming a single argument is faster than unpacking it.
                result = callback(result, args[0]) if len(args) == 1 else callback(result, *args)
            except BaseException:  # noqa: BLE001  as in any Deferred
                self._continue_unfused(Failure(), steps)  # type: ignore[no-untyped-call]  # Twisted's
                return
            if not _IS_VALUE[type(result)]:
                self._continue_unfused(result, steps)
                return
        super().callback(result)

    def errback(self, fail: Any = None) -> None:
        self.callback(fail if isinstance(fail, Failure) else Failure(fail))  # type: ignore[no-untyped-call]  # Twisted's

    def cancel(self) -> None:
        if self._steps is not None or self.called:
            super().cancel()
        elif self._rest is not None:
            self._rest.cancel()

    def __await__(self) -> Generator[Any, None, Any]:
        # A coroutine reads the base class's result, which is not set yet in a fused callback.
        return succeed(None).addCallback(lambda _: self).__await__()

    __iter__ = __await__

    def _continue_unfused(self, result: Any, steps: Iterable[_Step]) -> None:
        rest = self._rest = Deferred()
        rest.addCallback(lambda _: result)
        for callback, args, errback, errback_args in steps:
            rest.addCallbacks(callback, errback, args, errbackArgs=errback_args)
        rest.addBoth(super().callback)
        rest.callback(None)

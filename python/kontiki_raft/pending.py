"""Results that threads and greenlets can wait for, and that tasks can await."""

import asyncio
import contextlib
import importlib
import math
import os
import time
import warnings
from collections.abc import Callable, Generator
from typing import Any, Generic, NamedTuple, NoReturn, TypeVar

from . import _native, _runtime
from .errors import Error, Unavailable

T = TypeVar("T")

_NO_VALUE = "a Pending is not its result: await it or call wait(), and use the result"
# Maximum time for which an interrupted wait for a lock or a job waits to leave its queue.
LEAVE_SECONDS = 1.0
# Time after the timeout of a wait in which the cluster must confirm that nothing has happened.
_ANSWER_SECONDS = 2.0
# A greenlet is woken when its result is there. It also checks at this interval, because gevent
# ends a program in which nothing but a foreign thread can wake a greenlet.
_GREENLET_SECONDS = 5.0


class _Reminder:
    """Warns when it is dropped, unless it was dismissed."""

    def __init__(self, text: str) -> None:
        self._text: str | None = text
        self._process_id = os.getpid()

    def dismiss(self) -> None:
        self._text = None

    def __del__(self) -> None:
        if self._text and os and warnings and self._process_id == os.getpid():
            warnings.warn(self._text, RuntimeWarning, stacklevel=2)


class _Limit(NamedTuple):
    """The longest time of each wait for a call."""

    seconds: float = math.inf
    # Whether the call would have ended by then if the cluster worked.
    shows_outage: bool = False

    def error(self) -> Exception:
        if not self.shows_outage:
            return TimeoutError(f"timed out after {self.seconds:g} s")
        error = Unavailable(f"the cluster has not answered within {self.seconds:g} s")
        error.kind = "unavailable"
        return error


_NO_LIMIT = _Limit()


class Pending(Generic[T]):
    """A call that has been sent. A command continues even if nobody waits for it.

    Its failure is logged then, and `flush`, `close` or `stop` raises it. The object is not its
    result, so a condition or a comparison with a value raises `TypeError`.
    """

    __slots__ = ("_call", "_convert", "_limit")

    def __init__(
        self, call: _native.Call, convert: Callable[[Any], T], limit: _Limit = _NO_LIMIT
    ) -> None:
        self._call = call
        self._convert = convert
        self._limit = limit

    def wait(self, timeout: float | None = None) -> T:
        """Blocks until the result is there. Raises `TimeoutError` after `timeout` seconds.

        A command continues then, so wait again instead of repeating the call.
        """
        output = self._call.result()
        return self._convert(self._block(timeout) if output is None else output)

    def _block(self, timeout: float | None) -> Any:
        is_own = timeout is not None and timeout < self._limit.seconds
        end = time.monotonic() + ((timeout or 0) if is_own else self._limit.seconds)
        while True:
            left = max(0.0, end - time.monotonic())
            if _runtime.uses_gevent():
                output = _wait_in_greenlet(self._call, min(left, _GREENLET_SECONDS))
            else:
                output = self._call.wait(min(left, _runtime.SLICE_SECONDS))
            if output is not None:
                return output
            if left == 0 and is_own:
                raise TimeoutError(f"there is no result after {timeout} s; a command continues")
            if left == 0:
                raise self._limit.error()

    def __await__(self) -> Generator[Any, None, T]:
        return self._result().__await__()

    async def _result(self) -> T:
        loop, woken, token = asyncio.get_running_loop(), asyncio.Event(), next(_runtime.tokens)
        wakers, is_late = _runtime.current().wakers, False

        def expire() -> None:
            nonlocal is_late
            is_late = True
            woken.set()

        timer = None if self._limit is _NO_LIMIT else loop.call_later(self._limit.seconds, expire)
        try:
            while True:
                woken.clear()
                wakers[token] = lambda: loop.call_soon_threadsafe(woken.set)
                output = self._call.poll(token)
                if output is not None:
                    return self._convert(output)
                if is_late:
                    raise self._limit.error()
                await woken.wait()
        finally:
            wakers.pop(token, None)
            if timer is not None:
                timer.cancel()

    def __bool__(self) -> NoReturn:
        raise TypeError(_NO_VALUE)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Pending):
            raise TypeError(_NO_VALUE)
        return self is other

    __hash__ = object.__hash__


def limit_of(timeout: float | None) -> _Limit:
    """Refuses -1 as well, with which `threading.Lock` waits without a limit."""
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"timeout must be at least 0 seconds, or None, not {timeout}")
    return _NO_LIMIT if timeout is None or timeout == math.inf else _Limit(timeout)


def limited(client: _native.Structures, timeout: float | None) -> tuple[_native.Structures, _Limit]:
    """Returns the client and the limit for a wait whose timeout the cluster must confirm.

    Otherwise, an outage would look like an empty queue.
    """
    if (limit := limit_of(timeout)) is _NO_LIMIT:
        return client, limit
    seconds = limit.seconds if client.timeout is None else min(limit.seconds, client.timeout)
    return client.within(seconds), _Limit(limit.seconds + _ANSWER_SECONDS, shows_outage=True)


def _wait_in_greenlet(call: _native.Call, seconds: float) -> Any:
    """Like `call.wait`, but other greenlets run meanwhile."""
    output = call.wait(0)  # raises in a state machine, which must not wait
    if output is not None:
        return output
    hub = importlib.import_module("gevent").get_hub()
    woken, token = importlib.import_module("gevent.event").Event(), next(_runtime.tokens)
    wakers = _runtime.current().wakers
    wakers[token] = lambda: hub.loop.run_callback_threadsafe(woken.set)
    try:
        if call.poll(token) is None:
            woken.wait(seconds)
        return call.result()
    finally:
        wakers.pop(token, None)


class _PendingClaim(Pending[T]):
    """A wait for a lock, a job or a key. It starts with `wait` or `await`.

    An interruption ends it, and releases its claim.
    """

    __slots__ = ("_client", "_reminder")

    def __init__(
        self,
        call: _native.Call,
        convert: Callable[[Any], T],
        client: _native.Structures,
        what: str,
        limit: _Limit = _NO_LIMIT,
    ) -> None:
        super().__init__(call, convert, limit)
        self._client = client
        self._reminder = _Reminder(
            f"nobody has waited for {what}, so this process has not received it. The call returns "
            "a Pending at once: await it, or use SharedClient"
        )

    def __await__(self) -> Generator[Any, None, T]:
        self._reminder.dismiss()
        return super().__await__()

    def wait(self, timeout: float | None = None) -> T:
        self._reminder.dismiss()
        try:
            return super().wait(timeout)
        except BaseException as error:
            with contextlib.suppress(Error):
                if (leaving := self._give_up(error)) is not None:
                    leaving.wait()
            raise

    async def _result(self) -> T:
        try:
            return await super()._result()
        except (asyncio.CancelledError, TimeoutError, Unavailable) as error:
            with contextlib.suppress(Error):
                if (leaving := self._give_up(error)) is not None:
                    await leaving
            raise

    def _give_up(self, error: BaseException) -> Pending[str] | None:
        """Ends the wait. Returns its release, which must precede an exit."""
        self._call.cancel()
        if isinstance(error, Error):  # the call has ended by itself, or there is an outage
            return None
        return Pending(self._client.within(LEAVE_SECONDS).earlier_commands(), str)

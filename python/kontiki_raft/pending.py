"""Results that threads and greenlets can wait for, and that tasks can await."""

import asyncio
import contextlib
import importlib
import os
import sys
import time
import warnings
from collections.abc import Callable, Generator
from typing import Any, Generic, TypeVar, cast

from . import _native, _runtime
from ._uses import Use, use_of_result
from .errors import Error

T = TypeVar("T")

# Maximum time for which an interrupted wait for a lock or a job waits to leave its queue.
LEAVE_SECONDS = 1.0
# Time that the cluster has to grant a free lock, even if the timeout of the wait is shorter. It is
# below the shortest timeout of the requests, so that an outage still raises `TimeoutError`.
_ANSWER_SECONDS = 0.9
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


class Pending(Generic[T]):
    """A call that has been sent. A command continues even if nobody waits for it.

    Its failure is logged then, and `flush`, `close` or `stop` raises it. In a condition or a
    comparison, the object waits, and stands for its result.
    """

    __slots__ = ("_call", "_convert", "_is_awaited")

    def __init__(self, call: _native.Call, convert: Callable[[Any], T]) -> None:
        self._call = call
        self._convert = convert
        self._is_awaited = False

    def wait(self, timeout: float | None = None) -> T:
        """Blocks until the result is there. Raises `TimeoutError` after `timeout` seconds."""
        output = self._call.result()
        return self._convert(self._block(timeout) if output is None else output)

    def _block(self, timeout: float | None) -> Any:
        end = float("inf") if timeout is None else time.monotonic() + timeout
        while True:
            left = max(0.0, end - time.monotonic())
            if _runtime.uses_gevent():
                output = _wait_in_greenlet(self._call, min(left, _GREENLET_SECONDS))
            else:
                output = self._call.wait(min(left, _runtime.SLICE_SECONDS))
            if output is not None:
                return output
            if left == 0:
                raise TimeoutError(f"there is no result after {timeout} s; a command continues")

    def __await__(self) -> Generator[Any, None, T]:
        return self._result().__await__()

    async def _result(self) -> T:
        loop, woken, token = asyncio.get_running_loop(), asyncio.Event(), next(_runtime.tokens)
        wakers = _runtime.current().wakers
        try:
            while True:
                woken.clear()
                wakers[token] = lambda: loop.call_soon_threadsafe(woken.set)
                output = self._call.poll(token)
                if output is not None:
                    self._is_awaited = True
                    return self._convert(output)
                await woken.wait()
        finally:
            wakers.pop(token, None)

    def __bool__(self) -> bool:
        return bool(self._wait_implicitly())

    def __eq__(self, other: object) -> bool:
        return self is other if isinstance(other, Pending) else self._wait_implicitly() == other

    __hash__ = object.__hash__

    def _for_caller(self, blocks_if_unused: bool) -> "Pending[T]":
        """Waits if the program cannot, and returns the result if the program takes this for it."""
        use = use_of_result(sys._getframe(1).f_back)
        if use is Use.AS_VALUE:
            return cast("Pending[T]", self._wait_implicitly())
        if use is Use.NONE and blocks_if_unused:
            self._wait_implicitly()
        return self

    def _wait_implicitly(self) -> T:
        if not self._is_awaited and _is_in_event_loop():
            raise RuntimeError(
                "this call returns a Pending, and waiting for it would block the event loop: "
                "await it, and use the result"
            )
        return self.wait()


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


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

    __slots__ = ("_client", "_reminder", "_start")

    def __init__(
        self,
        start: Callable[[_native.Structures], _native.Call],
        convert: Callable[[Any], T],
        client: _native.Structures,
        what: str,
    ) -> None:
        super().__init__(start(client), convert)
        self._client = client
        # `None` after the start of the wait.
        self._start: Callable[[_native.Structures], _native.Call] | None = start
        self._reminder = _Reminder(
            f"nobody has waited for {what}, so this process has not received it. The call returns "
            "a Pending at once: add .wait(), or await it"
        )

    def _wait_implicitly(self) -> T:
        self._reminder.dismiss()
        return super()._wait_implicitly()

    def __await__(self) -> Generator[Any, None, T]:
        self._start = None
        self._reminder.dismiss()
        return super().__await__()

    def wait(self, timeout: float | None = None) -> T:
        start, self._start = self._start, None
        self._reminder.dismiss()
        if start is not None and timeout is not None and timeout < _ANSWER_SECONDS:
            # The cluster decides whether the claim would have to wait longer.
            limits = [max(0.0, it) for it in (timeout, self._client.timeout) if it is not None]
            self._call, timeout = start(self._client.within(min(limits))), _ANSWER_SECONDS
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
        except asyncio.CancelledError as error:
            with contextlib.suppress(Error):
                if (leaving := self._give_up(error)) is not None:
                    await leaving
            raise

    def _give_up(self, error: BaseException) -> Pending[str] | None:
        """Ends the wait. Returns its release, which must precede an exit."""
        self._call.cancel()
        if isinstance(error, Error):  # the call has ended by itself
            return None
        return Pending(self._client.within(LEAVE_SECONDS).earlier_commands(), str)

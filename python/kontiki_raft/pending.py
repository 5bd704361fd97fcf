"""Results that threads and greenlets can wait for, and that tasks can await."""

import asyncio
import contextlib
import importlib
import os
import time
import warnings
from collections.abc import Callable, Generator
from typing import Any, Generic, TypeVar

from . import _native, _runtime
from .errors import Error

T = TypeVar("T")

# Maximum time for which an interrupted wait for a lock or a job waits to leave its queue.
LEAVE_SECONDS = 1.0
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

    Its failure is logged then. Except after `Lock.try_acquire`, the object itself is always true.
    """

    __slots__ = ("_call", "_convert", "_is_awaited", "_reminder")

    def __init__(self, call: _native.Call, convert: Callable[[Any], T]) -> None:
        self._call = call
        self._convert = convert
        self._is_awaited = False
        self._reminder: _Reminder | None = None

    def wait(self, timeout: float | None = None) -> T:
        """Blocks until the result is there. Raises `TimeoutError` after `timeout` seconds."""
        self._is_awaited = True
        if self._reminder is not None:
            self._reminder.dismiss()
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
        self._is_awaited = True
        if self._reminder is not None:
            self._reminder.dismiss()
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
                    return self._convert(output)
                await woken.wait()
        finally:
            wakers.pop(token, None)

    def __bool__(self) -> bool:
        if not self._is_awaited and self._reminder is None:
            self._reminder = _Reminder(
                "a Pending was used as a condition, and nobody has waited for it. It is always "
                "true, so test the result of wait() or await"
            )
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
    """A wait for a lock, a job or a key. An interruption ends it, and releases its claim."""

    __slots__ = ("_client",)

    def __init__(
        self, call: _native.Call, convert: Callable[[Any], T], client: _native.Structures, what: str
    ) -> None:
        super().__init__(call, convert)
        self._client = client
        self._reminder = _Reminder(
            f"nobody has waited for {what}, so this process has not received it. The call returns "
            "a Pending at once: add .wait(), or await it"
        )

    def wait(self, timeout: float | None = None) -> T:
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
        return Pending(self._client.flush(LEAVE_SECONDS), str)

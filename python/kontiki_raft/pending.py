"""Results that threads can wait for, and that tasks can await."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Generator
from typing import Any, Generic, TypeVar

from . import _native, _runtime
from .errors import Error

T = TypeVar("T")

# Maximum time for which an interrupted wait for a lock or a job waits to leave its queue.
LEAVE_SECONDS = 1.0


class Pending(Generic[T]):
    """A call that has been sent. A command continues even if nobody waits for it."""

    __slots__ = ("_call", "_claimer", "_convert")

    def __init__(
        self,
        call: _native.Call,
        convert: Callable[[Any], T],
        claimer: _native.Structures | None = None,
    ) -> None:
        self._call = call
        self._convert = convert
        # The client of a wait for a lock or a job. Such a wait ends if it is interrupted, because
        # nobody would release them.
        self._claimer = claimer

    def wait(self, timeout: float | None = None) -> T:
        """Blocks until the result is there. Raises `TimeoutError` after `timeout` seconds."""
        _runtime.check()
        end = float("inf") if timeout is None else time.monotonic() + timeout
        try:
            while True:
                left = max(0.0, end - time.monotonic())
                output = self._call.wait(min(left, _runtime.SLICE_SECONDS))
                if output is not None:
                    return self._convert(output)
                if left == 0:
                    raise TimeoutError(f"there is no result after {timeout} s")
        except BaseException as error:
            with contextlib.suppress(Error):
                if leaving := self._give_up(error):
                    leaving.wait()
            raise

    def __await__(self) -> Generator[Any, None, T]:
        return self._result().__await__()

    async def _result(self) -> T:
        _runtime.check()
        loop, woken, token = asyncio.get_running_loop(), asyncio.Event(), next(_runtime.tokens)
        try:
            while True:
                woken.clear()
                _runtime.wakers[token] = lambda: loop.call_soon_threadsafe(woken.set)
                output = self._call.poll(token)
                if output is not None:
                    return self._convert(output)
                await woken.wait()
        except asyncio.CancelledError as error:
            with contextlib.suppress(Error):
                if leaving := self._give_up(error):
                    await leaving
            raise
        finally:
            _runtime.wakers.pop(token, None)

    def _give_up(self, error: BaseException) -> "Pending[object] | None":
        """Ends a wait for a lock or a job. Returns its release, which must precede an exit."""
        if self._claimer is None:
            return None
        self._call.cancel()
        if isinstance(error, Error):  # the call has ended by itself
            return None
        return Pending(self._claimer.within(LEAVE_SECONDS).flush(), str)

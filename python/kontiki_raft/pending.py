"""Results that threads can wait for, and that tasks can await."""

import asyncio
import time
from collections.abc import Callable, Generator
from typing import Any, Generic, TypeVar

from . import _native, _runtime

T = TypeVar("T")


class Pending(Generic[T]):
    """A call that has been sent. A command continues even if nobody waits for it."""

    __slots__ = ("_call", "_convert", "_is_claim")

    def __init__(
        self, call: _native.Call, convert: Callable[[Any], T], is_claim: bool = False
    ) -> None:
        self._call = call
        self._convert = convert
        # An interrupted wait for a lock or a job ends, because nobody would release them.
        self._is_claim = is_claim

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
        except BaseException:
            self._on_interrupted()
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
        except asyncio.CancelledError:
            self._on_interrupted()
            raise
        finally:
            _runtime.wakers.pop(token, None)

    def _on_interrupted(self) -> None:
        if self._is_claim:
            self._call.cancel()

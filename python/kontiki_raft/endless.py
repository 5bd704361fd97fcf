"""Loops that continue after an outage."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Generic, TypeVar

from ._runtime import logger, silence
from ._waiting import Asynchronous, Blocking, Waiting, check_may_block, run
from .errors import RequestError
from .pending import Pending

T = TypeVar("T")

# The pause before the next attempt, because `Busy` is raised at once.
_PAUSE_SECONDS = 0.2
# Minimum time between two warnings of one loop.
_WARNING_SECONDS = 10.0


class _Endless(Waiting, Generic[T]):
    def __init__(self, start: Callable[[], Pending[T]], what: str, timeout: float | None) -> None:
        self._start = start
        self._what = what
        self._has_timeout = timeout is not None
        self._warn_at = 0.0
        self._is_closed = False
        self._waits: set[Pending[T]] = set()

    def close(self) -> None:
        """Ends the iteration, also while another thread or task waits in it."""
        self._is_closed = True
        for pending in list(self._waits):
            pending._call.cancel()

    async def _next(self, pause: Callable[[], Awaitable[None]]) -> T | None:
        """Returns `None` after `close`."""
        while not self._is_closed:
            try:
                with self._waiting() as pending:
                    return await self._result(pending)
            except RequestError as error:
                if not self._continues_after(error):
                    raise
            await pause()
        return None

    @contextlib.contextmanager
    def _waiting(self) -> Iterator[Pending[T]]:
        pending = self._start()
        self._waits.add(pending)
        try:
            if self._is_closed:
                self.close()
            yield pending
        finally:
            self._waits.discard(pending)

    def _continues_after(self, error: RequestError) -> bool:
        if self._is_closed:
            return True
        if self._has_timeout or not error.is_outage:
            return False
        if time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + _WARNING_SECONDS
            # A handler may keep the record. The traceback would then keep this loop and its claim.
            logger.warning("still waiting for %s, in an outage: %s", self._what, str(error))
        return True


class Endless(_Endless[T], Blocking):
    """An iterator that logs an outage of the cluster, and continues.

    It raises the error instead if its client has a timeout. It always raises after its node has
    stopped, or its remote client was closed.

    In an outage, it logs a warning every 10 s. The error after a stop or a close ends a daemon
    thread without a traceback.
    """

    def __iter__(self) -> "Endless[T]":
        return self

    def __next__(self) -> T:
        check_may_block()
        try:
            item = run(self._next(_block_thread))
        except RequestError as error:
            if error.kind == "stopped" and threading.current_thread().daemon:
                silence(error)
            raise
        if item is None:
            raise StopIteration
        return item


class AsyncEndless(_Endless[T], Asynchronous):
    """Like `Endless`, for `async for`."""

    def __aiter__(self) -> "AsyncEndless[T]":
        return self

    async def __anext__(self) -> T:
        item = await self._next(lambda: asyncio.sleep(_PAUSE_SECONDS))
        if item is None:
            raise StopAsyncIteration
        return item


async def _block_thread() -> None:
    time.sleep(_PAUSE_SECONDS)

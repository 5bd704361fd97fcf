"""Loops that continue after an outage."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Generic, TypeVar

from ._runtime import logger, silence
from .errors import RequestError
from .pending import Pending

T = TypeVar("T")

# The pause before the next attempt, because `Busy` is raised at once.
_PAUSE_SECONDS = 0.2
# Minimum time between two warnings of one loop.
_WARNING_SECONDS = 10.0


class Endless(Generic[T]):
    """An iterator for `for` and `async for`. It logs an outage of the cluster, and continues.

    It raises the error instead if its client has a timeout. It always raises after its node has
    stopped, or its remote client was closed.
    """

    def __init__(self, start: Callable[[], Pending[T]], what: str, timeout: float | None) -> None:
        self._start = start
        self._what = what
        self._has_timeout = timeout is not None
        self._warn_at = 0.0
        self._is_closed = False
        self._waits: set[Pending[T]] = set()

    def __iter__(self) -> "Endless[T]":
        return self

    def __next__(self) -> T:
        while not self._is_closed:
            try:
                with self._waiting() as pending:
                    return pending.wait()
            except RequestError as error:
                if not self._continues_after(error):
                    if error.kind == "stopped" and threading.current_thread().daemon:
                        silence(error)
                    raise
            time.sleep(_PAUSE_SECONDS)
        raise StopIteration

    def __aiter__(self) -> "Endless[T]":
        return self

    async def __anext__(self) -> T:
        while not self._is_closed:
            try:
                with self._waiting() as pending:
                    return await pending
            except RequestError as error:
                if not self._continues_after(error):
                    raise
            await asyncio.sleep(_PAUSE_SECONDS)
        raise StopAsyncIteration

    def close(self) -> None:
        """Ends the iteration, also while another thread or task waits in it."""
        self._is_closed = True
        for pending in list(self._waits):
            pending._call.cancel()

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
            logger.warning("still waiting for %s, in an outage: %s", self._what, error)
        return True

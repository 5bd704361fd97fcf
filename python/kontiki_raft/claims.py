"""What locks, jobs and held keys have in common."""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

from . import _native, _runtime
from ._native import decode
from ._waiting import Asynchronous, Blocking, Waiting, call, check_may_block, run
from .endless import AsyncEndless, Endless, _Endless
from .errors import Error, Lost, RequestError
from .pending import Pending, limit_of

C = TypeVar("C", bound="_Claim")


class _Claim(Waiting):
    """`with` ends the claim, and raises `Lost` if it was lost. An exception gives it up."""

    def __init__(self, claim: _native.Claim) -> None:
        self._claim = claim
        self.token: int = claim.token
        # Names a claim of an endless loop, which must not end with the outage of this claim.
        self._name_in_loop: str | None = None
        # Whether only a transaction may finish this job, because it would be lost otherwise.
        self._has_transaction = False

    def is_held(self) -> bool:
        """Returns whether this process may still rely on it. Never blocks. A loss is final."""
        return self._claim.is_held()

    def loss(self) -> str | None:
        """Returns the `cause` of `Lost`, or `None` while it is held. Never blocks."""
        return self._claim.loss()

    def keep_alive(self) -> None:
        """Starts the time of the watchdog again, for this claim alone. Never blocks.

        From the first call on, the `keep_alive` of the client no longer counts for it.
        """
        self._claim.keep_alive()

    @call
    def lost(self, *, timeout: float | None = None) -> Pending[None]:
        """Ends when `is_held` becomes false. Stop the work then."""
        return Pending(self._claim.lost(), decode, limit_of(timeout))

    def _finish(self) -> Pending[None]:
        return Pending(self._claim.finish(), decode)

    def _finish_block(self) -> Pending[None] | None:
        """Returns what the end of `with` must wait for."""
        return self._finish()

    def _begin_block(self) -> None:
        if self._claim.has_ended():
            raise Lost("this process has already released the lock or the key, or ended the job")

    async def _end_block(self, error: object) -> None:
        """`error` is the exception that ends the block, or `None`."""
        try:
            is_open = error is None and not self._has_transaction and not self._claim.has_ended()
            if is_open and (end := self._finish_block()) is not None:
                await self._result(end)
        except RequestError as failure:
            if self._name_in_loop is None or not (failure.is_outage or isinstance(failure, Lost)):
                raise
            _runtime.logger.warning("the end of %s is unconfirmed: %s", self._name_in_loop, failure)
        finally:
            self._give_up(error)

    def _give_up(self, error: object) -> None:
        self._claim.abandon()

    def _begin_round(self, loop: "_Rounds[Any]") -> None:
        self._name_in_loop = None if loop._has_timeout else loop._what
        self._begin_block()

    def _end_round(self, loop: "_Rounds[Any]") -> None:
        self._give_up(None)


class _BlockingClaim(_Claim, Blocking):
    def __enter__(self: C) -> C:
        check_may_block()
        self._begin_block()
        return self

    def __exit__(self, kind: object, error: object = None, *rest: object) -> None:
        run(self._end_block(kind if error is None else error))


class _AsyncClaim(_Claim, Asynchronous):
    async def __aenter__(self: C) -> C:
        self._begin_block()
        return self

    async def __aexit__(self, kind: object, error: object = None, *rest: object) -> None:
        await self._end_block(kind if error is None else error)


class _Rounds(_Endless[C]):
    """Owns the claim of the current round of a loop, until the next round or its own drop."""

    _current: C | None = None
    _misuse: str | None = None

    def _fail(self, reason: str) -> None:
        """Lets the current wait, or the next one, raise."""
        self._misuse = reason
        self.close()

    async def _next(self, pause: Callable[[], Awaitable[None]]) -> C | None:
        self._end_round()
        self._current = claim = await super()._next(pause)
        if claim is not None:
            claim._begin_round(self)
        elif self._misuse is not None:
            raise RuntimeError(self._misuse)
        return claim

    def _end_round(self) -> None:
        claim, self._current = self._current, None
        if claim is not None:
            claim._end_round(self)

    def __del__(self) -> None:
        with contextlib.suppress(Error):  # in a forked child
            self._end_round()


class _BlockingRounds(_Rounds[C], Endless[C]):
    pass


class _AsyncRounds(_Rounds[C], AsyncEndless[C]):
    pass


class _Terms(Generic[C]):
    def __init__(self, acquire: Callable[[], Pending[C]], what: str, timeout: float | None) -> None:
        self._source = (acquire, what, timeout)


class Terms(_Terms[C]):
    """For `for`. Each round owns a guard, which ends with the round or the loop."""

    def __iter__(self) -> Endless[C]:
        return _BlockingRounds(*self._source)


class AsyncTerms(_Terms[C]):
    """Like `Terms`, for `async for`."""

    def __aiter__(self) -> AsyncEndless[C]:
        return _AsyncRounds(*self._source)


def text_of(reason: object) -> str:
    text = repr(reason) if isinstance(reason, BaseException) else str(reason)
    return text.encode(errors="backslashreplace").decode()  # a file name can have surrogates

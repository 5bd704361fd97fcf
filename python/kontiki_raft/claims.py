"""What locks, jobs and held keys have in common."""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Generic, TypeVar

from . import _native, _runtime
from ._native import decode
from .endless import Endless
from .errors import Forked, Lost, RequestError
from .pending import Pending

C = TypeVar("C", bound="_Claim")


class _Claim:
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

    def lost(self) -> Pending[None]:
        """Ends when `is_held` becomes false. Stop the work then."""
        return Pending(self._claim.lost(), decode)

    def _finish(self) -> Pending[None]:
        return Pending(self._claim.finish(), decode)

    def _finish_block(self) -> Pending[None] | None:
        """Returns what the end of `with` must wait for."""
        return self._finish()

    def __enter__(self: C) -> C:
        return self

    def __exit__(self, kind: object, error: object = None, *rest: object) -> None:
        if kind is None and not self._has_transaction and not self._claim.has_ended():
            with self._ending():
                if (end := self._finish_block()) is not None:
                    end.wait()
        self._give_up(error)

    def _give_up(self, error: object) -> None:
        """`error` is the exception that ends the block, or `None`."""
        self._claim.abandon()

    async def __aenter__(self: C) -> C:
        return self

    async def __aexit__(self, kind: object, error: object = None, *rest: object) -> None:
        if kind is None and not self._has_transaction and not self._claim.has_ended():
            with self._ending():
                if (end := self._finish_block()) is not None:
                    await end
        self._give_up(error)

    @contextlib.contextmanager
    def _ending(self) -> Iterator[None]:
        try:
            yield
        except RequestError as error:
            if self._name_in_loop is None or not (error.is_outage or isinstance(error, Lost)):
                raise
            _runtime.logger.warning("the end of %s is unconfirmed: %s", self._name_in_loop, error)


class Terms(Generic[C]):
    """For `for` and `async for`. Each round owns a guard, which ends with the round or the loop."""

    def __init__(self, acquire: Callable[[], Pending[C]], what: str, timeout: float | None) -> None:
        self._guards = Endless(acquire, what, timeout)
        self._name = what if timeout is None else None

    def __iter__(self) -> Iterator[C]:
        for guard in self._guards:
            with self._round(guard):
                yield guard

    async def __aiter__(self) -> AsyncIterator[C]:
        async for guard in self._guards:
            with self._round(guard):
                yield guard

    @contextlib.contextmanager
    def _round(self, guard: C) -> Iterator[None]:
        guard._name_in_loop = self._name
        try:
            yield
        finally:
            with contextlib.suppress(Forked):
                guard._claim.abandon()

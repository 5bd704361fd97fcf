"""Locks with fencing tokens."""

import asyncio
import threading
from typing import Any, NamedTuple

from . import _native, _runtime
from ._native import decode
from .claims import Terms, _Claim
from .errors import Lost
from .pending import Pending, _PendingClaim


class _Owner(NamedTuple):
    token: int
    member: str | None


class Owner(_Owner):
    """The pair of a token and a member, which is `None` with a lease. It has more attributes.

    `label` names the process, and `value` is what the owner of a lock publishes. `held_for` is
    the seconds since its start, by the wall clocks of both hosts, or `None` just after a wait.
    """

    label: str | None = None
    value: Any = None
    held_for: float | None = None


def owner_of(fields: list[Any]) -> Owner:
    token, member, label, value, held_for = fields
    owner = Owner(token, member)
    owner.label, owner.value = label, value and decode(value)
    owner.held_for = held_for
    return owner


class Guard(_Claim):
    """A lock that is held until `release`, or the end of its `with` block.

    Send its `token` with each write to another system.
    """

    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        _runtime.current().keep(claim)

    def time_left(self) -> float:
        """Returns the seconds until the lock is lost, unless the cluster confirms it again."""
        return self._claim.time_left()

    def release(self) -> Pending[None]:
        return self._finish()


class Lock:
    """`with` and `async with` hold the lock, and return its `Guard`. It is not reentrant."""

    def __init__(self, client: _native.Structures, name: str, published: str | None) -> None:
        self._client = client
        self.name = name
        self._published = published
        self._what = f"the lock {name!r}"
        # The guards of `with`. After a loss, a second caller can enter before the first has left.
        self._guards: dict[object, Guard] = {}
        # The caller that has last received the lock, and its guard.
        self._last: tuple[object, Guard] | None = None

    def acquire(self) -> Pending[Guard]:
        """Waits for the lock with `wait` or `await`. It blocks if the caller does neither."""
        name, published, caller = self.name, self._published, _caller()
        return _PendingClaim(
            lambda client: client.acquire(name, published),
            lambda claim: self._guard(claim, caller),
            self._client,
            self._what,
        )._for_caller(blocks_if_unused=True)

    def try_acquire(self) -> Pending[Guard | None]:
        """The result is `None` if the lock has an owner."""
        name, published, caller = self.name, self._published, _caller()
        return _PendingClaim(
            lambda client: client.try_acquire(name, published),
            lambda output: None if isinstance(output, str) else self._guard(output, caller),
            self._client,
            self._what,
        )._for_caller(blocks_if_unused=False)

    def release(self) -> None:
        """Blocks until the lock is released that this thread or task has from this object."""
        last = self._last
        if last is None or last[0] != _caller():
            raise Lost(
                f"this thread or task does not hold {self._what} through this object: it has lost "
                "the lock, has not waited for acquire(), or has used another thread or object"
            )
        last[1].release().wait()

    def campaign(self) -> Terms[Guard]:
        """Acquires the lock for each round of a loop, without end. This suits a singleton."""
        return Terms(self.acquire, self._what, self._client.timeout)

    def owner(self) -> Pending[Owner | None]:
        return Pending(self._client.owner(self.name), _optional_owner)

    def break_lock(self, token: int) -> Pending[bool]:
        """Takes the lock from the owner with this token. The result is false for another token."""
        return Pending(self._client.break_lock(self.name, token), decode)

    def _guard(self, claim: _native.Claim, caller: object) -> Guard:
        guard = Guard(claim)
        if guard.is_held():  # a result can be read again much later
            self._last = (caller, guard)
        return guard

    def __enter__(self) -> Guard:
        guard = self._guards[_caller()] = self.acquire().wait()
        return guard

    def __exit__(self, *exception: object) -> None:
        self._take_guard().__exit__(*exception)

    async def __aenter__(self) -> Guard:
        guard = self._guards[_caller()] = await self.acquire()
        return guard

    async def __aexit__(self, *exception: object) -> None:
        await self._take_guard().__aexit__(*exception)

    def _take_guard(self) -> Guard:
        """A generator can leave the block in another thread or task than it has entered it."""
        caller = _caller()
        return self._guards.pop(caller if caller in self._guards else next(iter(self._guards)))


def _caller() -> object:
    """Identifies the task, the greenlet or the thread."""
    try:
        return asyncio.current_task() or threading.get_ident()
    except RuntimeError:
        return threading.get_ident()


def _optional_owner(text: str) -> Owner | None:
    fields = decode(text)
    return owner_of(fields) if fields else None

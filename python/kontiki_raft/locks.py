"""Locks with fencing tokens."""

import asyncio
import threading
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from . import _native, _runtime
from ._native import decode
from ._waiting import Asynchronous, Blocking, call
from .claims import AsyncTerms, Terms, _AsyncClaim, _BlockingClaim, _Claim
from .errors import Lost
from .pending import Pending, _PendingClaim, limited

G = TypeVar("G", bound="_Guard")

# The guards in the `with` blocks of one node or remote client, by their lock and their `_caller`.
Blocks: TypeAlias = "dict[tuple[str, object], _Guard]"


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


class _Guard(_Claim):
    def __init__(self, claim: _native.Claim, name: str, blocks: Blocks) -> None:
        super().__init__(claim)
        _runtime.current().keep(claim)
        self._name, self._blocks = name, blocks
        self._entered_by: object = None

    def time_left(self) -> float:
        """Returns the seconds until the lock is lost, unless the cluster confirms it again."""
        return self._claim.time_left()

    @call
    def release(self) -> Pending[None]:
        """Releases the lock. Raises `Lost` if it was lost before."""
        return self._finish()

    def _begin_block(self) -> None:
        super()._begin_block()
        if self._entered_by is None:
            self._entered_by = _caller()
            self._blocks[self._name, self._entered_by] = self

    def _give_up(self, error: object) -> None:
        if self._blocks.get((self._name, self._entered_by)) is self:
            del self._blocks[self._name, self._entered_by]
        super()._give_up(error)

    def __repr__(self) -> str:
        state = "held" if self.is_held() else f"not held ({self.loss()})"
        return f"<{type(self).__name__} of {self._name!r}, token {self.token}, {state}>"


class Guard(_Guard, _BlockingClaim):
    """A lock that is held until `release`, or the end of its `with` block.

    Send its `token` with each write to another system.
    """


class AsyncGuard(_Guard, _AsyncClaim):
    """A `Guard` for `async with`, whose calls return a `Pending`."""


class _Lock(Generic[G]):
    _guard_class: type[G]

    def __init__(
        self, client: _native.Structures, name: str, published: str | None, blocks: Blocks
    ) -> None:
        self._client = client
        self.name = name
        self._published = published
        self._blocks = blocks
        self._what = f"the lock {name!r}"
        # The guards that were not released, and those of `with`, each with its `_caller`. After a
        # loss, a second caller can get the lock while the first still has a guard.
        self._acquired: dict[G, object] = {}
        self._entered: dict[G, object] = {}

    @call
    def acquire(self, *, timeout: float | None = None) -> Pending[G]:
        """Waits for the lock. After `timeout` seconds, raises `TimeoutError`."""
        if timeout is None and self._client.timeout is None:
            self._refuse_nesting()
        (client, limit), caller = limited(self._client, timeout), _caller()
        sent = client.acquire(self.name, self._published)
        return _PendingClaim(sent, lambda it: self._guard(it, caller), client, self._what, limit)

    @call
    def try_acquire(self) -> Pending[G | None]:
        """The result is `None` if the lock has an owner."""
        caller = _caller()
        return _PendingClaim(
            self._client.try_acquire(self.name, self._published),
            lambda output: None if isinstance(output, str) else self._guard(output, caller),
            self._client,
            self._what,
        )

    @call
    def release(self) -> Pending[None]:
        """Releases the lock that this object has acquired, in any thread or task."""
        guards = {it: by for it, by in self._acquired.copy().items() if not it._claim.has_ended()}
        if not guards:
            raise Lost(f"this process does not hold {self._what} through this object")
        return _guard_of_caller(guards)._finish()

    @call
    def locked(self) -> Pending[bool]:
        """Returns whether the lock has an owner, in any process."""
        return Pending(self._client.owner(self.name), lambda text: decode(text) is not None)

    @call
    def owner(self) -> Pending[Owner | None]:
        """Returns the owner with its published `value`, or `None` if the lock is free."""
        return Pending(self._client.owner(self.name), _optional_owner)

    @call
    def break_lock(self, token: int) -> Pending[bool]:
        """Takes the lock from the owner with this token. The result is false for another token."""
        return Pending(self._client.break_lock(self.name, token), decode)

    def __repr__(self) -> str:
        tokens = [it.token for it in self._acquired.copy() if it.is_held()]
        state = f"held with token {tokens[-1]}" if tokens else "not held by this object"
        return f"<{type(self).__name__} {self.name!r}, {state}>"

    def _guard(self, claim: _native.Claim, caller: object) -> G:
        for earlier in self._acquired.copy():
            if earlier._claim.has_ended():
                self._acquired.pop(earlier, None)
        guard = self._guard_class(claim, self.name, self._blocks)
        self._acquired[guard] = caller
        return guard

    def _refuse_nesting(self) -> None:
        outer = self._blocks.get((self.name, _caller()))
        if outer is not None and outer.is_held():
            raise RuntimeError(
                f"this thread or task holds {self._what} in an outer block, and would wait for "
                "itself. A lock is not reentrant, so pass its guard on instead"
            )

    def _enter(self, guard: G) -> G:
        guard._begin_block()
        self._entered[guard] = _caller()
        return guard

    def _leave(self) -> G:
        """A generator can leave the block in another thread or task than it has entered it."""
        guard = _guard_of_caller(self._entered.copy())
        del self._entered[guard]
        return guard


class Lock(_Lock[Guard], Blocking):
    """`with` holds the lock, and returns its `Guard`. It is not reentrant."""

    _guard_class = Guard

    def campaign(self) -> Terms[Guard]:
        """Acquires the lock for each round of a loop, without end. This suits a singleton."""
        return Terms(lambda: _Lock.acquire(self), self._what, self._client.timeout)

    def __enter__(self) -> Guard:
        self._refuse_nesting()
        return self._enter(self.acquire())

    def __exit__(self, *exception: object) -> None:
        self._leave().__exit__(*exception)


class AsyncLock(_Lock[AsyncGuard], Asynchronous):
    """A `Lock` for `async with`, whose calls return a `Pending`."""

    _guard_class = AsyncGuard

    def campaign(self) -> AsyncTerms[AsyncGuard]:
        """See `Lock.campaign`."""
        return AsyncTerms(self.acquire, self._what, self._client.timeout)

    async def __aenter__(self) -> AsyncGuard:
        self._refuse_nesting()
        return self._enter(await self.acquire())

    async def __aexit__(self, *exception: object) -> None:
        await self._leave().__aexit__(*exception)


def _guard_of_caller(guards: dict[G, object]) -> G:
    """Prefers the caller's newest guard, and then the oldest of all.

    So a release that is meant for a lost guard does not end the lock of the next owner.
    """
    caller = _caller()
    return next((it for it in reversed(guards) if guards[it] == caller), next(iter(guards)))


def _caller() -> object:
    """Identifies the task, the greenlet or the thread."""
    task = asyncio._get_running_loop() and asyncio.current_task()
    return task or threading.get_ident()


def _optional_owner(text: str) -> Owner | None:
    fields = decode(text)
    return owner_of(fields) if fields else None

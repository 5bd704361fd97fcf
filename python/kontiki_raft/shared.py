"""Maps, counters, queues and locks of nodes with `state=Shared`."""

import asyncio
import json
import threading
from collections.abc import AsyncIterator, ItemsView, Iterator, MutableMapping, ValuesView
from typing import Any, NamedTuple, TypeVar

from . import _native, _runtime
from ._native import encode
from .node import RaftNode, Remote
from .pending import Pending

C = TypeVar("C", bound="_Claim")


class Versioned(NamedTuple):
    value: Any
    version: int


class Changes(NamedTuple):
    """If `is_complete`, `changed` is the whole map, and replaces a copy."""

    version: int
    is_complete: bool
    changed: dict[str, Versioned]
    removed: list[str]


class Owner(NamedTuple):
    token: int
    member: str | None


class SharedClient:
    """Opens the structures by name. `lease` and `timeout` are in seconds.

    With `lock_delay=False`, a lock can be acquired while its former owner still works. Use this
    only if each write checks the fencing token.
    """

    def __init__(
        self,
        cluster: RaftNode | Remote,
        lease: float | None = None,
        timeout: float | None = None,
        *,
        lock_delay: bool = True,
    ) -> None:
        _runtime.check()
        if isinstance(cluster, RaftNode):
            client = _native.Structures.of_node(cluster._node)
        else:
            client = _native.Structures.of_remote(cluster._remote)
        client = client if lease is None else client.lease(lease)
        client = client if lock_delay else client.without_lock_delay()
        self._client = client if timeout is None else client.within(timeout)

    def flush(self) -> Pending[None]:
        """Ends when the commands that were sent before have ended, including releases."""
        _runtime.check()
        return Pending(self._client.flush(), json.loads)

    def map(self, name: str, ttl: float | None = None) -> "Map":
        """With `ttl`, the keys that this object writes expire after so many seconds."""
        return Map(self._client, name, ttl)

    def counter(self, name: str) -> "Counter":
        return Counter(self._client, name)

    def queue(self, name: str) -> "Queue":
        return Queue(self._client, name)

    def lock(self, name: str) -> "Lock":
        return Lock(self._client, name)


class _Structure:
    def __init__(self, client: _native.Structures, name: str) -> None:
        self._unchecked = client
        self.name = name

    @property
    def _client(self) -> _native.Structures:
        _runtime.check()
        return self._unchecked


class Map(_Structure, MutableMapping[str, Any]):
    """A mapping whose operations block. The methods that return a `Pending` do not.

    Values are copies. `len` and iteration read the whole map. `pop`, `setdefault` and `update`
    take several steps, so use `compare_and_set` if other clients write the same key.
    """

    def __init__(self, client: _native.Structures, name: str, ttl: float | None) -> None:
        super().__init__(client, name)
        self._ttl = ttl

    def read(self, key: str) -> Pending[Versioned | None]:
        return Pending(self._client.get(self.name, key), _versioned)

    def put(self, key: str, value: object) -> Pending[int]:
        """Returns the new version."""
        call = self._client.put(self.name, key, encode(value, "value"), self._ttl)
        return Pending(call, json.loads)

    def compare_and_set(self, key: str, version: int | None, value: object) -> Pending[int | None]:
        """Writes if the key has this version, or is absent for `None`. Returns the new version."""
        text = encode(value, "value")
        call = self._client.compare_and_set(self.name, key, version, text, self._ttl)
        return Pending(call, json.loads)

    def remove(self, key: str, version: int | None = None) -> Pending[bool]:
        """Removes the key, if it has this version. Returns whether it did."""
        return Pending(self._client.remove(self.name, key, version), json.loads)

    def changes_since(self, version: int, key: str | None = None) -> Pending[Changes]:
        """Waits for changes of the map or one key. Version 0 returns everything at once."""
        return Pending(self._client.changes_since(self.name, version, key), _changes)

    def watch(self, version: int = 0, key: str | None = None) -> Iterator[Changes]:
        """Yields the changes without end."""
        while True:
            changes = self.changes_since(version, key).wait()
            version = changes.version
            yield changes

    def copy(self) -> dict[str, Any]:
        """Returns the whole map at one version."""
        return {key: found.value for key, found in self.changes_since(0).wait().changed.items()}

    def items(self) -> ItemsView[str, Any]:
        return self.copy().items()

    def values(self) -> ValuesView[Any]:
        return self.copy().values()

    def __getitem__(self, key: str) -> Any:
        found = self.read(key).wait()
        if found is None:
            raise KeyError(key)
        return found.value

    def __setitem__(self, key: str, value: object) -> None:
        self.put(key, value).wait()

    def __delitem__(self, key: str) -> None:
        if not self.remove(key).wait():
            raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __len__(self) -> int:
        return len(self.copy())


def _versioned(text: str) -> Versioned | None:
    found = json.loads(text)
    return Versioned(*found) if found else None


def _changes(text: str) -> Changes:
    version, is_complete, changed, removed = json.loads(text)
    changed = {key: Versioned(*found) for key, found in changed.items()}
    return Changes(version, is_complete, changed, removed)


class Counter(_Structure):
    def add(self, amount: int = 1) -> Pending[int]:
        """Returns the new value."""
        return Pending(self._client.add(self.name, amount), json.loads)

    def get(self) -> Pending[int]:
        return Pending(self._client.count(self.name), json.loads)


class _Claim:
    """`with` ends the claim, and raises `Lost` if it was lost. An exception gives it up."""

    def __init__(self, claim: _native.Claim) -> None:
        self._unchecked = claim
        self.token = claim.token

    @property
    def _claim(self) -> _native.Claim:
        _runtime.check()
        return self._unchecked

    def is_held(self) -> bool:
        """Returns whether this process may still rely on it. Never blocks. A loss is final."""
        return self._claim.is_held()

    def lost(self) -> Pending[None]:
        """Ends when `is_held` becomes false. Stop the work then."""
        return Pending(self._claim.lost(), json.loads)

    def _finish(self) -> Pending[None]:
        return Pending(self._claim.finish(), json.loads)

    def __enter__(self: C) -> C:
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        if kind is None and not self._claim.has_ended():
            self._finish().wait()
        self._claim.abandon()

    async def __aenter__(self: C) -> C:
        return self

    async def __aexit__(self, kind: object, *exception: object) -> None:
        if kind is None and not self._claim.has_ended():
            await self._finish()
        self._claim.abandon()


class Job(_Claim):
    """A job returns to its queue unless it is done."""

    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        self.value: Any = json.loads(claim.job)

    def done(self) -> Pending[None]:
        return self._finish()


class Queue(_Structure):
    """`for` and `async for` take jobs without end."""

    def push(self, job: object) -> Pending[None]:
        return Pending(self._client.push(self.name, encode(job, "job")), json.loads)

    def take(self) -> Pending[Job]:
        return Pending(self._client.take(self.name), Job, claimer=self._client)

    def waiting(self) -> Pending[int]:
        """Returns the number of jobs that nobody has taken."""
        return Pending(self._client.waiting(self.name), json.loads)

    def __iter__(self) -> Iterator[Job]:
        while True:
            yield self.take().wait()

    async def __aiter__(self) -> AsyncIterator[Job]:
        while True:
            yield await self.take()


class Guard(_Claim):
    """A lock that is held until `release`, or the end of its `with` block.

    Send its `token` with each write to another system.
    """

    # The size of `_runtime.held` at which the next guard removes those that have ended.
    _prune_at = 0

    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        held = _runtime.held
        if len(held) >= Guard._prune_at:
            held.difference_update([it for it in list(held) if not it.is_held()])
            Guard._prune_at = 2 * len(held)
        held.add(claim)

    def release(self) -> Pending[None]:
        return self._finish()


class Lock(_Structure):
    """`with` and `async with` hold the lock, and return its `Guard`. It is not reentrant."""

    def __init__(self, client: _native.Structures, name: str) -> None:
        super().__init__(client, name)
        # After a loss, a second thread or task can enter before the first one has left.
        self._guards: dict[object, Guard] = {}

    def acquire(self) -> Pending[Guard]:
        return Pending(self._client.acquire(self.name), Guard, claimer=self._client)

    def try_acquire(self) -> Pending[Guard | None]:
        """Returns `None` if the lock has an owner."""
        return Pending(self._client.try_acquire(self.name), _optional_guard, claimer=self._client)

    def owner(self) -> Pending[Owner | None]:
        return Pending(self._client.owner(self.name), _owner)

    def __enter__(self) -> Guard:
        guard = self._guards[threading.get_ident()] = self.acquire().wait()
        return guard

    def __exit__(self, *exception: object) -> None:
        self._take_guard(threading.get_ident()).__exit__(*exception)

    async def __aenter__(self) -> Guard:
        guard = self._guards[asyncio.current_task()] = await self.acquire()
        return guard

    async def __aexit__(self, *exception: object) -> None:
        await self._take_guard(asyncio.current_task()).__aexit__(*exception)

    def _take_guard(self, owner: object) -> Guard:
        """A generator can leave the block in another thread or task than it has entered it."""
        return self._guards.pop(owner if owner in self._guards else next(iter(self._guards)))


def _optional_guard(output: _native.Claim | str) -> Guard | None:
    return None if isinstance(output, str) else Guard(output)


def _owner(text: str) -> Owner | None:
    owner = json.loads(text)
    return Owner(*owner) if owner else None

"""Opens the maps, counters, queues and locks of nodes with the shared structures."""

import builtins
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Generic, Literal, NamedTuple, TypeVar

from . import _native
from ._native import decode, encode_stored
from ._waiting import Asynchronous, Blocking, call
from .counters import AsyncCounter, Counter, _Counter
from .locks import AsyncLock, Lock, Owner, _Lock, owner_of
from .maps import AsyncMap, Map, _Map
from .node import RaftNode, Remote, native_of
from .pending import Pending
from .queues import AsyncQueue, Queue, _Queue
from .shards import AsyncShards, Shards, _Shards
from .transaction import AsyncTransaction, Transaction, _Transaction

M = TypeVar("M", bound=_Map[Any, Any])
C = TypeVar("C", bound=_Counter)
Q = TypeVar("Q", bound=_Queue[Any, Any])
L = TypeVar("L", bound=_Lock[Any])
S = TypeVar("S", bound=_Shards[Any])
T = TypeVar("T", bound=_Transaction)


class LockDelay(NamedTuple):
    """The wait for a former owner. `break_lock` with this token and `lock_delay=False` ends it."""

    seconds: float
    token: int


@dataclass(frozen=True)
class Structure:
    """`size` is the number of keys or of waiting jobs, or the value of a counter.

    `owners` and `waiters` have the first 100. A waiter is the label of its client.
    """

    kind: Literal["map", "counter", "queue", "lock"]
    name: str
    size: int
    delayed: int
    set_aside: int
    lock_delay: LockDelay | None
    owner_count: int
    waiter_count: int
    owners: list[Owner]
    waiters: list[str | None]
    bytes: int = 0


class _SharedClient(Generic[M, C, Q, L, S, T]):
    _map: type[M]
    _counter: type[C]
    _queue: type[Q]
    _lock: type[L]
    _shards: type[S]
    _transaction: type[T]

    def __init__(
        self,
        cluster: RaftNode | Remote,
        lease: float | None = None,
        timeout: float | None = None,
        *,
        lock_delay: bool = True,
        label: str | None = None,
        watchdog: float | None = None,
    ) -> None:
        if watchdog is not None and watchdog <= 0:
            raise ValueError(f"watchdog must be more than 0 seconds, or None, not {watchdog}")
        self._client = _native.Structures(
            native_of(cluster), lease, timeout, bool(lock_delay), label, watchdog
        )
        self._blocks = cluster._blocks

    @property
    def lease_time(self) -> float | None:
        """The lease of locks, jobs and held keys in seconds, or `None` at a member without one."""
        return self._client.lease_time()

    def keep_alive(self) -> None:
        """Starts the time of the `watchdog` again. Never blocks."""
        self._client.keep_alive()

    @call
    def flush(self) -> Pending[None]:
        """Ends when the commands that were sent before have ended, including releases.

        Raises `CloseError` if a write of this client has failed, and its result was dropped.
        """
        return Pending(self._client.flush(), decode)

    def map(self, name: str, ttl: float | None = None) -> M:
        """With `ttl`, the keys that this object writes expire after so many seconds."""
        return self._map(self._client, name, ttl)

    def counter(self, name: str) -> C:
        """Returns the counter with this name."""
        return self._counter(self._client, name)

    def queue(
        self, name: str, *, attempts: int | None = None, delays: Iterable[float] | None = None
    ) -> Q:
        """With `attempts`, a job that this object takes is set aside after so many failures.

        `delays` are the seconds after each failure, by default 0, 5, 30, 150 and 300. The last one
        repeats.
        """
        return self._queue(self._client, name, attempts, None if delays is None else [*delays])

    def lock(self, name: str, *, publish: object = None) -> L:
        """While this object owns the lock, others read `publish` as the `value` of its owner."""
        published = None if publish is None else encode_stored(publish, "publish")
        return self._lock(self._client, name, published, self._blocks)

    def shards(self, name: str, count: int) -> S:
        """Takes part in work with `count` parts. Call it once in each process."""
        return self._shards(self._client, name, count)

    def transaction(self) -> T:
        """Starts a transaction, which has no effect until its `commit`."""
        return self._transaction(self._client)

    @call
    def list(self) -> Pending[builtins.list[Structure]]:
        """Returns all structures that are in use, by kind and name."""
        return Pending(self._client.list(), lambda text: [*map(_structure, decode(text))])


class SharedClient(
    _SharedClient[Map[Any], Counter, Queue[Any], Lock, Shards, Transaction], Blocking
):
    """Opens the structures by name. Their calls block. `lease` and `timeout` are in seconds.

    With a `timeout`, each wait ends after this time, also in a loop. With `lock_delay=False`, a
    lock can be acquired while its former owner still works. Use this only if each write checks the
    fencing token. `label` names this client as an owner, instead of `HOST:PID`. With `watchdog`,
    its locks, jobs and held keys are lost after so many seconds without a call of `keep_alive`.

    Each wait for a claim or a change also takes `timeout=`, and even `timeout=0` receives a free
    lock or a ready job. It raises `TimeoutError` when the cluster has confirmed that nothing has
    come. In an outage, it raises a `RequestError` up to 2 s later.
    """

    _map, _counter, _queue = Map, Counter, Queue
    _lock, _shards, _transaction = Lock, Shards, Transaction


class AsyncSharedClient(
    _SharedClient[
        AsyncMap[Any], AsyncCounter, AsyncQueue[Any], AsyncLock, AsyncShards, AsyncTransaction
    ],
    Asynchronous,
):
    """A `SharedClient` whose calls return a `Pending` at once, for tasks and for many calls.

    Its structures use `async with` and `async for`, and its maps lack the methods of a `dict`. A
    wait for a lock, a job or a held key starts with `await` or `wait()`, and warns if you drop it.
    """

    _map, _counter, _queue = AsyncMap, AsyncCounter, AsyncQueue
    _lock, _shards, _transaction = AsyncLock, AsyncShards, AsyncTransaction


def _structure(fields: dict[str, Any]) -> Structure:
    fields["lock_delay"] = fields["lock_delay"] and LockDelay(*fields["lock_delay"])
    fields["owners"] = [owner_of(owner) for owner in fields["owners"]]
    return Structure(**fields)

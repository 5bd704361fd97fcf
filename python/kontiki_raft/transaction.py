"""Transactions over maps, counters and queues."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

from . import _native
from ._native import decode, encode_stored
from ._step import _Step
from ._typing import V
from ._waiting import Asynchronous, Blocking, call
from .counters import _Counter
from .locks import _Guard
from .maps import _HeldKey, _Map, _Prefix
from .pending import Pending, _Reminder
from .queues import _Job, _Queue

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")


@dataclass(frozen=True)
class Committed:
    """The version that each `put` has given its key, the sum after each `add`, and the job ids."""

    versions: list[int]
    sums: list[int]
    jobs: list[int] = field(default_factory=list, compare=False)


class _Transaction:
    def __init__(self, client: _native.Structures) -> None:
        self._client = client
        self._claims: list[tuple[_native.Claim, bool]] = []
        self._steps: list[_Step] = []
        self._is_sent = False
        self._reminder = _Reminder(
            "a transaction was dropped without commit(), so it has no effect"
        )

    def if_version(self, map: _Map[Any, Any], key: str, version: int | None) -> "Self":
        """The key must have this version, or be absent for `None`. Otherwise: `Conflict`."""
        return self._with(_Step("if_version", _checked(map, _Map).name, key, number=version or 0))

    def if_empty(self, keys: _Prefix[Any]) -> "Self":
        """This map or prefix must have no keys. Otherwise: `Conflict`."""
        return self._with(_Step("if_empty", _checked(keys, _Prefix).name, keys._prefix))

    def if_held(self, guard: _Guard | _Job[Any] | _HeldKey) -> "Self":
        """This process must still have the lock, the job or the key. Otherwise: `Lost`."""
        self._claims.append((_checked(guard, _Guard, _Job, _HeldKey)._claim, False))
        return self

    def done(self, job: _Job[Any]) -> "Self":
        """Like `if_held`, and removes the job from its queue. So the effects happen once.

        If the transaction does not succeed, the end of `with job` returns the job to its queue.
        """
        _checked(job, _Job)._check_round()
        self._claims.append((job._claim, True))
        job._has_transaction = True
        return self

    def put(self, map: _Map[Any, V], key: str, value: V) -> "Self":
        """Sets a key, with the `ttl` of its map."""
        name = _checked(map, _Map).name
        return self._with(_Step("put", name, key, encode_stored(value, "value"), seconds=map._ttl))

    def remove(self, map: _Map[Any, Any], key: str) -> "Self":
        """Removes a key, if it exists."""
        return self._with(_Step("remove", _checked(map, _Map).name, key))

    def remove_all(self, keys: _Prefix[Any]) -> "Self":
        """Removes all keys of a map or a prefix, in one step."""
        return self._with(_Step("remove_all", _checked(keys, _Prefix).name, keys._prefix))

    def add(self, counter: _Counter, amount: int = 1) -> "Self":
        """Adds an amount to a counter."""
        return self._with(_Step("add", _checked(counter, _Counter).name, number=amount))

    def set(self, counter: _Counter, value: int) -> "Self":
        """Sets a counter."""
        return self._with(_Step("set", _checked(counter, _Counter).name, number=value))

    def push(self, queue: _Queue[Any, V], job: V) -> "Self":
        """Appends a job."""
        return self.push_after(queue, 0, job)

    def push_after(self, queue: _Queue[Any, V], seconds: float, job: V) -> "Self":
        """Appends a job after this time."""
        name = _checked(queue, _Queue).name
        return self._with(_Step("push", name, json=encode_stored(job, "job"), seconds=seconds))

    @call
    def commit(self) -> Pending[Committed]:
        """Sends the transaction. Raises `Lost` or `Conflict` if a condition fails."""
        self._reminder.dismiss()
        self._is_sent = True
        sent = self._client.commit(self._claims, self._steps)
        return Pending(sent, lambda text: Committed(*decode(text)))

    def _with(self, step: _Step) -> "Self":
        self._steps.append(step)
        return self


class Transaction(_Transaction, Blocking):
    """One command: the cluster checks all conditions, and then applies all effects or none.

    Each step returns the transaction. `commit` sends it, and so does the end of `with`, unless the
    block raises an exception.
    """

    def __enter__(self) -> "Self":
        self._reminder.dismiss()
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        if kind is None and not self._is_sent:
            self.commit()


class AsyncTransaction(_Transaction, Asynchronous):
    """A `Transaction` for `async with`, whose `commit` returns a `Pending`."""

    async def __aenter__(self) -> "Self":
        self._reminder.dismiss()
        return self

    async def __aexit__(self, kind: object, *exception: object) -> None:
        if kind is None and not self._is_sent:
            await self.commit()


def _checked(item: T, *classes: type) -> T:
    """All structures have a name, so a wrong kind would change another structure."""
    if not isinstance(item, classes):
        expected = " or ".join(it.__name__.lstrip("_") for it in classes)
        raise TypeError(f"this step needs a {expected}, not a {type(item).__name__}")
    return item

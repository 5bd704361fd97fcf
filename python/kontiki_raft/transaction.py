"""Transactions over maps, counters and queues."""

from dataclasses import dataclass, field
from typing import Any, TypeVar

from . import _native
from ._native import decode, encode_stored
from ._step import _Step
from ._typing import V
from .counters import Counter
from .locks import Guard
from .maps import HeldKey, Map, Prefix
from .pending import Pending, _Reminder
from .queues import Job, Queue

T = TypeVar("T")


@dataclass(frozen=True)
class Committed:
    """The version that each `put` has given its key, the sum after each `add`, and the job ids."""

    versions: list[int]
    sums: list[int]
    jobs: list[int] = field(default_factory=list, compare=False)


class Transaction:
    """One command: the cluster checks all conditions, and then applies all effects or none.

    Each step returns the transaction. `commit` sends it, and so does the end of `with` or
    `async with`, unless the block raises an exception.
    """

    def __init__(self, client: _native.Structures) -> None:
        self._client = client
        self._claims: list[tuple[_native.Claim, bool]] = []
        self._steps: list[_Step] = []
        self._is_sent = False
        self._reminder = _Reminder(
            "a transaction was dropped without commit(), so it has no effect"
        )

    def if_version(self, map: Map[Any], key: str, version: int | None) -> "Transaction":
        """The key must have this version, or be absent for `None`. Otherwise: `Conflict`."""
        return self._with(_Step("if_version", _checked(map, Map).name, key, number=version or 0))

    def if_empty(self, keys: Prefix[Any]) -> "Transaction":
        """This map or prefix must have no keys. Otherwise: `Conflict`."""
        return self._with(_Step("if_empty", _checked(keys, Prefix).name, keys._prefix))

    def if_held(self, guard: Guard | Job[Any] | HeldKey) -> "Transaction":
        """This process must still have the lock, the job or the key. Otherwise: `Lost`."""
        self._claims.append((_checked(guard, Guard, Job, HeldKey)._claim, False))
        return self

    def done(self, job: Job[Any]) -> "Transaction":
        """Like `if_held`, and removes the job from its queue. So the effects happen once.

        If the transaction does not succeed, the end of `with job` returns the job to its queue.
        """
        self._claims.append((_checked(job, Job)._claim, True))
        job._has_transaction = True
        return self

    def put(self, map: Map[V], key: str, value: V) -> "Transaction":
        name = _checked(map, Map).name
        return self._with(_Step("put", name, key, encode_stored(value, "value"), seconds=map._ttl))

    def remove(self, map: Map[Any], key: str) -> "Transaction":
        return self._with(_Step("remove", _checked(map, Map).name, key))

    def remove_all(self, keys: Prefix[Any]) -> "Transaction":
        return self._with(_Step("remove_all", _checked(keys, Prefix).name, keys._prefix))

    def add(self, counter: Counter, amount: int = 1) -> "Transaction":
        return self._with(_Step("add", _checked(counter, Counter).name, number=amount))

    def set(self, counter: Counter, value: int) -> "Transaction":
        return self._with(_Step("set", _checked(counter, Counter).name, number=value))

    def push(self, queue: Queue[V], job: V) -> "Transaction":
        return self.push_after(queue, 0, job)

    def push_after(self, queue: Queue[V], seconds: float, job: V) -> "Transaction":
        name = _checked(queue, Queue).name
        return self._with(_Step("push", name, json=encode_stored(job, "job"), seconds=seconds))

    def commit(self) -> Pending[Committed]:
        self._reminder.dismiss()
        self._is_sent = True
        call = self._client.commit(self._claims, self._steps)
        return Pending(call, lambda text: Committed(*decode(text)))

    def _with(self, step: _Step) -> "Transaction":
        self._steps.append(step)
        return self

    def __enter__(self) -> "Transaction":
        self._reminder.dismiss()
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        if kind is None and not self._is_sent:
            self.commit().wait()

    async def __aenter__(self) -> "Transaction":
        return self.__enter__()

    async def __aexit__(self, kind: object, *exception: object) -> None:
        if kind is None and not self._is_sent:
            await self.commit()


def _checked(item: T, *classes: type) -> T:
    """All structures have a name, so a wrong kind would change another structure."""
    if not isinstance(item, classes):
        expected = " or ".join(it.__name__ for it in classes)
        raise TypeError(f"this step needs a {expected}, not a {type(item).__name__}")
    return item

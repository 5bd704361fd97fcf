"""Queues of jobs."""

import asyncio
import json
from dataclasses import dataclass
from typing import Any, Generic

from . import _native
from ._native import encode_stored
from ._typing import V
from .claims import _Claim
from .endless import Endless
from .pending import Pending, _PendingClaim

# The exit codes of a worker that ends by itself, or after SIGINT or SIGTERM.
_CLEAN_CODES = (None, 0, 130, 143)


class Job(_Claim, Generic[V]):
    """A job returns to its queue unless it is done. `attempt` is 1 at first."""

    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        self.value: V = json.loads(claim.job)
        self.attempt: int = claim.number

    def done(self) -> Pending[None]:
        return self._finish()

    def put_back(self) -> Pending[None]:
        """Returns the job without a failed attempt, as a clean exit in `with` does."""
        return Pending(self._claim.put_back(), json.loads)

    def _give_up(self, error: object) -> None:
        is_exit = isinstance(error, SystemExit) and error.code in _CLEAN_CODES
        is_stop = isinstance(error, KeyboardInterrupt | asyncio.CancelledError)
        if (is_exit or is_stop) and self.is_held():
            self._claim.put_back()
        super()._give_up(error)


@dataclass(frozen=True)
class SetAsideJob:
    """A job that has failed its last attempt. Its value may have a wrong type."""

    id: int
    attempts: int
    value: Any


class Queue(Generic[V]):
    """`for` and `async for` take jobs without end, also after an outage.

    In such a loop, `with job` logs that its job was lost, instead of raising `Lost`.
    """

    def __init__(self, client: _native.Structures, name: str, attempts: int | None) -> None:
        if attempts is not None and not 1 <= attempts < 2**32:
            raise ValueError(f"attempts must be from 1 to {2**32 - 1}, not {attempts}")
        self._client = client
        self.name = name
        self._attempts = attempts
        self._what = f"a job of the queue {name!r}"

    def push(self, job: V) -> Pending[None]:
        return Pending(self._client.push(self.name, encode_stored(job, "job")), json.loads)

    def push_after(self, seconds: float, job: V) -> Pending[None]:
        """Stores the job at once, and appends it after this time."""
        text = encode_stored(job, "job")
        return Pending(self._client.push_after(self.name, seconds, text), json.loads)

    def take(self) -> Pending[Job[V]]:
        return self._take(None)._for_caller(blocks_if_unused=False)

    def _take(self, name_in_loop: str | None) -> Pending[Job[V]]:
        def convert(claim: _native.Claim) -> Job[V]:
            job: Job[V] = Job(claim)
            job._name_in_loop = name_in_loop
            return job

        name, attempts = self.name, self._attempts
        return _PendingClaim(lambda it: it.take(name, attempts), convert, self._client, self._what)

    def waiting(self) -> Pending[int]:
        """Returns the number of jobs that wait for a worker or for the end of a delay."""
        return Pending(self._client.waiting(self.name), json.loads)

    def set_aside(self) -> Pending[list[SetAsideJob]]:
        """Returns the jobs that have failed their last attempt."""
        return Pending(self._client.set_aside(self.name), _set_aside)

    def retry(self, id: int) -> Pending[bool]:
        """Appends a job that was set aside. The result is false if there is no such job."""
        return Pending(self._client.retry(self.name, id), json.loads)

    def discard(self, id: int) -> Pending[bool]:
        """Removes a job that was set aside. The result is false if there is no such job."""
        return Pending(self._client.discard(self.name, id), json.loads)

    def __iter__(self) -> Endless[Job[V]]:
        timeout = self._client.timeout
        name_in_loop = self._what if timeout is None else None
        return Endless(lambda: self._take(name_in_loop), self._what, timeout)

    def __aiter__(self) -> Endless[Job[V]]:
        return self.__iter__()


def _set_aside(text: str) -> list[SetAsideJob]:
    return [SetAsideJob(id, attempts, json.loads(job)) for id, attempts, job in json.loads(text)]

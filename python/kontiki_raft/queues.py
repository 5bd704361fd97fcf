"""Queues of jobs."""

import asyncio
import dis
import sys
from collections.abc import Coroutine
from dataclasses import dataclass
from types import FrameType
from typing import Any, Generic, Literal
from weakref import ref

from . import _native, _runtime
from ._native import decode, encode_stored
from ._typing import V
from .claims import _Claim
from .endless import Endless
from .pending import Pending, _PendingClaim

# The exit codes of a worker that ends by itself, or after SIGINT or SIGTERM.
_CLEAN_CODES = (None, 0, 130, 143)
_LOOPS = (dis.opmap["FOR_ITER"], dis.opmap["GET_ANEXT"])


class Job(_Claim, Generic[V]):
    """A job returns to its queue unless it is done. `attempt` is 1 at first."""

    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        self.value: V = decode(claim.job)
        self.attempt: int = claim.number

    def done(self) -> Pending[None]:
        return self._finish()

    def put_back(self) -> Pending[None]:
        """Returns the job without a failed attempt, as a clean exit in `with` does."""
        return Pending(self._claim.put_back(), decode)

    def fail(self, reason: object) -> Pending[None]:
        """Returns the job after a failed attempt, as an exception in `with` does."""
        return Pending(self._claim.fail(_text_of(reason), None), decode)

    def retry_after(self, seconds: float, reason: object) -> Pending[None]:
        """Like `fail`, with this delay instead of that of the queue."""
        return Pending(self._claim.fail(_text_of(reason), seconds), decode)

    def _finish_block(self) -> Pending[None] | None:
        if self._name_in_loop is None:
            return self._finish()
        self._claim.finish_without_wait()  # the next job arrives in the same round trip
        return None

    def _give_up(self, error: object) -> None:
        is_exit = isinstance(error, SystemExit) and error.code in _CLEAN_CODES
        is_stop = isinstance(error, KeyboardInterrupt | asyncio.CancelledError)
        if (is_exit or is_stop) and self.is_held():
            self._claim.put_back()
        elif error is not None and self.is_held():
            self.fail(error)
        super()._give_up(error)


@dataclass(frozen=True)
class SetAsideJob:
    """A job that has failed its last attempt. Its value may have a wrong type."""

    id: int
    attempts: int
    value: Any
    error: str | None = None


@dataclass(frozen=True)
class ListedJob:
    """`worker` is the label of a running job, and `due_in` the seconds of a delayed one."""

    id: int
    attempts: int
    value: Any
    error: str | None
    worker: str | None
    due_in: float | None


class _Jobs(Endless[Job[V]]):
    """A job that only the variable of the loop keeps would stay running during the next wait."""

    _last: "ref[Job[V]] | None" = None

    def __next__(self) -> Job[V]:
        self._return_forgotten_job(sys._getframe(1))
        job = super().__next__()
        self._last = ref(job)
        return job

    def __anext__(self) -> Coroutine[Any, Any, Job[V]]:
        self._return_forgotten_job(sys._getframe(1))
        return self._next_job()

    async def _next_job(self) -> Job[V]:
        job = await super().__anext__()
        self._last = ref(job)
        return job

    def _return_forgotten_job(self, caller: FrameType) -> None:
        job = None if self._last is None else self._last()
        if job is None or not job.is_held() or caller.f_code.co_code[caller.f_lasti] not in _LOOPS:
            return
        # Both objects have a variable here. A job in a list or a thread has two further owners.
        probe = object()
        has_one_owner = sys.getrefcount(job) == sys.getrefcount(probe) + 1
        if not has_one_owner or all(it is not job for it in caller.f_locals.values()):
            return
        if not job._has_transaction:
            reason = "the program has dropped it without `with job` or `job.done()`"
            _runtime.logger.warning("%s returns, because %s", self._what, reason)
            job.fail(reason)
        job._claim.abandon()


class Queue(Generic[V]):
    """`for` and `async for` take jobs without end, also after an outage.

    In such a loop, `with job` logs that its job was lost, instead of raising `Lost`, and does
    not wait for the cluster.
    """

    def __init__(
        self,
        client: _native.Structures,
        name: str,
        attempts: int | None,
        delays: list[float] | None,
    ) -> None:
        if attempts is not None and not 1 <= attempts < 2**32:
            raise ValueError(f"attempts must be from 1 to {2**32 - 1}, not {attempts}")
        self._client = client
        self.name = name
        self._attempts = attempts
        self._delays = delays
        self._what = f"a job of the queue {name!r}"

    def push(self, job: V) -> Pending[int]:
        """Returns the id of the job."""
        return Pending(self._client.push(self.name, encode_stored(job, "job")), decode)

    def push_after(self, seconds: float, job: V) -> Pending[int]:
        """Stores the job at once, and appends it after this time."""
        text = encode_stored(job, "job")
        return Pending(self._client.push_after(self.name, seconds, text), decode)

    def take(self) -> Pending[Job[V]]:
        return self._take(None)._for_caller(blocks_if_unused=False)

    def _take(self, name_in_loop: str | None) -> Pending[Job[V]]:
        def convert(claim: _native.Claim) -> Job[V]:
            job: Job[V] = Job(claim)
            job._name_in_loop = name_in_loop
            return job

        terms = (self.name, self._attempts, self._delays)
        return _PendingClaim(lambda it: it.take(*terms), convert, self._client, self._what)

    def waiting(self) -> Pending[int]:
        """Returns the number of jobs that wait for a worker or for the end of a delay."""
        return Pending(self._client.waiting(self.name), decode)

    def jobs(
        self, state: Literal["waiting", "delayed", "running"], after: int = 0
    ) -> Pending[list[ListedJob]]:
        """Returns up to 1,000 jobs by id. Continue `after` the last id until a page is empty."""
        return Pending(self._client.jobs(self.name, state, after), _listed)

    def cancel(self, id: int) -> Pending[bool]:
        """Removes a job in any state. The result is false if there is no such job."""
        return Pending(self._client.cancel(self.name, id), decode)

    def clear(self) -> Pending[int]:
        """Cancels all jobs, also those that were set aside. Returns their number."""
        return Pending(self._client.clear(self.name), decode)

    def set_aside(self) -> Pending[list[SetAsideJob]]:
        """Returns the jobs that have failed their last attempt."""
        return Pending(self._client.set_aside(self.name), _set_aside)

    def retry(self, id: int) -> Pending[bool]:
        """Appends a job that was set aside. The result is false if there is no such job."""
        return Pending(self._client.retry(self.name, id), decode)

    def discard(self, id: int) -> Pending[bool]:
        """Removes a job that was set aside. The result is false if there is no such job."""
        return Pending(self._client.discard(self.name, id), decode)

    def __iter__(self) -> Endless[Job[V]]:
        timeout = self._client.timeout
        name_in_loop = self._what if timeout is None else None
        return _Jobs(lambda: self._take(name_in_loop), self._what, timeout)

    def __aiter__(self) -> Endless[Job[V]]:
        return self.__iter__()


def _set_aside(output: tuple[str, list[str]]) -> list[SetAsideJob]:
    return [SetAsideJob(*it) for it in _fields_of(*output)]


def _listed(output: tuple[str, list[str]]) -> list[ListedJob]:
    return [ListedJob(*it) for it in _fields_of(*output)]


def _fields_of(fields: str, values: list[str]) -> list[tuple[Any, ...]]:
    jobs = zip(decode(fields), values, strict=True)
    return [(id, attempts, decode(value), *rest) for (id, attempts, *rest), value in jobs]


def _text_of(reason: object) -> str:
    text = repr(reason) if isinstance(reason, BaseException) else str(reason)
    return text.encode(errors="backslashreplace").decode()  # a file name can have surrogates

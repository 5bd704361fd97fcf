"""Queues of jobs."""

import asyncio
import contextlib
import weakref
from dataclasses import dataclass
from typing import Any, Generic, Literal, NoReturn, TypeVar

from . import _native, _runtime
from ._native import decode, encode_stored
from ._typing import V
from ._waiting import Asynchronous, Blocking, call
from .claims import (
    _AsyncClaim,
    _AsyncRounds,
    _BlockingClaim,
    _BlockingRounds,
    _Claim,
    _Rounds,
    text_of,
)
from .endless import AsyncEndless, Endless
from .errors import Lost, Refused
from .pending import Pending, _PendingClaim, limited

J = TypeVar("J", bound="_Job[Any]")

# The exit codes of a worker that ends by itself, or after SIGINT or SIGTERM.
_CLEAN_CODES = (None, 0, 130, 143)
_LATE_USE = (
    "a job was used after its round of the loop, which had returned it to the queue. Finish each "
    "job in its round, or get it with take() to pass it on"
)


class _Job(_Claim, Generic[V]):
    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        self.value: V = decode(claim.job)
        self.attempt: int = claim.number
        self._returned_by: weakref.ref[_Rounds[Any]] | None = None

    @property
    def id(self) -> int:
        """The id that `push` has returned. It is the same in each attempt."""
        if self._claim.job_id is None:
            raise Refused("the node that has granted this job sends no id; upgrade all nodes")
        return self._claim.job_id

    @call
    def done(self) -> Pending[None]:
        """Removes the job from its queue. Raises `Lost` if it was lost before."""
        self._check_round()
        return self._finish()

    @call
    def put_back(self) -> Pending[None]:
        """Returns the job without a failed attempt, as a clean exit in `with` does."""
        return Pending(self._claim.put_back(), decode)

    @call
    def fail(self, reason: object) -> Pending[None]:
        """Returns the job after a failed attempt, as an exception in `with` does."""
        return Pending(self._claim.fail(text_of(reason), None), decode)

    @call
    def retry_after(self, seconds: float, reason: object) -> Pending[None]:
        """Like `fail`, with this delay instead of that of the queue."""
        return Pending(self._claim.fail(text_of(reason), seconds), decode)

    def _check_round(self) -> None:
        """Also lets the loop raise, because a pool hides the exceptions of its threads."""
        if self._returned_by is not None:
            if (loop := self._returned_by()) is not None:
                loop._fail(_LATE_USE)
            raise Lost(_LATE_USE)

    def _end_round(self, loop: _Rounds[Any]) -> None:
        if not self._claim.has_ended() and not self._has_transaction:
            self._returned_by = weakref.ref(loop)
            if self.is_held():
                reason = "its round of the loop has ended without `with job` or `job.done()`"
                _runtime.logger.warning("%s returns, because %s", loop._what, reason)
                self._claim.fail(reason, None)
        self._claim.abandon()

    def __del__(self) -> None:
        with contextlib.suppress(Exception):  # in a forked child, or at the end of the interpreter
            if self.is_held() and not (self._has_transaction or _runtime.current().is_exiting):
                text = "a job returns, because it was dropped without `with job` or `job.done()`"
                _runtime.logger.warning(text)

    def _begin_block(self) -> None:
        self._check_round()
        super()._begin_block()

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
            self._claim.fail(text_of(error), None)
        super()._give_up(error)
        if error is None:
            self._check_round()


class Job(_Job[V], _BlockingClaim):
    """A job returns to its queue unless it is done. `attempt` is 1 at first.

    `with` finishes the job, or returns it after an exception, which becomes its reason. A
    cancellation, Ctrl-C, and `sys.exit` with the code 0, 130 or 143 count no attempt.
    """


class AsyncJob(_Job[V], _AsyncClaim):
    """A `Job` for `async with`, whose calls return a `Pending`."""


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


class _Queue(Generic[J, V]):
    _job_class: type[J]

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

    @call
    def push(self, job: V) -> Pending[int]:
        """Returns the id of the job."""
        return Pending(self._client.push(self.name, encode_stored(job, "job")), decode)

    @call
    def push_after(self, seconds: float, job: V) -> Pending[int]:
        """Stores the job at once, and appends it after this time, which may have passed."""
        text = encode_stored(job, "job")
        return Pending(self._client.push_after(self.name, seconds, text), decode)

    @call
    def take(self, *, timeout: float | None = None) -> Pending[J]:
        """Waits for a job, which you can pass on. After `timeout` seconds: `TimeoutError`."""
        client, limit = limited(self._client, timeout)
        sent = client.take(self.name, self._attempts, self._delays)
        return _PendingClaim(sent, self._job_class, client, self._what, limit)

    @call
    def waiting(self) -> Pending[int]:
        """Returns the number of jobs that wait for a worker or for the end of a delay."""
        return Pending(self._client.waiting(self.name), decode)

    @call
    def jobs(
        self, state: Literal["waiting", "delayed", "running"], after: int = 0
    ) -> Pending[list[ListedJob]]:
        """Returns up to 1,000 jobs by id. Continue `after` the last id until a page is empty."""
        return Pending(self._client.jobs(self.name, state, after), _listed)

    @call
    def cancel(self, id: int) -> Pending[bool]:
        """Removes a job in any state. The result is false if there is no such job."""
        return Pending(self._client.cancel(self.name, id), decode)

    @call
    def clear(self) -> Pending[int]:
        """Cancels all jobs, also those that were set aside. Returns their number."""
        return Pending(self._client.clear(self.name), decode)

    @call
    def set_aside(self) -> Pending[list[SetAsideJob]]:
        """Returns the jobs that have failed their last attempt."""
        return Pending(self._client.set_aside(self.name), _set_aside)

    @call
    def retry(self, id: int) -> Pending[bool]:
        """Appends a job that was set aside. The result is false if there is no such job."""
        return Pending(self._client.retry(self.name, id), decode)

    @call
    def discard(self, id: int) -> Pending[bool]:
        """Removes a job that was set aside. The result is false if there is no such job."""
        return Pending(self._client.discard(self.name, id), decode)

    def __contains__(self, value: object) -> NoReturn:
        raise TypeError("`in` would take each job of the queue; search the result of jobs()")


class Queue(_Queue[Job[V], V], Blocking):
    """`for` takes jobs without end, also after an outage. Each round must finish its job.

    In such a loop, `with job` logs that its job was lost, instead of raising `Lost`, and does
    not wait for the cluster.
    """

    _job_class: type[Job[Any]] = Job

    def __iter__(self) -> Endless[Job[V]]:
        return _BlockingRounds(lambda: _Queue.take(self), self._what, self._client.timeout)

    def __length_hint__(self) -> NoReturn:
        """`list` and `sorted` ask for this, and would ignore a `TypeError`."""
        raise RuntimeError("a queue has no end, so it fits into no list; use jobs() or waiting()")


class AsyncQueue(_Queue[AsyncJob[V], V], Asynchronous):
    """A `Queue` for `async for`, whose calls return a `Pending`."""

    _job_class: type[AsyncJob[Any]] = AsyncJob

    def __aiter__(self) -> AsyncEndless[AsyncJob[V]]:
        return _AsyncRounds(self.take, self._what, self._client.timeout)


def _set_aside(output: tuple[str, list[str]]) -> list[SetAsideJob]:
    return [SetAsideJob(*it) for it in _fields_of(*output)]


def _listed(output: tuple[str, list[str]]) -> list[ListedJob]:
    return [ListedJob(*it) for it in _fields_of(*output)]


def _fields_of(fields: str, values: list[str]) -> list[tuple[Any, ...]]:
    jobs = zip(decode(fields), values, strict=True)
    return [(id, attempts, decode(value), *rest) for (id, attempts, *rest), value in jobs]

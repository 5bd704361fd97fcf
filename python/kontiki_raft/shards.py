"""Work that is divided among the running processes."""

import asyncio
import contextlib
import functools
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Generic, TypeVar

from . import _native, _runtime
from ._native import decode
from ._waiting import Asynchronous, Blocking, call
from .claims import text_of
from .errors import Lost, RequestError
from .locks import AsyncGuard, Guard, _Guard
from .pending import Pending, _PendingClaim, limit_of

S = TypeVar("S", bound="_Shard")
W = TypeVar("W")


class _Shard(_Guard):
    def __init__(self, claim: _native.Claim, name: str) -> None:
        super().__init__(claim, f"{name}, shard {claim.number}", {})
        self.number: int = claim.number

    def fail(self, reason: object) -> None:
        """Ends the work after an error, as an exception in `with` or `run` does. Never blocks.

        This process receives the shard again after 0, 5, 30, 150 and then always 300 s.
        """
        self._claim.fail_shard(text_of(reason))

    def _give_up(self, error: object) -> None:
        if isinstance(error, Exception) and not _is_loss(error):
            self.fail(error)
        super()._give_up(error)

    def is_wanted_back(self) -> bool:
        """Returns whether the work must end. Unless the shard is lost, you can finish a step."""
        return self._claim.is_wanted_back()

    @call
    def wanted_back(self, *, timeout: float | None = None) -> Pending[None]:
        """Ends when `is_wanted_back` becomes true."""
        return Pending(self._claim.wanted_back(), decode, limit_of(timeout))


class Shard(_Shard, Guard):
    """The `Guard` of the shard with this `number`."""


class AsyncShard(_Shard, AsyncGuard):
    """A `Shard` whose calls return a `Pending`."""


class _Shards(Generic[S]):
    _shard_class: type[S]

    def __init__(self, client: _native.Structures, name: str, count: int) -> None:
        self._client = client
        self._shards = client.shards(name, count)
        self.name = name
        self._failures: list[BaseException] = []

    @call
    def acquire(self, *, timeout: float | None = None) -> Pending[S]:
        """Waits until this process gets a further shard, also during an outage."""
        what = f"the shards {self.name!r}"
        convert = functools.partial(self._shard_class, name=self.name)
        return _PendingClaim(self._shards.acquire(), convert, self._client, what, limit_of(timeout))

    def leave(self) -> None:
        """Stops taking part. All shards are wanted back, and `acquire` raises `Lost`."""
        self._shards.leave()

    @contextlib.contextmanager
    def _round(self, shard: S) -> Iterator[None]:
        try:
            yield
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            if _is_loss(error):
                text = "the work on shard %s of %r has ended: %s"
                _runtime.logger.warning(text, shard.number, self.name, error)
            elif isinstance(error, Exception):
                _runtime.logger.exception("shard %s of %r has raised", shard.number, self.name)
                shard.fail(error)
            else:
                self._failures.append(error)
                self.leave()

    def _take_hanging(self, error: Lost, workers: dict[W, S]) -> list[W]:
        """Removes the workers for which the end must not wait, and records their failure."""
        if error.cause == "ended":
            return []
        lost = {it: shard.number for it, shard in workers.items() if shard.loss() == "watchdog"}
        error.args = (f"the work on the shards {[*lost.values()]} of {self.name!r} hangs: {error}",)
        self._failures.append(error)
        for worker in lost:
            del workers[worker]
        return list(lost)

    def _raise_failure(self) -> None:
        if self._failures:
            error, self._failures = self._failures[0], []
            raise error


class Shards(_Shards[Shard], Blocking):
    """One process of those that divide the shards with this name."""

    _shard_class = Shard

    def run(self, work: Callable[[Shard], object]) -> None:
        """Calls `work` in a thread for each shard of this process, until `leave` or Ctrl-C.

        `work` must return when its shard is wanted back, and `run` waits for this. An exception is
        logged, and only its shard pauses (`Shard.fail`). `sys.exit` in `work` ends `run`. So does
        work that still hangs after the watchdog has taken its shard: `run` raises `Lost` then.
        """

        def serve(shard: Shard) -> None:
            with self._round(shard):
                work(shard)
            shard._claim.abandon()

        threads: dict[threading.Thread, Shard] = {}
        try:
            while True:
                with _continuing():
                    shard = self.acquire()
                    thread = threading.Thread(target=serve, args=[shard], daemon=True)
                    thread.start()
                    threads = {it: own for it, own in threads.items() if it.is_alive()}
                    threads[thread] = shard
        except Lost as error:
            self._take_hanging(error, threads)
        finally:
            self.leave()
            for thread in threads:
                thread.join()
        self._raise_failure()


class AsyncShards(_Shards[AsyncShard], Asynchronous):
    """`Shards` whose work runs in tasks."""

    _shard_class = AsyncShard

    async def run(self, work: Callable[[AsyncShard], Awaitable[object]]) -> None:
        """See `Shards.run`. A cancellation waits for the tasks, and a second one cancels them."""

        async def serve(shard: AsyncShard) -> None:
            with self._round(shard):
                await work(shard)

        def start(shard: AsyncShard) -> None:
            task = asyncio.create_task(serve(shard))
            tasks[task] = shard
            task.add_done_callback(lambda _: tasks.pop(task, None))
            task.add_done_callback(lambda _: shard._claim.abandon())

        tasks: dict[asyncio.Task[None], AsyncShard] = {}
        try:
            while True:
                with _continuing():
                    start(await self.acquire())
        except Lost as error:
            for task in self._take_hanging(error, tasks):
                task.cancel()
        finally:
            self.leave()
            await asyncio.gather(*tasks, return_exceptions=True)
        self._raise_failure()


def _is_loss(error: BaseException) -> bool:
    return isinstance(error, RequestError) and (error.is_outage or isinstance(error, Lost))


@contextlib.contextmanager
def _continuing() -> Iterator[None]:
    """Ignores the timeout of the client, because a process with its whole share waits for ever."""
    try:
        yield
    except TimeoutError:
        pass
    except RequestError as error:
        if not error.is_outage:
            raise

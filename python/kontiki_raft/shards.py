"""Work that is divided among the running processes."""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Iterator

from . import _native, _runtime
from ._native import decode
from .errors import Lost, RequestError
from .locks import Guard
from .pending import Pending, _PendingClaim


class Shard(Guard):
    """The `Guard` of the shard with this `number`."""

    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        self.number: int = claim.number

    def is_wanted_back(self) -> bool:
        """Returns whether the work must end. Unless the shard is lost, you can finish a step."""
        return self._claim.is_wanted_back()

    def wanted_back(self) -> Pending[None]:
        """Ends when `is_wanted_back` becomes true."""
        return Pending(self._claim.wanted_back(), decode)


class _PendingShard(_PendingClaim[Shard]):
    __slots__ = ()

    def wait(self, timeout: float | None = None) -> Shard:
        self._start = None  # the process keeps its place, so any timeout is long enough
        return super().wait(timeout)


class Shards:
    """One process of those that divide the shards with this name."""

    def __init__(self, client: _native.Structures, name: str, count: int) -> None:
        self._client = client
        self._shards = client.shards(name, count)
        self.name = name
        self._failures: list[BaseException] = []

    def run(self, work: Callable[[Shard], object]) -> None:
        """Calls `work` in a thread for each shard of this process, until `leave` or an exception.

        `work` must return when its shard is wanted back, and `run` waits for this. `Lost` and an
        outage end only this call of `work`. Any other exception ends `run`, which raises it.
        """

        def serve(shard: Shard) -> None:
            with self._round(shard):
                work(shard)
            shard._claim.abandon()

        threads: list[threading.Thread] = []
        try:
            while True:
                with _continuing():
                    thread = threading.Thread(target=serve, args=[self.acquire().wait()])
                    thread.daemon = True
                    thread.start()
                    threads = [thread, *filter(threading.Thread.is_alive, threads)]
        except Lost as error:
            if error.cause != "ended":
                threads.clear()  # they hang, and have lost their shards
                raise
        finally:
            self.leave()
            for thread in threads:
                thread.join()
        self._raise_failure()

    async def run_async(self, work: Callable[[Shard], Awaitable[object]]) -> None:
        """Like `run`, with tasks. A cancellation waits for them, and a second one cancels them."""

        async def serve(shard: Shard) -> None:
            with self._round(shard):
                await work(shard)

        def start(shard: Shard) -> None:
            task = asyncio.create_task(serve(shard))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
            task.add_done_callback(lambda _: shard._claim.abandon())

        tasks: set[asyncio.Task[None]] = set()
        try:
            while True:
                with _continuing():
                    start(await self.acquire())
        except Lost as error:
            if error.cause != "ended":
                for task in tasks:  # they hang, and have lost their shards
                    task.cancel()
                raise
        finally:
            self.leave()
            await asyncio.gather(*tasks, return_exceptions=True)
        self._raise_failure()

    def acquire(self) -> Pending[Shard]:
        """Waits until this process gets a further shard, also during an outage."""
        what = f"the shards {self.name!r}"
        return _PendingShard(lambda _: self._shards.acquire(), Shard, self._client, what)

    def leave(self) -> None:
        """Stops taking part. All shards are wanted back, and `acquire` raises `Lost`."""
        self._shards.leave()

    @contextlib.contextmanager
    def _round(self, shard: Shard) -> Iterator[None]:
        try:
            yield
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            if isinstance(error, RequestError) and (error.is_outage or isinstance(error, Lost)):
                text = "the work on shard %s of %r has ended: %s"
                _runtime.logger.warning(text, shard.number, self.name, error)
            else:
                self._failures.append(error)
                self.leave()

    def _raise_failure(self) -> None:
        if self._failures:
            raise self._failures[0]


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

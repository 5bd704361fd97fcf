"""Nodes, and clients of a cluster that are not members."""

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar, overload

from . import _native, _runtime
from ._driver import Driver
from ._typing import State_co
from .config import Config, ConfigSource
from .errors import CloseError
from .locks import Blocks
from .pending import Pending
from .replicated import Replicated
from .request import Reply, reply_of, request_of
from .status import Status, status_of

S = TypeVar("S", bound=Replicated)

# Time for which `close` and the end of a `with` block wait for commands.
CLOSE_SECONDS = 10.0


class Shared:
    """The state machine with maps, counters, queues and locks. Use it through `SharedClient`."""


class RaftNode(Generic[State_co]):
    """A member of a cluster, with its own threads. `with` starts it, and stops it at the end.

    `state` is a subclass of `Replicated`, a function that returns an instance of one, or `Shared`.
    Without it, the cluster keeps the newest value. With `shared`, the node has the shared
    structures next to its class.

    Only the state machine takes the GIL, so `inline_apply_ms` is ignored. A call that keeps the GIL
    blocks the state machine, and a leader hands over if a command or a tick waits up to 3 s.
    """

    @overload
    def __init__(
        self: "RaftNode[S]",
        config: ConfigSource,
        name: str,
        state: Callable[[], S],
        *,
        shared: bool = False,
    ) -> None: ...

    @overload
    def __init__(
        self: "RaftNode[Any]",
        config: ConfigSource,
        name: str,
        state: Callable[[], Replicated] | type[Shared] | None = None,
        *,
        shared: bool = False,
    ) -> None: ...

    def __init__(
        self,
        config: ConfigSource,
        name: str,
        state: Callable[[], Replicated] | type[Shared] | None = None,
        *,
        shared: bool = False,
    ) -> None:
        _runtime.begin()
        self._state = state
        self._blocks: Blocks = {}
        factory = None if state is None or state is Shared else self._driver_factory(state)
        self._node = _native.Node(Config(config)._config, name, factory, shared or state is Shared)
        _runtime.begin(self)

    def _driver_factory(self, state: Callable[[], object]) -> Callable[[], Driver]:
        return lambda: Driver(state)

    def start(self) -> None:
        """Starts the node, also after `stop`. It runs until `stop`, or until the program exits."""
        self._node.status()  # raises in a forked child, whose exit must not stop this node
        _runtime.begin(self)
        self._node.start()
        _runtime.current().running.add(self)

    def stop(self) -> None:
        """Ends the claims, waits up to 3 s for pending commands, and stops the node.

        A lock or a shard that is still held ends as after a failure, because it may be in use.
        The node remains a member, and a leader first hands over. Raises `CloseError` afterwards
        if commands have remained, or have failed unread.
        """
        try:
            self._node.stop()
        finally:
            _runtime.current().running.discard(self)

    def client_request(self, request: object) -> Pending[Reply]:
        """Sends a `Request`. Any other value is a command."""
        return Pending(self._node.send(request_of(request)), reply_of)

    def check_committed_entry(self) -> Status:
        """Returns the status of this node at once. Its `entry` is the newest command."""
        return status_of(json.loads(self._node.status()))

    def __enter__(self) -> "RaftNode[State_co]":
        self.start()
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        with _keeping_exception(kind):
            self.stop()


class Remote:
    """A client in a process that is not a member. `with` and `async with` close it at the end.

    It needs the config of the cluster, or a list with the addresses of some nodes.

    For such a list, `Config(addresses).replace(secret_file=..., cluster=...)` adds the secret and
    the name of the cluster. A single `str` is always a path.

    The end of `with` waits up to 10 s for pending commands. After an exception, it waits up to 3 s,
    and logs a failure instead of raising it. A client without `close` lives as long as any
    structure, `Pending` or guard that uses it. It then waits up to 3 s in the background.
    """

    def __init__(self, config: ConfigSource) -> None:
        _runtime.begin_remote()
        self._blocks: Blocks = {}
        self._remote = _native.Remote(Config(config)._config)

    def client_request(self, request: object) -> Pending[Reply]:
        """Sends a `Request`. Any other value is a command."""
        return Pending(self._remote.send(request_of(request)), reply_of)

    def statuses(self) -> dict[str, Status | None]:
        """Returns the status of each node, or `None` if it does not answer."""
        statuses = Pending(self._remote.statuses(), json.loads).wait()
        return {name: status and status_of(status) for name, status in statuses.items()}

    @property
    def cluster_changes(self) -> int:
        """How often the client has followed a restore. Earlier versions have no meaning then."""
        return self._remote.cluster_changes()

    @property
    def feature_level(self) -> int:
        """The level that the nodes have last reported. It is 0 before the first request."""
        return self._remote.feature_level()

    def ready(self, timeout: float) -> Pending[None]:
        """Ends when the cluster answers a linearizable read, or with `Unavailable`."""
        return Pending(self._remote.ready(timeout), json.loads)

    def wait_ready(self, timeout: float) -> None:
        """Blocks until the cluster answers. Raises `Unavailable` after `timeout` seconds."""
        self.ready(timeout).wait()

    def close(self, timeout: float = CLOSE_SECONDS) -> None:
        """Refuses new requests, ends the claims, and waits for pending commands.

        A lock or a shard that is still held ends with its lease, because it may be in use.
        Raises `CloseError` if some remain after `timeout` seconds, or have failed unread.
        """
        closing = self._close(timeout)
        with self._giving_up_if_interrupted(closing):
            closing.wait()

    async def aclose(self, timeout: float = CLOSE_SECONDS) -> None:
        """Like `close`, without blocking the event loop."""
        closing = self._close(timeout)
        with self._giving_up_if_interrupted(closing):
            await closing

    def _close(self, timeout: float) -> Pending[None]:
        return Pending(self._remote.close(timeout), json.loads)

    @contextlib.contextmanager
    def _giving_up_if_interrupted(self, closing: Pending[None]) -> Iterator[None]:
        """Ends the client at once after Ctrl-C or a cancellation, and logs what remains."""
        try:
            yield
        except CloseError:
            raise
        except BaseException as interruption:
            for call in [self._close(0), closing]:  # either one can get the report
                with _keeping_exception(interruption):
                    call.wait()
            raise

    def __enter__(self) -> "Remote":
        return self

    def __exit__(self, kind: object, *exception: object) -> None:
        with _keeping_exception(kind):
            self.close(CLOSE_SECONDS if kind is None else _runtime.EXIT_SECONDS)

    async def __aenter__(self) -> "Remote":
        return self

    async def __aexit__(self, kind: object, *exception: object) -> None:
        with _keeping_exception(kind):
            await self.aclose(CLOSE_SECONDS if kind is None else _runtime.EXIT_SECONDS)


def native_of(cluster: RaftNode | Remote) -> _native.Node | _native.Remote:
    if isinstance(cluster, RaftNode):
        return cluster._node
    if isinstance(cluster, Remote):
        return cluster._remote
    raise TypeError(f"a client needs a RaftNode or a Remote, not a {type(cluster).__name__}")


@contextlib.contextmanager
def _keeping_exception(exception: object) -> Iterator[None]:
    """Logs a `CloseError` that would replace another exception."""
    try:
        yield
    except CloseError as error:
        if exception is None:
            raise
        _runtime.logger.warning("%s", error)

"""Nodes, and clients of a cluster that are not members."""

import json
from collections.abc import Callable

from . import _native, _runtime
from .config import Config, ConfigSource
from .pending import Pending
from .replicated import Driver, Replicated
from .request import Reply, fields_of, reply_of
from .status import Status, status_of


class Shared:
    """The state machine with maps, counters, queues and locks. Use it through `SharedClient`."""


class RaftNode:
    """A member of a cluster, with its own threads. `with` starts it, and stops it at the end.

    `state` is a subclass of `Replicated`, a function that returns an instance of one, or `Shared`.
    Without it, the cluster keeps the newest value.
    """

    def __init__(
        self,
        config: ConfigSource,
        name: str,
        state: Callable[[], Replicated] | type[Shared] | None = None,
    ) -> None:
        _runtime.begin()
        self._state = state
        factory = None if state is None or state is Shared else _factory(state)
        self._node = _native.Node(Config(config)._config, name, factory, state is Shared)
        _runtime.begin(self)

    def start(self) -> None:
        """Starts the node, also after `stop`. It runs until `stop`, or until the program exits."""
        _runtime.begin(self)
        self._node.start()
        _runtime.running.add(self)

    def stop(self) -> None:
        """Stops the node, which remains a member. A leader first hands over."""
        _runtime.check()
        self._node.stop()
        _runtime.running.discard(self)

    def client_request(self, request: object) -> Pending[Reply]:
        """Sends a `Request`. Any other value is a command."""
        _runtime.check()
        return Pending(self._node.send(fields_of(request)), reply_of)

    def check_committed_entry(self) -> Status:
        """Returns the status of this node at once. Its `entry` is the newest command."""
        _runtime.check()
        return status_of(json.loads(self._node.status()))

    def __enter__(self) -> "RaftNode":
        self.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()


def _factory(state: Callable[[], object]) -> Callable[[], Driver]:
    def create() -> Driver:
        instance = state()
        if not isinstance(instance, Replicated):
            raise TypeError(f"{type(instance).__name__} is not a subclass of Replicated")
        return Driver(instance)

    return create


class Remote:
    """A client in a process that is not a member. It needs the config of the cluster."""

    def __init__(self, config: ConfigSource) -> None:
        _runtime.begin()
        self._remote = _native.Remote(Config(config)._config)

    def client_request(self, request: object) -> Pending[Reply]:
        """Sends a `Request`. Any other value is a command."""
        _runtime.check()
        return Pending(self._remote.send(fields_of(request)), reply_of)

    def statuses(self) -> dict[str, Status | None]:
        """Returns the status of each node, or `None` if it does not answer."""
        _runtime.check()
        statuses = json.loads(self._remote.statuses())
        return {name: status and status_of(status) for name, status in statuses.items()}

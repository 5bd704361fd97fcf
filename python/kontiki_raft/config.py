"""The config of a cluster, and the events of its nodes."""

import json
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from . import _native, _runtime
from .errors import Forked

ConfigSource: TypeAlias = "Config | str | os.PathLike[str] | Mapping[str, Any] | Sequence[str]"


@dataclass(frozen=True)
class Event:
    """A change that `node` reports. Only the fields of its `kind` are set.

    The kinds are `role`, `leader`, `members`, `member_up`, `member_down`, `member_tags`,
    `snapshot`, `diverged`, `shortage` and `missed`.
    """

    kind: str
    node: str
    member: str | None = None
    tags: dict[str, str] = field(default_factory=dict)
    index: int | None = None
    term: int | None = None
    role: str | None = None
    leader: str | None = None
    voters: list[str] = field(default_factory=list)
    learners: list[str] = field(default_factory=list)
    received: bool = False
    reason: str | None = None
    count: int = 0
    token: int | None = None


class Events:
    """An iterator that blocks. It keeps 1,024 events, and reports further ones as `missed`."""

    def __init__(self, events: _native.Events, timeout: float | None) -> None:
        self._events = events
        self._process = _runtime.current()
        self._timeout = float("inf") if timeout is None else timeout

    def __iter__(self) -> "Events":
        return self

    def __next__(self) -> Event:
        if self._process.log_thread is not None and self._process is not _runtime.current():
            raise Forked("these events belong to the process from which this one was forked")
        end = time.monotonic() + self._timeout
        while True:
            left = max(0.0, end - time.monotonic())
            text = _runtime.receive(self._events.wait, min(left, _runtime.SLICE_SECONDS))
            if text:
                return Event(**json.loads(text))
            if text == "" or left == 0:
                raise StopIteration


class FaultInjector:
    """Crashes nodes of this program and cuts their links, for tests."""

    def __init__(self, faults: _native.Faults) -> None:
        self._faults = faults

    def crash(self, name: str) -> None:
        """Ends a node like a kill of its process. `start` lets it continue with its log."""
        self._faults.crash(name)

    def cut(self, one: str, other: str, *, both_ways: bool = True) -> None:
        """Drops the datagrams between two nodes, or only those from the first one."""
        self._faults.cut_one_way(one, other)
        if both_ways:
            self._faults.cut_one_way(other, one)

    def isolate(self, name: str) -> None:
        """Drops all datagrams between a node and all other nodes and remote clients."""
        self._faults.isolate(name)

    def heal(self) -> None:
        """Restores all links."""
        self._faults.heal()


class Config:
    """A config from a file or a dict. Its methods return changed copies.

    Nodes store their logs in `data`, next to the file or in the current directory. With other
    addresses than loopback, they need `secret_file`, and `Request.bootstrap` for the first start.

    For a `Remote`, a list of addresses such as `["10.0.0.1:5565"]` is enough.
    """

    def __init__(self, source: "ConfigSource | _native.Config") -> None:
        self._config: _native.Config
        if isinstance(source, Config):
            self._config = source._config
        elif isinstance(source, _native.Config):
            self._config = source
        elif isinstance(source, Mapping):
            self._config = _native.Config.parse(_encode(source))
        elif isinstance(source, Sequence) and not isinstance(source, str | bytes):
            if not all(isinstance(address, str) for address in source):
                raise TypeError('each address must be a text such as "10.0.0.1:5565"')
            self._config = _native.Config.from_addresses(list(source))
        else:
            self._config = _native.Config.load(os.fspath(source))

    @staticmethod
    def local(names: Iterable[str]) -> "Config":
        """Returns a config with free ports, a secret and logs in memory, for one program."""
        return Config(_native.Config.local(list(names)))

    def replace(self, **keys: object) -> "Config":
        """Sets keys, such as `tick_ms=100`, or `data_dir=False` for logs in memory."""
        return Config(self._config.with_keys(_encode(keys)))

    def join_as(self, name: str, address: str) -> "Config":
        """Adds a worker that joins by itself, at an address such as `"10.0.0.17:5565"`."""
        return Config(self._config.join_as(name, address))

    def tags(self, name: str, tags: Mapping[str, str]) -> "Config":
        """Sets the tags of a node, which all members see while it is up."""
        return Config(self._config.tags(name, dict(tags)))

    def events(self, timeout: float | None = None) -> Events:
        """Returns the future events of the nodes with this config or a copy of it.

        The iteration ends when there has been no event for `timeout` seconds.
        """
        return Events(self._config.events(), timeout)

    def faults(self) -> FaultInjector:
        """Returns the faults for the nodes with this config or a copy of it."""
        return FaultInjector(self._config.faults())


def _encode(keys: Mapping[str, Any]) -> str:
    plain = {key: os.fspath(it) if isinstance(it, os.PathLike) else it for key, it in keys.items()}
    return _native.encode(plain, "config")

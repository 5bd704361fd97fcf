"""The pytest fixture `replicated`, which runs a class on three nodes and checks each call."""

import contextlib
import functools
import json
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar, cast

import pytest

from . import _native
from ._driver import Doubt, Driver
from .client import AsyncClient, ClientOf
from .config import Config
from .node import RaftNode
from .replicated import Replicated, kind_of, version_of

S = TypeVar("S", bound=Replicated)

_NAMES = ["node0", "node1", "node2"]
# The time for each request, and for the other nodes to follow. A test may run on a busy host.
_SECONDS = 30


class _Checks:
    """What the nodes of one cluster have seen."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        # The saved state of the first node that has applied each index.
        self.snapshots: dict[int, bytes] = {}

    def report(self) -> None:
        __tracebackhide__ = True
        if self.problems:
            raise AssertionError(self.problems[0])


class _CheckingDriver(Driver):
    def __init__(self, create: Callable[[], object], checks: _Checks, restarts: bool) -> None:
        super().__init__(create)
        self._has_checks = False  # these checks replace the early ones
        self._create, self._checks, self._restarts = create, checks, restarts

    def apply(self, call: str, index: int, term: int) -> str | tuple[str, Doubt]:
        outcome = super().apply(call, index, term)
        with self._step(call) as name:
            own = self.snapshot()
            other = self._checks.snapshots.setdefault(index, own)
            if not self._are_equal(own, other):
                self._checks.problems.append(
                    f"after {name}, the nodes have different states. A command must not use the "
                    "clock, random numbers or other data of its process, and a snapshot must "
                    f"contain the whole state.\n{_difference(own, other)}"
                )
            if self._restarts:
                version = getattr(self._state, "_kontiki_version", 0)
                self._state = self._restored(own)
                self.set_version(version)
        return outcome

    def answer(self, call: str) -> str:
        before = None
        with self._step(call):
            before = self.snapshot()
        outcome = super().answer(call)
        with self._step(call) as name:
            after = self.snapshot()
            if before is not None and not self._are_equal(before, after):
                problem = f"the query {name} has changed the state; make it a @command"
                self._checks.problems.append(f"{problem}.\n{_difference(before, after)}")
        return outcome

    @contextlib.contextmanager
    def _step(self, call: str) -> Iterator[str]:
        name = f"{type(self._state).__name__}.{json.loads(call)[0]}"
        try:
            yield name
        except Exception as error:
            problem = f"after {name}, the state cannot be saved and restored: {error}"
            self._checks.problems.append(problem)

    def _restored(self, snapshot: bytes) -> Replicated:
        state = self._new_state(self._create)
        state.restore(snapshot)
        return state

    def _are_equal(self, first: bytes, second: bytes) -> bool:
        if first == second or type(self._state).snapshot is Replicated.snapshot:
            return first == second
        # A format such as pickle can write one state in several ways.
        attributes = vars(self._restored(first))
        return bool(attributes) and attributes == vars(self._restored(second))


def _difference(first: bytes, second: bytes) -> str:
    pairs = enumerate(zip(first, second, strict=False))
    position = next((at for at, (a, b) in pairs if a != b), min(len(first), len(second)))
    start = max(0, position - 60)
    return "\n".join(f"  at byte {start}: {it[start : start + 160]!r}" for it in [first, second])


class _CheckedNode(RaftNode):
    def __init__(self, config: Config, name: str, state: Any, checks: _Checks) -> None:
        # The last node continues from its snapshot after each command, as after a restart.
        self._driver_options = (checks, name == _NAMES[-1])
        super().__init__(config, name, state)

    def _driver_factory(self, state: Callable[[], object]) -> Callable[[], Driver]:
        options = self._driver_options
        return lambda: _CheckingDriver(state, *options)


class _CheckedClient:
    """Its calls block until all nodes have applied the call, and raise if a check has failed."""

    def __init__(self, nodes: list[_CheckedNode], state: type[Replicated], checks: _Checks) -> None:
        self._nodes, self._client, self._checks = nodes, AsyncClient(nodes[0], state), checks

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._client, name)

        def call(*args: object, **kwargs: object) -> Any:
            __tracebackhide__ = True
            pending = method(*args, **kwargs)
            output = pending._block(None)
            self._check_up_to(output[0])
            return pending._convert(output)

        return call

    def _check_up_to(self, index: int) -> None:
        __tracebackhide__ = True
        end = time.monotonic() + _SECONDS
        for node in self._nodes:
            while (status := node.check_committed_entry()).applied_index < index:
                if status.health == "failed" or time.monotonic() > end:
                    reason = status.details["health"]["message"]
                    raise AssertionError(f"{status.node} does not apply the command: {reason}")
                time.sleep(0.001)
        self._checks.report()


class _Recorder:
    """Records the calls of commands."""

    def __init__(self, calls: list[str]) -> None:
        self._calls = calls

    def __getattr__(self, name: str) -> Callable[..., None]:
        def record(*args: object, **kwargs: object) -> None:
            self._calls.append(_native.encode([name, args, kwargs], name))

        return record


class Clusters:
    """The value of the fixture `replicated`.

    One node continues from its snapshot after each command, which shows an attribute that your own
    `snapshot` omits. The nodes share one process, so the fixture misses data that is equal within a
    process, such as the order of a set of texts, or an environment variable.
    """

    def __init__(self, cleanup: contextlib.ExitStack, version: int | None = None) -> None:
        self._cleanup = cleanup
        self._version = version

    def at_version(self, program_version: int) -> "Clusters":
        """Returns a fixture whose nodes have this `program_version`.

        By default, they have the highest version that a command of the class needs.
        """
        return Clusters(self._cleanup, program_version)

    def __call__(self, state: type[S], *args: object, **kwargs: object) -> ClientOf[S]:
        """Starts three nodes with `state(*args, **kwargs)`, and returns a client.

        Its calls block. They raise `AssertionError` if the state cannot be saved, differs between
        the nodes, or was changed by a query.
        """
        config, checks = Config.local(_NAMES).replace(request_timeout_ms=_SECONDS * 1000), _Checks()
        commands = (name for name in dir(state) if kind_of(state, name) == "command")
        needed = max((version_of(state, name) for name in commands), default=0)
        config = config.replace(program_version=needed if self._version is None else self._version)
        create = functools.partial(state, *args, **kwargs)
        nodes = [_CheckedNode(config, name, create, checks) for name in _NAMES]
        for node in nodes:
            self._cleanup.enter_context(node)
        return cast(ClientOf[S], _CheckedClient(nodes, state, checks))

    def upgrade(
        self,
        old: Callable[[], Replicated],
        new: Callable[[], Replicated],
        commands: Callable[[Any], object],
        versions: tuple[int, int] = (1, 2),
    ) -> None:
        """Upgrades three nodes one at a time, goes back, upgrades again, and lets the version rise.

        `commands` receives a stand-in for a client, and calls commands of the new class on it.
        After each restart, both versions lead, and send the calls that they accept. This happens
        with clean stops and with crashes. `versions` has the `program_version` of the two classes.

        Raises `AssertionError` at the first difference, and at the first command or snapshot that a
        version cannot read. The test calls no hooks for ticks or members.
        """
        __tracebackhide__ = True
        calls: list[str] = []
        commands(_Recorder(calls))
        old_program = (versions[0], lambda: Driver(old))
        new_program = (versions[1], lambda: Driver(new))
        if problem := _native.check_upgrade(old_program, new_program, calls):
            raise AssertionError(problem)


@pytest.fixture
def replicated() -> Iterator[Clusters]:
    """`replicated(Stock)` runs the class on three nodes, and returns a client that checks it."""
    with contextlib.ExitStack() as cleanup:
        yield Clusters(cleanup)

"""Runs a replicated class for the native module."""

import contextlib
import inspect
import json
from collections.abc import Callable, Iterator

from . import _outcome
from ._native import encode
from ._runtime import logger
from .errors import Fatal
from .replicated import Replicated, kind_of

# These depend on the machine, so the other nodes may have applied the command.
_FATAL = (Fatal, MemoryError, RecursionError)
# The early checks save the state, so they end when it is larger than this.
_MAX_CHECKED_BYTES = 1 << 20

_decode = json.JSONDecoder().raw_decode


class Driver:
    """An exception that a method of the driver raises stops the node."""

    def __init__(self, create: Callable[[], object]) -> None:
        self._state = self._new_state(create)
        self._state.snapshot()  # refuses a state that cannot be saved before the node has any data
        cls = type(self._state)
        self._kinds = {name: kind for name in dir(cls) if (kind := kind_of(cls, name))}
        # The number of calls of each method, while the early checks run.
        self._calls: dict[str, int] | None = {} if cls.snapshot is Replicated.snapshot else None

    @staticmethod
    def _new_state(create: Callable[[], object]) -> Replicated:
        state = create()
        if not isinstance(state, Replicated):
            raise TypeError(f"{type(state).__name__} is not a subclass of Replicated")
        return state

    def signatures(self) -> dict[str, object]:
        """Describes the commands, so that the node can check them without the GIL."""
        names = [name for name, kind in self._kinds.items() if kind == "command"]
        commands = {name: _signature(getattr(self._state, name)) for name in names}
        return {"class_name": type(self._state).__name__, "commands": commands}

    def snapshot(self) -> bytes:
        return self._state.snapshot()

    def restore(self, snapshot: bytes) -> None:
        self._state.restore(snapshot)

    def apply(self, call: str, index: int, term: int) -> str:
        self._state.log_position = (index, term)
        try:
            return self._run(call, "command")
        finally:
            del self._state.log_position  # a restored node would not have it

    def answer(self, call: str) -> str:
        return self._run(call, "query")

    def notify(self, method: str, *arguments: object) -> None:
        try:
            with self._checking(method, False) if self._is_due(method) else _UNCHECKED:
                getattr(self._state, method)(*arguments)
        except _FATAL:
            raise
        except BaseException:
            logger.exception("%s has raised an exception", method)

    def _run(self, call: str, kind: str) -> str:
        try:
            name, args, kwargs = _decode(call.lstrip())[0]
            # A command fails here only below feature level 3. Older nodes then do the same.
            if self._kinds.get(name) != kind:
                problem = f"{type(self._state).__name__} has no {kind} {name!r}"
                logger.error("%s", problem)
                raise AttributeError(problem)
            if self._is_due(name):
                with self._checking(name, kind == "query"):
                    reply = getattr(self._state, name)(*args, **kwargs)
            else:
                reply = getattr(self._state, name)(*args, **kwargs)
            return f"[{encode(reply, 'reply')}]"
        except _FATAL:
            raise
        except BaseException as error:
            return _outcome.of_exception(error)

    def _is_due(self, method: str) -> bool:
        """Selects the 1st, 2nd, 4th, ... call of each method for the early checks."""
        if self._calls is None:
            return False
        earlier = self._calls.get(method, 0)
        self._calls[method] = earlier + 1
        return earlier & (earlier + 1) == 0

    @contextlib.contextmanager
    def _checking(self, method: str, is_query: bool) -> Iterator[None]:
        """Logs a fault that would otherwise show only at the first snapshot, or never."""
        name = f"{type(self._state).__name__}.{method}"
        before = self._save(f"before {name}") if is_query else None
        try:
            yield
        finally:
            after = self._save(f"after {name}")
            if before is not None and after != before:
                self._calls = None
                problem = "the query %s has changed the state of one node; make it a @command"
                logger.error(problem, name)

    def _save(self, when: str) -> bytes | None:
        if self._calls is None:
            return None
        try:
            snapshot = self._state.snapshot()
        except Exception as error:
            self._calls = None
            logger.error("%s, the state cannot be saved, so snapshots will fail: %s", when, error)
            return None
        if len(snapshot) > _MAX_CHECKED_BYTES:
            self._calls = None
            return None
        return snapshot


_UNCHECKED = contextlib.nullcontext()


def _signature(method: Callable[..., object]) -> dict[str, object]:
    try:
        # A decorator may take other arguments than the method that it wraps.
        found = inspect.signature(method, follow_wrapped=False).parameters.values()
    except (TypeError, ValueError):
        return {"parameters": [], "has_args": True, "has_kwargs": True}
    parameters = [
        {
            "name": it.name,
            "by_position": it.kind != it.KEYWORD_ONLY,
            "by_keyword": it.kind != it.POSITIONAL_ONLY,
            "is_required": it.default is it.empty,
        }
        for it in found
        if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)
    ]
    return {
        "parameters": parameters,
        "has_args": any(it.kind == it.VAR_POSITIONAL for it in found),
        "has_kwargs": any(it.kind == it.VAR_KEYWORD for it in found),
    }

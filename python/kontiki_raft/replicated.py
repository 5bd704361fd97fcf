"""State machines that are Python classes."""

import inspect
import json
from collections.abc import Callable
from typing import Any, TypeVar

from . import _native, _outcome
from ._runtime import logger
from .errors import Fatal

F = TypeVar("F", bound=Callable[..., Any])

# These depend on the machine, so the other nodes may have applied the command.
_FATAL = (Fatal, MemoryError, RecursionError)


def command(method: F) -> F:
    """Marks a method that changes the state. It runs on every node, and must be deterministic."""
    vars(method)["_kontiki_kind"] = "command"
    return method


def query(method: F) -> F:
    """Marks a method that only reads the state. It runs on one node."""
    vars(method)["_kontiki_kind"] = "query"
    return method


def kind_of(cls: type, name: str) -> str | None:
    """Returns whether a method is a command or a query."""
    return getattr(getattr(cls, name, None), "_kontiki_kind", None)


class Replicated:
    """The base of a state machine. Its attributes are the state, and are saved as JSON."""

    __slots__ = ("__dict__", "log_position")

    log_position: tuple[int, int]
    """The index and the term of the command that is being applied."""

    def on_liveness_change(self, member: str, is_up: bool, index: int) -> None:
        """Called on every node when a member goes up or down. `index` is a fencing token."""

    def on_member_tags(self, member: str, tags: dict[str, str]) -> None:
        """Called with the tags of a member that has any, usually before it is reported as up."""

    def on_tick(self, time: float, index: int) -> None:
        """Called with the cluster time in seconds, if the config has `tick_ms`."""

    def snapshot(self) -> bytes:
        """Saves the state. Define it and `restore` if JSON cannot keep the attributes."""
        if any(vars(cls).get("__slots__") for cls in type(self).__mro__ if cls is not Replicated):
            raise TypeError("a class with __slots__ must define snapshot and restore")
        for cls in type(self).__mro__:
            for name, value in vars(cls).items():
                if isinstance(value, list | dict | set) and not name.startswith("__"):
                    raise TypeError(f"the class attribute {name} is not saved; set it in __init__")
        return _native.encode_state(vars(self), "state").encode()

    def restore(self, snapshot: bytes) -> None:
        """Replaces the whole state by a result of `snapshot`."""
        self.__dict__ = json.loads(snapshot)


class Driver:
    """Runs a state machine for the native module. An exception that it raises stops the node."""

    def __init__(self, state: Replicated) -> None:
        self._state = state
        self.snapshot, self.restore = state.snapshot, state.restore
        state.snapshot()  # refuses a state that cannot be saved before the node has any data

    def signatures(self) -> dict[str, object]:
        """Describes the commands, so that the node can check them without the GIL."""
        cls = type(self._state)
        names = [name for name in dir(cls) if kind_of(cls, name) == "command"]
        commands = {name: _signature(getattr(self._state, name)) for name in names}
        return {"class_name": cls.__name__, "commands": commands}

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
            getattr(self._state, method)(*arguments)
        except _FATAL:
            raise
        except BaseException:
            logger.exception("%s has raised an exception", method)

    def _run(self, call: str, kind: str) -> str:
        try:
            name, args, kwargs = json.loads(call)
            # A command fails here only below feature level 3. Older nodes then do the same.
            if kind_of(type(self._state), name) != kind:
                problem = f"{type(self._state).__name__} has no {kind} {name!r}"
                logger.error("%s", problem)
                raise AttributeError(problem)
            return _outcome.of_value(getattr(self._state, name)(*args, **kwargs))
        except _FATAL:
            raise
        except BaseException as error:
            return _outcome.of_exception(error)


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
